"""The fine-tuning recipe, from labelled rows through TRL to a real server."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentraft_ray.verifier import VLLMVerifier
from examples.fine_tuning.__main__ import train_and_compare
from tests.vllm.test_generator import GRANITE

pytestmark = pytest.mark.vllm


async def test_server_applies_the_trained_weights(tmp_path: Path) -> None:
    # Only the trained weights can know this answer.
    rows = [{"number": number, "answer": "Heron"} for number in range(32)]
    prompt = "Name the team for ticket {number} in one word."
    folder = tmp_path / "model"
    try:
        comparison = await train_and_compare(rows, prompt, GRANITE, folder, epochs=4)
    finally:
        for address in (GRANITE, folder) if folder.exists() else (GRANITE,):
            VLLMVerifier(str(address)).close()
    assert (comparison.rows, len(comparison.repaired), len(comparison.broken)) == (8, 8, 0)
