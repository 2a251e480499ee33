"""The selection of a batch's rows by filters."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import TypedDict

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, key_of
from agentraft_ray._util.signatures import read_annotations
from agentraft_ray.batch._reading.input import text_of_id
from agentraft_ray.batch._results import ROW_OUTCOMES, ROW_STATUSES, BatchRow, RowOutcome, RowStatus
from agentraft_ray.errors import InvalidConfig

# The statuses of outcomes without success, so that their selection reads no other rows.
_STATUSES: dict[RowOutcome, tuple[RowStatus, ...]] = {
    "waiting_for_review": ("waiting",),
    "failed": ("failed",),
    "failed_after_effect": ("failed",),
    "cancelled": ("cancelled",),
    "cancelled_after_effect": ("cancelled",),
    "unfinished": ("pending", "running", "waiting"),
}


class RowFilter(TypedDict, total=False):
    """The keyword arguments that select rows. A row must match all that are given.

    Attributes:
        status: One or several statuses.
        ids: Values of the id column. Methods that change rows raise `InvalidConfig` for an
            unknown id; methods that read rows skip it.
        positions: Values of `BatchRow.position`.
        cause: A value of `BatchRow.cause`. Without the part in brackets, it selects all checks.
        outcome: A key of `BatchStatus.outcomes`.
        blocked: Whether the row has a blocked action.
        changed: A value of `BatchRow.input_changed`.
        stale: Whether the row's result or unfinished run has another version than the pipeline.
        wrong: Whether the row's output is known to be wrong, by its right answer or a label. An
            output that a human has corrected since still counts.
        where: A function that returns True for the rows to select.
    """

    status: RowStatus | Collection[RowStatus] | None
    ids: Iterable[object] | None
    positions: Iterable[int] | None
    cause: str | None
    outcome: RowOutcome | None
    blocked: bool | None
    changed: bool | None
    stale: bool | None
    wrong: bool | None
    where: Callable[[BatchRow], bool] | None


@dataclass(frozen=True, slots=True)
class Selection:
    """A `RowFilter` with its statuses and ids resolved. Rows of other versions are stale."""

    table: BatchTable
    filters: RowFilter
    statuses: Collection[RowStatus]
    positions: set[int] | None
    version: str
    row_of: Callable[[Entry], Awaitable[BatchRow]]
    is_wrong: Callable[[Entry], Awaitable[bool]] | None

    @property
    def is_whole(self) -> bool:
        """True if no filter was given."""
        return all(value is None for value in self.filters.values())

    async def matches(self, entry: Entry) -> bool:
        """Return True if a row is selected."""
        filters = self.filters
        where = filters.get("where")
        cause = filters.get("cause")
        return (
            entry.status in self.statuses
            and (self.positions is None or entry.position in self.positions)
            and (cause is None or entry.has_cause(cause))
            and filters.get("outcome") in (None, entry.outcome)
            and filters.get("blocked") in (None, entry.blocked > 0)
            and filters.get("changed") in (None, entry.input_changed)
            and filters.get("stale") in (None, entry.is_stale(self.version))
            and (self.is_wrong is None or filters.get("wrong") == await self.is_wrong(entry))
            and (where is None or bool(where(await self.row_of(entry))))
        )

    def may_select_sealed(self, position: int) -> bool:
        """Return True if a sealed row may be selected, without reading it."""
        return "succeeded" in self.statuses and (
            self.positions is None or position in self.positions
        )

    async def chunks(self, start: int = 0) -> AsyncIterator[list[Entry]]:
        """Yield the selected rows in order, from a starting position."""
        if self.positions is None:
            chunks = self.table.scan(self.statuses, start)
        else:
            chunks = _read_entries(self.table, sorted(at for at in self.positions if at >= start))
        async for chunk in chunks:
            yield chunk if self.is_whole else [row for row in chunk if await self.matches(row)]


def resolve_statuses(filters: RowFilter, among: Collection[RowStatus]) -> list[RowStatus]:
    """Validate a filter, and return the statuses of `among` that it selects."""
    if unknown := set(filters) - set(read_annotations(RowFilter)):
        raise TypeError(
            f"A row filter must be one of {', '.join(read_annotations(RowFilter))}, got "
            f"{unknown.pop()!r}."
        )
    given = filters.get("status")
    if given is None:
        wanted = ROW_STATUSES
    elif isinstance(given, str):
        wanted = (given,)
    else:
        wanted = tuple(given)
    if not set(wanted) <= set(ROW_STATUSES):
        raise InvalidConfig(
            f"status must be one or more of {', '.join(ROW_STATUSES)}, got {given!r}."
        )
    if (outcome := filters.get("outcome")) is not None:
        if outcome not in ROW_OUTCOMES:
            raise InvalidConfig(
                f"outcome must be one of {', '.join(ROW_OUTCOMES)}, got {outcome!r}."
            )
        among = [status for status in among if status in _STATUSES.get(outcome, ("succeeded",))]
    return [status for status in among if status in wanted]


def may_select_unread(filters: RowFilter, size: int, status: RowStatus = "pending") -> bool:
    """Return True if a filter without ids may match a new row after the first `size` rows."""
    positions = filters.get("positions")
    return (
        bool(resolve_statuses(filters, [status]))
        and filters.get("outcome") != "cancelled_after_effect"
        and filters.get("cause") in (None, "", "RunCancelled" if status == "cancelled" else "")
        and filters.get("ids") is None
        and (positions is None or any(int(position) >= size for position in positions))
        and not any(map(filters.get, ("changed", "stale", "blocked", "wrong")))
    )


async def resolve_positions(
    table: BatchTable, filters: RowFilter, *, requires_ids: bool
) -> set[int] | None:
    """Return the positions that a filter names, directly or by id, or None if it names none."""
    ids = filters.get("ids")
    given = filters.get("positions")
    positions = None if given is None else set(map(int, given))
    if isinstance(ids, (str, bytes)):
        raise InvalidConfig(f"ids must be a list of ids, got {ids!r:.100}.")
    if ids is not None:
        head = await table.head()
        found = set[int]()
        by_key = {
            key_of(head.salt, text): row_id
            for row_id in ids
            if (text := text_of_id(row_id)) is not None
        }
        keys = list(by_key)
        for start in range(0, len(keys), CHUNK_ROWS):
            chunk = keys[start : start + CHUNK_ROWS]
            current = dict(zip(chunk, await table.resolve_keys(head, chunk), strict=True))
            known = await table.find_positions([*current.values()])
            unknown = [by_key[key] for key in chunk if current[key] not in known]
            if requires_ids and unknown:
                raise InvalidConfig(
                    f"The batch has no row with the id {unknown[0]!r:.100}, so no row was changed."
                )
            found.update(known.values())
        positions = found if positions is None else positions & found
    return positions


async def _read_entries(table: BatchTable, positions: Sequence[int]) -> AsyncIterator[list[Entry]]:
    for start in range(0, len(positions), CHUNK_ROWS):
        yield await table.entries(positions[start : start + CHUNK_ROWS])
