"""What only a GPU can show: the engine is on it, alone, says the same, and gives it back."""

from __future__ import annotations

from pathlib import Path

import pytest

from agentraft_ray.verifier import VLLMVerifier
from agentraft_ray.verifier.vllm._gpu import GpuLease, GpuTaken
from agentraft_ray.verifier.vllm._process import local_engines
from tests.vllm.parity import TEXTS, assert_same, by_transformers, scored

pytestmark = [pytest.mark.vllm, pytest.mark.gpu]


def test_an_engine_has_a_gpu_for_itself_scores_as_transformers_does_and_gives_it_back(encoder: Path) -> None:
    verifier = VLLMVerifier(encoder, dtype="float32", kv_bytes=1024**3)
    (settings,) = verifier.engines()
    try:
        found = scored(verifier, TEXTS)
        engine = local_engines().running(settings)
        assert engine is not None
        assert engine.info is not None
        assert "-cpu-" not in engine.info.engine, "the build for CPUs is installed here"
        with pytest.raises(GpuTaken, match="has an engine already"):
            GpuLease.take(settings, wait_s=0)
    finally:
        verifier.close()
    assert_same(found, by_transformers(encoder, TEXTS, 512))
    GpuLease.take(settings).release()
