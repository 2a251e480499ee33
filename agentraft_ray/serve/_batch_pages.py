"""Sorted pages of a batch's rows, and its failures grouped by cause.

Memory use does not depend on the number of rows.
"""

import asyncio
import contextlib
import heapq
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Literal

import msgspec
from pydantic import BaseModel, Field, create_model

from agentraft_ray._batch_table.counters import Amount
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.history import ENDINGS, Period
from agentraft_ray._batch_table.statuses import ROW_STATUSES
from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.waits import find_wait
from agentraft_ray._util.display import format_count
from agentraft_ray._values.annotations import with_types
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import items_of
from agentraft_ray._values.shapes import kind_of
from agentraft_ray.batch import AsyncBatch, BatchRow, RowFilter, RowOutcome, RowStatus
from agentraft_ray.batch._exporting.row_reading import build_row, read_rows
from agentraft_ray.batch._quality.collecting import check_may_run
from agentraft_ray.batch._queries import build_selection, select_rows
from agentraft_ray.batch._rows.bulk import find_bulk_waits
from agentraft_ray.batch._rows.outcomes import refresh
from agentraft_ray.batch._rows.unread import restore_unread
from agentraft_ray.batch._running.cancellation import cancel_unstarted
from agentraft_ray.client._accepted import Offer
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError
from agentraft_ray.serve._form import format_value

RowSort = Literal["position", "id", "status", "attempts", "cost", "seconds"]

_MAX_CAUSES = 50
_MAX_FIELDS = 20
_MAX_NAME_CHARS = 100
_MAX_VALUE_CHARS = 500
_MAX_READS = 8  # Concurrent log reads. The inputs of a row can be large.

_SORT_KEYS: dict[RowSort, Callable[[Entry], Any]] = {
    "position": lambda _: 0,
    "id": lambda entry: (
        not (entry.id or "").isdecimal(),
        len(entry.id) if entry.id and entry.id.isdecimal() else 0,
        entry.id or "",
    ),
    "status": lambda entry: ROW_STATUSES.index(entry.status),
    "attempts": lambda entry: entry.attempts,
    "cost": lambda entry: (entry.cost.nano_usd, entry.cost.tokens),
    "seconds": lambda entry: entry.cost.milliseconds,
}


# The fields of `BatchRow` that `RowView` shortens. It has all others as they are.
_PREVIEWED = ("inputs", "output", "answer", "effects")
_COPIED: dict[str, Any] = {
    name: (kind, ...) for name, kind in with_types(BatchRow).items() if name not in _PREVIEWED
}
_CopiedFields = create_model("_CopiedFields", **_COPIED)


class RowView(_CopiedFields):  # type: ignore[misc, valid-type]
    """A preview of one row of a batch. Read the row's run for the complete values.

    It has every field of `BatchRow`. `inputs`, `output` and `answer` map up to 20 fields to
    shortened text, or are null if unavailable. A value without fields, such as a string, appears
    under the key "". For a waiting row, `output` is the output that awaits approval, and `digest`
    is the id of that wait, or of a step start.
    `disputed` names the fields of `output` on which the voters did not agree. `earlier_step` names
    the step of a waiting output that is not the row's result.
    """

    outcome: RowOutcome
    blocked_actions: int
    effects: list[str]
    answer: dict[str, str] | None
    inputs: dict[str, str] | None = None
    output: dict[str, str] | None = None
    earlier_step: str | None = None
    digest: str | None = None
    disputed: list[str] = Field(default_factory=list)


class RowPage(BaseModel):
    """A page of rows. `next` is the `after` of the next page, or null at the end."""

    rows: list[RowView]
    next: int | None


class CauseGroup(BaseModel):
    """The rows with the same status and cause. `example` is the first row's reason."""

    status: RowStatus
    cause: str
    rows: int
    example: str


class CausePage(BaseModel):
    """The 50 most frequent causes, and the number of rows with other causes.

    `interrupted_rows` are stored as running, although no process runs the batch.
    """

    causes: list[CauseGroup]
    interrupted_rows: int
    other_rows: int


class PeriodView(BaseModel):
    """Rows that have ended one after another. A row that runs again counts again.

    A row that only needs a routine approval or an answer has `passed`. `seconds` omits the time in
    which no process ran the batch. `ended_at` is in seconds since the epoch.
    """

    passed: int
    waiting: int
    failed: int
    ended_at: float
    seconds: float
    tokens: int
    usd_at_least: float


class CoursePage(BaseModel):
    """Up to 64 periods, oldest first. All but the last have the same number of rows."""

    periods: list[PeriodView]


class BatchPages(AsyncBatch):
    """A batch with the paginated queries that the HTTP API needs."""

    async def pin_waits(self, request_id: str, wait_ids: set[str]) -> set[str]:
        """Store the ids of the waits that a request decides, or return those of its first try."""
        table = BatchTable(self._client.logs, self.name)
        field = f"decided.{request_id}"

        async def store(transaction: Transaction) -> set[str]:
            if (stored := (await table.read([field]))[1].get(field)) is not None:
                return msgspec.msgpack.decode(stored, type=set[str])
            transaction.writes[field] = msgspec.msgpack.encode(wait_ids)
            return wait_ids

        return await table.transact(store)

    async def cancel_unstarted(self, filters: RowFilter) -> int:
        """Cancel all selected rows that are unread or have no run, and return their number."""
        table = BatchTable(self._client.logs, self.name)
        check_may_run(self.name, await table.head())
        return await cancel_unstarted(await build_selection(self._context, table, filters))

    async def restore_unread(self, filters: RowFilter) -> int:
        """Make the cancelled rows that are unread pending again, if they are selected."""
        return await restore_unread(BatchTable(self._client.logs, self.name), filters)

    async def read_history(self) -> CoursePage:
        """Return the outcomes, duration and cost of the rows, in the order in which they ended."""
        head = await BatchTable(self._client.logs, self.name).head()
        return CoursePage(periods=[_period_view(it) for it in head.history.periods if any(it.rows)])

    async def read_cause_page(self) -> CausePage:
        """Group the waiting, failed and cancelled rows."""
        counts = Counter[tuple[RowStatus, str]]()
        examples = dict[tuple[RowStatus, str], str]()
        table = BatchTable(self._client.logs, self.name)
        if (head := await table.head()).is_rest_cancelled and head.unread_rows:
            counts["cancelled", "RunCancelled"] = head.unread_rows
            examples["cancelled", "RunCancelled"] = "The row was cancelled before it started."
        async for entries in table.scan(("waiting", "failed", "cancelled")):
            for entry in entries:
                counts[entry.status, entry.cause] += 1
                examples.setdefault((entry.status, entry.cause), entry.reason)
        groups = [
            CauseGroup(status=key[0], cause=key[1], rows=rows, example=examples[key])
            for key, rows in counts.most_common(_MAX_CAUSES)
        ]
        return CausePage(
            causes=groups,
            other_rows=counts.total() - sum(group.rows for group in groups),
            interrupted_rows=0 if await table.is_driven(head) else head.counts["running"],
        )

    async def select(
        self, filters: RowFilter, among: Collection[RowStatus], start: int, limit: int
    ) -> list[tuple[Entry, str | None]]:
        """Return up to `limit` selected rows from position `start`, each with its run id."""
        table = BatchTable(self._client.logs, self.name)
        found = list[Entry]()
        async with contextlib.aclosing(
            select_rows(self._context, table, filters, among, start=start, refreshes=False)
        ) as chunks:
            async for entries in chunks:
                found += entries
                if len(found) >= limit:
                    break
        return [(entry, table.run_id(entry) if entry.has_run else None) for entry in found[:limit]]

    async def read_row_page(
        self, filters: RowFilter, sort: RowSort, *, descending: bool, after: int | None, limit: int
    ) -> RowPage:
        """Return the selected rows that follow the row at position `after` in the given order."""
        table = BatchTable(self._client.logs, self.name)
        if sort == "position" and not descending:
            entries = [
                entry
                for entry, _ in await self.select(
                    filters, ROW_STATUSES, 0 if after is None else after + 1, limit + 1
                )
            ]
        else:
            entries = await self._sort_rows(table, filters, sort, descending, after, limit + 1)
        await refresh(self._client, table, entries[:limit])
        reads = asyncio.Semaphore(_MAX_READS)

        async def view(entry: Entry) -> RowView:
            async with reads:
                return await self._build_view(table, entry)

        rows = await asyncio.gather(
            *map(view, await table.entries([entry.position for entry in entries[:limit]]))
        )
        return RowPage(
            rows=rows, next=entries[limit - 1].position if len(entries) > limit else None
        )

    async def _sort_rows(
        self,
        table: BatchTable,
        filters: RowFilter,
        sort: RowSort,
        descending: bool,
        after: int | None,
        limit: int,
    ) -> list[Entry]:
        """Scan every selected row, and return the first `limit` in sorted order.

        Scanning avoids maintaining an index while the batch runs.
        """

        def key(entry: Entry) -> tuple[Any, int]:
            return _SORT_KEYS[sort](entry), entry.position

        await table.head()
        bounds = [] if after is None else list(map(key, await table.entries([after])))
        if after is not None and not bounds:
            raise InvalidConfig(
                f"after must be the position of a row, got {after}. Use `next` of the previous "
                "page."
            )
        kept: list[Entry] = []
        async for entries in select_rows(self._context, table, filters, refreshes=False):
            rest = [
                row
                for row in entries
                if not bounds or (key(row) < bounds[0] if descending else key(row) > bounds[0])
            ]
            kept = (heapq.nlargest if descending else heapq.nsmallest)(limit, kept + rest, key=key)
        return kept

    async def _build_view(self, table: BatchTable, entry: Entry) -> RowView:
        result = entry.result
        public = build_row(table, entry, None, None)
        row = RowView(
            **{name: getattr(public, name) for name in _COPIED},
            outcome=entry.outcome,
            blocked_actions=entry.blocked,
            effects=[
                f"{effect.name} {abbreviate(effect.arguments, _MAX_VALUE_CHARS)}: {effect.status}"
                for effect in entry.effects[:_MAX_FIELDS]
            ],
            answer=None if public.answer is None else preview(public.answer),
        )
        if result is not None and result.output is not None and entry.status != "waiting":
            row.output = preview(decode_output(result.output))
        try:
            await self._add_from_log(row, table, entry)
        except StoreError:
            raise
        except AgentRaftError:  # The run has expired, is being created, or was just reviewed.
            pass
        return row

    async def _add_from_log(self, row: RowView, table: BatchTable, entry: Entry) -> None:
        if row.run_id is None:
            return
        row.inputs = preview(
            decode_output((await self._client.logs.first_record(row.run_id)).task.inputs)
        )
        if entry.status == "succeeded" and entry.output is None:
            row.output = preview((await read_rows(self._context, table, [entry]))[0].output)
        elif entry.status == "waiting" or entry.is_undecided:
            logs = self._client.logs
            waits = partial(find_bulk_waits, self._client, row.run_id)
            # A step's start has no preview, so only the row's cause can show it.
            shown = await waits(entry.cause) or [
                wait for wait in await waits(None) if wait.about == "output"
            ]
            for wait in shown[:1]:
                row.digest = wait.id
                state = await logs.fold(wait.run_id)
                if wait.about == "output" and (found := find_wait(state, wait.id)):
                    _add_offer(row, await Offer.read(logs, state, found))
                    if wait.run_id != row.run_id or found.step < state.plan.size - 1:
                        row.earlier_step = wait.step


def _period_view(period: Period) -> PeriodView:
    return PeriodView(
        **dict(zip(ENDINGS, period.rows, strict=True)),
        ended_at=period.ended_at,
        seconds=period.seconds,
        tokens=period.tokens,
        usd_at_least=Amount(nano_usd=period.nano_usd).usd_at_least,
    )


def _add_offer(row: RowView, offer: Offer) -> None:
    record, disputes, _ = offer.draft
    row.output = preview(record)
    names = {str(name) for dispute in disputes for name in dispute.path[:1]}
    if offer.needs_value:
        row.disputed = sorted(names if names and isinstance(record, dict) else row.output)


def preview(value: object) -> dict[str, str]:
    """Return the fields of a value as shortened text.

    >>> preview({"total": 12.5, "lines": ["a"]}), preview("Hello")
    ({'total': '12.5', 'lines': 'a'}, {'': 'Hello'})
    """
    plain = value if (named := fields_of(value)) is None else dict(named)
    fields = list(plain.items()) if isinstance(plain, dict) and plain else [("", plain)]
    shown = {
        _text(name, _MAX_NAME_CHARS): _text(field_value, _MAX_VALUE_CHARS)
        for name, field_value in fields[:_MAX_FIELDS]
    }
    return (
        shown
        if len(shown) == len(fields)
        else shown | {"...": f"{format_count(len(fields) - len(shown), 'more field')}"}
    )


def _text(value: object, max_chars: int) -> str:
    if (named := fields_of(value)) is not None:
        text = ", ".join(
            f"{format_value(key)}: {_text(item, max_chars)}" for key, item in named.items()
        )
    elif kind_of(value) == "list":
        text = "; ".join(_text(item, max_chars) for item in items_of(value)[:max_chars])
    else:
        text = format_value(value)
    return abbreviate(text, max_chars)
