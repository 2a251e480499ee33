"""The trace of a running step, which is kept in memory and decoded on access."""

import heapq
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from agentraft_ray._core.log.traces import calls_of, trace_order
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.trace import status_of
from agentraft_ray._core.worker.journal.recording import has_mask
from agentraft_ray._values.comparison import UNKNOWN, comparison_digest
from agentraft_ray.guard._calls import CallQuery, IndexedCalls
from agentraft_ray.trace import TracedCall


@dataclass(slots=True)
class _Entry:
    """A record that belongs to the versions of the trace from `added` until before `removed`."""

    position: int
    record: CallRecorded
    size: int  # The actions of a child run are further calls.
    is_repeat: bool
    added: int
    removed: float = math.inf

    def calls(self, depth: int = 0) -> list[TracedCall]:
        return calls_of(self.record, depth, is_repeat=self.is_repeat)


class LiveTrace:
    """The records of a step's trace. Its public lists only grow, so a view needs no copy.

    Attributes:
        version: The length of the log at the latest update.
        size: The number of calls.
        entries: The entries of all versions, in log order.
        human_entries: The entries that may contain a human's text.
        is_flat: Whether each entry is one call, and the trace has exactly these in this order.
    """

    def __init__(self) -> None:
        self.version = 0
        self.size = 0
        self.entries: list[_Entry] = []
        self.human_entries: list[_Entry] = []
        self.is_flat = True
        self._current: list[_Entry] = []
        self._keys: frozenset[bytes] = frozenset()
        # The successful calls by (name,), and by (name, parameter, digest). Calls that lack digests
        # are under (name, None).
        self._index: dict[tuple[object, ...], list[_Entry]] = {}
        self._effects: dict[bytes, _Entry] = {}
        self._paths: set[bytes] = set()
        self._enclosing: set[bytes] = set()

    def update(self, start: int, version: int, records: Mapping[int, CallRecorded]) -> None:
        """Replace the records from the log position `start` on."""
        kept = []
        while self._current and self._current[-1].position >= start:
            entry = self._current.pop()
            if entry.position in records:
                kept.append(entry)
            else:
                entry.removed = version
                self.is_flat = False
                self.size -= entry.size
        self._current += reversed(kept)
        known = self.version
        self.version = version
        for position, record in records.items():
            if position >= known:
                self._add(position, record)

    def _add(self, position: int, record: CallRecorded) -> None:
        details = record.details
        first = self._effects.get(record.id)
        assert details is not None
        is_known = first is not None and first.removed > self.version
        is_single = details.actions is None and details.node_calls is None
        size = 1 if is_single else len(calls_of(record, 0, is_repeat=False))
        entry = _Entry(position, record, size, is_known and record.stage == "reused", self.version)
        if record.kind == "effect" and not is_known:
            self._effects[record.id] = entry
        paths = {record.path, *enclosing_paths(record.path)}
        self.is_flat &= (
            size == 1 and record.path not in self._enclosing and self._paths.isdisjoint(paths)
        )
        self._paths.add(record.path)
        self._enclosing |= paths
        self.size += size
        self._current.append(entry)
        self.entries.append(entry)
        if (text := details.node_calls or details.arguments) and b"human" in (text.data or b""):
            self.human_entries.append(entry)
        terms: set[tuple[object, ...]] = set()
        if details.digests is None:
            names = [details.name] if is_single else [call.name for call in entry.calls()]
            terms = {(name, None) for name in names}
        elif status_of(record) == "succeeded" and not entry.is_repeat:
            self._keys |= {details.digest_key}
            terms = {(details.name,), *((details.name, *item) for item in details.digests.items())}
        for term in terms:
            self._index.setdefault(term, []).append(entry)

    def candidates(self, query: CallQuery) -> Iterable[_Entry]:
        """Return the entries that may match a query's most selective argument, latest first."""
        index = self._index
        name = query.name
        choices = [[index.get((name,), [])]]
        for parameter, value in query.arguments.items():
            digests = {comparison_digest(key, value) for key in self._keys}
            if value is not None and UNKNOWN not in digests:
                choices.append(
                    [index.get((name, parameter, item), []) for item in (*digests, UNKNOWN)]
                )
        lists = [*min(choices, key=lambda found: sum(map(len, found))), index.get((name, None), [])]
        return heapq.merge(*(reversed(found) for found in lists), key=lambda entry: -entry.position)


class TraceView(IndexedCalls):
    """One version of a `LiveTrace`, with its own copies of the values. Any thread may read it."""

    def __init__(self, trace: LiveTrace) -> None:
        self._trace = trace
        self._version = trace.version
        self._size = trace.size
        self._is_flat = trace.is_flat
        self._decoded: dict[int, list[TracedCall]] = {}

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, index: Any) -> Any:
        at = range(self._size)[index]
        if isinstance(index, slice):
            return tuple(self[item] for item in at)
        entry, depth, part = (self._trace.entries[at], 0, 0) if self._is_flat else self._order[at]
        if entry.position not in self._decoded:
            self._decoded[entry.position] = entry.calls(depth)
        return self._decoded[entry.position][part]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        return repr(tuple(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (tuple(self),)

    def matching(self, query: CallQuery) -> Iterator[TracedCall]:
        """Yield the calls that match a query, latest first."""
        for entry in self._visible(self._trace.candidates(query)):
            details = entry.record.details
            assert details is not None
            if details.digests is None:
                for call in reversed(entry.calls()):
                    if call.name == query.name:
                        yield from query.among([call], self._hidden_arguments(query, call))
            elif query.matches(details.digest_key, details.digests):
                yield entry.calls()[0]

    def _hidden_arguments(self, query: CallQuery, call: TracedCall) -> list[str]:
        """Return the arguments of a query that are masked or omitted in a recorded call."""
        return [
            name
            for name in query.arguments
            if has_mask(call.arguments.get(name))
            or (not call.arguments and name not in query.defaults())
        ]

    def with_human_text(self) -> Iterable[TracedCall]:
        """Return the calls that may contain text with the origin "human", oldest first."""
        for entry in self._visible(self._trace.human_entries):
            is_node = entry.record.child is not None and entry.record.child.is_node
            yield from entry.calls() if is_node else entry.calls()[:1]

    def _visible(self, entries: Iterable[_Entry]) -> Iterator[_Entry]:
        return (entry for entry in entries if entry.added <= self._version < entry.removed)

    @cached_property
    def _order(self) -> list[tuple[_Entry, int, int]]:
        entries = list(self._visible(self._trace.entries))
        return [
            (entries[place.record], place.depth, part)
            for place in trace_order([entry.record for entry in entries])
            for part in range(entries[place.record].size)
        ]
