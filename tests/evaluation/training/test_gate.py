"""Tests of the decision to save a trained model."""

from __future__ import annotations

import pytest

from agentraft_ray.evaluation._training.dataset import LabelledOutput
from agentraft_ray.evaluation._training.gate import QualityGate, Scored
from agentraft_ray.verifier import LabelledCase

PERFECT, INVERTED, CONSTANT = [0.1, 0.9], [0.9, 0.1], [0.5, 0.5]


def gate(model: list[float], baseline: list[float], group_size: int = 2) -> QualityGate:
    """Return the gate for outputs that are alternately right and wrong."""
    outputs = [
        LabelledOutput(
            LabelledCase.of("x", ("NONE", "FORMAT")[at % 2]), group=f"{at // group_size}"
        )
        for at in range(len(model))
    ]
    return QualityGate(outputs, Scored(model, "9 ms"), Scored(baseline, "1 ms"))


@pytest.mark.parametrize(
    ("model", "baseline", "is_passed"),
    [(PERFECT, CONSTANT, True), (PERFECT, PERFECT, False), (CONSTANT, INVERTED, False)],
)
def test_model_must_beat_the_baseline_and_chance(
    model: list[float], baseline: list[float], is_passed: bool
) -> None:
    assert gate(model * 10, baseline * 10).is_passed is is_passed


@pytest.mark.slow
def test_outputs_of_one_group_are_not_independent_evidence() -> None:
    scores = PERFECT * 40 + INVERTED * 10
    independent = gate(scores, CONSTANT * 50)
    assert independent.is_passed
    assert not gate(scores, CONSTANT * 50, group_size=20).is_passed
    _, area, wrong, right, cost, _ = str(independent).splitlines()
    assert ("0.80 (" in area, "40/50" in wrong, "10/50" in right, "9 ms" in cost) == (True,) * 4
