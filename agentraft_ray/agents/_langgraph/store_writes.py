"""The writes of a checked node to LangGraph's store, which wait for the commit of its update."""

from collections.abc import Iterable
from typing import Any

from langgraph.store.base import BaseStore, GetOp, ListNamespacesOp, Op, PutOp, Result, SearchOp
from langgraph.store.memory import InMemoryStore

from agentraft_ray._core.worker.step_journal import StepJournal

type _Writes = dict[tuple[tuple[str, ...], str], PutOp]


class PendingStore(BaseStore):  # type: ignore[misc,unused-ignore]
    """A view of a store for the code of one node, which reads its own pending writes.

    The writes of a tool or an inner graph reach the store at once, because a replay skips them.

    Attributes:
        writes: The latest write to each namespace and key.
    """

    def __init__(self, store: BaseStore, journal: StepJournal, writes: _Writes) -> None:
        self.supports_ttl = store.supports_ttl
        self.ttl_config = store.ttl_config
        self.writes = writes
        self._store = store
        self._journal = journal
        self._scope = journal.scope

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations in their order."""
        results = []
        for op in ops:
            stored = None if self._holds(op) else self._store.batch([self._widen(op)])[0]
            pending = None
            if self.writes and not isinstance(op, PutOp):
                overlay = self._create_overlay(op)
                overlay.batch(self.writes.values())
                [pending] = overlay.batch([self._widen(op)])
            results.append(self._merge(op, stored, pending))
        return results

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations in their order."""
        results = []
        for op in ops:
            stored = None if self._holds(op) else (await self._store.abatch([self._widen(op)]))[0]
            pending = None
            if self.writes and not isinstance(op, PutOp):
                overlay = self._create_overlay(op)
                await overlay.abatch(self.writes.values())
                [pending] = await overlay.abatch([self._widen(op)])
            results.append(self._merge(op, stored, pending))
        return results

    def _holds(self, op: Op) -> bool:
        """Keep a write of the node's own code, and return True if `op` is such a write."""
        if not isinstance(op, PutOp):
            return False
        self.writes.pop((op.namespace, op.key), None)
        if self._journal.scope is not self._scope:
            return False
        self.writes[op.namespace, op.key] = op
        return True

    def _create_overlay(self, op: Op) -> InMemoryStore:
        is_semantic = isinstance(op, SearchOp) and op.query
        index = getattr(self._store, "index_config", None) if is_semantic else None
        return InMemoryStore(index=index)

    def _widen(self, op: Op) -> Op:
        """Return a query that finds enough results, even if the pending writes replace some."""
        if not (self.writes and isinstance(op, SearchOp | ListNamespacesOp)):
            return op
        return op._replace(offset=0, limit=op.offset + op.limit + len(self.writes))

    def _merge(self, op: Op, stored: Any, pending: Any) -> Result:
        if isinstance(op, GetOp):
            return pending if (op.namespace, op.key) in self.writes else stored
        if isinstance(op, PutOp) or not self.writes:
            return stored
        if isinstance(op, ListNamespacesOp):
            return sorted({*stored, *pending})[op.offset : op.offset + op.limit]
        # A replaced item keeps its position.
        items = {(item.namespace, item.key): item for item in stored}
        replacing = {(item.namespace, item.key): item for item in pending}
        found = [
            item
            for key, item in (items | replacing).items()
            if key in replacing or key not in self.writes
        ]
        if op.query:
            found.sort(key=lambda item: (item.score is None, -(item.score or 0)))
        return found[op.offset : op.offset + op.limit]
