"""The files that a step's calls change. They are recorded and replayed with each outcome.

In a replay, these rules apply to a recorded call:

- If it has found other files than the copy has now, it runs again, unless it is or contains an
  effect.
- If it has created ignored files, such as packages, it runs again for them, but the step receives
  its recorded result and changes. Caches do not count.
- If such a call has used a model or is an effect, its ignored files are stored with it, up to half
  of the payload limit. Beyond that, a model call runs again, and for an effect a human decides
  whether to continue without them.
- If it was cancelled, its changes are undone, as they were at the cancellation.
- If it is an effect that has changed a file which now has other content, text that it has appended
  is appended again. After any other change, a human must agree to replace the file.

Each call looks at every file of the copy twice, including ignored packages.
"""

import asyncio
import os
import zlib
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Literal, NamedTuple, NoReturn, Protocol

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.worker.journal.bridges import HostLoop
from agentraft_ray._core.worker.journal.delivery import IDLE_TICK_S
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._folders.entries import EXECUTABLE, PLAIN, Changes, TreeEntry, printable
from agentraft_ray._folders.relocation import relocate_encoded
from agentraft_ray._folders.scanning import CopyState, entry_digest
from agentraft_ray._folders.value import Folder, entries_of, latest_changes, with_changes
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import digest
from agentraft_ray._util.workdirs import relocate_bytes
from agentraft_ray.errors import FileUnavailable, InvalidFile, OutputRejected
from agentraft_ray.limits import Limits

_MAX_NAMED_PATHS = 5

_AskToContinue = Callable[[Scope, Iterable[bytes], str], Awaitable[None]]


class _Execution(Protocol):
    """The members of `Execution` that the journal of files uses."""

    host: HostLoop
    limits: Limits

    def expects_replays(self, *, beside: Scope) -> bool: ...

    def pause_delivery(self) -> AbstractContextManager[None]: ...

    def wait_for_turn(self, scope: Scope) -> asyncio.Future[None]: ...

    async def sleep(self, delay_s: float) -> None: ...

    async def abort_with(self, error: BaseException) -> NoReturn: ...

    async def stop(self) -> NoReturn: ...


class _RecordedChange(NamedTuple):
    """The new entry of a path, with the digest and size of the entry that the call has found."""

    path: bytes
    new: TreeEntry | None
    old_digest: bytes
    old_size: int


class RecordedFiles(msgspec.Struct, array_like=True):
    """The content of `CallRecorded.files`.

    Attributes:
        found: The digest of the working copy before the call.
        changes: The changes to the folder.
        ignored: The changes to ignored paths, for a call that is not free to repeat.
        missing: "repeat" if only running the call again restores its ignored paths, and "lost" if
            that is impossible too.
    """

    found: bytes
    changes: list[_RecordedChange]
    ignored: list[tuple[bytes, TreeEntry | None]] = []
    missing: Literal["", "repeat", "lost"] = ""

    @classmethod
    def of(cls, record: CallRecorded) -> RecordedFiles | None:
        """Return the files of a record whose payloads are loaded."""
        if record.files is None or record.files.data is None:
            return None
        return msgspec.msgpack.decode(zlib.decompress(record.files.data), type=cls)

    def encode(self) -> bytes:
        """Return the stored form."""
        return zlib.compress(msgspec.msgpack.encode(self))


class FileJournal:
    """The working copy of one execution. Its coroutines run on the host's event loop.

    Sibling calls take turns. Otherwise a record would hold half of another call's work, which that
    call would do again after a crash.

    Attributes:
        copy: The working copy.
        workdir: Its path.
    """

    def __init__(
        self, execution: _Execution, copy: WorkingCopy, ask_to_continue: _AskToContinue
    ) -> None:
        self.copy = copy
        self.workdir = str(copy.path)
        self._execution = execution
        self._ask_to_continue = ask_to_continue
        # The calls that have or await the turn, by the enclosing call that has a turn itself.
        self._queues = defaultdict[Scope | None, dict[Scope, asyncio.Future[None] | None]](dict)
        self._replays = Counter[Scope | None]()
        self._replay_ended = asyncio.Event()
        self._unrepeatable: set[Scope] = set()
        self._repeating: set[Scope] = set()
        self._applied: set[tuple[bytes, bytes]] = set()  # The id and files of each effect.

    # --- turns ---

    @contextmanager
    def replaying(self, scope: Scope) -> Iterator[None]:
        """Keep new calls from overtaking a recorded call, which must first be read."""
        outer = self._outer_call(scope)
        self._replays[outer] += 1
        try:
            yield
        finally:
            self._replays[outer] -= 1
            self._replay_ended.set()

    async def enter_new(self, scope: Scope) -> CopyState:
        """Take the turn for a call that will run, after the recorded calls beside it."""
        if self._execution.expects_replays(beside=scope):  # Another thread may be about to ask.
            await self._execution.sleep(IDLE_TICK_S)
        while self._replays[self._outer_call(scope)]:
            self._replay_ended.clear()
            await self._replay_ended.wait()
        return await self.enter(scope)

    async def enter(self, scope: Scope) -> CopyState:
        """Wait for a call's turn, and return the state of the copy. Always call `leave`."""
        queue = self._queues[self._outer_call(scope)]
        turn = queue[scope] = self._execution.wait_for_turn(scope) if queue else None
        if turn is not None:
            await turn
        return await self.snapshot()

    async def snapshot(self) -> CopyState:
        """Return the state of the copy."""
        return await self._in_thread(self.copy.snapshot)

    def leave(self, scope: Scope) -> None:
        """Pass the turn on."""
        for outer, queue in list(self._queues.items()):
            if scope in queue and (turn := queue.pop(scope)) is not None:
                turn.cancel()
            if not queue:
                del self._queues[outer]
            elif (turn := next(iter(queue.values()))) is not None and not turn.done():
                turn.set_result(None)

    def _outer_call(self, scope: Scope) -> Scope | None:
        queues = self._queues.values()
        return next(
            (
                ancestor
                for ancestor in scope.ancestors
                if any(ancestor in queue for queue in queues)
            ),
            None,
        )

    # --- recording ---

    def note_unrepeatable(self, scope: Scope) -> None:
        """Note an effect, question or child run, which the calls around it must not repeat."""
        self._unrepeatable.update(scope.with_ancestors())

    async def describe(self, scope: Scope, before: CopyState, effect_id: bytes) -> Payload:
        """Return the `CallRecorded.files` of a call whose function has just ended."""
        data = await self._in_thread(lambda: self._encode(scope, before))
        payload = Payload(digest(data), len(data), data)
        if effect_id:
            self._applied.add((effect_id, payload.digest))
        return payload

    def _encode(self, scope: Scope, before: CopyState) -> bytes:
        max_bytes = self._execution.limits.max_payload_bytes
        after = self.copy.snapshot()
        changes = self.copy.between(before, after)
        files = RecordedFiles(before.digest, [])
        for path, new in changes.items():
            old = self.copy.entry_at(before, path)
            old_size = len(old.data) if old else 0
            files.changes.append(
                _RecordedChange(os.fsencode(path), new, entry_digest(old), old_size)
            )
        ignored = self.copy.ignored_between(before, after)
        if ignored:
            files.missing = "lost" if scope in self._unrepeatable else "repeat"
        data = files.encode()
        if len(data) > max_bytes:
            raise InvalidFile(describe_large_changes(changes, len(data), max_bytes))
        # Ignored files are usually large and cheap to make again, unless that takes a model.
        if files.missing == "lost" or (ignored and scope.is_generated):
            entries = self.copy.read_ignored(ignored, (max_bytes - len(data)) // 2)
            if entries is not None:
                files.ignored = [(os.fsencode(path), entry) for path, entry in entries.items()]
                files.missing = ""
                data = files.encode()
        return data

    async def undo(self, before: CopyState) -> None:
        """Return the folder to an earlier state."""
        copy = self.copy
        await self._in_thread(lambda: copy.write(copy.between(copy.snapshot(), before)))

    # --- checked nodes, which edit copies of their own ---

    async def as_folders(
        self, before: CopyState, after: CopyState, node: str
    ) -> tuple[Folder, Folder]:
        """Return two states of the copy as values. The second is the work of `node`."""

        def convert() -> tuple[Folder, Folder]:
            first = with_changes(
                self.copy.folder, before.changes, self._execution.host.ctx.step_name
            )
            changes = self.copy.between(before, after)
            return first, with_changes(first, changes, node) if changes else first

        return await self._in_thread(convert)

    async def take_over(self, folder: Folder | None, before: CopyState, now: CopyState) -> None:
        """Replace the changes since `before` with those of a folder's latest step."""

        def write() -> None:
            changes = self.copy.between(now, before)
            if folder is not None:
                changes |= latest_changes(folder, entries_of(self.copy.folder).base)
            moved = {path: self._relocate(entry) for path, entry in changes.items()}
            self.copy.write(
                {
                    path: entry
                    for path, entry in moved.items()
                    if entry != self.copy.entry_at(now, path)
                }
            )

        await self._in_thread(write)

    # --- replay ---

    def is_repeating(self, scope: Scope) -> bool:
        """Return True inside a recorded call that is running again for its ignored files."""
        return bool(self._repeating) and not self._repeating.isdisjoint(scope.ancestors)

    async def replay(
        self, scope: Scope, record: CallRecorded, rerun: Callable[[], Awaitable[bool]] | None
    ) -> bool:
        """Restore the files of a recorded call, or return False if it must run as a new call.

        `rerun` runs the call again for its ignored files, and returns whether it has ended as
        before. It is None for a call that must never run again.
        """
        if (files := RecordedFiles.of(record)) is None:
            return True
        try:
            present = await self.enter(scope)
            if rerun is not None and files.found != present.digest:
                return False
            if rerun is not None and files.missing == "repeat":
                self._repeating.add(scope)
                with self._execution.pause_delivery():
                    is_repeated = await rerun() and scope not in self._unrepeatable
                # The step continues with the recorded result, so it needs the recorded files.
                await self.undo(present)
                if not is_repeated:
                    return False
            await self.restore(scope, record, files, present)
            return True
        finally:
            self._repeating.discard(scope)
            self.leave(scope)

    async def restore(
        self, scope: Scope, record: CallRecorded, files: RecordedFiles, present: CopyState
    ) -> None:
        """Write the files of a recorded call that has the turn."""
        if record.kind == "effect" and record.files is not None:
            key = record.id, record.files.digest
            if record.is_repeat or key in self._applied:  # The copy has had these changes.
                return
            self._applied.add(key)
        changes: Changes = {
            os.fsdecode(path): self._relocate(ignored) for path, ignored in files.ignored
        }
        conflicts = []
        for change in files.changes:
            path = os.fsdecode(change.path)
            changes[path], is_clean = self._rebase(change, self.copy.entry_at(present, path))
            if not is_clean:
                conflicts.append(printable(path))
        if conflicts:
            await self._ask_to_continue(
                scope,
                (b"files", record.id, scope.path, present.digest),
                f"{record.public_name!r} has already run and cannot run again, but this attempt "
                f"has other content in {conflicts[:_MAX_NAMED_PATHS]}. The files that it wrote "
                "then would replace that content.",
            )
        if files.missing == "lost":
            await self._ask_to_continue(
                scope,
                (b"ignored files", record.id, scope.path),
                f"{record.public_name!r} has already run and cannot run again, and the ignored "
                "files that it wrote were too large to record. The working copy lacks them, unless "
                "edits(setup=) creates them.",
            )
        if changes:
            await self._in_thread(lambda: self.copy.write(changes))

    async def substitute(self, record: CallRecorded) -> None:
        """Write the files of a call whose recorded result an evaluation uses instead of a run."""
        if (files := RecordedFiles.of(record)) is not None:
            recorded = [*files.ignored, *((change.path, change.new) for change in files.changes)]
            changes = {os.fsdecode(path): self._relocate(entry) for path, entry in recorded}
            await self._in_thread(lambda: self.copy.write(changes))

    def _rebase(
        self, change: _RecordedChange, present: TreeEntry | None
    ) -> tuple[TreeEntry | None, bool]:
        """Return the entry after a recorded change, and whether it preserves the present one."""
        new = self._relocate(change.new)
        if present == new or entry_digest(present) == change.old_digest:
            return new, True
        # An effect has found the file as a rejected attempt had left it. If it has only appended,
        # its own part can be told from the rejected edits.
        if change.new and present and {change.new.mode, present.mode} <= {PLAIN, EXECUTABLE}:
            start = TreeEntry(change.new.mode, change.new.data[: change.old_size])
            if change.old_size and entry_digest(start) == change.old_digest:
                appended = relocate_bytes(change.new.data[change.old_size :], self.workdir)
                return TreeEntry(present.mode, present.data + appended), True
        return new, False

    def localize(self, record: CallRecorded) -> CallRecorded:
        """Return a record whose arguments name this copy, so that rules can compare the paths."""
        arguments = record.details and record.details.arguments
        if record.details is None or not arguments or arguments.data is None:
            return record
        moved = replace(arguments, data=relocate_encoded(arguments.data, self.workdir))
        return replace(record, details=replace(record.details, arguments=moved))

    def _relocate(self, entry: TreeEntry | None) -> TreeEntry | None:
        return entry and TreeEntry(entry.mode, relocate_bytes(entry.data, self.workdir))

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        """Use the copy. An error ends the attempt, so that no tool can report it as its own."""
        if not self.copy.hold():
            await self._execution.stop()

        def work_and_release() -> T:
            try:
                return work()
            finally:
                self.copy.release()

        try:
            # The work must start even if the caller is cancelled, because it releases the copy.
            return await asyncio.shield(
                asyncio.wrap_future(runtime_threads.submit(work_and_release))
            )
        except InvalidFile as error:  # The step can repair this, so it is not final.
            await self._execution.abort_with(OutputRejected(str(error)))
        except FileUnavailable as error:
            await self._execution.abort_with(error)


def describe_large_changes(changes: Changes, size_bytes: int, max_bytes: int) -> str:
    """Return the hint for changes that do not fit into a record."""
    sizes = {path: len(entry.data) for path, entry in changes.items() if entry}
    largest = sorted(sizes, key=sizes.__getitem__, reverse=True)[:_MAX_NAMED_PATHS]
    return (
        f"The changed files must take at most {max_bytes:,} bytes after compression, got "
        f"{size_bytes:,}. The largest are {[printable(path) for path in largest]}. Remove them, or "
        "raise Limits.max_payload_bytes."
    )
