"""The retention that a new run inherits from its parent, its origin or its batch."""

import asyncio
import time
from weakref import WeakKeyDictionary

from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.checkpoint._retention import OWN_ROW, RETENTION_FIELD, Retention
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX

_CACHE_S = 1.0  # Another process may delete a batch and reuse its name.
_MAX_CACHED = 1_000


class InheritedRetention:
    """A reader of recorded retentions, which does not read a batch once per row."""

    def __init__(self, store: RunStore) -> None:
        self._store = store
        self._batches: dict[str, tuple[float, Retention]] = {}
        self._reading = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Lock]()

    async def of(self, sources: dict[str, str]) -> dict[str, Retention]:
        """Return the retention of new runs, given the parent or origin of each, or ""."""
        wanted = sorted(set(sources.values()) - {""})
        known = await self._store.lifetimes(wanted) if wanted else {}
        found = {}
        for run_id, source in sources.items():
            if source in known:
                found[run_id] = known[source].retention.with_holder(source)
            elif is_batch_run(run_id):
                batch = run_id.partition(".")[0]
                found[run_id] = self._find_cached(batch) or await self._read(batch)
            else:
                found[run_id] = self._store.retention
        return found

    def forget(self, batch: str) -> None:
        """Discard the cached retention of a batch."""
        self._batches.pop(batch, None)

    def _find_cached(self, batch: str) -> Retention | None:
        expires_at, retention = self._batches.get(batch, (0.0, None))
        return retention if time.monotonic() < expires_at else None

    async def _read(self, batch: str) -> Retention:
        # The rows of a wave start together, and only the first needs to read.
        async with self._reading.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
            if cached := self._find_cached(batch):
                return cached
            _, [data] = await self._store.read_table(BATCH_TABLE_PREFIX + batch, [RETENTION_FIELD])
            stored = Retention.decode(data) if data else self._store.retention
            retention = stored.with_holder(OWN_ROW)
            if len(self._batches) >= _MAX_CACHED:
                self._batches.clear()
            self._batches[batch] = (time.monotonic() + _CACHE_S, retention)
            return retention
