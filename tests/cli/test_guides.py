"""Run the commands in the verifier guides, and check their documented output."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, ClassVar

import pytest

from agentraft_ray import InMemoryCheckpointStore, Task, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.client import Client
from tests.cli.conftest import CommandResult

DOCS = Path(__file__).resolve().parents[2] / "docs"
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# The shell expands loops and prints each command. The commands then run in this process, because
# starting a process for each would take a second.
_PRINT_COMMANDS = """agentraft() { echo "$(printf '%q ' "$@")"; }\n"""

pytestmark = pytest.mark.server


def follow(page: str, run: Callable[[list[str]], CommandResult], directory: Path) -> dict[str, Any]:
    """Write a page's modules, run its commands and check their output.

    Return the names that the page's other Python blocks define.
    """
    names: dict[str, Any] = {}
    output: list[str] = []
    checked = 0
    with EmbeddedServer(directory / ".agentraft"):
        for kind, text in _BLOCK.findall((DOCS / page).read_text()):
            if kind == "python" and text.startswith("# "):
                (directory / text.split(maxsplit=2)[1]).write_text(text)
            elif kind == "python":
                exec(compile(text, page, "exec"), names)
            elif kind == "bash":
                commands = subprocess.check_output(
                    ["bash", "-ec", _PRINT_COMMANDS + text], text=True, timeout=120
                )
                output = [
                    line
                    for command in commands.splitlines()
                    for line in run(shlex.split(command)).out.splitlines()
                ]
            else:
                for line in filter(None, text.splitlines()):
                    assert line in output, "\n".join(output)
                    output = output[output.index(line) + 1 :]
                    checked += 1
    assert checked >= 5
    return names


@pytest.mark.slow
def test_commands_in_wrong_verdicts_guide_run(
    agentraft: Callable[..., CommandResult], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    follow("how-to/wrong-verdicts.md", lambda argv: agentraft(*argv), tmp_path)


@pytest.mark.slow
def test_commands_in_calibration_guide_run(
    agentraft: Callable[..., CommandResult], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    names = follow(
        "how-to/calibration.md",
        lambda argv: agentraft(*argv, code=3 if "run" in argv[:2] else 0),
        tmp_path,
    )

    async def approve_and_calibrate() -> Any:
        store = InMemoryCheckpointStore()
        coordinator = wrap(names["replies"].reviewed, verifier=names["replies"].rules, store=store)
        for number in range(9):
            await coordinator.run(
                Task("Reply", {"number": number, "ticket": f"Order {number} is late"}, f"r{number}")
            )
            await Client(store).accept(f"r{number}", "reply")
            await coordinator.resume(f"r{number}")
        await wrap(
            names["replies"].Pipeline([names["replies"].reply]),
            verifier=names["replies"].rules,
            store=store,
        ).run(Task("Not reviewed", {"number": 1, "ticket": "Late"}))
        return await names["calibrate"](Client(store))

    assert asyncio.run(approve_and_calibrate()).calibration.steps["reply"].false_alarms.of == 9


class _Payments(BaseHTTPRequestHandler):
    received: ClassVar[list[Any]] = []

    def do_POST(self) -> None:
        self.received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response_only(204)
        self.end_headers()


@pytest.mark.slow
def test_evaluation_example_runs_no_effect(
    agentraft: Callable[..., CommandResult], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("pydantic_ai")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "examples").symlink_to(DOCS.parent / "examples")
    with HTTPServer(("127.0.0.1", 0), _Payments) as server, ThreadPoolExecutor(1) as thread:
        thread.submit(server.serve_forever, 0.05)
        try:
            monkeypatch.setenv("PAYMENTS_URL", f"http://127.0.0.1:{server.server_port}")
            agentraft(
                *("eval", "examples.support_eval:after", "--yes", "--fault", "wrong_argument"),
                *("--tasks", "examples/support_tickets.jsonl", "--max-silent-rate", "0"),
            )
            assert _Payments.received == []
            agentraft(
                "run",
                "examples.support_eval:before",
                "--goal",
                "My order A-17 is broken. Refund 40 EUR.",
            )
            assert _Payments.received == [{"order_id": "A-17", "amount": 40}]
        finally:
            server.shutdown()
