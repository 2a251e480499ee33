"""A coordinator's local breakers: they decide while a scope is closed, and report to the breaker actor."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
import zlib
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from agentraft_ray.actors.breaker.messages import (
    Listen,
    OpenScope,
    ProbeAnswers,
    ProbeRequest,
    ProbeRequests,
    Report,
    Reported,
    ScopeOutcomes,
    ScopeWord,
    Settled,
)
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.breaker import BreakerPolicy, BreakerState, LocalPermit, Permit, ScopedBreakers, ScopeStatus, provider_policy
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.identity import OwnerToken
from agentraft_ray.limits import ProviderLimits
from agentraft_ray.protocol.messages import AcquirePermit, Call, PermitDenied, PermitGranted
from agentraft_ray.providers.rate_limiter import Outcome

__all__ = ["ClusterBreakers", "ClusterGuard", "CoordinatorBreakers"]


class ScopeReplica:
    """One scope as this coordinator sees it. `generation` is the actor's latest one; permits of other generations are void.

    `open_until_s` is None while the scope is closed. `successes` = those since the last failure here; more than a window of them never
    matters. The last `unreported` of them are not in `outcomes` yet. `is_healthy` as the actor said last. `tripped_in` = number of the
    report that says why it was opened here: failures, or (`is_shut`) a service that asked for a pause. It is open for at most
    `max_open_s`.
    """

    __slots__ = (
        "ask_at_s", "generation", "is_dirty", "is_healthy", "is_shut", "known_version", "max_open_s", "open_until_s", "outcomes",
        "successes", "tripped_in", "unreported",
    )  # fmt: skip

    def __init__(self, generation: int, window: int) -> None:
        self.generation = generation
        self.open_until_s: float | None = None
        self.max_open_s = 0.0
        self.is_shut = False
        self.ask_at_s = 0.0
        self.successes: deque[LocalPermit] = deque(maxlen=window)
        self.outcomes: deque[tuple[str, str, bool]] = deque(maxlen=4 * window)
        self.unreported = 0
        self.is_healthy = False
        self.is_dirty = False
        self.known_version = 0
        self.tripped_in: int | None = None

    def forget_outcomes(self) -> None:
        """They belong to a generation that is over."""
        self.successes.clear()
        self.outcomes.clear()
        self.unreported = 0

    def queue_successes(self) -> None:
        """Move the unreported successes to `outcomes`. Of a healthy scope the last one is enough: it ends a row of failures elsewhere."""
        count = min(self.unreported, 1 if self.is_healthy else len(self.successes))
        self.outcomes.extend((permit.attempt_id, permit.run_id, False) for permit in list(self.successes)[len(self.successes) - count :])
        self.unreported = 0


_UNTOLD = 2**63  # the number of a report that is not made yet


class CoordinatorBreakers:
    """The breakers of one policy in one coordinator.

    `acquire` and `settle` are for the coordinator, the rest is for the transport: at most one report is in flight (`take_report`, then
    `reported`; a lost one is `report_in_flight`, and is sent again unchanged), and at most one batch of questions. `wake` is called when
    something is to be sent earlier than `next_report_at` said last.
    """

    def __init__(self, policy: BreakerPolicy, client: str, wake: Callable[[], None], timings: BreakerTimings | None = None) -> None:
        self.policy = policy
        self.timings = timings or BreakerTimings()
        self.report_in_flight: bytes | None = None
        self.questions_in_flight: bytes | None = None
        self._client = client
        self._wake = wake
        self._policy_bytes = encode(policy)
        self._scopes: dict[str, ScopeReplica] = {}
        self._open: set[str] = set()
        self._local = ScopedBreakers(policy)  # the same rules over what was seen here alone
        self._first_generation = self._local.first_generation
        self._incarnation, self._version = "", 0
        self._number = self._heard = 0  # of the last report sent, and of the last one that was answered
        self._dirty: dict[str, None] = {}
        self._dirty_since_s: float | None = None
        self._settled: list[Settled] = []
        self._shut: dict[str, float] = {}
        self._is_at_work = False  # whether a permit was issued since the last report: steps may be long, and failures elsewhere cannot wait
        self._is_urgent = True  # the first report is a greeting: it brings all that the actor knows
        self._reported_at_s = 0.0
        self._asking: dict[str, tuple[AcquirePermit, str]] = {}
        self._asked: tuple[str, ...] = ()

    # --- the coordinator's side: every attempt comes through here ----------------------------------------------------------------

    def acquire(self, command: AcquirePermit, run_id: str, now_s: float) -> PermitGranted | PermitDenied | None:
        """Returns a permit, or when to ask again; None if the actor must be asked. Then `answered` or `give_up` returns the answer."""
        found = self._scopes.get(command.scope) or self._meet(command.scope)
        if found.open_until_s is None:
            if not self._is_at_work:
                self._is_at_work = True
                self._wake()
            return PermitGranted(command.call, LocalPermit(command.scope, found.generation, command.attempt_id, run_id))
        if now_s >= self._open_until_s(found, now_s) and now_s >= found.ask_at_s and command.scope not in self._asking:
            self._asking[command.scope] = (command, run_id)
            self._wake()
            return None
        return self._denied(found, command, now_s)

    def settle(self, permit: object, outcome: str, now_s: float) -> None:
        """How the work under a permit ended: "success", "failure" or "released". What is void or unknown changes nothing."""
        if type(permit) is LocalPermit:
            found = self._scopes.get(permit.scope)
            if found is None or found.generation != permit.generation:
                return
            if outcome == "success":
                found.successes.append(permit)
                found.unreported += 1
                if not found.is_dirty:
                    self._mark(permit.scope, found, now_s)
            elif outcome == "failure":
                self._fail(found, permit, now_s)
        elif isinstance(permit, Permit):
            self._settled.append(Settled(permit, outcome))  # type: ignore[arg-type]
            self._hurry()

    def shut(self, scope: str, for_s: float, now_s: float) -> None:
        """A service has asked for a pause: open the scope for so long, here at once and soon everywhere."""
        found = self._scopes.get(scope) or self._meet(scope)
        until_s = now_s + for_s
        if found.open_until_s is not None and found.open_until_s >= until_s:
            return
        found.open_until_s = found.ask_at_s = until_s
        found.max_open_s = for_s
        found.tripped_in, found.is_shut = _UNTOLD, True
        self._open.add(scope)
        self._shut[scope] = for_s
        if not found.is_dirty:
            self._mark(scope, found, now_s)
        self._hurry()

    def state(self, scope: str, now_s: float) -> BreakerState:
        """The state of a scope as this coordinator sees it."""
        found = self._scopes.get(scope)
        if found is None or found.open_until_s is None:
            return BreakerState.CLOSED
        return BreakerState.OPEN if now_s < self._open_until_s(found, now_s) else BreakerState.HALF_OPEN

    # --- reports -----------------------------------------------------------------------------------------------------------

    def next_report_at(self, now_s: float) -> float | None:
        """When the next report is due; None while one is in flight, or there is nothing to report or to ask."""
        if self.report_in_flight is not None:
            return None
        if self._is_urgent:
            return now_s
        due = []
        if self._dirty_since_s is not None:
            due.append(self._dirty_since_s + self.timings.report_s)
        if self._open or self._is_at_work:
            trying = any(now_s >= self._open_until_s(self._scopes[scope], now_s) for scope in self._open)
            due.append(self._reported_at_s + (self.timings.poll_half_open_s if trying else self.timings.poll_s))
        return min(*due, now_s + self.timings.poll_s) if due else None  # a clock that went back delays nothing

    @property
    def has_unreported(self) -> bool:
        """Whether anything is not reported yet."""
        return bool(self._dirty or self._settled or self._shut)

    def take_report(self, now_s: float) -> bytes:
        """The report that is due. It stays in flight until `reported`."""
        self._number += 1
        scopes: list[ScopeOutcomes] = []
        room = self.timings.max_report_outcomes
        for scope in list(self._dirty):
            if room <= 0:
                break
            del self._dirty[scope]
            found = self._scopes[scope]
            found.is_dirty = False
            found.queue_successes()
            if found.tripped_in == _UNTOLD:
                found.tripped_in = self._number
            if found.outcomes:
                scopes.append(ScopeOutcomes(scope, found.generation, tuple(found.outcomes)))
                room -= len(found.outcomes)
                found.outcomes.clear()
        settled, self._settled = tuple(self._settled), []
        shut, self._shut = tuple(OpenScope(scope, for_s) for scope, for_s in self._shut.items()), {}
        self._is_urgent, self._is_at_work = bool(self._dirty), False
        self._dirty_since_s = now_s if self._dirty else None
        watched = tuple(sorted(self._open))
        known = self._incarnation, self._version
        report = Report(self._client, self._number, self._policy_bytes, *known, tuple(scopes), settled, watched, shut)
        self.report_in_flight = encode(report)
        return self.report_in_flight

    def reported(self, data: bytes, now_s: float) -> None:
        """The actor answered the report in flight: its state replaces the local one."""
        self.report_in_flight = None
        self._heard = self._number
        self._reported_at_s = now_s
        self.apply_changes(data, now_s)

    def listen(self) -> bytes:
        """The poll for changes; `apply_changes` takes the answer."""
        return encode(Listen(self._policy_bytes, self._incarnation, self._version))

    def apply_changes(self, data: bytes, now_s: float) -> None:
        """Apply the actor's changes."""
        reply: Reported = decode(data, Reported)
        if reply.incarnation != self._incarnation:  # versions restart with each incarnation of the actor
            for found in self._scopes.values():
                found.known_version = 0
            self._version = 0
        self._incarnation, self._version = reply.incarnation, max(self._version, reply.version)
        self._first_generation = reply.first_generation
        for word in reply.words:
            self._adopt(word, reply.version, now_s)

    # --- questions ---------------------------------------------------------------------------------------------------------

    def take_questions(self) -> bytes | None:
        """The pending questions; None while others are in flight, or there are none."""
        if self.questions_in_flight is not None or not self._asking:
            return None
        self._asked = tuple(self._asking)
        asks = (
            ProbeRequest(scope, command.attempt_id, f"{command.call.token.epoch}.{command.call.token.owner}", run_id)
            for scope, (command, run_id) in self._asking.items()
        )
        self.questions_in_flight = encode(ProbeRequests(self._policy_bytes, tuple(asks)))
        return self.questions_in_flight

    def answered(self, data: bytes, now_s: float) -> list[PermitGranted | PermitDenied]:
        """The actor answered the questions in flight. Returns the answers for the runs that asked."""
        reply: ProbeAnswers = decode(data, ProbeAnswers)
        version = reply.version if reply.incarnation == self._incarnation else 0
        events: list[PermitGranted | PermitDenied] = []
        for word, permit in reply.answers:
            command, run_id = self._asking.pop(word.scope)
            found = self._adopt(word, version, now_s) or self._meet(word.scope)
            if permit is not None:
                events.append(PermitGranted(command.call, permit, is_probe=True))
            elif found.open_until_s is None:
                events.append(PermitGranted(command.call, LocalPermit(word.scope, found.generation, command.attempt_id, run_id)))
            else:
                events.append(self._denied(found, command, now_s))
        self.questions_in_flight, self._asked = None, ()
        return events

    def give_up(self, now_s: float) -> list[PermitGranted | PermitDenied]:
        """The actor cannot be asked: the runs whose questions are in flight shall ask again."""
        events: list[PermitGranted | PermitDenied] = []
        for scope in self._asked:
            command, _ = self._asking.pop(scope)
            found = self._scopes.get(scope) or self._meet(scope)
            found.ask_at_s = max(found.ask_at_s, now_s + self.timings.retry_s)
            events.append(PermitDenied(command.call, scope, self._soon_s(command, now_s), is_tried=True))  # perhaps
        self.questions_in_flight, self._asked = None, ()
        return events

    # --- inside ------------------------------------------------------------------------------------------------------------

    def _denied(self, found: ScopeReplica, command: AcquirePermit, now_s: float) -> PermitDenied:
        """Until the cooldown ends; after it, all but the probe ask again soon, because the scope may close at any moment."""
        until_s = self._open_until_s(found, now_s)
        if now_s < until_s:
            return PermitDenied(command.call, command.scope, until_s)
        return PermitDenied(command.call, command.scope, self._soon_s(command, now_s), is_tried=True)

    def _soon_s(self, command: AcquirePermit, now_s: float) -> float:
        """Spread out by a hash of the attempt's id, so that parked runs do not all come back in one moment."""
        return now_s + self.timings.retry_s * (1.0 + zlib.crc32(command.attempt_id.encode()) / 2**32)

    def _open_until_s(self, found: ScopeReplica, now_s: float) -> float:
        if found.open_until_s is None:
            return now_s
        longest_s = max(self.policy.cooldown_s, found.max_open_s)
        if found.open_until_s > now_s + longest_s:  # the clock went back
            found.open_until_s = found.ask_at_s = now_s + longest_s
        return found.open_until_s

    def _fail(self, found: ScopeReplica, failed: LocalPermit, now_s: float) -> None:
        found.is_healthy = False
        found.queue_successes()
        found.outcomes.append((failed.attempt_id, failed.run_id, True))
        if not found.is_dirty:
            self._mark(failed.scope, found, now_s)
        if found.open_until_s is None and self._opens_here(found, failed, now_s):
            found.open_until_s = found.ask_at_s = now_s + self.policy.cooldown_s
            found.tripped_in, found.is_shut = _UNTOLD, False
            self._open.add(failed.scope)
        found.successes.clear()
        self._hurry()

    def _opens_here(self, found: ScopeReplica, failed: LocalPermit, now_s: float) -> bool:
        """Count a failure, and the successes before it, in the local breaker; whether that opens the scope."""
        scope, generation = failed.scope, found.generation
        self._local.adopt(scope, ScopeStatus(generation, BreakerState.CLOSED, now_s), now_s)  # it may have forgotten the scope
        for permit in found.successes:
            self._local.observe(scope, generation, permit.attempt_id, permit.run_id, False, now_s)
        return self._local.observe(scope, generation, failed.attempt_id, failed.run_id, True, now_s) is BreakerState.OPEN

    def _adopt(self, word: ScopeWord, version: int, now_s: float) -> ScopeReplica | None:
        """Apply the actor's state, unless it is older than the last one, or does not know yet why the scope was opened here."""
        is_closed = word.state is BreakerState.CLOSED
        found = self._scopes.get(word.scope)
        if found is None:
            if is_closed and word.generation == self._first_generation:
                return None
            found = self._meet(word.scope)
        if version and version < found.known_version:
            return found
        found.known_version = version
        is_untold = found.tripped_in is not None and found.tripped_in > self._heard
        if word.generation != found.generation:
            found.forget_outcomes()
            is_untold = is_untold and found.is_shut  # failures of another generation count no more
        found.generation, found.is_healthy = word.generation, word.is_healthy and not is_untold and not found.outcomes
        if is_untold and (is_closed or (found.is_shut and (found.open_until_s or 0.0) > now_s + word.retry_in_s)):
            return found
        found.tripped_in = None
        if is_closed:
            found.open_until_s = None
            self._open.discard(word.scope)
            self._local.adopt(word.scope, ScopeStatus(word.generation, BreakerState.CLOSED, now_s), now_s)
            return found
        found.ask_at_s = now_s + word.retry_in_s
        found.open_until_s = found.ask_at_s if word.state is BreakerState.OPEN else now_s
        found.max_open_s = word.retry_in_s
        self._open.add(word.scope)
        return found

    def _meet(self, scope: str) -> ScopeReplica:
        if len(self._scopes) >= self.policy.max_scopes:
            quiet = (name for name, found in self._scopes.items() if found.open_until_s is None and not found.is_dirty)
            gone = next(quiet, next(iter(self._scopes)))
            del self._scopes[gone]
            self._dirty.pop(gone, None)
            self._open.discard(gone)
        made = self._scopes[scope] = ScopeReplica(self._first_generation, self.policy.window)
        return made

    def _mark(self, scope: str, found: ScopeReplica, now_s: float) -> None:
        found.is_dirty = True
        self._dirty[scope] = None
        if self._dirty_since_s is None:
            self._dirty_since_s = now_s
            self._wake()

    def _hurry(self) -> None:
        if not self._is_urgent:
            self._is_urgent = True
            self._wake()


_log = logging.getLogger("agentraft_ray")

_CALL_S = 10.0  # a call that takes longer is taken for lost and made again: the actor counts a report once
_BACK_OFF_S = (0.1, 0.2, 0.5, 1.0)  # between retries; the last one repeats
_QUESTION_S = 15.0  # an actor restarts in about 2 s; a run that waits longer for its answer asks again
_FLUSH_S = 2.0


class ClusterBreakers:
    """The cluster's breakers of one policy, for one coordinator. `acquire` and `settle` never wait; `answer` gets what comes later.

    `start` it in the coordinator's loop and `close` it at the end. `client` = the coordinator's incarnation. While the actor is out of
    reach scopes open by what was seen here, and none closes. With `listens`, changes arrive at once, else with the next report.

    `answer` may get an event for a run that has ended: settle its unused permit as "released", or the scope waits until it expires.
    """

    def __init__(
        self,
        peer: Peer,
        policy: BreakerPolicy,
        client: str,
        answer: Callable[[PermitGranted | PermitDenied], None],
        *,
        timings: BreakerTimings | None = None,
        clock: Callable[[], float] = time.time,
        listens: bool = False,
    ) -> None:
        self._peer = peer
        self._listens = listens
        self._answer = answer
        self._clock = clock
        self._report_wanted = asyncio.Event()
        self._question_wanted = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_reachable = True
        self.has_heard = asyncio.Event()  # from the actor, in this incarnation
        self.local = CoordinatorBreakers(policy, client, self._wake, timings)
        self.acquire: Callable[[AcquirePermit, str, float], PermitGranted | PermitDenied | None] = self.local.acquire
        self.settle = self.local.settle

    def shut(self, scope: str, for_s: float) -> None:
        """Nothing of this scope shall be done for so long, here and in the whole cluster."""
        self.local.shut(scope, for_s, self._clock())

    def start(self) -> None:
        """Begin to report and to ask."""
        if not self._tasks:
            loop = asyncio.get_running_loop()
            self._tasks = [loop.create_task(self._send_reports()), loop.create_task(self._ask_questions())]
            if self._listens:
                self._tasks.append(loop.create_task(self._listen()))

    async def close(self) -> None:
        """Send what is not reported yet, if the actor answers within moments, and stop."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []
        try:
            async with asyncio.timeout(_FLUSH_S):
                if self.local.report_in_flight is not None:
                    await self._send_report(self.local.report_in_flight)
                while self.local.has_unreported:
                    await self._send_report(self.local.take_report(self._clock()))
        except TimeoutError:
            _log.warning("the breaker actor did not answer; it misses the last outcomes of this coordinator")

    def _wake(self) -> None:
        self._report_wanted.set()
        self._question_wanted.set()

    async def _send_reports(self) -> None:
        while True:
            self._report_wanted.clear()
            now_s = self._clock()
            due_s = self.local.next_report_at(now_s)
            if due_s is not None and due_s <= now_s:
                await self._send_report(self.local.take_report(now_s))
                continue
            try:
                async with asyncio.timeout(None if due_s is None else due_s - now_s):
                    await self._report_wanted.wait()
            except TimeoutError:
                continue

    async def _send_report(self, data: bytes) -> None:
        tries = 0
        while (reply := await self._call("report", data)) is None:
            await asyncio.sleep(_BACK_OFF_S[min(tries, len(_BACK_OFF_S) - 1)])
            tries += 1
        self.local.reported(reply, self._clock())
        self.has_heard.set()

    async def _listen(self) -> None:
        tries = 0
        while True:
            reply = await self._call("changes", self.local.listen())
            if reply is None:
                await asyncio.sleep(_BACK_OFF_S[min(tries, len(_BACK_OFF_S) - 1)])
                tries += 1
                continue
            tries = 0
            self.local.apply_changes(reply, self._clock())

    async def _ask_questions(self) -> None:
        while True:
            data = self.local.take_questions()
            if data is None:
                self._question_wanted.clear()
                await self._question_wanted.wait()
                continue
            for event in await self._ask(data):
                self._answer(event)

    async def _ask(self, data: bytes) -> list[PermitGranted | PermitDenied]:
        """The same question until it is answered: an attempt that asks again gets the same probe."""
        tries = 0
        try:
            async with asyncio.timeout(_QUESTION_S):
                while (reply := await self._call("acquire", data)) is None:
                    await asyncio.sleep(_BACK_OFF_S[min(tries, len(_BACK_OFF_S) - 1)])
                    tries += 1
        except TimeoutError:
            return self.local.give_up(self._clock())
        return self.local.answered(reply, self._clock())

    async def _call(self, method: str, data: bytes) -> bytes | None:
        try:
            async with asyncio.timeout(_CALL_S):
                reply: bytes = await self._peer.call(method, data)
        except (AgentRaftError, TimeoutError) as lost:
            if self._is_reachable:
                _log.warning("the breaker actor cannot be reached (%s); this coordinator counts only its own failures", lost)
            self._is_reachable = False
            return None
        self._is_reachable = True
        return reply


_LEAST_S = 0.01
_FIRST_WORD_S = 2.0
_Event = PermitGranted | PermitDenied


class _Leave(NamedTuple):
    breakers: ClusterBreakers
    permit: object


class ClusterGuard:
    """Permits are issued here while a scope is closed; the breaker actor decides when it opens, and who probes it.

    `client` names this incarnation of the process. Belongs to one event loop.
    """

    def __init__(self, peer: Peer, client: str, *, timings: BreakerTimings | None = None, clock: Callable[[], float] = time.time) -> None:
        self._peer = peer
        self._token = OwnerToken(1, client)
        self._pace = timings
        self._clock = clock
        self._breakers: dict[BreakerPolicy, ClusterBreakers] = {}
        self._asked: dict[int, asyncio.Future[_Event]] = {}
        self._number = 0

    async def enter(self, endpoint: str, limits: ProviderLimits) -> object | float:
        """See `Guard`."""
        breakers = self._of(limits)
        if not breakers.has_heard.is_set():
            await self._first_word(breakers)
        self._number += 1
        number = self._number
        command = AcquirePermit(Call(self._token, number), endpoint, f"{self._token.owner}/{number}")
        answer = breakers.acquire(command, "", self._clock())
        if answer is None:  # the actor says who may try
            waiting = self._asked[number] = asyncio.get_running_loop().create_future()
            try:
                answer = await waiting
            except asyncio.CancelledError:
                if waiting.done() and not waiting.cancelled():
                    self._give_back(breakers, waiting.result())
                raise
            finally:
                self._asked.pop(number, None)
        if isinstance(answer, PermitGranted):
            return _Leave(breakers, answer.permit)
        return max(_LEAST_S, answer.retry_at - self._clock())

    def leave(self, leave: object, outcome: Outcome) -> None:
        """See `Guard`."""
        assert isinstance(leave, _Leave)
        leave.breakers.settle(leave.permit, outcome, self._clock())

    def shut(self, endpoint: str, limits: ProviderLimits, for_s: float) -> None:
        """See `Guard`."""
        self._of(limits).shut(endpoint, for_s)

    async def close(self) -> None:
        """Send what is not reported yet, and stop."""
        for breakers in self._breakers.values():
            await breakers.close()

    def _of(self, limits: ProviderLimits) -> ClusterBreakers:
        policy = provider_policy(limits)
        found = self._breakers.get(policy)
        if found is None:
            made = ClusterBreakers(
                self._peer,
                policy,
                self._token.owner,
                lambda event: self._answered(made, event),
                timings=self._pace,
                clock=self._clock,
                listens=True,
            )
            found = self._breakers[policy] = made
            found.start()
        return found

    async def _first_word(self, breakers: ClusterBreakers) -> None:
        """Wait for the cluster's state before the first request; but continue without it if the actor cannot be asked."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_WORD_S):
                await breakers.has_heard.wait()
        breakers.has_heard.set()

    def _answered(self, breakers: ClusterBreakers, event: _Event) -> None:
        waiting = self._asked.get(event.call.number)
        if waiting is not None and not waiting.done():
            waiting.set_result(event)
        else:
            self._give_back(breakers, event)

    def _give_back(self, breakers: ClusterBreakers, event: _Event) -> None:
        """A permit that is no longer needed: release it, or the scope waits for its probe until that expires."""
        if isinstance(event, PermitGranted):
            breakers.settle(event.permit, "released", self._clock())
