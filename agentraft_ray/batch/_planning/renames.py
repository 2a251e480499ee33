"""The renaming of a document's row, which keeps its key and therefore its runs.

A document counts as renamed if exactly one missing path and one new path have its content.
"""

from collections.abc import Sequence

from agentraft_ray._batch_table.table import Transaction
from agentraft_ray.batch._planning.plan_file import Rename
from agentraft_ray.errors import AgentRaftError


async def rename_rows(renames: Sequence[Rename], transaction: Transaction) -> None:
    """Give rows their new ids, unless another process has done so."""
    entries = await transaction.find([rename.key for rename in renames])
    rivals = await transaction.find([rename.unused_key for rename in renames])
    pending = []
    for rename, entry, rival in zip(renames, entries, rivals, strict=True):
        if entry is None or rival is not None or entry.id not in (rename.old_id, rename.new_id):
            raise AgentRaftError("Another process has changed a renamed row. Run the batch again.")
        if entry.id == rename.old_id:
            pending.append((entry, rename.new_id))
    for entry, new_id in pending:
        transaction.rename(entry, new_id)
