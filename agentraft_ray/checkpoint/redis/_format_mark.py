"""The key that marks a prefix with the format of its data.

It also names the newest minor release that has written, because an older release would drop unknown
fields. Without the mark, a few fixed keys show whether the prefix has data, because a scan may be
slow or forbidden. Only a writer sets the mark, so readers need no permission to write.
"""

from contextlib import suppress
from typing import Any

from redis.exceptions import NoPermissionError

from agentraft_ray._util.stored_format import FORMAT, MARK, RELEASE, other_format
from agentraft_ray.checkpoint._key_record import KEY_TABLE
from agentraft_ray.checkpoint.redis._scripts import Keys
from agentraft_ray.errors import StoreError


class FormatMark:
    """The check of a store's format. It makes no calls once it has seen the mark."""

    def __init__(self, keys: Keys, url: str) -> None:
        self._keys = keys
        self._url = url
        self._is_marked = False

    async def check(self, client: Any, *, writes: bool) -> None:
        """Raise StoreError if this release cannot use the store. A writer updates the mark."""
        if self._is_marked:
            return
        key = self._keys.format
        mark = await client.get(key)
        if mark is not None or await self._has_data(client):
            # Another process may have just created the store.
            self._require_usable(mark := mark or await client.get(key))
        if mark == MARK.encode():
            self._is_marked = True
        elif writes:
            with suppress(NoPermissionError):  # Some reads use the write connection.
                await client.set(key, MARK, nx=mark is None)
                self._is_marked = True

    def _require_usable(self, mark: bytes | None) -> None:
        place = f"The store with the prefix {self._keys.prefix!r} at {self._url}"
        found, _, writer = (mark or b"").decode(errors="replace").partition(" ")
        if found != FORMAT:
            alternative = (
                "For this release, use a new prefix or server. A task that runs again there "
                "repeats its effects."
            )
            raise StoreError(other_format(place, found or None, alternative))
        if tuple(int(part) for part in writer.split(".") if part.isdecimal()) > RELEASE:
            raise StoreError(
                f"{place} was written by AgentRaft {writer:.20}, whose new fields this release "
                f"would lose. It was left unchanged. Install AgentRaft {writer:.20} or newer."
            )

    async def _has_data(self, client: Any) -> bool:
        """Look for the keys with fixed names, because a scan is slow and often forbidden."""
        keys = self._keys
        # Every writer creates the first table, which never expires.
        hashes = (keys.table(KEY_TABLE), keys.table("batches"), keys.catalog)
        kinds = dict.fromkeys(hashes, b"hash") | dict.fromkeys((keys.open, keys.finished), b"zset")
        pipeline = client.pipeline(transaction=False)
        for key in kinds:
            pipeline.type(key)
        found = zip(await pipeline.execute(), kinds.values(), strict=True)
        return any(kind == ours for kind, ours in found)
