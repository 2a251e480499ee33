"""Two servers that share a real GPU."""

from __future__ import annotations

import asyncio

import pytest

from agentraft_ray.verifier import VLLMPairClassifier
from tests.vllm import models
from tests.vllm.conftest import DEADLINE_S, PAIRS, assert_same, needs_gpu

pytestmark = [pytest.mark.vllm, pytest.mark.gpu, needs_gpu]


async def test_two_models_share_a_gpu() -> None:
    paths = [models.encoder(), models.cross_encoder()]
    classifiers = [VLLMPairClassifier(path, dtype="float32", gpus=0.5) for path in paths]
    try:
        found = await asyncio.gather(
            *(classifier.classify(PAIRS, DEADLINE_S) for classifier in classifiers)
        )
    finally:
        for classifier in classifiers:
            classifier.close()
    for scores, path in zip(found, paths, strict=True):
        assert_same(scores, models.reference_scores(path, PAIRS), 1e-2)
