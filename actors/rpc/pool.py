"""A load-balancing client for a group of workers or verifiers.

Requests wait in one queue and are sent in batches, and peers push their replies back. A single
request goes immediately to the least busy peer. Batches form only while earlier ones are in flight.
When a peer is lost, its open requests are reported as lost, and the pool uses the other peers until
it recovers.

A run prefers the peer that has cached its data, unless that peer already has more than its share of
the open requests.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any

from agentraft_ray._core.protocol.data.messages import StepRaised, StepReturned, VerdictReturned
from agentraft_ray._core.worker.priority import enqueue
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.actors.load import SATURATED, load_between
from agentraft_ray.actors.rpc.messages import (
    MAX_UNACKNOWLEDGED,
    OTHER_CODE,
    Answered,
    DefinitionMissing,
    Loaded,
    Pong,
    Reply,
    ReplyBatch,
    Returning,
    StepRequest,
    StepWaits,
    VerdictRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Channel, Peer, PeerLost
from agentraft_ray.actors.rpc.run_cache import CacheIndex
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import FailureCause, VerificationResult

_log = logging.getLogger("agentraft_ray")

AnyRequest = StepRequest | VerdictRequest

MAX_BATCH = 256
# Requests are collected for this long before a second batch goes to a peer, unless they fill a
# batch.
GATHER_S = 0.003
_CREDIT_S = 0.2  # The time over which a peer's load is measured to adjust its credits.
_MAX_SHARE = 1.25  # A peer above this multiple of the average load is not preferred for its cache.


async def _skip_confirmation() -> None:
    """Do nothing. This is the default `confirm` callback, for a client that cannot be replaced."""


class Pool:
    """A pool that distributes requests among peers and delivers their replies.

    Args:
        client: The name under which the peers know this client.
        peers: The workers or verifiers.
        definitions: Returns the encoded definition to load on a peer that lacks it.
        on_replies: Receives replies as they arrive.
        on_lost: Receives the requests that were open at a lost peer.
        max_credits: The maximum number of open requests per peer.
        min_credits: If given, a peer gets more requests than this, or than it finishes in a
            second, only while it has spare CPU. The rest can then go to peers that start later.
        advice: Appended to the warning that all peers are full.
        timings: The intervals and timeouts.
        is_late: Returns True while the coordinator's lease renewal is overdue. Nothing is sent
            then, because another coordinator may own its runs.
        good_for_s: A peer returns requests that arrive later than this after they were sent,
            because the sender may have been suspended. 0 means no limit.
        confirm: Awaited before sending on a reopened channel. The peer may have closed the old
            channel because another coordinator has replaced this one. In that case, `is_late` must
            return True afterwards.
    """

    def __init__(
        self,
        client: str,
        peers: Sequence[Peer],
        definitions: Callable[[bytes], bytes | None],
        on_replies: Callable[[Sequence[Reply]], None],
        on_lost: Callable[[Sequence[Any]], None],
        *,
        max_credits: int = 2_000,
        min_credits: int = 0,
        advice: str = "",
        timings: Timings | None = None,
        is_late: Callable[[], bool] = lambda: False,
        good_for_s: float = 0.0,
        confirm: Callable[[], Awaitable[None]] = _skip_confirmation,
    ) -> None:
        self.good_for_s = good_for_s
        self.confirm = confirm
        self.timings = timings or Timings()
        self._is_late = is_late
        self.client = client
        self.definitions = definitions
        self.on_replies = on_replies
        self.on_lost = on_lost
        self.max_credits = max_credits
        self.min_credits = min_credits
        self._advice = advice
        self._queueing = ThrottledWarning()
        self.queue: deque[AnyRequest] = deque()
        self.alone: deque[AnyRequest] = deque()
        self.messages = 0
        self.is_paused = False
        self._peers = [PoolPeer(self, actor) for actor in peers]
        self.kept_free: PoolPeer | None = None
        self._is_waking = False
        self._is_gathering = False

    @property
    def peers(self) -> list[str]:
        """The names of the peers, excluding peers that are being removed."""
        return [actor.name for actor in self.actors]

    @property
    def actors(self) -> list[Peer]:
        """The clients of the peers, excluding peers that are being removed."""
        return [peer.actor for peer in self._peers if not peer.is_leaving]

    @property
    def waiting(self) -> int:
        """The number of requests that are waiting for a peer with free capacity."""
        return len(self.queue) + len(self.alone)

    @property
    def open(self) -> int:
        """The number of requests that are queued or in flight."""
        return self.waiting + sum(len(peer.open) for peer in self._peers)

    def send(self, request: AnyRequest, *, alone: bool = False) -> None:
        """Queue a request, to be sent in the next iteration of the event loop.

        Requests of batch runs wait behind all other requests.

        Args:
            request: The request to send.
            alone: Send the request to a peer that has no other work.
        """
        enqueue(self.alone if alone else self.queue, request, _is_batch)
        if not self._is_waking:
            self._is_waking = True
            asyncio.get_running_loop().call_soon(self.wake)

    def cancel(self, ticket: int) -> bool:
        """Cancel a request, and return True if it was never sent.

        A request that was already sent is stopped, and its reply still arrives.
        """
        for peer in self._peers:
            if ticket in peer.open:
                return peer.cancel(ticket)
        for queue in (self.queue, self.alone):
            for request in queue:
                if request.ticket == ticket:
                    queue.remove(request)
                    return True
        return False

    def fail_waiting(self, why: str) -> None:
        """Fail the requests that have not been sent."""
        requests = [*self.queue, *self.alone]
        self.queue = deque()
        self.alone = deque()
        self.on_replies([_failure_reply(request, why) for request in requests])

    def release(self, run_id: str) -> None:
        """Remove a run from the peers' caches. Each peer is informed with its next request."""
        for peer in self._peers:
            peer.cache.evict(run_id)

    def replace_peers(self, peers: Iterable[Peer]) -> None:
        """Replace the set of peers.

        A removed peer receives no new requests, but the replies to its open requests still arrive.
        """
        named = {actor.name: actor for actor in peers}
        for peer in self._peers:
            peer.is_leaving = named.pop(peer.name, None) is None
        self._peers += [PoolPeer(self, actor) for actor in named.values()]
        self.close_removed()
        self.wake()

    def close_removed(self) -> None:
        """Close the removed peers that have no open requests."""
        left = [peer for peer in self._peers if peer.is_leaving and not peer.open]
        for peer in left:
            self._peers.remove(peer)
            peer.close()

    def check_idle(self) -> None:
        """Health-check all idle peers before they receive more requests.

        Called when a peer is lost. Its whole node may be gone, and Ray takes up to a minute to
        report that.
        """
        for peer in self._peers:
            if peer.is_up and not peer.open:
                peer.check()

    def set_paused(self, is_paused: bool) -> None:
        """Stop or resume sending new requests."""
        self.is_paused = is_paused
        if not is_paused:
            self.wake()

    def is_quiet(self) -> bool:
        """Return True if sending is paused.

        This is checked immediately before each send, because a suspended process may wake up after
        its lease has expired.
        """
        self.is_paused = self.is_paused or self._is_late()
        return self.is_paused

    def close(self) -> None:
        """Close all peers and discard their open requests."""
        for peer in self._peers:
            peer.close()

    def wake(self) -> None:
        """Send as many queued requests as the peers can accept.

        Called whenever capacity is freed or requests are queued.
        """
        self._is_waking = False
        if not (self.queue or self.alone) or self.is_quiet():
            return
        reserved = (
            next((peer for peer in self._peers if peer.is_ready and not peer.open), None)
            if self.alone
            else None
        )
        if reserved is not None:
            reserved.push([self.alone.popleft()], is_alone=True)
        # While a request waits to run alone on a peer, the first peer gets no new requests until it
        # is free for that request.
        self.kept_free = (
            next((peer for peer in self._peers if peer.is_ready and not peer.is_exclusive), None)
            if self.alone
            else None
        )
        if not self.queue:
            return
        free = sorted([peer for peer in self._peers if peer.can_send], key=PoolPeer.load)
        batches, deferred = self._assign_by_cache(free)
        for number, peer in enumerate(free):
            batch = batches.get(peer, [])
            later = sum(len(batches.get(other, ())) for other in free[number:]) if batches else 0
            part = -(-(len(self.queue) + later) // (len(free) - number))
            batch += [
                self.queue.popleft()
                for _ in range(
                    min(min(part, MAX_BATCH, peer.capacity) - len(batch), len(self.queue))
                )
            ]
            if batch:
                peer.push(batch)
        self.queue.extendleft(reversed(deferred))
        if (
            self.queue
            and self._peers
            and all(peer.load() >= self.max_credits for peer in self._peers)
        ):
            message = (
                "Steps are waiting because %s and all similar actors are full (%d requests each). "
                "%s"
            )
            self._queueing.log(message, self._peers[0].name, self.max_credits, self._advice)
        if self.queue and not self._is_gathering and any(peer.is_ready for peer in self._peers):
            self._is_gathering = True
            asyncio.get_running_loop().call_later(GATHER_S, self._on_batch_delay)

    def _assign_by_cache(
        self, free: Sequence[PoolPeer]
    ) -> tuple[dict[PoolPeer, list[AnyRequest]], list[AnyRequest]]:
        """Dequeue the next requests whose data a peer has cached, and assign them to that peer.

        Returns:
            The requests for each free peer, and the requests whose peer is free again within
            `GATHER_S`.
        """
        batches: dict[PoolPeer, list[AnyRequest]] = {}
        holders = [peer for peer in self._peers if peer.cache and peer.is_available]
        if not holders or not free or len(self._peers) == 1:
            return batches, []
        average = -(-self.open // sum(peer.is_ready for peer in self._peers))
        max_load = max(int(_MAX_SHARE * average), 1)
        capacity = {peer: min(max_load - peer.load(), peer.capacity, MAX_BATCH) for peer in holders}
        others = []
        for _ in range(min(len(self.queue), sum(min(peer.capacity, MAX_BATCH) for peer in free))):
            request = self.queue.popleft()
            best = None
            most = 0
            if request.caching is not None:
                for peer in holders:
                    if capacity[peer] > 0 and (size := peer.cache.cached_bytes(request)) > most:
                        best = peer
                        most = size
            if best is None:
                others.append(request)
            else:
                capacity[best] -= 1
                batches.setdefault(best, []).append(request)
        self.queue.extendleft(reversed(others))
        return batches, [
            request for peer in list(batches) if peer not in free for request in batches.pop(peer)
        ]

    def _on_batch_delay(self) -> None:
        self._is_gathering = False
        self.wake()


class PoolPeer:
    """One peer of a pool, with its channel and open requests.

    If the channel is lost, all its open requests are lost.
    """

    def __init__(self, pool: Pool, actor: Peer) -> None:
        self.pool = pool
        self.actor = actor
        self.name = actor.name
        self.open: dict[int, AnyRequest] = {}
        self.cache = CacheIndex()
        self._credits = pool.min_credits
        self._adjusting: asyncio.Task[None] | None = None
        self.is_up = True
        self.is_exclusive = False
        self.is_leaving = False
        self._is_paused = False  # True while the peer is paused for returning requests.
        self._paused_until = 0.0
        self._last_pause_s = 0.0
        self._channel: Channel | None = None
        self._had_channel = False
        # The requests that wait while the channel is being opened, or None.
        self._unsent: list[AnyRequest] | None = None
        self._unacknowledged = 0  # Counts batches, not requests.
        self._gather_until = 0.0
        # The received messages that wait to be processed, or None.
        self._replies: list[Reply | StepWaits] | None = None
        self._silent_since = 0.0
        self._is_watching = False
        self._loading = 0  # Open requests that are waiting for their definition to load.
        self._cancelled: set[int] = set()
        # Open requests whose steps are waiting for other runs and occupy no slot.
        self._waits: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def load(self) -> int:
        """Return the number of open requests at this peer."""
        return len(self.open)

    @property
    def capacity(self) -> int:
        """The number of additional requests that this peer can accept."""
        return (self._credits or self.pool.max_credits) - len(self.open) + len(self._waits)

    @property
    def is_available(self) -> bool:
        """True if the peer can accept another batch after the batching delay."""
        is_free = self.is_ready and not self.is_exclusive and self is not self.pool.kept_free
        return is_free and self.capacity > 0 and self._unacknowledged < MAX_UNACKNOWLEDGED

    @property
    def can_send(self) -> bool:
        """Whether a batch may be sent now."""
        return self.is_available and (
            len(self.pool.queue) >= MAX_BATCH or time.monotonic() >= self._gather_until
        )

    @property
    def is_waiting(self) -> bool:
        """Whether replies are pending, in which case the peer sends heartbeats."""
        return len(self.open) > self._loading

    @property
    def is_ready(self) -> bool:
        """Whether the peer is connected and accepts requests."""
        return self.is_up and not self._is_paused and not self.is_leaving

    def push(self, requests: list[AnyRequest], *, is_alone: bool = False) -> None:
        """Send requests to this peer. With `is_alone`, it gets no others until they finish."""
        self.is_exclusive = is_alone
        for request in requests:
            self.open[request.ticket] = request
        self._send(requests)
        is_limited = 0 < self.pool.min_credits <= len(self.open)
        if is_limited and (self._adjusting is None or self._adjusting.done()):
            self._adjusting = self._spawn(self._adjust_credits())

    async def _adjust_credits(self) -> None:
        """Raise the credits of this peer for as long as it has spare CPU."""
        pool = self.pool
        with contextlib.suppress(AgentRaftError):  # `_watch` handles a lost peer.
            after = await self.actor.call("stats")
            while self.open:
                await asyncio.sleep(_CREDIT_S if pool.queue else 5 * _CREDIT_S)
                before, after = after, await self.actor.call("stats")
                rate = (after["done"] - before["done"]) / (after["age_s"] - before["age_s"])
                if load_between(before, after) > SATURATED:
                    wanted = min(self._credits, len(self.open))
                else:  # Requests that are still on their way have caused no load yet.
                    wanted = 4 * after["running"]
                self._credits = min(pool.max_credits, max(pool.min_credits, wanted, int(rate)))
                pool.wake()

    def cancel(self, ticket: int) -> bool:
        """Cancel an open request, and return True if it was never sent.

        If it was sent, its reply still arrives.
        """
        if self._unsent and self.open[ticket] in self._unsent:
            self._unsent.remove(self.open.pop(ticket))
            self._settle()
            return True
        self._cancelled.add(ticket)
        self._spawn(self._cancel([ticket]))
        return False

    def check(self) -> None:
        """Stop sending to this peer until it responds to a ping."""
        self.is_up = False
        self._spawn(self._check())

    def close(self) -> None:
        """Close the channel and cancel everything in progress."""
        self.is_up = False
        if self._channel is not None:
            self._channel.close()
        for task in self._tasks:
            task.cancel()

    def message_received(self, message: bytes) -> None:
        """Queue a batch of replies, to be processed together with any that follow shortly."""
        batch: ReplyBatch = decode(message, ReplyBatch)
        self._unacknowledged -= batch.acknowledged
        self._silent_since = time.monotonic()
        if self._replies is None:
            self._replies = batch.replies
            self._spawn(self._process_replies())
        else:
            self._replies += batch.replies

    def channel_closed(self, error: PeerLost) -> None:
        """Treat the open requests as lost."""
        self._on_connection_lost(error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _send(self, requests: list[AnyRequest]) -> None:
        # Read the clock before checking the lease. If this process is suspended between the two,
        # the peer sees a stale batch.
        now = time.monotonic()
        if self.pool.is_quiet():
            self._requeue(requests)
            return
        if self._channel is not None and self._unsent is None:
            self.pool.messages += 1
            self._channel.send(
                encode(
                    (
                        now,
                        [
                            request if request.caching is None else self.cache.trim(request)
                            for request in requests
                        ],
                    )
                )
            )
        elif self._unsent is None:
            self._unsent = list(requests)
            self._spawn(self._connect())
        else:
            self._unsent += requests
        self._unacknowledged += 1
        self._gather_until = now + GATHER_S
        if len(self.open) - self._loading == len(requests):  # No reply was pending until now.
            self._silent_since = now
        if not self._is_watching:
            self._is_watching = True
            self._spawn(self._watch())

    async def _connect(self) -> None:
        """Open the channel, then send the requests that were assigned to the peer meanwhile."""
        try:
            self._channel = await self.actor.open_channel(
                self, self.pool.client, time.monotonic(), self.pool.good_for_s
            )
        except AgentRaftError as error:
            self._on_connection_lost(error)
            return
        must_confirm = self._had_channel
        self._had_channel = True
        # Confirm after connecting, because a later successor closes the new channel.
        if must_confirm:
            await self.pool.confirm()
        requests = self._unsent
        self._unsent = None
        self._unacknowledged = 0
        if requests:
            self._send(requests)
        self.pool.wake()

    async def _process_replies(self) -> None:
        self._take_replies()
        self._settle()

    def _settle(self) -> None:
        """Send more requests after open requests have completed or been withdrawn."""
        if not self.open:
            self.is_exclusive = False
            if self.is_leaving:
                self.pool.close_removed()
        self._gather_until = 0.0
        self.pool.wake()
        if self.open:
            self._gather_until = time.monotonic() + GATHER_S

    async def _watch(self) -> None:
        """Ping the peer whenever replies are pending and it has been silent for `stall_s`."""
        while self.is_waiting:
            left_s = self._silent_since + self.pool.timings.stall_s - time.monotonic()
            if left_s > 0:
                await asyncio.sleep(left_s)
                continue
            try:
                await self._ping()
            except AgentRaftError as error:
                self._on_connection_lost(error)
                return
            self._silent_since = time.monotonic()
        self._is_watching = False

    async def _ping(self) -> None:
        """Ping the peer, and raise `PeerLost` if it does not respond in time."""
        try:
            async with asyncio.timeout(self.pool.timings.ping_s):
                decode(await self.actor.call("ping"), Pong)
        except TimeoutError:
            raise PeerLost(f"actor {self.name} does not respond", peer=self.name) from None

    def _take_replies(self) -> None:
        replies = self._replies or []
        self._replies = None
        good: list[Reply] = []
        unloaded: dict[bytes, list[AnyRequest]] = {}
        for reply in replies:
            if (
                type(reply) is Answered
                and reply.cached
                and type(reply.event) is StepReturned
                and reply.ticket in self.open
            ):
                self.cache.add(self.open[reply.ticket], reply.cached, len(reply.event.data))
            if (request := self.open.get(reply.ticket)) is None:
                continue
            self._waits.discard(reply.ticket)
            if isinstance(reply, StepWaits):
                if reply.waits:
                    self._waits.add(reply.ticket)
                    self.is_exclusive = False
                continue
            kind = type(reply)
            if kind is DefinitionMissing:
                unloaded.setdefault(request.definition, []).append(request)
                continue
            del self.open[reply.ticket]
            is_cancelled = bool(self._cancelled) and reply.ticket in self._cancelled
            if is_cancelled:
                self._cancelled.discard(reply.ticket)
            if isinstance(reply, Returning) and not is_cancelled:
                (self.pool.alone if self.is_exclusive else self.pool.queue).appendleft(request)
                self._pause(reply.why)
            else:
                good.append(reply)
        for definition, requests in unloaded.items():
            self._loading += len(requests)
            self._spawn(self._load(definition, requests))
        if good:
            self.pool.on_replies(good)

    def _pause(self, why: str) -> None:
        """Stop sending for a while to a peer that declined requests.

        If the peer gave a reason (`why`), the pause doubles each time, because every request that
        it declines has been delayed by seconds.
        """
        if self._is_paused:
            return
        self._is_paused = True
        timings = self.pool.timings
        now = time.monotonic()
        if why:
            was_long_ago = now - self._paused_until > timings.max_rest_s
            self._last_pause_s = (
                timings.rest_s if was_long_ago else min(2 * self._last_pause_s, timings.max_rest_s)
            )
            self._paused_until = now + self._last_pause_s
            _log.warning(
                "%s cannot process requests, so they go to other actors: %s (paused for %.3g s)",
                self.name,
                why,
                self._last_pause_s,
            )
        asyncio.get_running_loop().call_later(timings.rest_s, self._end_pause)

    def _end_pause(self) -> None:
        if time.monotonic() < self._paused_until and any(
            peer.is_ready for peer in self.pool._peers
        ):
            asyncio.get_running_loop().call_later(self.pool.timings.rest_s, self._end_pause)
            return
        self._is_paused = False
        self.pool.wake()

    async def _load(self, definition: bytes, requests: list[AnyRequest]) -> None:
        """Load a definition on the peer, then resend the requests that needed it."""
        data = self.pool.definitions(definition)
        try:
            loaded = (
                Loaded(
                    b"", "InvalidConfig", "the coordinator no longer has the pipeline's definition"
                )
                if data is None
                else None
            )
            loaded = loaded or decode(await self.actor.call("load", data), Loaded)
        except AgentRaftError as error:
            self._on_connection_lost(error)
            return
        self._loading -= len(requests)
        if loaded.identity == definition:
            self._send(requests)
            return
        if loaded.error == OTHER_CODE:
            self._pause(loaded.message)
            self._requeue(requests)
            return
        why = (
            loaded.message
            or "its modules define a different pipeline than the run was created with"
        )
        text = (
            f"worker {self.name} cannot load the pipeline: "
            f"{loaded.error or 'FingerprintMismatch'}: {why}"
        )
        for request in requests:
            del self.open[request.ticket]
        self.pool.on_replies([_failure_reply(request, text) for request in requests])
        self._settle()

    def _requeue(self, requests: list[AnyRequest]) -> None:
        """Put unsent requests back in the queue, where they can still be cancelled."""
        waiting = self.pool.alone if self.is_exclusive else self.pool.queue
        for request in reversed(requests):
            del self.open[request.ticket]
            waiting.appendleft(request)
        self._settle()

    def _on_connection_lost(self, error: Exception) -> None:
        """Close the channel, report the open requests as lost, and wait for the peer to recover."""
        self.is_up = False
        self._take_replies()  # Replies that arrived before the loss are still valid.
        self.close()
        self._channel = self._unsent = None
        self.cache = CacheIndex()
        self._unacknowledged = self._loading = 0
        self.is_exclusive = self._is_watching = False
        self._waits.clear()
        if self.open:
            _log.warning(
                "Resending open requests after losing an actor: %s (%d requests)",
                error,
                len(self.open),
            )
            self.pool.check_idle()
        self._spawn(self._report_lost())

    async def _report_lost(self) -> None:
        """Cancel the open requests at the peer, then report them as lost.

        The peer may be alive and unaware that its channel is closed. Without the cancellation, it
        could start steps that other workers have committed. A peer that misses the cancellation
        drops the requests when it gets a new channel.
        """
        if self.open:
            await self._cancel(list(self.open))
            lost = list(self.open.values())
            self.open = {}
            self._cancelled.clear()
            self.pool.on_lost(lost)
        self.pool.wake()
        if self.is_leaving:
            self.pool.close_removed()
        else:
            await self._wait_for_recovery()

    async def _check(self) -> None:
        try:
            await self._ping()
        except AgentRaftError:
            await self._wait_for_recovery()
        else:
            self.is_up = True
            self.pool.wake()

    async def _wait_for_recovery(self) -> None:
        pauses = iter(self.pool.timings.return_pauses_s)
        down_since = time.monotonic()
        while True:
            await asyncio.sleep(next(pauses, 1.0))
            try:
                await self._ping()
                break
            except AgentRaftError:
                continue
        _log.info("%s is available again after %.1f s.", self.name, time.monotonic() - down_since)
        self.is_up = True
        self.pool.wake()

    async def _cancel(self, tickets: list[int]) -> None:
        try:
            async with asyncio.timeout(self.pool.timings.disown_s):
                await self.actor.call("cancel", self.pool.client, tickets)
        except (PeerLost, AgentRaftError, TimeoutError) as error:
            _log.debug("Could not deliver a cancellation, so the request may still run: %s", error)


def _is_batch(request: AnyRequest) -> bool:
    return request.command.is_batch


def _failure_reply(request: AnyRequest, why: str) -> Answered:
    """Build the failure reply for a request that no process can execute."""
    if isinstance(request, StepRequest):
        return Answered(
            request.ticket, StepRaised(request.command.call, FailureCause.RAISED, why, final=True)
        )
    assert isinstance(request, VerdictRequest)
    return Answered(
        request.ticket,
        VerdictReturned(request.command.call, VerificationResult.fault(why, verifier="cluster")),
    )
