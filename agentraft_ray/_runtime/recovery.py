"""Recovery: claims a run for an owner, restores it from its log, and skips what this release cannot
read.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import Payload, Record, RunParked, StepCommitted, Wait
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.run_log import Acknowledged, AcknowledgedLogs, RunLogs, changed_between
from agentraft_ray._runtime.scheduler import ActiveRun
from agentraft_ray.checkpoint.base import Answer, Command, RunMeta
from agentraft_ray.errors import FingerprintMismatch, OutputMismatch, OwnershipLost
from agentraft_ray.telemetry._tracing import RunTrace

__all__ = ["Recovered", "Recovery", "changed_pipeline", "refuse_unreadable", "rewound_record"]

_DETAIL_CHARS_MAX = 500


class Recovered(NamedTuple):
    """A run as its log has it. `commands` wait in its inbox; `rewound` = what its log has lost
    since this process last saw it, or "".
    """

    state: RunState
    commands: list[Command]
    rewound: str


class Recovery:
    """Recovers runs for the owner with this id. `known` remembers how far logs had come when this
    process last saw them.
    """

    def __init__(self, logs: RunLogs, owner: str, known: AcknowledgedLogs) -> None:
        self._logs = logs
        self._owner = owner
        self.known = known

    def lost(self, run_id: str, meta: RunMeta) -> str:
        """What the store has lost of a log since this process last read it, "" for nothing."""
        known = self.known.get(run_id)
        return "" if known is None else known.lost(meta)

    async def claim(self, run_id: str, meta: RunMeta, trace: RunTrace | None) -> Answer:
        """Take over the run with the store entry `meta`. Only a claim that was APPENDED allows
        `restore`. See `RunLogs.claim`.
        """
        epoch, context = self.known.epoch(run_id), trace.context if trace is not None else ""
        return await self._logs.claim(run_id, self._owner, meta, epoch, context)

    async def restore(
        self, run_id: str, claimed: Answer, note: Callable[[RunState, Record], None] | None = None
    ) -> Recovered:
        """Read a run that was claimed; `note` sees every record, with the state that it led to.

        Raises OwnershipLost if another owner has claimed it since: nothing may be written under
        that token. Raises as `RunLogs.fold` does.
        """
        known, other = self.known.get(run_id), ""

        def see(state: RunState, record: Record) -> None:
            nonlocal other
            if known is not None and state.index == known.index and state.head != known.head:
                other = known.other
            if note is not None:
                note(state, record)

        state = await self._logs.fold(run_id, see)
        if state.token != claimed.token:
            raise OwnershipLost(
                f"run {run_id}: {state.token.owner} took it over",
                run_id=run_id,
                owner=state.token.owner,
            )
        return Recovered(state, await self._logs.store.inbox(run_id), other)

    def remember(self, run: ActiveRun) -> None:
        """Note what the store has acknowledged of an unfinished run that leaves this process, so
        that a later loss is detected.
        """
        last = run.acknowledged
        self.known.remember(run.run_id, Acknowledged(last.token, last.index, last.head))


def rewound_record(why: str) -> RunParked:
    """The record that parks a run whose log has lost records."""
    return RunParked.on([Wait("rewound", f" {why}"[:_DETAIL_CHARS_MAX])], time.time())


def changed_pipeline(admitted: Plan, plan: Plan) -> FingerprintMismatch:
    """Return the error for resuming a run with another pipeline. The caller adds the run id."""
    changed = changed_between(admitted, plan)
    return FingerprintMismatch(
        f"it was admitted with another pipeline: {changed}; resume it with the first one, or fork "
        "it",
        changed=changed,
    )


async def refuse_unreadable(logs: RunLogs, run_id: str, compiled: CompiledPipeline) -> None:
    """Raise FingerprintMismatch where an output of an unfinished run does not fit the class that
    its step declares now. Asked before the run is claimed, so that nothing is written. Raises
    StoreError, RunNotFound, RunExpired.
    """
    types = compiled.output_types
    if not any(one.has_classes for one in types):
        return
    outputs: dict[int, Payload] = {}

    def note(_: RunState, record: Record) -> None:
        if isinstance(record, StepCommitted):
            outputs[record.certificate.step] = record.output

    state = await logs.fold(run_id, note)
    outputs = {step: output for step, output in outputs.items() if state.is_committed(step)}
    outputs |= {step: proposal.output for step, proposal in state.proposed.items()}
    for step, output in sorted(outputs.items()):
        declared = types[step % len(types)]
        data = (
            output.data
            if output.data is not None or not declared.has_classes
            else await logs.blob(run_id, output.digest)
        )
        if data is None or not declared.has_classes:
            continue
        try:
            declared.decode(data)
        except OutputMismatch as error:
            name = state.plan.name(step)
            raise FingerprintMismatch(
                f"run {run_id!r} is left as it is, because this release cannot read what it has "
                f"committed: {error}. Resume it with the release that it started with, or fork it "
                f"at {name!r}",
                run_id=run_id,
                changed=name,
            ) from error
