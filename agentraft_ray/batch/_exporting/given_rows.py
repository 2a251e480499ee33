"""The results for rows that the caller holds. A row never gets the result of other content.

If the input is a data frame or an Arrow table, `to_pandas` and `to_arrow` show the new input of an
edited row, and show a held row as `failed`.
"""

from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray.batch._columns.arrow_views import rows_at
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._reading.sources import is_frame
from agentraft_ray.batch._rows.revisions import with_duplicate
from agentraft_ray.errors import InvalidConfig


async def match_table_rows(
    table: BatchTable, chunks: AsyncIterator[list[InputRow]]
) -> AsyncIterator[dict[int, Entry]]:
    """Yield the entries to show for the user's table by row number, in the order of the batch."""
    given = list[InputRow]()
    positions = list[int]()
    async for rows in chunks:
        found = await table.find_positions([row.key for row in rows])
        given += [replace(row, task=None) for row in rows]
        positions += [found.get(row.key, -1) for row in rows]
    order = sorted(range(len(given)), key=positions.__getitem__)
    for start in range(0, len(order), CHUNK_ROWS):
        part = order[start : start + CHUNK_ROWS]
        entries = await table.entries([positions[at] for at in part if positions[at] >= 0])
        by_key = {entry.key: entry for entry in entries}
        yield {at: _choose_entry(given[at], by_key.get(given[at].key)) for at in part}


def _choose_entry(given: InputRow, entry: Entry | None) -> Entry:
    """Return the entry to show for a row of the user's table, given the stored entry of its id."""
    if entry is not None and (entry.is_erased or entry.content == given.content):
        return entry
    if entry is not None and entry.correction and entry.correction.content == given.content:
        return _not_run(given, entry)
    reason = "The row has not run with this input. Run the batch."
    return Entry(entry.position if entry else -1, given.id, given.key, b"", reason=reason)


async def match_block_rows(
    table: BatchTable, head: Head, placed: Sequence[tuple[InputRow, int]], job: str
) -> list[Entry]:
    """Return the entries to show for a block that has run, and record the duplicates of a job."""

    def note(given: InputRow, _: Head, entry: Entry) -> Entry:
        return with_duplicate(entry, given)

    results = []
    for start in range(0, len(placed), CHUNK_ROWS):
        part = placed[start : start + CHUNK_ROWS]
        duplicates = []
        for (given, _), entry in zip(
            part, await table.entries([position for _, position in part]), strict=True
        ):
            is_replaced = entry.redo and entry.correction and entry.correction.task
            is_own = entry.is_erased or (given.content == entry.content and not is_replaced)
            shown = entry if is_own else _not_run(given, entry)
            if shown.status == "pending" and head.pause is not None:
                shown = replace(shown, cause=f"paused:{head.pause[0]}", reason=head.pause_reason())
            if job and not is_own and shown.cause == "DuplicateId":
                duplicates.append((entry.position, partial(note, given)))
            results.append(shown)
        await table.update_many(duplicates)
    return results


def _not_run(given: InputRow, entry: Entry) -> Entry:
    """Return the entry to show for a row whose content differs from the content that has run."""
    row = Entry(entry.position, given.id, given.key, given.content, "failed", answer=given.answer)
    if given.cause:
        return replace(row, cause=given.cause, reason=given.reason)
    if (
        entry.correction is None
        or entry.correction.content != given.content
        or not entry.correction.task
    ):
        reason = (
            "Another row with this id and different content is already in the batch. To replace "
            "it, pass this row to process() or run()."
        )
        return replace(row, cause="DuplicateId", reason=reason)
    if entry.redo is not None:
        return replace(row, status="pending", correction=entry.correction)
    reason = "The row has changed after an effect or a cancellation. Check it, and retry it by id."
    return replace(row, cause="InputChanged", reason=reason, correction=entry.correction)


def with_columns(source: Any, names: Collection[str]) -> Any:
    """Return a pandas or Arrow table with only the columns that have one of these names."""
    if is_frame(source):
        return source[[name for name in source if str(name) in names]]
    return source.select([name for name in source.column_names if name in names])


def filter_table(source: Any, mask: Sequence[bool], inputs: Sequence[str] | None) -> Any:
    """Return some rows of a pandas or Arrow table, with the columns `inputs` or else all."""
    if inputs is not None:
        known = [*source, *source.index.names] if is_frame(source) else source.column_names
        if isinstance(inputs, str) or not set(inputs) <= set(map(str, known)):
            raise InvalidConfig(f"inputs must be a list of input columns, got {inputs!r}.")
        source = with_columns(source, inputs)
    if all(mask):
        return source
    if is_frame(source):
        return source.loc[mask]
    return rows_at(source, [at for at, is_selected in enumerate(mask) if is_selected])
