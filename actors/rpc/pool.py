"""A client for a group of workers or verifiers: requests wait in one queue, go out in batches, and
peers push their replies back.

A lone request goes at once to the peer with the least to do; batches form only while the last ones
are on their way. Requests that are open at a lost peer come back as lost; the pool waits for the
peer and continues with the others.

A run prefers the peer that has cached its data, unless that peer already has more than its share of
the open requests.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any

from agentraft_ray._identity import is_batch_run
from agentraft_ray._protocol.messages import StepRaised, StepReturned, VerdictReturned
from agentraft_ray._runtime.priority import enqueue
from agentraft_ray._throttled_log import ThrottledWarning
from agentraft_ray.actors.rpc.messages import (
    MAX_UNACKNOWLEDGED,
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

__all__ = ["Pool"]

_log = logging.getLogger("agentraft_ray")

AnyRequest = StepRequest | VerdictRequest

BATCH_MAX = 256
# Requests gather for so long before a second batch goes to a peer, unless they fill one: a message
# costs.
GATHER_S = 0.003
# as much CPU as twenty steps, and a peer that is quick will have answered by then
# Fewer quick requests are not divided among peers: a second message would take longer than their
# work.
QUICK_BATCH_MIN = 32
_MAX_SHARE = 1.25  # times the average load: a peer that has so much is not preferred for its cache
_LONG_REPLIES_MIN = 8  # a batch of at least so many replies lets pending messages leave first
_ROUNDS_TO_SEND = 3  # of the event loop, from a queued append or request to its socket


async def _confirmed() -> None:
    """The default: there is no successor."""


class Pool:
    """Sends requests to any of its peers and passes replies on as they come.

    `on_replies` gets what came back, `on_lost` the requests that were open at a peer that was lost.
    `definitions` gives the encoded definition to load at a peer that does not know it.
    `max_credits` bounds what one peer holds at a time. Nothing new is sent while `is_late` holds: a
    coordinator whose lease is late must not start steps of runs that others may own. A peer that
    gets a message later than `good_for_s` after it was sent (0: no limit) returns its requests: the
    sender may have been suspended meanwhile. A peer may have closed its channel because our
    successor told it to. Nothing is sent on the next channel before `confirm` returns, which has
    then made `is_late` true if there is a successor.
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
        advice: str = "",
        timings: Timings | None = None,
        is_late: Callable[[], bool] = lambda: False,
        good_for_s: float = 0.0,
        confirm: Callable[[], Awaitable[None]] = _confirmed,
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
        self._advice = advice  # the end of the warning that every peer is full
        self._queueing = ThrottledWarning()
        self.queue: deque[AnyRequest] = deque()
        self.alone: deque[AnyRequest] = deque()
        self.messages = 0
        self.is_held = False
        self.turn = asyncio.Lock()  # batches of replies are processed one at a time
        self._peers = [PoolPeer(self, actor) for actor in peers]
        self.kept_free: PoolPeer | None = None
        self._is_waking = False
        self._is_gathering = False
        self._are_quick = True  # all that wait in `queue`

    @property
    def peers(self) -> list[str]:
        """The names of the peers, without those that are leaving."""
        return [actor.name for actor in self.actors]

    @property
    def actors(self) -> list[Peer]:
        """The same peers, to be called over the pool's own connections."""
        return [peer.actor for peer in self._peers if not peer.is_leaving]

    @property
    def waiting(self) -> int:
        """Requests for which no peer has had room."""
        return len(self.queue) + len(self.alone)

    @property
    def open(self) -> int:
        """Requests that are with a peer or wait for one."""
        return self.waiting + sum(len(peer.open) for peer in self._peers)

    def send(self, request: AnyRequest, *, alone: bool = False, is_quick: bool = False) -> None:
        """Queue a request; it leaves when the caller has queued all that it has now. `alone`: to a
        peer that does nothing else. `is_quick`: its work takes less time than a message. The
        requests of batches wait behind all others.
        """
        self._are_quick = is_quick and (self._are_quick or not self.queue)
        enqueue(self.alone if alone else self.queue, request, _is_batch)
        if not self._is_waking:
            self._is_waking = True
            asyncio.get_running_loop().call_soon(self.wake)

    def cancel(self, ticket: int) -> bool:
        """The caller no longer waits for this request. True: it was never sent; else it is stopped,
        and its reply still comes.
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

    def release(self, run_id: str) -> None:
        """Remove a run from the caches of the peers. Each is informed with its next request."""
        for peer in self._peers:
            peer.cache.evict(run_id)

    def replace_peers(self, peers: Iterable[Peer]) -> None:
        """These are the peers from now on. One that is not among them gets nothing new; what is
        open there still comes back.
        """
        named = {actor.name: actor for actor in peers}
        for peer in self._peers:
            peer.is_leaving = named.pop(peer.name, None) is None
        self._peers += [PoolPeer(self, actor) for actor in named.values()]
        self.forget_left()
        self.wake()

    def forget_left(self) -> None:
        """Close the peers that leave and have no open requests."""
        left = [peer for peer in self._peers if peer.is_leaving and not peer.open]
        for peer in left:
            self._peers.remove(peer)
            peer.close()

    def check_idle(self) -> None:
        """A peer was lost, perhaps with its node. Peers without open requests would not notice it:
        check them before they get more.
        """
        for peer in self._peers:
            if peer.is_up and not peer.open:
                peer.check()

    def hold(self, is_held: bool) -> None:
        """Stop or resume sending new requests."""
        self.is_held = is_held
        if not is_held:
            self.wake()

    def is_quiet(self) -> bool:
        """Whether sending is stopped. Asked right before it would: a process that was stopped wakes
        up with what it was about to send.
        """
        self.is_held = self.is_held or self._is_late()
        return self.is_held

    def close(self) -> None:
        """Stop everything; drop what is open."""
        for peer in self._peers:
            peer.close()

    def wake(self) -> None:
        """Send what can be sent now; called whenever there may be more room, or more to send."""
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
        # While a request waits for a peer of its own, the first peer accepts nothing new until it
        # is free for that request.
        self.kept_free = (
            next((peer for peer in self._peers if peer.is_ready and not peer.is_exclusive), None)
            if self.alone
            else None
        )
        if not self.queue:
            return
        free = sorted([peer for peer in self._peers if peer.has_room], key=PoolPeer.load)
        batches, deferred = self._preferred(free)
        for number, peer in enumerate(free):
            batch = batches.get(peer, [])
            later = sum(len(batches.get(other, ())) for other in free[number:]) if batches else 0
            part = max(
                -(-(len(self.queue) + later) // (len(free) - number)),
                QUICK_BATCH_MIN if self._are_quick else 1,
            )
            batch += [
                self.queue.popleft()
                for _ in range(min(min(part, BATCH_MAX, peer.room) - len(batch), len(self.queue)))
            ]
            if batch:
                peer.push(batch)
        self.queue.extendleft(reversed(deferred))
        if self.queue and self._peers and all(peer.room <= 0 for peer in self._peers):
            message = (
                "Steps are waiting because %s and all similar actors are full (%d requests each). "
                "%s"
            )
            self._queueing.log(message, self._peers[0].name, self.max_credits, self._advice)
        if self.queue and not self._is_gathering and any(peer.is_ready for peer in self._peers):
            self._is_gathering = True
            asyncio.get_running_loop().call_later(GATHER_S, self._gathered)

    def _preferred(
        self, free: Sequence[PoolPeer]
    ) -> tuple[dict[PoolPeer, list[AnyRequest]], list[AnyRequest]]:
        """Take the requests that prefer a peer from the head of the queue.

        Returns:
            The requests for each free peer, and the requests whose peer is free again within
            `GATHER_S`.
        """
        batches: dict[PoolPeer, list[AnyRequest]] = {}
        holders = [peer for peer in self._peers if peer.cache and peer.is_available]
        if not holders or not free or len(self._peers) == 1:
            return batches, []
        average = -(-self.open // sum(peer.is_ready for peer in self._peers))
        max_load = max(int(_MAX_SHARE * average), QUICK_BATCH_MIN if self._are_quick else 1)
        room = {peer: min(max_load - peer.load(), peer.room, BATCH_MAX) for peer in holders}
        others = []
        for _ in range(min(len(self.queue), sum(min(peer.room, BATCH_MAX) for peer in free))):
            request, best, most = self.queue.popleft(), None, 0
            for peer in holders if request.caching is not None else ():
                if room[peer] > 0 and (size := peer.cache.bytes_held(request)) > most:
                    best, most = peer, size
            if best is None:
                others.append(request)
            else:
                room[best] -= 1
                batches.setdefault(best, []).append(request)
        self.queue.extendleft(reversed(others))
        return batches, [
            request for peer in list(batches) if peer not in free for request in batches.pop(peer)
        ]

    def _gathered(self) -> None:
        self._is_gathering = False
        self.wake()


class PoolPeer:
    """One peer of a pool: its channel, and the requests that are open there. The requests are lost
    when the channel is.
    """

    def __init__(self, pool: Pool, actor: Peer) -> None:
        self.pool = pool
        self.actor = actor
        self.name = actor.name
        self.open: dict[int, AnyRequest] = {}
        self.cache = CacheIndex()
        self.is_up = True
        self.is_exclusive = False
        self.is_leaving = False
        self._is_resting = False  # it has handed requests back
        self._rests_until = 0.0
        self._last_rest_s = 0.0
        self._channel: Channel | None = None
        self._had_channel = False
        self._unsent: list[AnyRequest] | None = None  # a list while the channel is being opened
        self._unacknowledged = 0  # batches
        self._gather_until = 0.0
        # A list while received messages wait to be processed.
        self._replies: list[Reply | StepWaits] | None = None
        self._silent_since = 0.0
        self._is_watching = False
        self._loading = 0  # open requests that wait for their definition to load
        self._cancelled: set[int] = set()
        # Open requests whose steps wait for other runs, and keep no place meanwhile.
        self._waits: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    def load(self) -> int:
        """How many requests are open there."""
        return len(self.open)

    @property
    def room(self) -> int:
        """How many more requests it may hold."""
        return self.pool.max_credits - len(self.open) + len(self._waits)

    @property
    def is_available(self) -> bool:
        """True if the peer can accept another batch after the batching delay."""
        is_free = self.is_ready and not self.is_exclusive and self is not self.pool.kept_free
        return is_free and self.room > 0 and self._unacknowledged < MAX_UNACKNOWLEDGED

    @property
    def has_room(self) -> bool:
        """Whether a batch may be sent now."""
        return self.is_available and (
            len(self.pool.queue) >= BATCH_MAX or time.monotonic() >= self._gather_until
        )

    @property
    def is_waiting(self) -> bool:
        """Whether the peer owes replies, and therefore sends heartbeats."""
        return len(self.open) > self._loading

    @property
    def is_ready(self) -> bool:
        """Whether it is connected and accepts requests."""
        return self.is_up and not self._is_resting and not self.is_leaving

    def push(self, requests: list[AnyRequest], *, is_alone: bool = False) -> None:
        """Send requests there. `is_alone`: nothing else goes there until they are done."""
        self.is_exclusive = is_alone
        for request in requests:
            self.open[request.ticket] = request
        self._send(requests)

    def cancel(self, ticket: int) -> bool:
        """Cancel an open request. Return True if it was never sent; otherwise its reply still
        arrives.
        """
        if self._unsent and self.open[ticket] in self._unsent:
            self._unsent.remove(self.open.pop(ticket))
            self._settle()
            return True
        self._cancelled.add(ticket)
        self._spawn(self._cancel([ticket]))
        return False

    def check(self) -> None:
        """Send nothing there before it has answered a ping."""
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
        """Queue a batch of replies. All batches that arrive before the peer's turn are processed
        together.
        """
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
        self._lost(error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _send(self, requests: list[AnyRequest]) -> None:
        # Before the lease check: if this process is suspended between the two, the peer sees a
        # stale batch.
        now = time.monotonic()
        if self.pool.is_quiet():
            self._give_back(requests)
            return
        if self._channel is not None and self._unsent is None:
            self.pool.messages += 1
            self._channel.send(
                encode(
                    (
                        now,
                        [one if one.caching is None else self.cache.trim(one) for one in requests],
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
        if len(self.open) - self._loading == len(requests):  # the peer owed nothing until now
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
            self._lost(error)
            return
        must_confirm, self._had_channel = self._had_channel, True
        if must_confirm:  # only now: a successor that starts later closes the new channel
            await self.pool.confirm()
        requests, self._unsent, self._unacknowledged = self._unsent, None, 0
        if requests:
            self._send(requests)
        self.pool.wake()

    async def _process_replies(self) -> None:
        async with self.pool.turn:
            # Yield until pending appends and requests are sent, so that the store and the peers
            # work while we process these replies.
            for _ in range(_ROUNDS_TO_SEND if len(self._replies or ()) >= _LONG_REPLIES_MIN else 0):
                await asyncio.sleep(0)
        self._take_replies()
        self._settle()

    def _settle(self) -> None:
        """Send more requests, now that some have come back."""
        if not self.open:
            self.is_exclusive = False
            if self.is_leaving:
                self.pool.forget_left()
        self._gather_until = 0.0
        self.pool.wake()
        if self.open:
            self._gather_until = time.monotonic() + GATHER_S

    async def _watch(self) -> None:
        """Ping the peer whenever it owes replies and has been silent for `stall_s`."""
        while self.is_waiting:
            left_s = self._silent_since + self.pool.timings.stall_s - time.monotonic()
            if left_s > 0:
                await asyncio.sleep(left_s)
                continue
            try:
                await self._ping()
            except AgentRaftError as error:
                self._lost(error)
                return
            self._silent_since = time.monotonic()
        self._is_watching = False

    async def _ping(self) -> None:
        """Raises PeerLost when the peer does not even say that it is busy."""
        try:
            async with asyncio.timeout(self.pool.timings.ping_s):
                decode(await self.actor.call("ping"), Pong)
        except TimeoutError:
            raise PeerLost(f"actor {self.name} does not answer", peer=self.name) from None

    def _take_replies(self) -> None:
        replies, self._replies = self._replies or [], None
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
            # Most are.
            if (
                type(reply) is Answered
                and not self._waits
                and not self._cancelled
                and reply.ticket in self.open
            ):
                del self.open[reply.ticket]
                good.append(reply)
                continue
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
                self._rest(reply.why)
            else:
                good.append(reply)
        for definition, requests in unloaded.items():
            self._loading += len(requests)
            self._spawn(self._load(definition, requests))
        if good:
            self.pool.on_replies(good)

    def _rest(self, why: str) -> None:
        """Pause it for a moment, or requests would go to and fro at full speed. One that cannot
        process them (`why`) is paused for longer each time, because every request that it returns
        has lost some seconds there.
        """
        if self._is_resting:
            return
        self._is_resting = True
        timings, now = self.pool.timings, time.monotonic()
        if why:
            was_long_ago = now - self._rests_until > timings.max_rest_s
            self._last_rest_s = (
                timings.rest_s if was_long_ago else min(2 * self._last_rest_s, timings.max_rest_s)
            )
            self._rests_until = now + self._last_rest_s
            _log.warning(
                "%s returns requests: %s. Others get them; it gets none for %.3g s",
                self.name,
                why,
                self._last_rest_s,
            )
        asyncio.get_running_loop().call_later(timings.rest_s, self._rested)

    def _rested(self) -> None:
        if time.monotonic() < self._rests_until and any(peer.is_ready for peer in self.pool._peers):
            asyncio.get_running_loop().call_later(self.pool.timings.rest_s, self._rested)
            return
        self._is_resting = False
        self.pool.wake()

    async def _load(self, definition: bytes, requests: list[AnyRequest]) -> None:
        """Load a definition on the peer, then send again what it could not do without it."""
        data = self.pool.definitions(definition)
        try:
            loaded = (
                Loaded(b"", "InvalidConfig", "its definition is no longer known here")
                if data is None
                else None
            )
            loaded = loaded or decode(await self.actor.call("load", data), Loaded)
        except AgentRaftError as error:
            self._lost(error)
            return
        self._loading -= len(requests)
        if loaded.identity == definition:
            self._send(requests)
            return
        why = loaded.message or "its modules make another pipeline than the one that was admitted"
        text = (
            f"worker {self.name} cannot load the pipeline: "
            f"{loaded.error or 'FingerprintMismatch'}: {why}"
        )
        for request in requests:
            del self.open[request.ticket]
        self.pool.on_replies([_refused(request, text) for request in requests])
        self._settle()

    def _give_back(self, requests: list[AnyRequest]) -> None:
        """They have not started here, and must not start now: they return to the queue, where they
        can still be cancelled.
        """
        waiting = self.pool.alone if self.is_exclusive else self.pool.queue
        for request in reversed(requests):
            del self.open[request.ticket]
            waiting.appendleft(request)
        self._settle()

    def _lost(self, error: Exception) -> None:
        """Give up the channel and the open requests, and use the peer again once it answers."""
        self.is_up = False
        self._take_replies()  # replies that arrived before the loss count
        self.close()
        self._channel = self._unsent = None
        self.cache = CacheIndex()
        self._unacknowledged = self._loading = 0
        self.is_exclusive = self._is_watching = False
        self._waits.clear()
        if self.open:
            _log.warning(
                "%s; %d requests that were open there are sent again", error, len(self.open)
            )
            self.pool.check_idle()
        self._spawn(self._hand_over())

    async def _hand_over(self) -> None:
        """Report the open requests as lost. The peer may be alive without knowing that its channel
        is closed, so it is first told to cancel them; otherwise it could start steps that others
        have committed. A peer that misses this cancels them when it gets a new channel.
        """
        if self.open:
            await self._cancel(list(self.open))
            lost, self.open = list(self.open.values()), {}
            self._cancelled.clear()
            self.pool.on_lost(lost)
        self.pool.wake()
        if self.is_leaving:
            self.pool.forget_left()
        else:
            await self._come_back()

    async def _check(self) -> None:
        try:
            await self._ping()
        except AgentRaftError:
            await self._come_back()
        else:
            self.is_up = True
            self.pool.wake()

    async def _come_back(self) -> None:
        pauses = iter(self.pool.timings.return_pauses_s)
        down_since = time.monotonic()
        while True:
            await asyncio.sleep(next(pauses, 1.0))
            try:
                await self._ping()
                break
            except AgentRaftError:
                continue
        _log.info("%s is back after %.1f s", self.name, time.monotonic() - down_since)
        self.is_up = True
        self.pool.wake()

    async def _cancel(self, tickets: list[int]) -> None:
        try:
            async with asyncio.timeout(self.pool.timings.disown_s):
                await self.actor.call("cancel", self.pool.client, tickets)
        except (PeerLost, AgentRaftError, TimeoutError) as error:
            _log.debug("a cancelled request may still run: %s", error)


def _is_batch(request: AnyRequest) -> bool:
    return is_batch_run(request.run_id)


def _refused(request: AnyRequest, why: str) -> Answered:
    """The answer to a request that no process can do."""
    if isinstance(request, StepRequest):
        return Answered(
            request.ticket, StepRaised(request.command.call, FailureCause.RAISED, why, final=True)
        )
    assert isinstance(request, VerdictRequest)
    return Answered(
        request.ticket,
        VerdictReturned(request.command.call, VerificationResult.fault(why, verifier="cluster")),
    )
