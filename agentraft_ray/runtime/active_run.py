"""A run that this process owns: its machine, and what belongs to this epoch of it. All of it may be lost; the log is what counts."""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Callable
from typing import Any

from agentraft_ray.checkpoint.base import Answer, RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.protocol.machine import RunMachine
from agentraft_ray.protocol.messages import Announce, CallStands, Ready
from agentraft_ray.protocol.records import RunFinished, RunParked, StepCommitted, Wait, in_words
from agentraft_ray.protocol.state import RunState
from agentraft_ray.runtime.compiled_pipeline import HostedPipeline
from agentraft_ray.runtime.outputs import RunOutputs, task_copy
from agentraft_ray.runtime.results import Commits
from agentraft_ray.runtime.run_log import Acknowledged
from agentraft_ray.telemetry.tracing import RunTrace

__all__ = ["ActiveRun", "LocalRun"]

_log = logging.getLogger("agentraft_ray")


class ActiveRun:
    """One run, from a claimed state until it finishes, waits, or has another owner.

    `ready` = what waits for the append that is queued or in flight. `calls` = the open calls as the executor knows them, by number.
    `recording` = what waits until inner calls of its steps are in the log, by number.
    `wake_at` = when the timer is due, seconds since the epoch. `announced_waits` = the waits that its observers know.
    """

    __slots__ = (
        "acknowledged",
        "announced_waits",
        "calls",
        "commits",
        "hosted",
        "is_draining",
        "is_gone",
        "machine",
        "needs_verifier",
        "outputs",
        "ready",
        "recording",
        "run_id",
        "seen",
        "state",
        "task",
        "trace",
        "wake_at",
    )

    def __init__(
        self,
        hosted: HostedPipeline,
        state: RunState,
        store: RunStore,
        cipher: Cipher,
        trace: RunTrace | None = None,
        *,
        listening: bool = False,
    ) -> None:
        self.run_id = state.run_id
        self.hosted = hosted
        self.state = state
        self.task = task_copy(state.task)  # for rules of this process alone
        self.machine = RunMachine(state, encrypt=cipher.encrypt, listening=listening)
        compiled = hosted.compiled
        self.outputs = RunOutputs(state, compiled.output_types, store, cipher, compiled.limits.cached_outputs_bytes_max)
        self.commits: Commits | None = None  # for hosts that make its result
        self.needs_verifier: bytes | None = None  # an output about which rules had no instant verdict
        self.ready: Ready | None = None
        self.calls: dict[int, Any] = {}
        self.recording: dict[int, asyncio.Future[CallStands | None]] | None = None
        self.seen: set[str] | None = None
        self.announced_waits: tuple[Wait, ...] | None = None
        self.wake_at: float | None = None
        self.acknowledged = Acknowledged(state.token, state.index, state.head)
        self.trace = trace
        if trace is not None:
            trace.follow(state.token.epoch, state.traced_epochs[0])
        if hosted.counter is not None:
            hosted.counter.began()
        self.is_draining = False
        self.is_gone = False

    def appended(self, answer: Answer) -> tuple[tuple[Any, ...], int]:
        """The append is stored. The commands that may now be carried out, and how many steps it committed."""
        ready = self.ready
        assert ready is not None
        self.ready = None
        self.acknowledged = Acknowledged(answer.token, answer.index, answer.head)
        position, counter, commits = ready.index, self.hosted.counter, 0
        for record in ready.decided:
            if counter is not None:
                counter.note(self.state, record)
            if type(record) is StepCommitted:
                commits += 1
                data = record.output.data
                if data is None:
                    data = next((blob for digest, blob in ready.blobs if digest == record.output.digest), None)
                if data is not None:
                    self.outputs.keep(record.certificate.step, position, data)
            elif type(record) is RunFinished or type(record) is RunParked:
                _log_end(self.run_id, record)
            if self.commits is not None:
                self.commits.note(record)
            position += 1
        if self.trace is not None:
            self.trace.appended(ready.decided)
        return ready.commands, commits

    def call_stands(self, answer: CallStands) -> None:
        """An inner call of a step is in the log: its caller continues."""
        done = None if self.recording is None else self.recording.pop(answer.number, None)
        if done is not None and not done.done():
            done.set_result(answer)

    def leave(self) -> None:
        """This process drives it no more. Steps that still run may record nothing."""
        self.is_gone = True
        for done in (self.recording or {}).values():
            if not done.done():
                done.set_result(None)


def _log_end(run_id: str, record: RunFinished | RunParked) -> None:
    """Log why a run failed, or what it waits for: its result may have no reader."""
    about = {"run_id": run_id}
    if isinstance(record, RunParked):
        is_trouble = any(wait.kind == "verifier" for wait in record.waits)
        _log.log(logging.WARNING if is_trouble else logging.INFO, "run %s waits for %s", run_id, in_words(record.reasons), extra=about)
    elif record.outcome == "failed" and record.error is not None:
        _log.warning("run %s failed: %s: %s", run_id, record.error.kind, record.error.message, extra=about)


class LocalRun(ActiveRun):
    """A run that this process executes for a local caller.

    `commits` is what its result is made of. It has `ended` when it has finished or waits for long, or with the `error` of one that
    cannot continue. Its steps see the context variables of the caller. `lapses` = how often the lease had ended when the owner of the
    run was last seen. `stopping` = the tasks of cancelled work, which may still clean up.
    """

    __slots__ = ("_caller", "_has_ended", "_waiter", "context", "error", "lapses", "stopping", "tell")

    def __init__(
        self,
        hosted: HostedPipeline,
        state: RunState,
        store: RunStore,
        cipher: Cipher,
        commits: Commits,
        trace: RunTrace | None = None,
        *,
        tell: Callable[[Announce], None] | None = None,
        lapses: int = 0,
    ) -> None:
        super().__init__(hosted, state, store, cipher, trace, listening=tell is not None)
        self.commits = commits
        self.tell = tell
        self.lapses = lapses
        self.context = contextvars.copy_context()
        self._has_ended = False
        self._waiter: asyncio.Future[None] | None = None  # an `asyncio.Event` would take a kilobyte of each live run
        self.error: Exception | None = None
        self.stopping: list[asyncio.Task[None]] = []
        self._caller = asyncio.current_task()

    @property
    def is_cancelled(self) -> bool:
        """Whether its caller was cancelled: then its steps are as well."""
        return self._caller is not None and self._caller.cancelling() > 0

    def end(self, error: Exception | None = None) -> None:
        """It has ended here."""
        if not self._has_ended:
            self._has_ended, self.error = True, error
            if self._waiter is not None and not self._waiter.done():
                self._waiter.set_result(None)

    async def ended(self) -> None:
        """Wait for `end`; for its caller alone."""
        if not self._has_ended:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
