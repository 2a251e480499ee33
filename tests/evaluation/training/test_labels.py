"""Tests for labelling the outputs in a cases file."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agentraft_ray import ErrorType
from agentraft_ray.verifier import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._cases import save_label, write_cases


@pytest.mark.slow
def test_concurrent_labels_are_all_saved(tmp_path: Path) -> None:
    file, runs = tmp_path / "cases.jsonl", [f"r{number}" for number in range(16)]
    text = "in Rome " * 4_000  # Large cases make each write slow enough to overlap with others.
    write_cases(
        file,
        [LabelledCase.of(text, step="letter", run=run, origin="log:committed") for run in runs],
    )
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda run: save_label(file, run, "letter", ErrorType.FORMAT, 0), runs))
    assert {item.origin for item in read_cases(file)} == {"person"}
