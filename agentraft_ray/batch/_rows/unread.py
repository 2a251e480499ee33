"""The cancellation of rows that a batch has not read yet, and that therefore have no entry.

The head names the inputs whose remaining rows are cancelled. A driver adds these rows as cancelled.
"""

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._util.display import format_count
from agentraft_ray.batch._results import RowStatus
from agentraft_ray.batch._rows.limits import pause
from agentraft_ray.batch._rows.selection import RowFilter, may_select_unread
from agentraft_ray.errors import InvalidConfig


async def cancel_unread(table: BatchTable, filters: RowFilter) -> int:
    """Cancel the unread rows if a filter selects them, and return their number if it is known.

    Raises:
        InvalidConfig: The filter may select only some of these rows.
    """
    head = await table.head()
    if head.is_read or head.is_rest_cancelled or not may_select_unread(filters, head.size):
        return 0
    if not _selects_all(filters, "pending", head):
        raise InvalidConfig(
            f"Batch {table.name!r} has read only {format_count(head.size, 'row')}, and the "
            "filter may select later ones, so no row was changed. Run the batch without those "
            "rows in its input, cancel known rows by id, or cancel all pending rows."
        )
    count = 0

    def cancel(head: Head) -> None:
        nonlocal count
        count = 0 if head.is_rest_cancelled else head.unread_rows
        head.cancelled_inputs = head.unread
        if not head.is_read and head.expected is None:  # The input may have no end.
            pause(head, "manual", "The rest of the input was cancelled.")

    await table.change_head(cancel)
    return count


async def restore_unread(table: BatchTable, filters: RowFilter) -> int:
    """Make the cancelled unread rows pending if a retry selects them, and return their number."""
    head = await table.head()
    if not (head.cancelled_inputs and _selects_all(filters, "cancelled", head)):
        return 0
    head = await table.change_head(lambda head: setattr(head, "cancelled_inputs", ()))
    return head.unread_rows


def _selects_all(filters: RowFilter, status: RowStatus, head: Head) -> bool:
    needs_rows = filters.get("where") is not None or filters.get("positions") is not None
    return not needs_rows and may_select_unread(filters, head.size, status)
