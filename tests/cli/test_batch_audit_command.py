"""Tests for `agentraft batch audit`."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from agentraft_ray.verifier import read_cases
from tests.cli.test_batch_commands import Agentraft, run_command

pytestmark = pytest.mark.server


def test_labels_are_kept_between_commands(
    agentraft: Agentraft, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agentraft(*run_command(project, "audited", 4))
    # The input ends at the third output.
    monkeypatch.setattr("sys.stdin", io.StringIO("r\nmaybe\nw\n"))
    shown = agentraft("batch", "audit", "audited").out
    assert shown.count("Output:\n    shipped") == 3
    assert "50.0 % (25.0 to 75.0) of 4 outputs are wrong." in shown

    unlabelled = agentraft("batch", "audit", "audited", "--json").document["unlabelled"]
    labels = [word for item in unlabelled for word in ("--label", item["run_id"], "right")]
    for _ in range(2):
        assert (
            "25.0 % (25.0 to 25.0)"
            in agentraft("batch", "audit", "audited", *labels, "--cases", "audited.jsonl").out
        )
    assert sorted(case.is_right for case in read_cases(project / "audited.jsonl")) == [
        False,
        True,
        True,
        True,
    ]
    (project / "judging.py").write_text(
        "from agentraft_ray.verifier import CallableVerifier\nverifier = CallableVerifier(lambda "
        "_: True)"
    )
    report = agentraft(
        "verifier", "calibrate", "audited.jsonl", "--verifier", "judging:verifier"
    ).out
    assert "0/3" in report
    assert "0/1" in report
    assert "no batch" in agentraft("batch", "audit", "unknown", code=None).err
