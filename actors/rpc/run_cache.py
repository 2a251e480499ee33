"""A cache that lets a run's task and outputs be sent to each peer only once.

The peer has a `RunCache` for each channel, and the coordinator a `CacheIndex` of its contents. Both
apply the same requests in the same order, and both end with the channel. The coordinator decides
what is evicted. If the two ever disagree, the peer reads the missing data from the store.

Only encoded bytes are cached, so every step decodes its own copy.
"""

from collections import OrderedDict

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray.actors.rpc.messages import StepRequest, VerdictRequest

MAX_BYTES = 64 * 1024 * 1024  # The limit for each channel.
_EVICT_ABOVE = 0.75  # A fraction of `MAX_BYTES`. The rest is for the outputs of running steps.
_ENTRY_BYTES = 250  # The overhead of one cached value.
_TASK = b""  # The task's key among the digests of an index entry.


class CachedRun:
    """The data that a peer has cached for one version of a run.

    Attributes:
        task: The task, once it has arrived or was read from the store.
        committed: The committed outputs that requests have used as inputs, by step.
    """

    __slots__ = ("_outputs", "cache", "committed", "size", "task")

    def __init__(self, cache: RunCache, task_bytes: int) -> None:
        # None after eviction; open requests may still read the entry.
        self.cache: RunCache | None = cache
        self.size = task_bytes + _ENTRY_BYTES
        self.task: TaskRecord | None = None
        self.committed: dict[int, bytes] = {}
        self._outputs: dict[bytes, bytes] = {}
        cache.size += self.size

    def add(self, digest: bytes, data: bytes) -> bool:
        """Cache an output if there is capacity, and return whether it is cached."""
        cache = self.cache
        size = len(data) + _ENTRY_BYTES
        if cache is None:
            return False
        if digest not in self._outputs and cache.size + size <= MAX_BYTES:
            self._outputs[digest] = data
            self.size += size
            cache.size += size
        return digest in self._outputs

    def receive(self, request: StepRequest | VerdictRequest) -> None:
        """Cache the data of a request."""
        assert request.caching is not None
        self.task = self.task or request.task
        for (step, data), digest in zip(request.parents, request.caching.digests, strict=True):
            if data is not None:
                self.add(digest, data)
            if digest in self._outputs:
                self.committed[step] = self._outputs[digest]

    def complete[R: StepRequest | VerdictRequest](self, request: R) -> R:
        """Return the request with its omitted data filled in from the cache."""
        parents = tuple([(step, self.committed.get(step, data)) for step, data in request.parents])
        return replace(request, task=self.task, parents=parents)


class RunCache:
    """The data that one coordinator has sent to this process. `size` is in bytes."""

    def __init__(self) -> None:
        self.size = 0
        self._runs: dict[str, CachedRun] = {}

    def update(self, request: StepRequest | VerdictRequest) -> CachedRun | None:
        """Apply a request to the cache and return its run's entry, or None if it is uncached."""
        caching = request.caching
        if caching is None:
            return None
        for run_id in caching.evicted:
            if (evicted := self._runs.pop(run_id, None)) is not None:
                evicted.cache = None
                self.size -= evicted.size
        run = self._runs.get(request.run_id)
        if run is None:
            run = self._runs[request.run_id] = CachedRun(self, caching.task_bytes)
        run.receive(request)
        return run


class _IndexEntry:
    __slots__ = ("size", "sizes", "version")

    def __init__(self, version: tuple[float, int, int]) -> None:
        self.version = version
        self.sizes: dict[bytes, int] = {}  # Keyed by digest.
        self.size = 0


class CacheIndex:
    """The coordinator's record of one peer's `RunCache`, with digests and sizes only."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, _IndexEntry] = OrderedDict()  # Least recently used first.
        self._size = 0
        self._evicted: list[str] = []  # Evictions that the peer has not been sent yet.

    def __len__(self) -> int:
        return len(self._runs)

    def cached_bytes(self, request: StepRequest | VerdictRequest) -> int:
        """Return how many bytes of the request's task and parent outputs the peer has cached."""
        entry = self._entry(request)
        if entry is None or request.caching is None:
            return 0
        return sum([entry.sizes.get(digest, 0) for digest in (_TASK, *request.caching.digests)])

    def trim[R: StepRequest | VerdictRequest](self, request: R) -> R:
        """Return the request without the data that the peer has already cached.

        The data that stays in the request is recorded as sent.
        """
        caching = request.caching
        run_id = request.run_id
        assert caching is not None
        if self._entry(request) is None:
            self.evict(run_id)  # The peer may hold another version of the run.
        else:
            self._runs.move_to_end(run_id)
        while self._size > _EVICT_ABOVE * MAX_BYTES:
            self.evict(next(iter(self._runs)))
        entry = self._runs.get(run_id)
        if entry is None:
            entry = self._runs[run_id] = _IndexEntry(caching.version)
        task = request.task if self._note(entry, _TASK, caching.task_bytes) else None
        parents = [
            (step, data if data is not None and self._note(entry, digest, len(data)) else None)
            for (step, data), digest in zip(request.parents, caching.digests, strict=True)
        ]
        if isinstance(request, VerdictRequest):
            self._note(entry, request.command.output.digest, request.command.output.size)
        if self._evicted:
            caching = replace(caching, evicted=tuple(self._evicted))
            self._evicted = []
        return replace(request, task=task, parents=tuple(parents), caching=caching)

    def add(self, request: StepRequest | VerdictRequest, digest: bytes, size: int) -> None:
        """Record that the peer has cached the output of a request."""
        if (entry := self._entry(request)) is not None:
            self._note(entry, digest, size)

    def evict(self, run_id: str) -> None:
        """Remove a run from the index, and schedule its eviction at the peer."""
        if (entry := self._runs.pop(run_id, None)) is not None:
            self._size -= entry.size
            self._evicted.append(run_id)

    def _entry(self, request: StepRequest | VerdictRequest) -> _IndexEntry | None:
        entry = self._runs.get(request.run_id)
        caching = request.caching
        return (
            entry
            if entry is not None and caching is not None and entry.version == caching.version
            else None
        )

    def _note(self, entry: _IndexEntry, digest: bytes, size: int) -> bool:
        """Record that the peer holds a value, and return True if the value is new."""
        if digest in entry.sizes:
            return False
        size = entry.sizes[digest] = size + _ENTRY_BYTES
        entry.size += size
        self._size += size
        return True
