"""The client side of long polling: requests wait in one queue per pool, and every peer takes as many as it has room for.

A lone request goes at once to the peer with the least to do; batches form only while the last ones are on their way. Requests that are open
at a lost peer come back as lost; the pool waits for the peer and continues with the others.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any

from agentraft_ray.actors.rpc.messages import (
    Answered,
    DefinitionMissing,
    Loaded,
    Pong,
    Reply,
    Returning,
    Score,
    SessionChanged,
    StepRequest,
    StepWaits,
    VerdictRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.protocol.messages import StepRaised, VerdictReturned
from agentraft_ray.taxonomy import FailureCause, VerificationResult
from agentraft_ray.throttled_log import ThrottledWarning

__all__ = ["Pool"]

_log = logging.getLogger("agentraft_ray")

AnyRequest = StepRequest | VerdictRequest | Score
_REPLIES = list[Reply | StepWaits | SessionChanged]

BATCH_MAX = 256
GATHER_S = 0.003  # requests gather for so long before a second exchange goes to a peer, unless they fill one: a message costs
# as much CPU as twenty steps, and a peer that is quick will have answered by then
QUICK_BATCH_MIN = 32  # fewer quick requests are not divided among peers: a second message would take longer than their work
_LONG_REPLIES_MIN = 8  # a batch of at least so many replies lets pending messages leave first
_ROUNDS_TO_SEND = 3  # of the event loop, from a queued append or request to its socket
_IN_FLIGHT_MAX = 2  # one exchange is worked on while the next one is on its way


async def _confirmed() -> None:
    """The default: there is no successor."""


class Pool:
    """Sends requests to any of its peers and passes replies on as they come.

    `on_replies` gets what came back, `on_lost` the requests that were open at a peer that was lost. `definitions` gives the encoded
    definition to load at a peer that does not know it. `max_credits` bounds what one peer holds at a time. Nothing new is sent while
    `is_late` holds: a coordinator whose lease is late must not start steps of runs that others may own. A peer that gets a message later
    than `good_for_s` after it was sent (0: no limit) returns its requests: the sender may have been suspended meanwhile. A peer that no
    longer knows us has restarted, or our successor has told it to forget us: it gets nothing before `confirm` returns, which has then made
    `is_late` true if there is a successor.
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
        self.turn = asyncio.Lock()  # exchanges that have returned are processed in order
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
        """Queue a request; it leaves when the caller has queued all that it has now. `alone`: to a peer that does nothing else.
        `is_quick`: its work takes less time than a message."""
        self._are_quick = is_quick and (self._are_quick or not self.queue)
        (self.alone if alone else self.queue).append(request)
        if not self._is_waking:
            self._is_waking = True
            asyncio.get_running_loop().call_soon(self.wake)

    def cancel(self, ticket: int) -> bool:
        """The caller no longer waits for this request. True: it was never sent; else it is stopped, and its reply still comes."""
        for peer in self._peers:
            if ticket in peer.open:
                peer.cancel(ticket)
                return False
        for queue in (self.queue, self.alone):
            for request in queue:
                if request.ticket == ticket:
                    queue.remove(request)
                    return True
        return False

    def replace_peers(self, peers: Iterable[Peer]) -> None:
        """These are the peers from now on. One that is not among them gets nothing new; what is open there still comes back."""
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
        """A peer was lost, perhaps with its node. Peers without open requests would not notice it: check them before they get more."""
        for peer in self._peers:
            if peer.is_up and not peer.open:
                peer.check()

    def hold(self, is_held: bool) -> None:
        """Stop or resume sending new requests."""
        self.is_held = is_held
        if not is_held:
            self.wake()

    def is_quiet(self) -> bool:
        """Whether sending is stopped. Asked right before it would: a process that was stopped wakes up with what it was about to send."""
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
        reserved = next((peer for peer in self._peers if peer.is_ready and not peer.open), None) if self.alone else None
        if reserved is not None:
            reserved.push([self.alone.popleft()], is_alone=True)
        # While a request waits for a peer of its own, the first peer accepts nothing new until it is free for that request.
        self.kept_free = next((peer for peer in self._peers if peer.is_ready and not peer.is_exclusive), None) if self.alone else None
        if not self.queue:
            return
        free = sorted([peer for peer in self._peers if peer.has_room], key=PoolPeer.load)
        for number, peer in enumerate(free):
            if not self.queue:
                break
            part = max(-(-len(self.queue) // (len(free) - number)), QUICK_BATCH_MIN if self._are_quick else 1)
            peer.push([self.queue.popleft() for _ in range(min(part, len(self.queue), BATCH_MAX, peer.room))])
        if self.queue and self._peers and all(peer.room <= 0 for peer in self._peers):
            message = "Steps are waiting because %s and all similar actors are full (%d requests each). %s"
            self._queueing.log(message, self._peers[0].name, self.max_credits, self._advice)
        if self.queue and not self._is_gathering and any(peer.is_ready for peer in self._peers):
            self._is_gathering = True
            asyncio.get_running_loop().call_later(GATHER_S, self._gathered)

    def _gathered(self) -> None:
        self._is_gathering = False
        self.wake()


class PoolPeer:
    """One peer: what is open there, and the exchanges that are on their way."""

    def __init__(self, pool: Pool, actor: Peer) -> None:
        self.pool = pool
        self.actor = actor
        self.name = actor.name
        self.open: dict[int, AnyRequest] = {}
        self.is_up = True
        self.is_exclusive = False
        self.is_leaving = False
        self._is_resting = False  # it has handed requests back
        self._rests_until = 0.0
        self._last_rest_s = 0.0
        self._session = ""  # the peer has not said yet
        self._in_flight = 0
        self._sent_at = 0.0
        self._on_their_way: list[list[AnyRequest]] = []
        self._unanswered: dict[asyncio.Task[Any], float] = {}  # the task of each exchange -> since when it waits
        self._is_watching = False
        self._cancelled: set[int] = set()
        self._waits: set[int] = set()  # open requests whose steps wait for other runs, and keep no place meanwhile
        self._generation = 0  # counts the times that the peer was lost; replies and failures from before a loss are ignored
        self._tasks: set[asyncio.Task[None]] = set()

    def load(self) -> int:
        """How many requests are open there."""
        return len(self.open)

    @property
    def room(self) -> int:
        """How many more requests it may hold."""
        return self.pool.max_credits - len(self.open) + len(self._waits)

    @property
    def has_room(self) -> bool:
        """Whether an exchange may go there now."""
        is_free = self.is_ready and not self.is_exclusive and self is not self.pool.kept_free
        if not is_free or self.room <= 0 or self._in_flight >= _IN_FLIGHT_MAX:
            return False
        return not self._in_flight or len(self.pool.queue) >= BATCH_MAX or time.monotonic() - self._sent_at >= GATHER_S

    @property
    def is_ready(self) -> bool:
        """Whether it is connected and accepts requests."""
        return self.is_up and not self._is_resting and not self.is_leaving

    def push(self, requests: list[AnyRequest], *, is_alone: bool = False) -> None:
        """Send requests there. `is_alone`: nothing else goes there until they are done."""
        self.is_exclusive = is_alone
        for request in requests:
            self.open[request.ticket] = request
        self._start(requests)

    def cancel(self, ticket: int) -> None:
        """Cancel a request that is open at the peer."""
        self._cancelled.add(ticket)
        self._spawn(self._cancel([ticket]))

    def check(self) -> None:
        """Send nothing there before it has answered a ping."""
        self.is_up = False
        self._spawn(self._check())

    def close(self) -> None:
        """Cancel everything in progress."""
        for task in self._tasks:
            task.cancel()

    def _start(self, requests: list[AnyRequest]) -> None:
        self._in_flight += 1
        self._on_their_way.append(requests)  # from here on: the answer that names a new incarnation may come before this exchange begins
        self._sent_at = time.monotonic()
        self._spawn(self._exchange(requests, self._generation))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _exchange(self, requests: list[AnyRequest], generation: int) -> None:
        if generation != self._generation:  # the peer was lost before this could begin, and the requests with it
            return
        sent_at = time.monotonic()  # before the check of the lease: if this process is suspended between the two, the message is an old one
        if requests and self.pool.is_quiet():
            self._in_flight -= 1
            self._on_their_way.remove(requests)
            self._give_back(requests)
            return
        self.pool.messages += 1
        try:
            replies = await self._call(requests, sent_at)
        except AgentRaftError as error:
            async with self.pool.turn:  # replies that came before the loss are processed first
                if generation == self._generation:
                    self._lost(error)
            return
        async with self.pool.turn:
            # Yield until pending appends and requests are sent, so that the store and the peers work while we process these replies.
            for _ in range(_ROUNDS_TO_SEND if len(replies) >= _LONG_REPLIES_MIN else 0):
                await asyncio.sleep(0)
        await self._answered(requests, replies, generation)

    async def _answered(self, requests: list[AnyRequest], replies: list[Reply | StepWaits | SessionChanged], generation: int) -> None:
        session = replies[0].session if replies and isinstance(replies[0], SessionChanged) else self._session
        if self._session not in {"", session}:
            await self.pool.confirm()
        if generation != self._generation:
            return
        self._in_flight -= 1
        if session != self._session:
            self._session = session
            self._begin_anew()
        self._on_their_way.remove(requests)
        self._take(replies)
        self._settle()

    def _settle(self) -> None:
        """Something has come back: there may be room for more. What is still open there is asked for."""
        if not self.open:
            self.is_exclusive = False
            if self.is_leaving:
                self.pool.forget_left()
        self.pool.wake()
        if self.open and not self._in_flight:
            self._start([])

    async def _call(self, requests: list[AnyRequest], sent_at: float) -> list[Reply | StepWaits | SessionChanged]:
        pool, task = self.pool, asyncio.current_task()
        assert task is not None
        self._unanswered[task] = sent_at
        if not self._is_watching:
            self._is_watching = True
            self._spawn(self._watch())
        try:
            data = await self.actor.call("exchange", pool.client, encode(requests), sent_at, pool.good_for_s, self._session)
        finally:
            del self._unanswered[task]
        return decode(data, _REPLIES)

    async def _watch(self) -> None:
        """Ping the peer whenever an exchange has had no answer for `stall_s`. One task watches all exchanges, while there are any."""
        pinged_at = 0.0
        while self._unanswered:
            left_s = max(min(self._unanswered.values()), pinged_at) + self.pool.timings.stall_s - time.monotonic()
            if left_s > 0:
                await asyncio.sleep(left_s)
                continue
            generation = self._generation
            try:
                await self._ping()
            except AgentRaftError as error:
                if generation == self._generation:
                    self._lost(error)
            pinged_at = time.monotonic()
        self._is_watching = False

    async def _ping(self) -> None:
        """Raises PeerLost when the peer does not even say that it is busy."""
        try:
            async with asyncio.timeout(self.pool.timings.ping_s):
                decode(await self.actor.call("ping"), Pong)
        except TimeoutError:
            raise PeerLost(f"actor {self.name} does not answer", peer=self.name) from None

    def _take(self, replies: list[Reply | StepWaits | SessionChanged]) -> None:
        good: list[Reply] = []
        unloaded: dict[bytes, list[AnyRequest]] = {}
        for reply in replies:
            if type(reply) is Answered and not self._waits and not self._cancelled and reply.ticket in self.open:  # most are
                del self.open[reply.ticket]
                good.append(reply)
                continue
            if isinstance(reply, SessionChanged) or (request := self.open.get(reply.ticket)) is None:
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
            self._spawn(self._load(definition, requests))
        if good:
            self.pool.on_replies(good)

    def _rest(self, why: str) -> None:
        """Pause it for a moment, or requests would go to and fro at full speed. One that cannot process them (`why`) is paused for longer
        each time, because every request that it returns has lost some seconds there."""
        if self._is_resting:
            return
        self._is_resting = True
        timings, now = self.pool.timings, time.monotonic()
        if why:
            was_long_ago = now - self._rests_until > timings.max_rest_s
            self._last_rest_s = timings.rest_s if was_long_ago else min(2 * self._last_rest_s, timings.max_rest_s)
            self._rests_until = now + self._last_rest_s
            _log.warning("%s returns requests: %s. Others get them; it gets none for %.3g s", self.name, why, self._last_rest_s)
        asyncio.get_running_loop().call_later(timings.rest_s, self._rested)

    def _rested(self) -> None:
        if time.monotonic() < self._rests_until and any(peer.is_ready for peer in self.pool._peers):
            asyncio.get_running_loop().call_later(self.pool.timings.rest_s, self._rested)
            return
        self._is_resting = False
        self.pool.wake()

    async def _load(self, definition: bytes, requests: list[AnyRequest]) -> None:
        """Load a definition on the peer, then send again what it could not do without it."""
        generation, data = self._generation, self.pool.definitions(definition)
        try:
            loaded = Loaded(b"", "InvalidConfig", "its definition is no longer known here") if data is None else None
            loaded = loaded or decode(await self.actor.call("load", data), Loaded)
        except AgentRaftError as error:
            if generation == self._generation:
                self._lost(error)
            return
        if generation != self._generation:
            return
        again = [request for request in requests if request.ticket in self.open]
        if loaded.identity == definition:
            if again and self.pool.is_quiet():
                self._give_back(again)
            elif again:
                self._start(again)
            return
        why = loaded.message or "its modules make another pipeline than the one that was admitted"
        text = f"worker {self.name} cannot load the pipeline: {loaded.error or 'FingerprintMismatch'}: {why}"
        for request in again:
            del self.open[request.ticket]
        self.pool.on_replies([_refused(request, text) for request in again])
        self._settle()

    def _give_back(self, requests: list[AnyRequest]) -> None:
        """They have not started here, and must not start now: they return to the queue, where they can still be cancelled."""
        waiting = self.pool.alone if self.is_exclusive else self.pool.queue
        for request in reversed(requests):
            del self.open[request.ticket]
            waiting.appendleft(request)
        self._settle()

    def _lost(self, error: Exception) -> None:
        """The peer is gone: what was open there is lost; come back to it when it answers again."""
        self._generation += 1
        self._in_flight, self.is_up, self.is_exclusive = 0, False, False
        for task in self._unanswered:
            task.cancel()
        self._on_their_way.clear()
        self._waits.clear()
        _log.warning("%s; %d requests that were open there are sent again", error, len(self.open))
        self.pool.check_idle()
        self._spawn(self._hand_over())

    async def _hand_over(self) -> None:
        """Let others have what was open there. The peer may be alive: a single call was lost, or its process is suspended. So it is told to
        cancel everything before others start it, and again before it gets anything new; else it would start steps that they have
        committed."""
        tickets = list(self.open)
        await self._cancel(tickets)
        lost, self.open = list(self.open.values()), {}
        self._cancelled.clear()
        self.pool.on_lost(lost)
        if self.is_leaving:
            self.pool.forget_left()
        else:
            await self._come_back(tickets)

    def _begin_anew(self) -> None:
        """The peer does not know the earlier requests: it has restarted while no exchange was open."""
        here = {request.ticket for requests in self._on_their_way for request in requests}
        lost = [request for request in self.open.values() if request.ticket not in here]
        if lost:
            _log.warning("%s does not know %d requests that were open there; they are sent again", self.name, len(lost))
            for request in lost:
                del self.open[request.ticket]
                self._waits.discard(request.ticket)
            self.pool.on_lost(lost)

    async def _check(self) -> None:
        try:
            await self._ping()
        except AgentRaftError:
            await self._come_back([])
        else:
            self.is_up = True
            self.pool.wake()

    async def _come_back(self, lost: list[int]) -> None:
        pauses = iter(self.pool.timings.return_pauses_s)
        down_since = time.monotonic()
        while True:
            await asyncio.sleep(next(pauses, 1.0))
            try:
                await self._ping()
                break
            except AgentRaftError:
                continue
        await self._cancel(lost)
        _log.info("%s is back after %.1f s", self.name, time.monotonic() - down_since)
        self.is_up = True
        self.pool.wake()

    async def _cancel(self, tickets: list[int]) -> None:
        try:
            async with asyncio.timeout(self.pool.timings.disown_s):
                await self.actor.call("cancel", self.pool.client, tickets)
        except (PeerLost, AgentRaftError, TimeoutError) as error:
            _log.debug("a cancelled request may still run: %s", error)


def _refused(request: AnyRequest, why: str) -> Answered:
    """The answer to a request that no process can do."""
    if isinstance(request, StepRequest):
        return Answered(request.ticket, StepRaised(request.command.call, FailureCause.RAISED, why, final=True))
    assert isinstance(request, VerdictRequest)
    return Answered(request.ticket, VerdictReturned(request.command.call, VerificationResult.fault(why, verifier="cluster")))
