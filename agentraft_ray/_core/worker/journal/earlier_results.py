"""The results of an agent's undeclared tools, which a retry receives instead of acting again."""

import asyncio
import contextlib
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from agentraft_ray._core.log.lineage import fold_ancestors, list_lineage
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.messages import Replay
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.journal.bridges import HostLoop
from agentraft_ray.errors import RunExpired, RunNotFound


class _Execution(Protocol):
    host: HostLoop

    async def read(self, position: int) -> CallRecorded: ...

    async def use_logs[T](self, work: Callable[[RunLogs], Coroutine[Any, Any, T]]) -> T: ...


class EarlierResults:
    """The tool results that a retry or rollback has removed from the step's journal.

    Equal calls receive them in their order, after the results that the journal still has. The
    coroutines must run on the host's event loop.
    """

    def __init__(self, execution: _Execution, replay: Replay) -> None:
        self._execution: _Execution = weakref.proxy(execution)  # A cycle would keep it alive.
        self._replay = replay
        self._by_key: dict[bytes, deque[CallRecorded]] | None = None
        self._loading = asyncio.Lock()

    @property
    def may_exist(self) -> bool:
        """False if the step has no such results, which saves reading them."""
        return bool(self._replay.tool_results) or self._is_repeated_child

    @property
    def _is_repeated_child(self) -> bool:
        ctx = self._execution.host.ctx
        return bool(ctx.task.parent and ctx.keys_of)

    async def take(self, key: bytes) -> CallRecorded | None:
        """Return the next result for a `CallSpec.key`, or None if the function must run."""
        records = (await self._load()).get(key)
        return records.popleft() if records else None

    async def list_tools(self) -> list[str]:
        """Return the names of the tools that have results left."""
        return sorted({records[0].name for records in (await self._load()).values() if records})

    async def _load(self) -> dict[bytes, deque[CallRecorded]]:
        execution = self._execution
        async with self._loading:
            if self._by_key is None:
                records = []
                if self._is_repeated_child:
                    records = await execution.use_logs(self._read_predecessors)
                records += [await execution.read(place) for place in self._replay.tool_results]
                self._by_key = _group_discarded(records, Counter(self._replay.kept_tool_keys))
        return self._by_key

    async def _read_predecessors(self, logs: RunLogs) -> list[CallRecorded]:
        """Return the step's results in the earlier runs of this child, which its parent repeats."""
        ctx = self._execution.host.ctx
        ancestors = await fold_ancestors(logs, ctx.task.parent)
        # A human's retry or fork asks for new results.
        since = ancestors[-1].retried_at if ancestors else 0.0
        records: list[CallRecorded] = []
        for run_id in await list_lineage(logs, ctx.run_id):
            with contextlib.suppress(RunNotFound, RunExpired):
                state = await logs.fold(run_id)
                step = state.plan.index_of(ctx.step_name)
                if run_id != ctx.run_id and step in state.tool_results:
                    reader = CallReader(logs.store, logs.cipher, run_id)
                    records += await reader.records(state.tool_results[step])
        return [record for record in records if record.at >= since]


def _group_discarded(
    records: list[CallRecorded], kept: Counter[bytes]
) -> dict[bytes, deque[CallRecorded]]:
    by_key = defaultdict(list)
    for record in records:
        by_key[record.key].append(record)
    return {key: deque(equal[kept[key] :]) for key, equal in by_key.items()}
