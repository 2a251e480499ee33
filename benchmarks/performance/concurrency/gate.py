"""Steps that block at a gate shared between processes.

Each process writes its number of waiting steps to a shared directory. Creating one file there opens
the gate.
"""

import asyncio
import os
import threading
import time
from pathlib import Path

from agentraft_ray import Pipeline, Step, StepContext

POLL_S = 0.1
_OPEN = "open"


class _Gate:
    """The part of a gate that is in this process."""

    def __init__(self, directory: Path) -> None:
        self.arrived: set[str] = set()
        self.opened = threading.Event()
        self._directory = directory
        self._opened_async: asyncio.Future[None] | None = None
        threading.Thread(target=self._report, name="gate", daemon=True).start()

    async def wait(self) -> None:
        if self._opened_async is None:
            self._opened_async = asyncio.ensure_future(asyncio.to_thread(self._block))
        await asyncio.shield(self._opened_async)

    def _block(self) -> None:
        self.opened.wait()

    def _report(self) -> None:
        draft = self._directory / f"{os.getpid()}.draft"
        while not (self._directory / _OPEN).exists():
            draft.write_text(str(len(self.arrived)))
            draft.replace(draft.with_suffix(".count"))
            time.sleep(POLL_S)
        self.opened.set()


_gates: dict[str, _Gate] = {}
_lock = threading.Lock()


def _arrive(ctx: StepContext) -> _Gate:
    directory = ctx.task.inputs["gate"]
    with _lock:
        if directory not in _gates:
            _gates[directory] = _Gate(Path(directory))
    _gates[directory].arrived.add(ctx.run_id)
    return _gates[directory]


def _wait_sync(ctx: StepContext) -> str:
    _arrive(ctx).opened.wait()
    return "done"


async def _wait_async(ctx: StepContext) -> str:
    await _arrive(ctx).wait()
    return "done"


SYNC = Pipeline([Step("wait", _wait_sync)], name="sync")
ASYNC = Pipeline([Step("wait", _wait_async)], name="async")


def count_waiting(directory: Path) -> int:
    """Return the number of steps that wait at the gate, in all processes."""
    return sum(int(file.read_text()) for file in directory.glob("*.count"))


def open_gate(directory: Path) -> None:
    """Let all steps return."""
    (directory / _OPEN).touch()
