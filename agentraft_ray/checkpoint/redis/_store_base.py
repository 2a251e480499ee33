"""The base class of the parts of `RedisCheckpointStore`."""

from pathlib import Path
from typing import Any

from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint.redis._archive_schedule import ArchiveSchedule
from agentraft_ray.checkpoint.redis._archived_runs import ArchivedRuns, ArchiveSettings
from agentraft_ray.checkpoint.redis._archiver import Archiver
from agentraft_ray.checkpoint.redis._lanes import Lanes
from agentraft_ray.checkpoint.redis._page_writer import PageWriter
from agentraft_ray.checkpoint.redis._run_index import RunIndex
from agentraft_ray.checkpoint.redis._scripts import Keys, as_store_error
from agentraft_ray.checkpoint.redis._sealed_rows import SealedRows
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls
from agentraft_ray.limits import Limits


class RedisStoreBase(LoggedCheckpointStore):
    """The attributes that all parts of `RedisCheckpointStore` use. Its constructor sets them."""

    url: str
    limits: Limits
    keys: Keys
    directory: Path | None
    archive: ArchiveSettings
    pages: PageWriter
    _calls: ServerCalls
    _lanes: Lanes
    _index: RunIndex
    _archived: ArchivedRuns
    _sealed: SealedRows
    _archiver: Archiver
    _schedule: ArchiveSchedule
    _paged_tables: set[str]

    async def _check_writer(self, *, records: bool = True) -> None:
        # An object without a cipher, such as the store actor's, only passes on opaque bytes.
        if self._cipher is not None:
            await self.check_key(records=records)


def raise_if_error(reply: Any) -> Any:
    """Return a reply of the writer, or raise it as a `StoreError` if it is an exception."""
    if isinstance(reply, Exception):
        raise as_store_error(reply)
    return reply
