"""`FaithfulnessVerifier` with real models in this process."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agentraft_ray import ErrorType, Step, Task, VerificationResult, VerifyInput
from agentraft_ray.errors import VerifierUnavailable
from agentraft_ray.verifier import FaithfulnessVerifier

pytestmark = pytest.mark.training

NLI_MODEL = "MoritzLaurer/DeBERTa-v3-base-mnli-fever-anli"
SOURCES = {"mail": "Ann Field ordered 2 lamps and 5 chairs. The lamps are not in stock."}
RIGHT = "Ann Field ordered 2 lamps. The lamps are not in stock."


def verify(output: str, model: str | Path | None) -> VerificationResult:
    request = VerifyInput(
        Task("Confirm the order", SOURCES), Step("letter", str), output, deadline_s=600
    )
    return asyncio.run(FaithfulnessVerifier(model).verify(request))


def test_nli_model_passes_faithful_output() -> None:
    assert verify(RIGHT, NLI_MODEL).passed


@pytest.mark.parametrize(
    ("old", "new", "named"), [("2 lamps", "5 lamps", "5 lamps"), ("not in", "in", "are in stock")]
)
def test_nli_model_finds_errors_that_first_stage_misses(old: str, new: str, named: str) -> None:
    assert verify(RIGHT.replace(old, new), None).passed
    verdict = verify(RIGHT.replace(old, new), NLI_MODEL)
    assert verdict.error_type is ErrorType.CONTRADICTION
    assert named in str(verdict.hint)


def test_damaged_model_is_unavailable(tmp_path: Path) -> None:
    for name in ("config.json", "tokenizer.json", "model.safetensors"):
        (tmp_path / name).write_text("{}")
    with pytest.raises(VerifierUnavailable, match="cannot be loaded"):
        verify(RIGHT, tmp_path)
