"""Delivery of new and replayed outcomes to step code, one at a time and in log order.

If a replay omits a recorded call, the later outcomes are delayed for 2 seconds. Then the call is
skipped.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import takewhile

from agentraft_ray._core.protocol.data.messages import ReplayEntry
from agentraft_ray._util.iterations import after_iterations

IDLE_TICK_S = 0.05
"""The interval of the timer that measures idle time, in seconds.

Idle time is counted in ticks, so that a blocked event loop does not look like an idle step.
"""

# This wait is short, because a retry is expected to change some of its calls.
_INHERITED_IDLE_S = 0.25
# An outcome needs several iterations of the event loop to pass through tasks, `gather` and `wait`.
# The next outcome is delayed by this many iterations.
_SETTLE_ITERATIONS = 12


class DeliveryOrder:
    """A sequencer that decides when each call may return to the step's code.

    Replayed outcomes come first, in the order of `entries`; new outcomes follow in the order of
    `enqueue`. If the step does not request the next entry while other outcomes wait, that entry is
    skipped. It is still delivered if it is requested later.

    Args:
        entries: The outcomes to replay.
        idle_limit_s: Returns how long to wait for the next entry, in seconds.
        on_skipped: Called with the first skipped entry that the step should have requested.
    """

    def __init__(
        self,
        entries: Iterable[ReplayEntry],
        idle_limit_s: Callable[[], float],
        on_skipped: Callable[[ReplayEntry], None],
    ) -> None:
        self._pending = OrderedDict((entry.path, entry) for entry in entries)
        self._idle_limit_s = idle_limit_s
        self._on_skipped = on_skipped
        self._requested: set[bytes] = set()
        self._waiters: dict[bytes, asyncio.Future[None]] = {}
        self._skipped: deque[asyncio.Future[None]] = deque()
        self._new: deque[asyncio.Future[None]] = deque()
        # Whether new outcomes have stopped waiting for the replayed outcomes.
        self._has_diverged = False
        self._overtaken: set[bytes] = set()  # The paths of the entries that were skipped.
        self._overtaking = 0
        self._holds = 0
        self._has_started = self._is_closed = False
        self._idle_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def mark_requested(self, path: bytes) -> Iterator[None]:
        """Mark a recorded outcome as requested, so that it is not skipped while it loads."""
        self._requested.add(path)
        try:
            yield
        finally:
            self._requested.discard(path)
            self._waiters.pop(path, None)
            self._pending.pop(path, None)
            self._advance()

    @property
    def is_replaying(self) -> bool:
        """Whether the step has requested a recorded outcome that it has not received yet."""
        return bool(self._requested)

    @contextmanager
    def pause_delivery(self) -> Iterator[None]:
        """Pause the delivery of other outcomes while the context is active."""
        self._holds += 1
        try:
            yield
        finally:
            self._release_when_settled()

    def is_overtaken(self, path: bytes) -> bool:
        """Return True if later outcomes may have been delivered before the outcome at `path`."""
        return self._has_diverged or path in self._overtaken

    @contextmanager
    def overtaking(self) -> Iterator[None]:
        """Pause the replay while the step receives a recorded call result out of log order.

        The replay skipped that result earlier. The result is recorded again, so that the next
        replay delivers it at the same point.
        """
        self._overtaking += 1
        try:
            yield
        finally:
            self._overtaking -= 1

    def replay(self, path: bytes, turn: asyncio.Future[None]) -> None:
        """Resolve the future `turn` when the recorded outcome at `path` may be delivered."""
        if path in self._pending:
            self._waiters[path] = turn
        else:
            self._skipped.append(turn)
        self._advance()

    def enqueue(self, turn: asyncio.Future[None]) -> None:
        """Resolve the future `turn` when a newly recorded outcome may be delivered."""
        self._new.append(turn)
        self._advance()

    def exempt(self, paths: Iterable[bytes]) -> None:
        """Let the replay continue without waiting for the step to repeat the calls at `paths`.

        If the step does repeat such a call, it still receives the recorded outcome.
        """
        for path in paths:
            if path not in self._requested:
                self._pending.pop(path, None)
        self._advance()

    def close(self) -> None:
        """Stop delivering outcomes."""
        self._is_closed = True
        self._stop_timer()
        # These callbacks refer to this object's owner, so deleting them breaks a cycle.
        del self._idle_limit_s, self._on_skipped

    def _advance(self) -> None:
        # The step's parallel branches make their first calls before any of them receives an
        # outcome.
        if not self._has_started:
            self._has_started = True
            self._holds += 1
            self._release_when_settled()
        while not self._holds and not self._is_closed:
            turn = self._next()
            if turn is None:
                if self._timer is None and (self._waiters or self._new):
                    self._timer = asyncio.get_running_loop().call_later(IDLE_TICK_S, self._tick)
                return
            if not turn.done():
                turn.set_result(None)
                self._stop_timer()
                self._holds += 1
                self._release_when_settled()

    def _next(self) -> asyncio.Future[None] | None:
        if self._skipped:
            return self._skipped.popleft()
        head = next(iter(self._pending), None)
        if head in self._waiters and not self._is_replay_paused:
            return self._waiters.pop(self._pending.popitem(last=False)[0])
        if self._new and (head is None or self._has_diverged):
            return self._new.popleft()
        return None

    @property
    def _is_replay_paused(self) -> bool:
        return self._has_diverged and self._overtaking > 0

    def _release_when_settled(self) -> None:
        if not self._is_closed:
            after_iterations(_SETTLE_ITERATIONS, self._release)

    def _release(self) -> None:
        self._holds -= 1
        self._advance()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._idle_s = 0.0

    def _tick(self) -> None:
        self._timer = None
        self._idle_s += 0.0 if self._is_replay_paused else IDLE_TICK_S
        missing = list(
            takewhile(lambda entry: entry.path not in self._requested, self._pending.values())
        )
        unexpected = next((entry for entry in missing if not entry.is_inherited), None)
        if missing and self._idle_s >= (
            _INHERITED_IDLE_S if unexpected is None else self._idle_limit_s()
        ):
            if unexpected is not None:
                self._on_skipped(unexpected)
            # No remaining entry has been requested, so only new outcomes are waiting. Release them,
            # but keep the entries in case the step requests them later.
            if len(missing) == len(self._pending):
                self._has_diverged = True
            else:
                for entry in missing:
                    del self._pending[entry.path]
                    self._overtaken.add(entry.path)
        self._advance()
