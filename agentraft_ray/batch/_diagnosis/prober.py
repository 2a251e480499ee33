"""Runs probes as the rows of an experiment, which stores each reply and never starts an effect.

`Batch.experiments` lists only the confirmation, and not the probes. A call with the same version,
models and allowed tools reuses the probes, except for failures that have cost nothing. A kill loses
only the requests in flight. As in any batch, these requests can also exceed the budget.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.statuses import PauseKind
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.versions import runs_code
from agentraft_ray._core.protocol.data.values import ExperimentScope, Probe, TaskRecord
from agentraft_ray._core.worker.journal.experiments import unconfirmed_tool
from agentraft_ray._util.identity import SHARED_KEY_CHARS, digest_of_parts
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._diagnosis.stored_rows import StoredRow
from agentraft_ray.batch._quality.experiment import BatchExperiment
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.batch._rows.outcomes import read_output

_KEY_CHARS = 24


class ProbesPaused(Exception):
    """A budget or an outage has stopped the probes. The message is the reason."""


def explain_pause(kind: PauseKind | None, reason: str) -> str:
    """Return the reason why the probes or the confirmation have paused, for the whole diagnosis."""
    if kind != "budget":
        return reason
    # The table's own reason names only its part of the budget, and advises to run the batch.
    return (
        "Its budget does not cover another row. Pass a larger budget= (--budget), which includes "
        "the cost so far."
    )


class ProbeCall(NamedTuple):
    """One execution of a step in a stored row.

    Attributes:
        voter: The model, or "" for the step's own model.
        changed: The encoded outputs that replace the stored outputs, by position.
        is_judged: Whether a judge reads the stored output, and the step does not run.
        has_receipts: Whether an effect returns its stored result if its arguments are unchanged.
        updates: See `Probe`.
    """

    row: StoredRow
    step: int
    voter: str = ""
    changed: Mapping[int, bytes] = {}
    is_judged: bool = False
    has_receipts: bool = True
    updates: tuple[tuple[str, bytes], ...] = ()


class ProbeReply(NamedTuple):
    """The outcome of a `ProbeCall`.

    Attributes:
        entry: The probe's row, with its cost, its imitated effects and any error.
        data: The encoded output, or None if the probe produced no valid output.
        read: The positions of the steps whose outputs the step has read.
        has_passed: The judge's decision, or None.
        is_estimated: Whether its cost includes an estimate, as for a reply that a kill has lost.
    """

    entry: Entry
    data: bytes | None = None
    read: Sequence[int] = ()
    has_passed: bool | None = None
    is_estimated: bool = False


@dataclass
class Prober:
    """The runner of one diagnosis's probes. An equal request is never paid for twice.

    Attributes:
        experiment: The source of the rules for tools and effects.
        drive: Runs rows of `table`.
        earlier: The number of probes that earlier calls have added to `table`.
        read: For each probed step, the steps whose outputs it has read in any row.
    """

    experiment: BatchExperiment
    table: BatchTable
    drive: Callable[[BatchTable, AsyncIterator[list[InputRow]]], Awaitable[BatchStatus]]
    earlier: int
    read: dict[int, set[int]] = field(default_factory=dict)
    _scopes: dict[StoredRow, ExperimentScope] = field(default_factory=dict)

    @property
    def compiled(self) -> CompiledPipeline:
        """The diagnosed pipeline."""
        return self.experiment.runner.compiled

    async def run(self, requests: Sequence[ProbeCall]) -> list[ProbeReply]:
        """Return the reply to each request.

        Raises:
            ProbesPaused: Some probes could not end.
            InvalidConfig: A step has called a tool that is not confirmed.
        """
        rows = [await self._build_row(request) for request in requests]
        entries = await self._read_ended(rows)
        for index, row in enumerate(rows):
            while self._is_worth_repeating(entries.get(rows[index].key)):
                rows[index] = _name_row(row.key, digest_of_parts(rows[index].content), row.task)
                entries |= await self._read_ended([rows[index]])
        if missing := list({row.key: row for row in rows if row.key not in entries}.values()):

            async def chunks() -> AsyncIterator[list[InputRow]]:
                for start in range(0, len(missing), CHUNK_ROWS):
                    yield missing[start : start + CHUNK_ROWS]

            status = await self.drive(self.table, chunks())
            entries = await self._read_ended(rows)
            if any(row.key not in entries for row in rows):
                reason = explain_pause(status.pause_kind, status.reason)
                raise ProbesPaused(reason or await self._explain_wait())
        if tools := {unconfirmed_tool(entry.reason) or "" for entry in entries.values()} - {""}:
            self.experiment.confirm_tools(tools)
            self._scopes.clear()
            return await self.run(requests)  # The allowed tools are part of a probe's key.
        has_estimates = (await self.table.head()).has_estimates
        replies = [await self._read_reply(entries[row.key], has_estimates) for row in rows]
        for request, reply in zip(requests, replies, strict=True):
            if (
                request.voter
                and reply.data is not None
                and not (request.row.node or request.updates)
            ):
                self.read.setdefault(request.step, set()).update(reply.read)
        return replies

    async def _explain_wait(self) -> str:
        async for entries in self.table.scan(["waiting"]):
            for entry in entries:
                if not entry.has_ended:
                    return entry.reason
        return "Some probes have not ended."

    def _is_worth_repeating(self, entry: Entry | None) -> bool:
        """Return True for an earlier call's failure that was free, such as an unknown model's."""
        if entry is None or entry.position >= self.earlier:
            return False
        return entry.status == "failed" and not (entry.cost.tokens or entry.cost.nano_usd)

    async def _build_row(self, request: ProbeCall) -> InputRow:
        row = request.row
        if row not in self._scopes:
            self._scopes[row] = await self.experiment.build_scope(row.entry)
        scope = self._scopes[row]
        outputs = {**row.outputs, **request.changed}
        steps = [] if row.node else sorted(self.compiled.plan.ancestors(request.step))
        if request.is_judged:
            steps.append(request.step)
        given = tuple((step, outputs[step]) for step in steps)
        probe = Probe(request.step, request.voter, given, row.node, row.visit, request.updates)
        tools = scope.read_only if runs_code(self.compiled.pipeline.block[request.step]) else ()
        content = digest_of_parts(row.entry.content, msgpack.encode((probe, tools)))
        if not request.has_receipts:
            scope = replace(scope, receipts=())
            content = digest_of_parts(content, b"without receipts")
        task = replace(row.task, experiment=replace(scope, probe=probe))
        return _name_row(row.entry.key, content, task)

    async def _read_ended(self, rows: Sequence[InputRow]) -> dict[str, Entry]:
        """Return the probes that have ended, or that wait for a human's answer, by key."""
        ended = {}
        for start in range(0, len(rows), CHUNK_ROWS):
            keys = [row.key for row in rows[start : start + CHUNK_ROWS]]
            positions = await self.table.find_positions(keys)
            for entry in await self.table.entries([*positions.values()]):
                if entry.has_ended or entry.is_invalid:
                    ended[entry.key] = entry
        return ended

    async def _read_reply(self, entry: Entry, may_be_estimated: bool) -> ProbeReply:
        if entry.status != "succeeded":
            return ProbeReply(entry)
        if entry.output is not None and not may_be_estimated:  # A large output is only in the log.
            return ProbeReply(entry, **decode_output(entry.output))
        client = self.experiment.runner.client
        state = await client.logs.fold(self.table.run_id(entry))
        is_estimated = bool(state.estimated.tokens or state.cost.estimated_tokens)
        output = await read_output(client, state)
        return ProbeReply(entry, **decode_output(output), is_estimated=is_estimated)


def _name_row(row_key: str, content: bytes, task: TaskRecord | None) -> InputRow:
    # The erasure of a row finds its probes by the start of their keys.
    key = (row_key[:SHARED_KEY_CHARS] + content.hex())[:_KEY_CHARS]
    return InputRow(key, key, content, task)
