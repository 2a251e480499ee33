"""A judge that is fitted to a few labelled outputs: it judges others, says what is wrong, and is refused where the labels say nothing."""

from __future__ import annotations

import asyncio
import pickle
import random
from dataclasses import replace
from pathlib import Path

import pytest

from agentraft_ray import ErrorType, Pipeline, Step, StepContext, Task, VerifyInput, wrap
from agentraft_ray._training.__main__ import main
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier import FittedVerifier, LabelledCase
from agentraft_ray.verifier.calibration._cases import write_cases

pytestmark = pytest.mark.training


def letter(number: int, *, is_right: bool) -> str:
    return f"We pay {30 + number * 7 + 40 * (not is_right)} EUR for invoice {number}."


def inputs(number: int) -> dict[str, str]:
    return {"invoice": str(number), "total": f"{30 + number * 7} EUR"}


def labelled(is_right: list[bool], label: str = "CONTRADICTION") -> list[LabelledCase]:
    return [
        LabelledCase.of(letter(number, is_right=right), "NONE" if right else label, step="letter[3]", inputs=inputs(number))
        for number, right in enumerate(is_right)
    ]


@pytest.fixture(scope="module")
def judge(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Fitted to ten right letters and ten wrong ones."""
    place = tmp_path_factory.mktemp("judge")
    write_cases(place / "cases.jsonl", labelled([number % 2 == 0 for number in range(20)]))
    assert main(["fit", str(place / "cases.jsonl"), "--out", str(place / "judge.json")]) == 0
    return place / "judge.json"


def test_it_tells_right_letters_from_wrong_ones_that_it_never_saw(judge: Path) -> None:
    verifier = pickle.loads(pickle.dumps(FittedVerifier(judge)))  # as it travels to a cluster
    assert verifier.identity == FittedVerifier(judge).identity

    def verdicts(*, is_right: bool) -> list[VerdictKind | None]:
        asked = [VerifyInput(Task("", inputs(n)), Step("letter", str), letter(n, is_right=is_right)) for n in range(31, 37)]
        return [asyncio.run(verifier.verify(one)).kind for one in asked]

    assert verdicts(is_right=True).count(VerdictKind.PASS) >= 5
    assert verdicts(is_right=False).count(VerdictKind.REJECT) >= 5
    other = asyncio.run(verifier.verify(VerifyInput(Task(""), Step("summary", str), "All is well.")))
    assert (other.kind, "fitted to letter, not to summary" in other.reasoning) == (VerdictKind.ABSTAIN, True)


def test_a_step_hears_what_does_not_fit_and_repairs_it(judge: Path) -> None:
    hints: list[str | None] = []

    def write(ctx: StepContext) -> str:
        hints.append(ctx.hint)
        return f"Dear Ann,\n\nthank you for your work. {letter(40, is_right=ctx.is_retry)}"

    result = wrap(Pipeline([Step("letter", write, verifier=FittedVerifier(judge))]), store="memory").run_sync(Task("", inputs(40)))
    assert result.success, result.error
    assert hints[0] is None
    assert hints[1] is not None
    assert letter(40, is_right=False) in hints[1]
    assert result.steps[0].verification is not None
    assert result.steps[0].verification.verifier.endswith(FittedVerifier(judge).name)


def test_labels_that_say_nothing_make_no_judge(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    labels = [ErrorType.NONE, ErrorType.FORMAT] * 12
    random.Random(3).shuffle(labels)
    told = [replace(case, expected=label) for case, label in zip(labelled([True] * 24), labels, strict=True)]
    write_cases(tmp_path / "cases.jsonl", told)
    assert main(["fit", str(tmp_path / "cases.jsonl"), "--out", str(tmp_path / "judge.json")]) == 1
    assert "letter: no judge; right and wrong outputs look alike" in capsys.readouterr().out
    assert not (tmp_path / "judge.json").exists()
