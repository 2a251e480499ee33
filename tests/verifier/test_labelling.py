"""Files of labelled cases: what a person says of an output stands, and what a new verifier sees
otherwise is shown.
"""

from __future__ import annotations

import io
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from agentraft_ray._training.__main__ import main
from agentraft_ray.errors import ErrorType
from agentraft_ray.verifier import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._cases import with_labels_of, write_cases


def case(
    output: str,
    label: str = "NONE",
    *,
    attempt: int = 0,
    run: str = "r1",
    origin: str = "log:committed",
) -> LabelledCase:
    return LabelledCase.of(
        output, label, step="letter", run=run, attempt=attempt, origin=origin, pipeline="post"
    )


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "cases.jsonl").touch()
    write_cases(
        "cases.jsonl",
        [
            case("in Rome", "HALLUCINATION", origin="log:rejected"),
            case("in Oslo", attempt=1),
            case("", run="r2"),
        ],
    )
    return tmp_path / "cases.jsonl"


def labels(file: Path) -> list[tuple[str, str]]:
    return [(str(one.expected), one.origin) for one in read_cases(file)]


def test_a_person_corrects_the_last_output_of_a_step_or_that_of_an_attempt(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["label", "cases.jsonl", "r1", "letter", "CONTRADICTION"]) == 0
    assert main(["label", "cases.jsonl", "r1", "letter", "NONE", "--attempt", "0"]) == 0
    assert labels(file) == [
        ("NONE", "person"),
        ("CONTRADICTION", "person"),
        ("NONE", "log:committed"),
    ]
    for words, why in [
        (["r3", "letter", "NONE"], "no case is about step 'letter' of run 'r3'"),
        (
            ["r1", "letter", "NONE", "--attempt", "7"],
            "no output of attempt 7 here; there are those of 0, 1",
        ),
        (
            ["r1", "letter", "WRONG"],
            (
                "no label 'WRONG'; NONE says that the output is right, others what is wrong: "
                "NONE, GOAL_DRIFT"
            ),
        ),
    ]:
        assert main(["label", "cases.jsonl", *words]) == 2
        assert why in capsys.readouterr().err


def test_labels_of_people_outlive_a_new_reading_of_the_logs() -> None:
    told = [
        case("in Oslo", "FORMAT", attempt=1, origin="person"),
        case("in Bern", "FORMAT", run="pruned", origin="person"),
    ]
    found = with_labels_of(
        [case("in Rome", origin="log:rejected"), case("in Oslo", attempt=1), case("x", run="r2")],
        [*told, case("old")],
    )
    assert [(one.place[0], one.expected, one.origin) for one in found] == [
        ("r1", ErrorType.NONE, "log:rejected"),
        ("r1", ErrorType.FORMAT, "person"),
        ("r2", ErrorType.NONE, "log:committed"),
        ("pruned", ErrorType.FORMAT, "person"),
    ]


def test_the_cases_that_a_verifier_sees_otherwise_are_shown_with_its_reasons(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["cases", "cases.jsonl"]) == 0
    assert (
        "r1  letter  attempt 0: HALLUCINATION (log:rejected)\n    in Rome\n"
        in capsys.readouterr().out
    )
    (file.parent / "own_rules.py").write_text(
        "from agentraft_ray import RulesVerifier\nrules = RulesVerifier()\n"
    )
    assert main(["cases", "cases.jsonl", "--verifier", "own_rules:rules"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "r1  letter  attempt 0: HALLUCINATION (log:rejected)",
        "    in Rome",
        "    rules-l1: right",
        "r2  letter  attempt 0: right (log:committed)",
        "    ",
        "    rules-l1: INCOMPLETE, the output is empty",
        "2 of 3 cases are labelled otherwise than own_rules:rules judges them",
    ]


def test_a_case_comes_back_from_its_line_as_it_was(tmp_path: Path) -> None:
    whole = LabelledCase.of(
        {"total": 1.5, "city": "Zürich"}, "FORMAT", goal="g", step="s[3]", step_goal="sg", inputs={"a": [1]}, history=[("b", None)],
        criticality="high", group="x", run="r", attempt=2, pipeline="p", origin="person",
    )  # fmt: skip
    assert write_cases(tmp_path / "cases.jsonl", [whole, LabelledCase.of("", "NONE")]) == 2
    first, second = read_cases(tmp_path / "cases.jsonl")
    assert (first.to_dict(), first.place, second.request.output) == (
        whole.to_dict(),
        ("r", "s[3]", 2),
        "",
    )


def test_a_file_of_cases_is_private_and_one_that_its_owner_has_opened_to_others_stays_so(
    tmp_path: Path,
) -> None:
    write_cases(tmp_path / "cases.jsonl", [case("in Rome")])
    assert (tmp_path / "cases.jsonl").stat().st_mode & 0o777 == 0o600
    (tmp_path / "cases.jsonl").chmod(0o640)
    assert main(["label", str(tmp_path / "cases.jsonl"), "r1", "letter", "FORMAT"]) == 0
    assert (tmp_path / "cases.jsonl").stat().st_mode & 0o777 == 0o640


def test_a_person_is_shown_what_is_in_doubt_and_says_what_is_right(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    doubtful = [
        replace(case("in Rome", run=run), doubt="rules said pass, and was 55% sure")
        for run in ("r5", "r6", "r7", "r8")
    ]
    write_cases(file, [case("in Oslo"), *doubtful])
    monkeypatch.setattr(sys, "stdin", io.StringIO("r\n?\nh\n\nq\n"))
    assert main(["review", "cases.jsonl"]) == 0
    said = capsys.readouterr().out
    assert "4 of 5 cases need a review" in said
    assert "r5  letter  attempt 0: right (log:committed; rules said pass, and was 55% sure)" in said
    assert labels(file) == [
        ("NONE", "log:committed"),
        ("NONE", "person"),
        ("HALLUCINATION", "person"),
        *[("NONE", "log:committed")] * 2,
    ]
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    assert main(["review", "cases.jsonl", "--all"]) == 0
    assert "3 of 5 cases need a review" in capsys.readouterr().out
