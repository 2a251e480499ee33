"""Tests for runs in `map` that wait for a human, and for the progress line."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys

import pytest

from agentraft_ray import InMemoryCheckpointStore, Pipeline, Step, Task, wrap
from agentraft_ray._engine.window import undecided
from agentraft_ray._protocol.records import Wait, needs_human

SHOW = """
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.cluster._progress import Progress, progress_text
line = ProgressLine()
line.update(progress_text(Progress(1, 0, 2, 6, 3, 1.0)), 1, 6)
line.end(progress_text(Progress(3, 1, 0, 6, 9, 2.0, waiting=2)), 3, 6)
"""
LAST = "3/6 runs, 1 did not succeed, 2 waiting for a human, 0 running, 4 steps/s, 2 s"


@pytest.mark.parametrize(
    ("reasons", "resume_at", "waits_only_for_humans"),
    [
        (("approval:pay",), None, True),
        (("poisoned:claimed 3 times without progress",), None, True),
        (("breaker:provider",), 12.0, False),
        (("approval:pay", "breaker:provider"), 12.0, False),  # The rest of the run continues first.
        (("verifier:pay: it was away",), None, False),  # The verifier is retried automatically.
    ],
)
def test_transient_waits_do_not_need_a_human(
    reasons: tuple[str, ...], resume_at: float | None, waits_only_for_humans: bool
) -> None:
    assert needs_human(map(Wait.of, reasons), resume_at) is waits_only_for_humans


async def test_run_is_undecided_until_inbox_has_decision() -> None:
    store = InMemoryCheckpointStore()
    async with wrap(
        Pipeline([Step("pay", lambda ctx: 1, needs_approval=True)]), store=store
    ) as coordinator:
        ids = [
            (await coordinator.run(Task("pay", id=name))).run_id for name in ("one", "two", "three")
        ]
        assert await undecided(store, ids) == {"one", "two", "three"}
        await coordinator.approve("one", "pay")
        await coordinator.cancel("two")
        assert await undecided(store, ids) == {"three"}


def shown(**env: str) -> str:
    """Run the progress script on a pseudo-terminal, and return its output."""
    ours, theirs = pty.openpty()
    subprocess.run(
        [sys.executable, "-c", SHOW], stderr=theirs, env={**os.environ, **env}, check=True
    )
    os.close(theirs)
    text = os.read(ours, 10_000).decode()
    os.close(ours)
    return text


@pytest.mark.slow
def test_progress_line_is_redrawn_only_on_terminal() -> None:
    changing = shown(TERM="xterm", NO_COLOR="", COLUMNS="100")
    assert re.match(r".*━.* 1/6 runs.*\r.*━.* 3/6 runs", changing), "both are on the first line"
    assert LAST in changing
    for plain in (shown(TERM="xterm", NO_COLOR="1"), shown(TERM="dumb", NO_COLOR="")):
        assert plain == f"{LAST}\r\n", (
            "only the final line is printed, and the terminal ends it with CRLF"
        )
    piped = subprocess.run(
        [sys.executable, "-c", SHOW],
        capture_output=True,
        text=True,
        env={**os.environ, "TERM": "xterm"},
        check=True,
    )
    assert piped.stderr == f"{LAST}\n"
