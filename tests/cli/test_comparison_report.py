"""Tests of the advice that `batch compare` and `batch experiment` print after a verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agentraft_ray._cli import batch_compare
from agentraft_ray._cli.batch_compare import ComparisonReport
from agentraft_ray._cli.output import Printer
from agentraft_ray.batch import BatchComparison
from tests.batch.test_compare import two_batches

pytestmark = pytest.mark.usefixtures("fast_polling")


async def test_notes_say_what_would_settle_a_loss(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_compare, "store_suffix", str)

    def notes(comparison: BatchComparison, max_loss: float) -> str:
        ComparisonReport(max_loss, None, overwrite=False).print(Printer(as_json=False), comparison)
        return capsys.readouterr().err

    _, batch, _ = await two_batches(20, {0, 1}, {2, 3, 4}, has_answers=True)
    tied = await batch.compare("new")
    assert "Compare more rows" in notes(tied, 10)
    assert "Compare more rows" not in notes(tied, 2)  # The estimate itself is a larger loss.
    assert "Compare more rows" not in notes(replace(tied, labels=3), 10)

    assert "--draw" not in notes(replace(tied, basis="audit"), 10)
    assert "--draw" in notes(replace(tied, basis="audit", labels=3), 10)

    assert notes(tied, 50).endswith("A loss of 50 points is excluded.\n")
    assert "Confirm it on new rows" in notes(replace(tied, optimism="of its labels"), 50)
