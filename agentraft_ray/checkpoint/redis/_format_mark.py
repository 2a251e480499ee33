"""The key that marks a prefix with the format of its data. See decision 0103."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from redis.exceptions import NoPermissionError

from agentraft_ray.checkpoint._format import FORMAT, other_format
from agentraft_ray.checkpoint._key_record import KEY_TABLE
from agentraft_ray.checkpoint.redis._scripts import Keys

__all__ = ["FormatMark"]


class FormatMark:
    """The check of a store's format. It makes no calls once it has seen the mark."""

    def __init__(self, keys: Keys, url: str) -> None:
        self._keys, self._url = keys, url
        self._is_marked = False

    async def check(self, client: Any, *, writes: bool) -> None:
        """Raise StoreError if another release wrote the store. A writer marks an empty store."""
        if self._is_marked:
            return
        key = self._keys.format
        mark = await client.get(key)
        if mark is None:
            if await self._has_data(client):
                mark = await client.get(key)  # Another process may have just created the store.
            elif not writes:
                return
            else:
                with suppress(NoPermissionError):  # Some reads use the write connection.
                    await client.set(key, FORMAT, nx=True)
                    self._is_marked = True
                return
        if mark != FORMAT.encode():
            place = f"The store with the prefix {self._keys.prefix!r} at {self._url}"
            found = None if mark is None else mark.decode(errors="replace")
            raise other_format(place, found, "prefix or server")
        self._is_marked = True

    async def _has_data(self, client: Any) -> bool:
        """Look for the keys with fixed names, because a scan is slow and often forbidden."""
        keys = self._keys
        # Every writer of 0.3 created the first table, which never expires.
        hashes = (keys.table(KEY_TABLE), keys.table("batches"), keys.catalog)
        kinds = dict.fromkeys(hashes, b"hash") | dict.fromkeys((keys.open, keys.finished), b"zset")
        pipeline = client.pipeline(transaction=False)
        for key in kinds:
            pipeline.type(key)
        found = zip(await pipeline.execute(), kinds.values(), strict=True)
        return any(kind == ours for kind, ours in found)
