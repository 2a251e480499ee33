"""The part of the Redis store that can delete, erase and archive runs."""

import contextlib
import sys
from collections.abc import AsyncIterator, Collection, Container, Iterator, Sequence

from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.identity import check_run_id, check_run_ids
from agentraft_ray.checkpoint._holds import sweep
from agentraft_ray.checkpoint._run_store import ArchivePointer, ArchiveReport
from agentraft_ray.checkpoint.redis._adoption import adopt_files
from agentraft_ray.checkpoint.redis._file_erasure import (
    ArchiveSearch,
    erase_archived,
    rewrite_server_files,
)
from agentraft_ray.checkpoint.redis._group_commit import Write, one_write
from agentraft_ray.checkpoint.redis._run_index import CHUNK
from agentraft_ray.checkpoint.redis._scripts import Op, rejection_error
from agentraft_ray.checkpoint.redis._store_base import raise_if_error
from agentraft_ray.checkpoint.redis._store_writes import WriteMethods
from agentraft_ray.errors import InvalidConfig, StoreError, StoreUnavailable


class RemovalMethods(WriteMethods):
    """The methods of `RedisCheckpointStore` that delete, erase and archive runs."""

    async def delete_run(self, run_id: str) -> int:
        """Delete a finished run's log, keep a summary of the run, and return the bytes freed."""
        await self._check_writer(records=False)
        state = await self._calls.loop_state()
        keys = self.keys.for_write(check_run_id(run_id))
        await self._sealed.release(run_id)
        reply = await state.writer.submit(one_write(Op.DELETE, run_id, (b"",), keys))
        pointer = None
        is_last = False
        while (
            isinstance(reply, list)
            and reply[0] == b"archived"
            and (pointer := ArchivePointer.decode(reply[1]))
        ):
            is_last = await self._archived.catalog.withdraw(
                pointer.file, run_id, reply[2].decode(), to_index=False
            )
            reply = await state.writer.submit(one_write(Op.DELETE, run_id, (reply[1],), keys))
        if isinstance(reply, list):
            if reply[0] == b"unfinished":
                raise StoreError(
                    f"Run {run_id!r} cannot be deleted while it is {reply[1].decode()}. Cancel it "
                    "first.",
                    run_id=run_id,
                )
            raise rejection_error(run_id, reply, self._calls.shown_url)
        state.writer.note("drop", run_id)
        if is_last:
            await self._archiver.delete_withdrawn()
        return int(reply) if pointer is None else pointer.size_bytes

    async def erase_runs(self, run_ids: Sequence[str]) -> None:
        """Replace runs in any state with permanent tombstones, which fence their owners."""
        await self._check_writer(records=False)
        writer = (await self._calls.loop_state()).writer
        for start in range(0, len(run_ids), CHUNK):
            chunk = check_run_ids(list(run_ids[start : start + CHUNK]))
            write = Write(
                Op.ERASE, chunk, [Op.ERASE] * len(chunk), [*map(self.keys.for_write, chunk)]
            )
            for run_id, reply in zip(chunk, await writer.submit_all(write), strict=True):
                raise_if_error(reply)
                writer.note("drop", run_id)
        await writer.flush_index()

    async def erase_files(self, run_ids: Collection[str], *, dry_run: bool) -> list[str]:
        """Remove erased data from the store's files, and describe the files that it cannot change.

        Args:
            run_ids: The erased runs.
            dry_run: Whether to only describe the files.
        """
        with _searching_files():
            # An archiver that has read the runs before their erasure must finish its file first.
            async with self._archiver.turn():
                remaining = await erase_archived(
                    self._archived, self._archiver, run_ids, dry_run=dry_run
                )
                if self.directory is None:
                    remaining.append(
                        f"The files of the server {self._calls.shown_url} and its replicas, until "
                        "BGREWRITEAOF and BGSAVE have run on each."
                    )
                elif not dry_run:
                    await rewrite_server_files(self._calls, self.directory)
        return remaining

    async def first_records(self, known: Container[str]) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the id and first record of each stored log. Runs in `known` may be omitted."""
        search = ArchiveSearch(self._archived, known)
        with _searching_files():
            async for found in search.read_new_files():
                yield found
            open_runs = await self.open_runs()
            finished = await self._index.list_labels("finished", sys.maxsize, None)
            listed = (*open_runs, *(place.run_id for place, _ in finished))
            async for found in self._read_first_records(listed, known):
                yield found
            async for found in search.read_new_files():  # Runs may have been archived meanwhile.
                yield found

    async def archive_finished(self, older_than_s: float = 0) -> ArchiveReport:
        """Move finished runs to the archive, after waiting for any other active archiver."""
        self._require_archive()
        await self._index.open_runs()  # This also indexes runs that have just finished.
        await self._index.flush_index()
        try:
            async with self._archiver.turn():
                await sweep(self)
                await self._archiver.discard_unswitched(older_than_s=0)
                await self._archiver.delete_expired()
                await self._archiver.purge_retained()
                return await self._archiver.archive(older_than_s)
        except OSError as error:
            url = self._archiver.files.location.url
            raise StoreUnavailable(
                f"Finished runs stay in the store, because archiving them to {url} failed: {error}",
                url=url,
            ) from error

    async def adopt_archive(self, *, dry_run: bool = False) -> int:
        """Make this store the owner of all files in its archive, and count the adopted files."""
        self._require_archive()
        await self._check_writer(records=False)
        try:
            async with self._archiver.turn():
                await self._archived.check_format()
                count = await adopt_files(
                    self._archived,
                    self._sealed,
                    self.archive,
                    self._calls.shown_url,
                    dry_run=dry_run,
                )
                if not dry_run:
                    await self._archiver.update_markers()
                return count
        except OSError as error:
            url = self._archiver.files.location.url
            raise StoreUnavailable(
                f"The archive {url} was not adopted completely: {error}. Fix the cause, and "
                "adopt it again.",
                url=url,
            ) from error

    def _require_archive(self) -> None:
        if not self.archive.is_written:
            require_extra("An archive of finished runs", "archive")
            raise InvalidConfig(
                "This store has no archive. Set archive to a directory or an s3:// URL that every "
                "client can read."
            )


@contextlib.contextmanager
def _searching_files() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreError(
            f"The erasure is incomplete, because a file is not accessible: {error}. Fix the cause, "
            "and erase again."
        ) from error
