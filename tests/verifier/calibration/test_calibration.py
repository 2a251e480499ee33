"""Tests for conformal thresholds and calibrated verifiers."""

from __future__ import annotations

import asyncio
import json
import pickle
import random
import statistics
from collections.abc import Iterable
from datetime import timedelta
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.limits import FreshCalibration
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import VerdictKind, VerificationResult
from agentraft_ray.verifier import (
    AllOf,
    CalibratedVerifier,
    Calibration,
    CallableVerifier,
    LabelledCase,
    LLMVerifier,
    Proportion,
    RulesVerifier,
    TieredVerifier,
    Verifier,
    VerifyInput,
    read_cases,
)
from agentraft_ray.verifier.calibration._cases import write_cases
from agentraft_ray.verifier.calibration._measurement import (
    MAX_SCORE,
    conformal_threshold,
    min_examples,
    score_of,
)
from tests.conformance.verifiers import VerifierConformance
from tests.evaluation.training.command import verifier_command
from tests.verifier.scripted_models import Model, judge, request, verdict_json

_UNSCORED = {
    "fact": VerificationResult.fail(ErrorType.FORMAT, confidence=0.1, is_fact=True),
    "abstain": VerificationResult.abstain("unreadable"),
    "fault": VerificationResult.fault("unavailable"),
}


def score_in_output(request: VerifyInput) -> VerificationResult:
    """Treat the output as its own score, and reject scores above 0.5."""
    if isinstance(request.output, str):
        return _UNSCORED[request.output]
    if request.output > 0.5:
        return VerificationResult.fail(
            ErrorType.CONTRADICTION, confidence=request.output, hint="Own hint.", blame="earlier"
        )
    return VerificationResult.ok(confidence=1 - request.output)


SCORER = CallableVerifier(score_in_output)
LOW = [n / 64 for n in range(1, 20)]
HIGH = [0.5 + score for score in LOW]


def cases(outputs: Iterable[Any], label: str = "NONE", **more: Any) -> list[LabelledCase]:
    return [LabelledCase.of(output, label, **more) for output in outputs]


def measure(
    some: list[LabelledCase], rate: float | None = 0.1, verifier: Verifier = SCORER, **options: Any
) -> Calibration:
    return asyncio.run(Calibration.measure(verifier, some, max_false_alarm_rate=rate, **options))


def verify(verifier: Verifier, output: Any, step: str = "step") -> VerificationResult:
    return asyncio.run(verifier.verify(LabelledCase.of(output, step=step).request))


# --- the guarantee ---


@given(
    st.lists(
        st.lists(st.sampled_from([0.0, 0.1, 0.2, 0.5, 0.9]), min_size=1, max_size=4),
        min_size=1,
        max_size=15,
    ),
    st.sampled_from([0.1, 0.2, 0.25, 0.5, 0.9]),
)
def test_false_alarm_bound_holds_with_ties_and_groups(
    groups: list[list[float]], rate: float
) -> None:
    """Under exchangeability every group is equally likely to be the new one."""
    thresholds = [
        conformal_threshold(groups[:n] + groups[n + 1 :], rate) for n in range(len(groups))
    ]
    stopped = [
        Fraction(sum(score > limit for score in group), len(group))
        for group, limit in zip(groups, thresholds, strict=True)
    ]
    assert statistics.mean(stopped) <= Fraction(str(rate))


@pytest.mark.parametrize(
    ("size", "expected", "ninth_decile"), [(9, 0.1, 0.23), (19, 0.1, 0.19), (28, 2 / 29, 0.13)]
)
def test_simulated_false_alarm_rate_matches_theory(
    size: int, expected: float, ninth_decile: float
) -> None:
    # For uniform scores, the true rate of a threshold is 1 - threshold.
    generator = random.Random(0)
    rates = sorted(
        1 - conformal_threshold([[generator.random()] for _ in range(size)], 0.1)
        for _ in range(2_000)
    )
    assert statistics.fmean(rates) == pytest.approx(expected, abs=0.006)
    assert rates[1_800] == pytest.approx(ninth_decile, abs=0.015)


@pytest.mark.slow
async def test_false_alarm_rate_holds_with_grouped_duplicate_cases() -> None:
    generator, stopped = random.Random(0), []
    for _ in range(150):
        some = [
            case
            for group in range(10)
            for case in cases((generator.random() / 2,) * 3, group=str(group))
        ]
        verifier = CalibratedVerifier(
            SCORER, await Calibration.measure(SCORER, some, max_false_alarm_rate=0.1)
        )
        stopped += [
            not (await verifier.verify(case.request)).passed
            for case in cases(generator.random() / 2 for _ in range(10))
        ]
    assert statistics.fmean(stopped) == pytest.approx(1 / 11, abs=0.025)


@pytest.mark.parametrize(
    ("rate", "needed"), [(0.5, 1), (0.3, 3), (0.1, 9), (0.05, 19), (0.03, 33), (0.01, 99)]
)
def test_false_alarm_rate_determines_minimum_examples(rate: float, needed: int) -> None:
    assert min_examples(rate) == needed
    assert conformal_threshold([[0.5]] * needed, rate) == 0.5
    assert conformal_threshold([[0.5]] * (needed - 1), rate) == MAX_SCORE


def test_threshold_rank_has_no_rounding_error() -> None:
    assert conformal_threshold([[n / 100] for n in range(1, 100)], 0.29) == 0.71


# --- measuring ---


def test_each_step_gets_its_own_threshold() -> None:
    repeats = [LabelledCase.of(score, step=f"copy[{n}]") for n, score in enumerate(LOW)]
    found = measure([*repeats, *cases(HIGH, step="rephrase"), *cases(LOW[:4], step="rare")])
    assert {name: step.threshold for name, step in found.steps.items()} == {
        "copy": LOW[-2],
        "rephrase": HIGH[-2],
    }
    assert "for 9 different requests, got 4. Label 5 more." in found.skipped["rare"]
    assert "rare\n  not calibrated" in found.report()
    verifier = pickle.loads(
        pickle.dumps(CalibratedVerifier(SCORER, found, error_type=ErrorType.GOAL_DRIFT))
    )
    assert verify(verifier, LOW[-2], "copy[99]").passed
    stricter, lenient, kept = (
        verify(verifier, LOW[-1], "copy"),
        verify(verifier, 0.6, "rephrase"),
        verify(verifier, 0.9, "rephrase"),
    )
    assert (stricter.kind, stricter.error_type, bool(stricter.hint)) == (
        VerdictKind.REJECT,
        ErrorType.GOAL_DRIFT,
        True,
    )
    assert (lenient.kind, lenient.error_type, lenient.hint, lenient.blame) == (
        VerdictKind.PASS,
        ErrorType.NONE,
        None,
        None,
    )
    assert (kept.error_type, kept.hint) == (ErrorType.CONTRADICTION, "Own hint.")
    assert stricter.calibration == lenient.calibration == kept.calibration == found.version


def test_uncalibrated_step_keeps_original_verdict() -> None:
    verifier = CalibratedVerifier(SCORER, measure(cases(HIGH)))
    verdicts = [verify(verifier, score, "other") for score in (0.4, 0.6)]
    assert [(verdict.passed, verdict.calibration) for verdict in verdicts] == [
        (True, ""),
        (False, ""),
    ]


@pytest.mark.parametrize("output", _UNSCORED)
def test_threshold_never_overrules_unscored_verdicts(output: str) -> None:
    assert (
        verify(CalibratedVerifier(SCORER, measure(cases(HIGH))), output).kind
        is _UNSCORED[output].kind
    )


def test_wrong_outputs_affect_recall_but_not_threshold() -> None:
    wrong = [
        case
        for group in "abcde"
        for case in cases([0.1, 0.4, 0.9, "abstain", "fault"], "FORMAT", group=group)
    ]
    step = measure(cases(LOW) + wrong).steps["step"]
    assert (step.threshold, step.recall, step.faults) == (LOW[-2], Proportion(15, 20, 5), 5)


def test_calibration_without_rate_sets_no_threshold() -> None:
    panel = AllOf(RulesVerifier(), SCORER)
    found = measure(cases([0.1, 0.6]) + cases([0.2, 0.7, 0.8], "FORMAT"), None, panel)
    step = found.steps["step"]
    assert (step.threshold, step.false_alarms, step.recall) == (
        None,
        Proportion(1, 2, 2),
        Proportion(2, 3, 3),
    )
    assert not verify(CalibratedVerifier(panel, found), 0.6).passed


@pytest.mark.parametrize(
    ("some", "message"),
    [
        ([], "no labelled cases"),
        (cases(LOW, group="same"), "got 1. Label 8 more"),
        (cases(LOW, "FORMAT"), "got 0. Label 9 more"),
        (cases([*LOW[:8], "fault"]), "failed on 1 of 9 cases.*unavailable"),
        (cases([*LOW[:8], "fact"]), "gives 1 of 9 correct outputs its highest score"),
        (cases([0.1] * 16 + [0.9] * 3), "gives 3 of 19 correct outputs its highest score"),
        (cases(LOW, pipeline="a") + cases(LOW, pipeline="b"), "one pipeline, got a, b"),
    ],
)
def test_unusable_cases_are_rejected(some: list[LabelledCase], message: str) -> None:
    with pytest.raises(InvalidConfig, match=message):
        measure(some)


def test_top_score_repeated_within_one_group_can_be_the_threshold() -> None:
    assert measure(cases(LOW[:8]) + cases([0.9] * 3, group="same")).steps["step"].threshold == 0.9


@pytest.mark.parametrize("rate", [0, 1, 10, float("nan")])
def test_invalid_rate_is_rejected(rate: float) -> None:
    with pytest.raises(InvalidConfig, match="max_false_alarm_rate must be"):
        measure(cases(LOW), rate)


@pytest.mark.parametrize("panel", [AllOf(SCORER), TieredVerifier(l2=SCORER)])
def test_panels_cannot_have_a_threshold(panel: Verifier) -> None:
    with pytest.raises(InvalidConfig, match="Calibrate one member"):
        measure(cases(LOW), verifier=panel)


def test_skipped_steps_make_no_model_calls() -> None:
    model = Model()
    found = measure(cases("abcdefghi") + cases("ab", step="rare"), verifier=judge(model))
    assert (model.asked, found.cost.tokens) == (9, 9_090)
    assert "$0.9900" in found.report()


def test_measure_limits_concurrency_and_reports_progress() -> None:
    busy = most = 0
    reports: list[tuple[int, int]] = []

    async def slow(system: str, user: str) -> str:
        nonlocal busy, most
        busy += 1
        most = max(most, busy)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        busy -= 1
        return verdict_json()

    measure(
        cases("x" * 20),
        verifier=LLMVerifier(complete_fn=slow),
        max_concurrency=3,
        progress=lambda *counts: reports.append(counts),
    )
    assert (most, reports) == (3, [(n, 20) for n in range(1, 21)])


async def test_llm_score_falls_as_its_confidence_in_a_pass_rises() -> None:
    scores = [
        score_of(await judge(Model(verdict_json(confidence=share))).verify(request()))
        for share in (0.1, 0.4, 0.6)
    ]
    assert scores == pytest.approx([0.9, 0.6, 0.4])


async def test_unsure_llm_rejection_scores_above_its_passes() -> None:
    scores = [
        score_of(await judge(Model(verdict_json("HALLUCINATION", share))).verify(request()))
        for share in (0.0, 0.2, 1.0)
    ]
    assert scores == pytest.approx([0.5, 0.6, MAX_SCORE])


async def test_llm_rejection_of_partly_read_output_gets_max_score() -> None:
    verifier = judge(
        Model(verdict_json("GOAL_DRIFT", 0.6)), window_chars=100, window_overlap_chars=0
    )
    assert score_of(await verifier.verify(request("word " * 50))) == MAX_SCORE


_RULES_CALIBRATION = measure(cases(["A complete answer."] * 9), verifier=RulesVerifier())


class TestCalibratedVerifier(VerifierConformance):
    def verifier(self) -> Verifier:
        return CalibratedVerifier(RulesVerifier(), _RULES_CALIBRATION)


# --- files and requirements ---


def test_calibration_file_round_trip(tmp_path: Path) -> None:
    found = measure(
        cases([n / 37 for n in range(19)]) + cases(HIGH, "FORMAT") + cases([0.1], step="rare")
    )
    found.save(tmp_path / "c.json")
    assert Calibration.load(tmp_path / "c.json") == found
    assert (
        CalibratedVerifier(SCORER, tmp_path / "c.json").identity
        == CalibratedVerifier(SCORER, found).identity
    )
    assert (
        CalibratedVerifier(SCORER, measure(cases(LOW))).identity
        != CalibratedVerifier(SCORER, found).identity
    )


@pytest.mark.parametrize(
    ("old", "new"), [('"threshold": 0.2', '"threshold": 0.1'), ('"steps"', '"other"'), ("{", "")]
)
def test_edited_calibration_file_is_rejected(tmp_path: Path, old: str, new: str) -> None:
    file = tmp_path / "c.json"
    measure(cases(LOW)).save(file)
    file.write_text(file.read_text().replace(old, new, 1))
    with pytest.raises(InvalidConfig, match=r"c\.json"):
        Calibration.load(file)


@pytest.mark.parametrize(
    "options",
    [{"temperature": 0.7}, {"pass_threshold": 0.6}, {"rubric": "Be brief."}, {"model": "another"}],
)
def test_calibration_of_another_verifier_is_rejected(options: dict[str, Any]) -> None:
    def model(system: str, user: str) -> str:
        return verdict_json()

    found = measure(cases("x" * 9), verifier=LLMVerifier(complete_fn=model))
    with pytest.raises(InvalidConfig, match="another verifier"):
        CalibratedVerifier(LLMVerifier(complete_fn=model, **options), found)


def test_composites_list_the_calibrations_of_their_models() -> None:
    found = measure(cases(LOW))
    calibrated = CalibratedVerifier(SCORER, found)
    assert AllOf(RulesVerifier(), calibrated, SCORER).calibrations(Criticality.HIGH) == (
        found,
        None,
    )
    assert TieredVerifier(l2=SCORER, l3=calibrated).calibrations(Criticality.HIGH) == (None, found)


@pytest.mark.parametrize(
    ("wanted", "days", "flaw"),
    [
        (FreshCalibration(min_cases=38, min_recall=0.8), 2, None),
        (FreshCalibration(min_cases=39), 2, "38 cases, fewer than 39"),
        (FreshCalibration(min_cases=38, max_age_days=1), 2, "within the last 1 days"),
        (FreshCalibration(min_cases=38), -9, "within the last 30 days"),
        (FreshCalibration(min_cases=38, min_recall=0.9), 2, "lower bound is under 90.0%"),
    ],
)
def test_calibration_is_checked_for_age_size_and_recall(
    wanted: FreshCalibration, days: int, flaw: str | None
) -> None:
    calibration = measure(cases(LOW) + cases(HIGH, "FORMAT"))
    found = calibration.flaw(
        wanted, "step", (calibration.measured_at + timedelta(days=days)).timestamp()
    )
    assert found is None if flaw is None else flaw in str(found)


@pytest.mark.parametrize("options", [{"max_age_days": 0}, {"min_cases": 0}, {"min_recall": 1.5}])
def test_invalid_freshness_requirement_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfig):
        FreshCalibration(**options)


LINES = [
    {
        "output": "0.9 fine",
        "label": "NONE",
        "goal": "g",
        "step": "draft",
        "step_goal": "s",
        "inputs": {"a": 1},
        "group": "x",
    },
    {
        "output": "no GOAL_DRIFT",
        "label": "GOAL_DRIFT",
        "history": [["extract", {"n": 1}]],
        "criticality": "high",
    },
]


def file_of(folder: Path, lines: list[Any]) -> Path:
    file = folder / "cases.jsonl"
    file.write_text(
        "\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines) + "\n"
    )
    return file


def test_read_cases_parses_jsonl(tmp_path: Path) -> None:
    first, second = read_cases(file_of(tmp_path, [LINES[0], "", LINES[1]]))
    assert (first.is_right, first.request.task.inputs, first.request.step.goal, first.group) == (
        True,
        {"a": 1},
        "s",
        "x",
    )
    assert (second.expected, second.request.history, second.request.step.criticality) == (
        ErrorType.GOAL_DRIFT,
        [("extract", {"n": 1})],
        Criticality.HIGH,
    )


@pytest.mark.parametrize(
    "line",
    ["{", "[]", '{"output": 1}', {"output": 1, "label": "BAD"},
     {"output": 1, "label": "NONE", "more": 1}, {"output": 1, "label": "NONE", "goal": 1},
     {"output": 1, "label": "NONE", "history": [["a"]]}, '{"output": NaN, "label": "NONE"}'],
)  # fmt: skip
def test_invalid_case_error_names_the_line(tmp_path: Path, line: Any) -> None:
    with pytest.raises(InvalidConfig, match="line 2"):
        read_cases(file_of(tmp_path, [LINES[0], line]))


def test_command_calibrates_from_reviewed_cases_of_one_pipeline(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ignored = cases(HIGH, pipeline="b") + cases(HIGH, pipeline="a", origin="log:committed")
    write_cases(
        tmp_path / "cases.jsonl",
        cases(LOW, pipeline="a") + cases([0.1, 0.4], "FORMAT", pipeline="a") + ignored,
    )
    command = [
        "calibrate",
        str(tmp_path / "cases.jsonl"),
        "--verifier",
        f"{__name__}:SCORER",
        "--pipeline",
        "a",
    ]
    assert (
        verifier_command(
            [*command, "--max-false-alarm-rate", "0.1", "--out", str(tmp_path / "c.json")]
        )
        == 0
    )
    assert Calibration.load(tmp_path / "c.json").steps["step"].threshold == LOW[-2]
    output = capsys.readouterr().out
    assert "Left out 19 outputs" in output
    assert "recall        1/2 = 50.0% (1.3 to 98.7)" in output
    for arguments, message in [
        (["--max-false-alarm-rate", "0.01"], "Label 80 more"),
        (["--out", str(tmp_path / "missing" / "c.json")], "--out must be"),
        (["--runs", "r"], "either files of cases or a store"),
        (["--verifier", "os:sep"], "must be a Verifier"),
    ]:
        assert verifier_command([*command, *arguments]) == 2
        assert message in capsys.readouterr().err
