"""The guide to wrong verdicts: its commands do what the page says, and say it in these words."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.verifier.calibration.__main__ import main as calibrate
from tests.cli.conftest import Said

ROOT = Path(__file__).resolve().parents[2]
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# The shell expands the loops and prints each command. They run in this process: 18 new ones would take 20 seconds to start.
_PRINT_COMMANDS = """
agentraft() { echo "agentraft $(printf '%q ' "$@")"; }
python() { echo "python $(printf '%q ' "$@")"; }
"""

pytestmark = pytest.mark.server


def test_the_commands_of_the_guide_lead_to_a_better_verifier(
    agentraft: Callable[..., Said], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def output_of(command: str) -> list[str]:
        program, *words = shlex.split(command)
        if program == "agentraft":
            return agentraft(*words).out.splitlines()
        assert [program, *words[:2]] == ["python", "-m", "agentraft_ray.verifier.calibration"]
        assert calibrate(words[2:]) == 0
        return capsys.readouterr().out.splitlines()

    monkeypatch.chdir(tmp_path)
    said: list[str] = []
    checked = 0
    with EmbeddedServer(tmp_path / ".agentraft"):
        for kind, text in _BLOCK.findall((ROOT / "docs" / "wrong-verdicts.md").read_text()):
            if kind == "python":
                (tmp_path / text.split(maxsplit=2)[1]).write_text(text)
            elif kind == "bash":
                commands = subprocess.check_output(["bash", "-ec", _PRINT_COMMANDS + text], text=True, timeout=120)
                said = [line for command in commands.splitlines() for line in output_of(command)]
            else:
                for line in text.splitlines():
                    assert line in said, "\n".join(said)
                    said = said[said.index(line) + 1 :]
                    checked += 1
    assert checked > 10
