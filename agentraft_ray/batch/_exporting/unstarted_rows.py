"""The cells of rows without a run, which only the batch's input has."""

import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable, key_of
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._util.blocking import user_threads
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._reading.input import InputRow, RowReader, read_with_original_keys
from agentraft_ray.batch._reading.sources import is_arrow_table, is_frame
from agentraft_ray.batch._rows.revisions import cancel_entry, register_row
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Limits

_log = logging.getLogger("agentraft_ray")


class UnstartedRow(NamedTuple):
    """A row without a run, and its task. The position of an unread row is its place."""

    entry: Entry
    task: TaskRecord | None
    is_unread: bool


async def read_unstarted(
    context: BatchContext, table: BatchTable, head: Head, positions: set[int]
) -> AsyncIterator[list[UnstartedRow]]:
    """Yield the unread rows and the rows at `positions`, as far as the input still has them."""
    source = context.source if _is_repeatable(context.source) else head.source
    has_unread = not (head.is_read or head.sample_size)
    if (isinstance(source, str) and not source) or not (positions or has_unread):
        return
    limits = context.compiled.limits if context.compiled else Limits()
    place = 0
    copies = Counter[str]()
    try:
        open_reader = partial(RowReader, needs_goal=False)
        reader = await user_threads.run(open_reader, source, head.settings, limits)
        has_unread &= head.expected in (None, reader.total)
        async for rows in read_with_original_keys(reader, table, head):
            found = []
            for row, entry in await _pair_with_entries(table, head, rows, copies):
                is_same = entry is not None and entry.content == row.content
                # Another first row suggests that the file has been reused for other data.
                has_unread &= is_same or place > 0
                if entry is None and has_unread and not row.is_blank:
                    found.append(
                        UnstartedRow(_unread_entry(row, place, head), row.task, is_unread=True)
                    )
                elif entry is not None and is_same and entry.position in positions:
                    found.append(UnstartedRow(entry, row.task, is_unread=False))
                place += 1
            yield found
    except (InvalidConfig, OSError) as error:
        _log.warning(
            "Batch %s: the rows that have not started are incomplete: %s", table.name, error
        )


def unavailable_row(place: int, head: Head) -> Entry:
    """Return the stand-in for an unread row whose input cannot be read here."""
    entry = _unread_entry(InputRow(None, "", b"", TaskRecord("", b"", "")), place, head)
    return replace(entry, reason="The batch has not read this row, and its input is not available.")


def _is_repeatable(source: object) -> bool:
    return isinstance(source, Sequence | os.PathLike) or is_frame(source) or is_arrow_table(source)


def _unread_entry(row: InputRow, place: int, head: Head) -> Entry:
    entry = register_row(None, row, place)
    return cancel_entry(entry) if head.is_rest_cancelled else entry


async def _pair_with_entries(
    table: BatchTable, head: Head, rows: list[InputRow], copies: Counter[str]
) -> list[tuple[InputRow, Entry | None]]:
    """Return each row with the entry that it had when `head` was read, or with None."""
    keys = []
    for row in rows:
        keys.append([row.key])
        # The pipeline, which may be unknown here, decides whether such a row has an id of its own.
        if row.cause == "DuplicateId" and row.id and not head.settings.id_column:
            copies[row.id] += 1
            keys[-1].append(key_of(head.salt, f"{row.id}-{copies[row.id] + 1}"))
    known = await table.find_positions([key for some in keys for key in some])
    stored = await table.entries([at for at in known.values() if at < head.size])
    by_key = {entry.key: entry for entry in stored}
    entries = (next(filter(None, map(by_key.get, some)), None) for some in keys)
    return list(zip(rows, entries, strict=True))
