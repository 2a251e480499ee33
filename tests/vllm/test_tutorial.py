"""Follows the tutorial on training, with a real model as the generator."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import huggingface_hub
import pytest

from agentraft_ray.verifier import VLLMVerifier
from tests.docs.pages import DOCS, ENVIRONMENT, blocks_of, follow_tutorial
from tests.vllm.conftest import DEADLINE_S
from tests.vllm.server import serving

pytestmark = pytest.mark.vllm
MODEL = "ibm-granite/granite-4.0-350m"


def test_tutorial_ends_with_a_certified_threshold(tmp_path: Path) -> None:
    signal.alarm(3 * DEADLINE_S)  # The model answers 740 rows with one thread.
    huggingface_hub.snapshot_download(MODEL, allow_patterns=["*.json", "*.safetensors", "*.jinja"])
    # The rest of the environment is kept, because it may configure the model's download.
    environment = {**os.environ, **ENVIRONMENT}
    environment.pop("REDIS_URL", None)
    generator = VLLMVerifier(MODEL, max_prompt_tokens=1_024)
    with serving(generator, tmp_path, "--served-model-name", MODEL) as address:
        blocks = [
            replace(
                block,
                skip_reason="" if Path(__file__).name in block.skip_reason else block.skip_reason,
                code=block.code.replace("http://127.0.0.1:8000", address),
            )
            for block in blocks_of(DOCS / "tutorials" / "fine-tuned-verifier.md")
        ]
        follow_tutorial(blocks, tmp_path, environment)
    assert (tmp_path / "bound.json").exists()
