"""Follows the fine-tuning tutorial, including the commands that need PyTorch."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from tests.docs.pages import DOCS, ENVIRONMENT, blocks_of, follow_tutorial


def test_fine_tuning_tutorial_runs_and_writes_a_calibration(tmp_path: Path) -> None:
    blocks = [
        replace(block, skip_reason="") if Path(__file__).name in block.skip_reason else block
        for block in blocks_of(DOCS / "tutorials" / "fine-tuned-verifier.md")
    ]
    # The rest of the environment is kept, because it may configure the model's download.
    environment = {**os.environ, **ENVIRONMENT, "AGENTRAFT_VERIFIER_PROVIDER": "none"}
    environment.pop("REDIS_URL", None)
    follow_tutorial(blocks, tmp_path, environment)
    assert (tmp_path / "calibration.json").exists()
