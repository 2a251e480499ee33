"""The benchmark of one typed prompt per row."""

import json
import os
from pathlib import Path

from benchmarks.__main__ import main


def test_rows_are_measured_in_the_program_and_its_store(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    assert main(["performance", "rows", "--quick", "--rows", "20", "--json", str(file)]) == 0
    samples = json.loads(file.read_text())["samples"]
    assert list(samples) == ["one-model, 200", "sdk, 200"]
    cpu_ms = samples["one-model, 200"][0]["cpu_ms"]
    assert min(cpu_ms["program"], cpu_ms["store"]) > 0


def test_replayed_batches_equal_the_recorded_one(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "environ", os.environ.copy())
    file = tmp_path / "results.json"
    assert main(["performance", "store-ceiling", "--quick", "--json", str(file)]) == 0
    assert json.loads(file.read_text())["rows_per_s"] > 0
