"""The commands of a batch's Jobs, without Ray."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from agentraft_ray._cli.main import cli
from agentraft_ray.kubernetes._job_protocol import Report, cancel_command, last_report
from tests.checkpoint.servers import free_port


def test_cancel_command_succeeds_without_head_or_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AGENTRAFT_DIRECTORY", str(tmp_path / "missing"))
    command = cancel_command(name="tickets", ray_url=f"http://127.0.0.1:{free_port()}")
    result = CliRunner().invoke(cli, command[1:], catch_exceptions=False)
    assert result.exit_code == 0
    assert last_report(result.stdout) == Report("tickets", "pending")
