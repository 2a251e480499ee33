"""A row on its way to a driver's slots."""

from typing import NamedTuple

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._core.protocol.data.values import TaskRecord


class RowTask(NamedTuple):
    """A row that a driver can run, with its task unless only the log has it."""

    entry: Entry
    task: TaskRecord | None = None
