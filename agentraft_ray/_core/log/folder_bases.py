"""The storage of folders' bases in the blobs of a run. See `_folders.bases`.

A run stores the captured files of its task once, compressed, in blobs of 16 MiB. Its outputs and
child runs refer to them, and a fork copies them.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import RunAdmitted, decode_record
from agentraft_ray._core.protocol.data.values import Payload, TaskRecord
from agentraft_ray._files.shared_content import blob_sources
from agentraft_ray._folders.bases import Base, Reference, current_keeper
from agentraft_ray._folders.value import base_of
from agentraft_ray._util.identity import CHILD_RUN_ID, digest, is_batch_run
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import folders_in
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._log_reader import read_blob
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import FileUnavailable

_MAX_SEARCHED_RUNS = 100

ReadBlob = Callable[[bytes], bytes | None]
"""A blocking function that returns the blob with a digest, or None if it is missing."""


class RunBlobs:
    """A `ReadBlob` for a run. A child run shares the blobs of its ancestors."""

    __slots__ = ("_cipher", "_loaded", "_store", "run_id")

    def __init__(self, store: RunStore, cipher: Cipher, run_id: str) -> None:
        self.run_id = run_id
        self._store = store
        self._cipher = cipher
        self._loaded: dict[bytes, bytes] = {}
        blob_sources.add(store)  # It may have been reopened.

    def __call__(self, wanted: bytes) -> bytes | None:
        if wanted in self._loaded:
            return self._loaded[wanted]
        for run_id in self._related_runs():
            for name in self._cipher.blob_names(wanted):
                if (stored := self._store.blob_blocking(run_id, name)) is not None:
                    return self._cipher.decrypt_blob(run_id, name, stored)
        return None

    def keeper(self) -> RunKeeper:
        """Return a new keeper for the values of the run."""
        return RunKeeper(self.run_id, self)

    async def preload_result(self, task: TaskRecord | None, output: Any) -> None:
        """Read the bases of a result, so that they stay readable after the store is closed."""
        # Parents and batches keep the store open, and would read one base many times.
        if CHILD_RUN_ID.fullmatch(self.run_id) or is_batch_run(self.run_id):
            return
        digests = {blob.digest for blob in task.blobs} if task else set()
        for folder in folders_in(output):
            digests.update(_blobs_in(base_of(folder).reference))
        for wanted in digests - self._loaded.keys():
            data = await read_blob(self._store, self._cipher, self.run_id, wanted)
            if data is not None:
                self._loaded[wanted] = data

    def _related_runs(self) -> Iterator[str]:
        found = [self.run_id]
        for run_id in found:
            yield run_id
            for stored in self._store.read_blocking(run_id, 0, 1):
                first = decode_record(self._cipher.decrypt(run_id, 0, stored))
                assert isinstance(first, RunAdmitted)
                # A fork with another task may keep outputs that refer to its origin's task.
                origin = first.forked_from[0] if first.forked_from else ""
                if len(found) < _MAX_SEARCHED_RUNS:
                    found += [
                        run_id
                        for run_id in (first.task.parent, origin)
                        if run_id and run_id not in found
                    ]


class RunKeeper:
    """The `BaseKeeper` for the values of a run."""

    __slots__ = ("_bases", "_is_stored", "_output", "_read", "run_id")

    def __init__(self, run_id: str, read: ReadBlob) -> None:
        self.run_id = run_id
        self._read = read
        self._bases: dict[bytes, Base] = {}  # The bases that the run is known to store, by id.
        self._is_stored = False
        self._output: bytes | None = None

    def for_stored_value(self, output: bytes | None = None) -> RunKeeper:
        """Return a keeper for the run's task or an output, to which later values may refer.

        A step also decodes the values of other runs, so this keeper itself remembers no base.

        Args:
            output: The encoded output, if it is a blob.
        """
        keeper = RunKeeper(self.run_id, self._read)
        keeper._bases = self._bases
        keeper._is_stored = True
        keeper._output = output
        return keeper

    def refer_to(self, base: Base) -> Reference | None:
        """Return the reference to a base that this run stores, or None."""
        known = base if base.load and base.run_id == self.run_id else self._bases.get(base.id)
        return None if known is None else known.reference

    def adopt(self, base: Base) -> Base:
        """Let a decoded base read its content from this run."""
        kind, place = base.reference
        if kind == "file":
            return base
        if base.id in self._bases:
            return self._bases[base.id]
        if kind != "inline":
            base.load = partial(_load, self._read, self.run_id, base.id, base.reference)
        elif self._output is not None:
            base.load = partial(bytes, place)
            base.reference = ["output", digest(self._output)]
        else:
            return base
        base.run_id = self.run_id
        if self._is_stored:
            self._bases[base.id] = base
        return base


class TaskKeeper:
    """The `BaseKeeper` for the inputs of a new task, whose bases become its `blobs`.

    Attributes:
        blobs: The parts of the bases, by digest.
        has_folders: Whether the inputs contain a folder.
        locations: The files of `Folder(keep_in=)`.
    """

    def __init__(self, parent: str) -> None:
        self.blobs: dict[bytes, Payload] = {}
        self.has_folders = False
        self.locations: list[str] = []
        self._parent = parent

    def refer_to(self, base: Base) -> Reference:
        """Add a base to `blobs`, unless it is stored elsewhere, and return its reference."""
        self.has_folders = True
        if base.location:
            self.locations.append(base.location)
        if base.location or (self._parent and base.run_id == self._parent):
            return base.reference
        parts = base.split()
        self.blobs |= {name: Payload(name, len(data), data) for name, data in parts}
        return ["blobs", [name for name, _ in parts]]

    def adopt(self, base: Base) -> Base:
        """Return the base unchanged."""
        return base


class _Finder:
    """A `BaseKeeper` that collects the inline bases of a value."""

    def __init__(self) -> None:
        self.inline: dict[bytes, bytes] = {}

    def refer_to(self, base: Base) -> None:
        return None

    def adopt(self, base: Base) -> Base:
        if base.reference[0] == "inline":
            self.inline[base.id] = base.read()
        return base


def decode_committed(data: bytes, wanted: Any, blobs: RunBlobs, plan: Plan) -> Any:
    """Decode a committed output, whose folders read their bases from `blobs`."""
    keeper = current_keeper.get()
    if not (isinstance(keeper, RunKeeper) and keeper.run_id == blobs.run_id):
        keeper = blobs.keeper()
    is_blob = len(data) > plan.policies.max_inline_bytes
    with assigned(current_keeper, keeper.for_stored_value(data if is_blob else None)):
        return decode_output(data, wanted)


def _blobs_in(reference: Reference) -> list[bytes]:
    kind, place = reference
    if kind == "output":
        return [place]
    return list(place) if kind == "blobs" else []


def _load(read: ReadBlob, run_id: str, base_id: bytes, reference: Reference) -> bytes:
    parts = []
    for wanted in _blobs_in(reference):
        if (part := read(wanted)) is None:
            raise FileUnavailable(
                f"The captured files of a Folder in run {run_id!r} are no longer in the store. Its "
                "changes are still available through diff() and apply_to()."
            )
        parts.append(part)
    if reference[0] == "blobs":
        return b"".join(parts)
    with assigned(current_keeper, finder := _Finder()):
        decode_output(parts[0])
    return finder.inline[base_id]
