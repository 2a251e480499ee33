"""Tests for the commands that list, review and relabel cases."""

from __future__ import annotations

import io
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from agentraft_ray.errors import ErrorType
from agentraft_ray.verifier import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._cases import with_labels_of, write_cases
from tests.evaluation.training.command import verifier_command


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
    return [(str(item.expected), item.origin) for item in read_cases(file)]


def test_label_command_updates_last_or_given_attempt(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        verifier_command(["cases", "cases.jsonl", "--label", "r1", "letter", "CONTRADICTION"]) == 0
    )
    assert (
        verifier_command(
            ["cases", "cases.jsonl", "--label", "r1", "letter", "NONE", "--attempt", "0"]
        )
        == 0
    )
    assert labels(file) == [
        ("NONE", "person"),
        ("CONTRADICTION", "person"),
        ("NONE", "log:committed"),
    ]
    for arguments, why in [
        (["r3", "letter", "NONE"], "no case for step 'letter' of run 'r3'"),
        (
            ["r1", "letter", "NONE", "--attempt", "7"],
            "no output for attempt 7 of step 'letter' in run 'r1'. Available attempts: 0, 1",
        ),
        (
            ["r1", "letter", "WRONG"],
            (
                "label must be one of NONE, GOAL_DRIFT, CONTRADICTION, HALLUCINATION, INCOMPLETE, "
                "SCOPE_CREEP, FORMAT, got 'WRONG'. Use NONE for a correct output."
            ),
        ),
    ]:
        assert verifier_command(["cases", "cases.jsonl", "--label", *arguments]) == 2
        assert why in capsys.readouterr().err


def test_reviewer_labels_survive_a_new_export() -> None:
    reviewed = [
        case("in Oslo", "FORMAT", attempt=1, origin="person"),
        case("in Bern", "FORMAT", run="pruned", origin="person"),
    ]
    found = with_labels_of(
        [case("in Rome", origin="log:rejected"), case("in Oslo", attempt=1), case("x", run="r2")],
        [*reviewed, case("old")],
    )
    assert [(item.output_key[0], item.expected, item.origin) for item in found] == [
        ("r1", ErrorType.NONE, "log:rejected"),
        ("r1", ErrorType.FORMAT, "person"),
        ("r2", ErrorType.NONE, "log:committed"),
        ("pruned", ErrorType.FORMAT, "person"),
    ]


def test_cases_command_shows_verifier_disagreements(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert verifier_command(["cases", "cases.jsonl"]) == 0
    assert (
        "r1  letter  attempt 0: HALLUCINATION (log:rejected)\n    in Rome\n"
        in capsys.readouterr().out
    )
    (file.parent / "own_rules.py").write_text(
        "from agentraft_ray import RulesVerifier\nrules = RulesVerifier()\n"
    )
    assert verifier_command(["cases", "cases.jsonl", "--verifier", "own_rules:rules"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "r1  letter  attempt 0: HALLUCINATION (log:rejected)",
        "    in Rome",
        "    rules-l1: right",
        "r2  letter  attempt 0: right (log:committed)",
        "    ",
        "    rules-l1: INCOMPLETE, the output is empty",
        "own_rules:rules disagrees with the label on 2 of 3 cases",
    ]


def test_case_round_trips_through_jsonl(tmp_path: Path) -> None:
    whole = LabelledCase.of(
        {"total": 1.5, "city": "Zürich"},
        "FORMAT",
        goal="g",
        step="s[3]",
        step_goal="sg",
        inputs={"a": [1]},
        history=[("b", None)],
        criticality="high",
        group="x",
        run="r",
        attempt=2,
        pipeline="p",
        origin="person",
    )
    assert write_cases(tmp_path / "cases.jsonl", [whole, LabelledCase.of("", "NONE")]) == 2
    first, second = read_cases(tmp_path / "cases.jsonl")
    assert (first.to_dict(), first.output_key, second.request.output) == (
        whole.to_dict(),
        ("r", "s[3]", 2),
        "",
    )


def test_case_file_is_private_and_keeps_its_permissions(
    tmp_path: Path,
) -> None:
    write_cases(tmp_path / "cases.jsonl", [case("in Rome")])
    assert (tmp_path / "cases.jsonl").stat().st_mode & 0o777 == 0o600
    (tmp_path / "cases.jsonl").chmod(0o640)
    assert (
        verifier_command(
            ["cases", str(tmp_path / "cases.jsonl"), "--label", "r1", "letter", "FORMAT"]
        )
        == 0
    )
    assert (tmp_path / "cases.jsonl").stat().st_mode & 0o777 == 0o640


def test_review_command_labels_doubtful_cases(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    doubtful = [
        replace(case("in Rome", run=run), doubt="rules returned pass with only 55% confidence")
        for run in ("r5", "r6", "r7", "r8")
    ]
    write_cases(file, [case("in Oslo"), *doubtful])
    monkeypatch.setattr(sys, "stdin", io.StringIO("r\n?\nh\n\nq\n"))
    assert verifier_command(["cases", "cases.jsonl", "--review", "doubtful"]) == 0
    printed = capsys.readouterr().out
    assert "4 of 5 cases need a review" in printed
    assert (
        "r5  letter  attempt 0: right (log:committed; rules returned pass with only 55% confidence)"
        in printed
    )
    assert labels(file) == [
        ("NONE", "log:committed"),
        ("NONE", "person"),
        ("HALLUCINATION", "person"),
        *[("NONE", "log:committed")] * 2,
    ]
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    assert verifier_command(["cases", "cases.jsonl", "--review", "all"]) == 0
    assert "3 of 5 cases need a review" in capsys.readouterr().out
