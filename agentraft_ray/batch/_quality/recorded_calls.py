"""Reads the calls of a row's run, whose results an experiment reuses.

A live lookup would see the batch's own effects, so identical code would differ in every row.

In a row with effects, or a collected row, the nth equal call of a tool receives the nth recorded
result or error. Calls are counted in each step and child run. A further call runs live, and so does
any call beyond 256 KiB of results. A call always runs if it contains a model call, an effect, a
child run or a question, or if its tool is `stateful`. `ctx.now()` returns the recorded time.

The tools of a step that edits a folder always run again, because their results depend on the files.
"""

import contextlib
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.calls import CallDetails, GuardVerdict
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import (
    ExperimentScope,
    Payload,
    Receipt,
    RecordedResult,
)
from agentraft_ray._core.worker.journal.experiments import call_key, child_place
from agentraft_ray._core.worker.journal.failures import decode_failure
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import RunExpired, RunNotFound

_MAX_BYTES = 256 * 1024  # For the receipts of one row, and again for its tools' results.
_PASSES = ("pass", "approved")


class _Call(NamedTuple):
    """The latest record of a call. See `RecordedResult` for `place`."""

    run_id: str
    place: bytes
    step: str
    record: CallRecorded
    details: CallDetails
    is_reusable: bool
    verdicts: tuple[GuardVerdict, ...]


@dataclass(frozen=True)
class RecordedCalls:
    """The calls of a run and its descendants in their order, without those inside effects."""

    logs: RunLogs
    calls: list[_Call]

    @classmethod
    async def read(cls, logs: RunLogs, run_id: str) -> RecordedCalls:
        """Return the calls of a run, or none if its log has expired."""
        return cls(logs, await _read_calls(logs, run_id, b""))

    def _tool_calls(self) -> Iterator[_Call]:
        return (
            call
            for call in self.calls
            if call.record.kind == "call" and call.details.kind == "tool"
        )

    @property
    def tools(self) -> set[str]:
        """The names of the tools that are not effects."""
        return {call.details.name for call in self._tool_calls()}

    async def count_reads(self) -> Counter[tuple[str, bytes]]:
        """Count the calls that may read the world.

        These are the tools that use no model, by name and `call_key`, and the rules of guards, by
        name and the digest of the effect's arguments.
        """
        tools = [call for call in self._tool_calls() if not call.record.is_generated]
        rules = {
            (verdict.rule, verdict.arguments)
            for call in self.calls
            for verdict in call.verdicts
            if verdict.rule
        }
        return Counter(
            [(call.details.name, await self._read_key(call)) for call in tools] + [*rules]
        )

    async def read_receipts(self) -> tuple[Receipt, ...]:
        """Return the results of the effects that have succeeded."""
        receipts = dict[tuple[str, bytes], Receipt]()
        size = 0
        for call in self.calls:
            record = call.record
            if record.kind == "effect" and record.error is None and record.output:
                size += record.output.size
                if size <= _MAX_BYTES:
                    name = call.details.name
                    data = await self._read_payload(call, record.output)
                    rules = tuple(
                        verdict.rule for verdict in call.verdicts if verdict.outcome in _PASSES
                    )
                    receipts[name, record.arguments] = Receipt(name, record.arguments, data, rules)
        return tuple(receipts.values())

    async def add_results(self, scope: ExperimentScope, edited: Collection[str]) -> ExperimentScope:
        """Return a scope with the results and errors of the unedited tools that can be replaced."""
        results = list[RecordedResult]()
        outer = list[_Call]()
        size = 0
        unedited = [call for call in self._tool_calls() if call.details.name not in edited]
        # A call ends after the calls inside it, which do not happen if it is replaced.
        for call in reversed([call for call in unedited if call.is_reusable]):
            if not any(_contains(other, call) for other in outer):
                outer.append(call)
        for call in reversed(outer):
            output = call.record.output
            view = call.details.view
            assert output is not None
            size += output.size + (view.size if view else 0)
            if size > _MAX_BYTES:
                break
            data = await self._read_payload(call, output)
            is_error = call.record.error is not None
            if is_error and decode_failure(data)[1] is not None:
                continue  # An outage says nothing about the world.
            results.append(
                RecordedResult(
                    name=call.details.name,
                    key=await self._read_key(call),
                    place=call.place,
                    step=call.step,
                    data=data,
                    view=await self._read_payload(call, view) if view else None,
                    is_error=is_error,
                )
            )
        return replace(scope, results=tuple(results))

    async def _read_key(self, call: _Call) -> bytes:
        shown = call.details.arguments
        data = await self._read_payload(call, shown) if shown else None
        return call_key(call.details.name, call.record.arguments, data)

    async def _read_payload(self, call: _Call, payload: Payload) -> bytes:
        return await payload_data(self.logs, call.run_id, payload, -1)


def _contains(outer: _Call, inner: _Call) -> bool:
    is_same_step = (outer.run_id, outer.step) == (inner.run_id, inner.step)
    return is_same_step and inner.record.path.startswith(outer.record.path)


async def _read_calls(logs: RunLogs, run_id: str, place: bytes) -> list[_Call]:
    latest = await _read_records(logs, run_id)
    acting = [(step, path) for (step, path), record in latest.items() if record.kind != "call"]
    children = Counter[tuple[str, bytes]]()
    calls = []
    for (step, path), record in latest.items():
        if record.kind == "run":
            inner = child_place(place, step, record.arguments, children[step, record.arguments])
            children[step, record.arguments] += 1
            calls += await _read_calls(logs, record.name, inner)
        elif record.details is not None:
            # Replacing such a call would hide an effect, a child run, a question or a new prompt.
            has_acted = any(name == step and inner.startswith(path) for name, inner in acting)
            must_run = has_acted or record.is_generated or bool(record.details.body)
            # A retry must be able to draw another number.
            is_random = record.details.name == "random"
            is_reusable = record.output is not None and not (must_run or is_random)
            verdicts = record.check.verdicts if record.check else ()
            calls.append(
                _Call(
                    run_id=run_id,
                    place=place,
                    step=step,
                    record=record,
                    details=record.details,
                    is_reusable=is_reusable,
                    verdicts=verdicts,
                )
            )
    return calls


async def _read_records(logs: RunLogs, run_id: str) -> dict[tuple[str, bytes], CallRecorded]:
    """Return the latest record of each call by step and path, so that a retry counts once."""
    latest = dict[tuple[str, bytes], CallRecorded]()
    effects = list[bytes]()
    with contextlib.suppress(RunNotFound, RunExpired):
        async for state, record in logs.replay(run_id):
            if not isinstance(record, CallRecorded):
                continue
            if record.kind == "effect" and record.path:
                effects.append(record.path)
            if record.kind != "call" or not record.path.startswith(tuple(effects)):
                key = state.plan.name(record.step), record.path or record.id
                if record.check is None and key in latest:  # Keep the verdicts of its start.
                    latest[key] = replace(record, check=latest[key].check)
                else:
                    latest[key] = record
    return latest
