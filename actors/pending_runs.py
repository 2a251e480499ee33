"""Runs on their way into a coordinator: new ones are admitted and claimed in one write, others are recovered from their logs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import OrderedDict
from collections.abc import Coroutine, Iterable, Sequence
from typing import Any

from agentraft_ray.actors.pipelines import LoadedPipeline, LoadedPipelines
from agentraft_ray.actors.remote_executor import LiveRun
from agentraft_ray.actors.rpc.messages import (
    COORDINATOR_FULL,
    UNKNOWN_DEFINITION,
    RunSubmission,
    SubmissionAccepted,
    SubmissionReplies,
    SubscriptionStarted,
    failure_of,
    outcome_of,
)
from agentraft_ray.actors.rpc.server import Subscriptions
from agentraft_ray.actors.rpc.timings import Timings
from agentraft_ray.checkpoint.base import Admission, Answer, AnswerKind, RunMeta, RunStore
from agentraft_ray.errors import (
    AgentRaftError,
    DurabilityUnverified,
    FingerprintMismatch,
    LogCorrupted,
    OwnershipLost,
    RunExpired,
    StoreError,
    StoreFull,
    StoreUnavailable,
)
from agentraft_ray.protocol.plan import Plan, plan_of
from agentraft_ray.protocol.records import RunParked, needs_operator
from agentraft_ray.protocol.state import RunState
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.outputs import RunOutputs
from agentraft_ray.runtime.recovery import Recovery, refuse_unreadable, rewound_record
from agentraft_ray.runtime.run_log import AcknowledgedLogs, PendingAdmission, RunLogs, conflict, is_same
from agentraft_ray.runtime.scheduler import Scheduler
from agentraft_ray.telemetry.tracing import RunTrace, traced, tracing

__all__ = ["ATTACHED", "OUTAGES", "Admissions", "PendingRun", "PendingRuns", "shut_down_error"]


_log = logging.getLogger("agentraft_ray")

_RECOVERIES_MAX = 64  # runs whose logs are read at a time
_PAUSE_S = 0.05

ATTACHED = "attached"
"""The type of a marker among the announcements: from here on a client (its `detail`) gets the events of a run."""

OUTAGES = (StoreUnavailable, StoreFull, DurabilityUnverified)
"""Store failures that end by themselves or after a repair: wait for the store."""


def shut_down_error() -> StoreUnavailable:
    """The error for runs of a coordinator that has shut down."""
    return StoreUnavailable("this cluster was shut down; submit the run to another one over the same store, or call resume_all there")


class PendingRun:
    """A run that is to be recovered, and the clients that follow it (True: its events too).

    `hosted` = the pipeline that it was started or submitted with, None if only its log is known.
    """

    __slots__ = ("clients", "hosted", "rewound", "run_id")

    def __init__(self, run_id: str, clients: dict[str, bool], rewound: str = "", hosted: LoadedPipeline | None = None) -> None:
        self.run_id = run_id
        self.clients = clients
        self.rewound = rewound
        self.hosted = hosted


class PendingRuns:
    """Recovers runs for a coordinator. `owner` is the coordinator's id for this incarnation; `max_runs` bounds what it holds."""

    def __init__(
        self,
        scheduler: Scheduler[LiveRun],
        pipelines: LoadedPipelines,
        logs: RunLogs,
        subscriptions: Subscriptions,
        owner: str,
        max_runs: int,
        timings: Timings | None = None,
    ) -> None:
        self.scheduler = scheduler
        self.pipelines = pipelines
        self.logs = logs
        self.store: RunStore = logs.store
        self.subscriptions = subscriptions
        self.owner = owner
        self.max_runs = max_runs
        self.timings = timings or Timings()
        self.pending: dict[str, PendingRun] = {}
        self.stuck: dict[str, str] = {}  # runs whose pipeline is unknown here -> why
        # The newest runs that `Failover` resumes if the store has them open. Apart, so that the many do not displace the few:
        self.ended: OrderedDict[str, None] = OrderedDict()  # they have finished here
        self.unconfirmed: OrderedDict[str, None] = OrderedDict()  # their admission may have claimed them for this coordinator
        self.known = AcknowledgedLogs(max_runs)
        self.recovery = Recovery(logs, owner, self.known)
        self.foreign: dict[str, PendingRun] = {}  # runs that a living owner works on
        self._resting: set[LiveRun] = set()  # runs that have waited for people, most of which still do
        self.admitting = 0  # new runs about which the store is being asked
        self.has_left = asyncio.Event()  # a run did: there may be room for another one
        self._room = asyncio.Semaphore(_RECOVERIES_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def held(self) -> int:
        """Runs that are here or on their way."""
        return len(self.scheduler.runs) + len(self.pending) + self.admitting

    @property
    def busy(self) -> int:
        """Those of them that do not wait for people. Others are admitted in the place of one that does, however many wait."""
        self._resting = {live for live in self._resting if not live.is_gone and live.state.parked is not None}
        return self.held - len(self._resting)

    def rests(self, live: LiveRun) -> None:
        """A run waits for people."""
        self._resting.add(live)
        self.has_left.set()

    def attach(self, run_id: str, client: str, listening: bool = False, hosted: LoadedPipeline | None = None) -> SubmissionAccepted:
        """Notify `client` from now on about a run; the run is recovered if it is not here."""
        live = self.scheduler.runs.get(run_id)
        if live is not None:
            self._attach_live(live, client, listening)
        else:
            self.recover([run_id], {client: listening}, hosted=hosted)
        return SubmissionAccepted(run_id)

    def _attach_live(self, live: LiveRun, client: str, listening: bool) -> None:
        live.clients[client] = listening or live.clients.get(client, False)
        announced_waits = live.announced_waits
        if listening:
            # Earlier decisions were not announced, and may not be in the log yet. So the client is attached by a command: the log has
            # everything before it, and the machine announces everything after it.
            live.machine.listening = True
            live.machine.announce(ATTACHED, -1, 0, client)
            self.scheduler.take(live.run_id, ())
        if announced_waits is not None and live.ready is None and not live.is_gone:
            self.subscriptions.put(client, outcome_of(live.state, None))
        else:
            live.announced_waits = None  # if it still waits when the current append is stored, all clients are notified

    def attached(self, live: LiveRun, client: str) -> None:
        """`client` gets the events of a run from here on; earlier ones are in the log."""
        if client not in live.listeners:
            live.listeners.append(client)
        self.subscriptions.put(client, SubscriptionStarted(live.run_id, live.acknowledged.index))

    def recover(
        self, run_ids: Iterable[str], clients: dict[str, bool] | None = None, rewound: str = "", hosted: LoadedPipeline | None = None
    ) -> int:
        """Recover runs from their logs, as soon as they have no other owner; how many of them were not here yet."""
        count = 0
        for run_id in run_ids:
            pending_run = self.pending.get(run_id)
            if pending_run is not None:
                pending_run.hosted = pending_run.hosted or hosted
                for client, listens in (clients or {}).items():
                    pending_run.clients[client] = listens or pending_run.clients.get(client, False)
            elif run_id not in self.scheduler.runs:
                pending_run = self.pending[run_id] = PendingRun(run_id, dict(clients or {}), rewound, hosted)
                self.fetch(pending_run)
                count += 1
        return count

    async def needs_resuming(self, run_id: str, meta: RunMeta) -> bool:
        """Whether a run is parked until a person resumes it."""
        if meta.status != "parked":
            return False
        try:
            record = await self.logs.record(run_id, meta.index - 1)
        except LogCorrupted:  # logged when the run is recovered
            return False
        return isinstance(record, RunParked) and needs_operator(record.waits)

    def restart(self, run_id: str, hosted: LoadedPipeline | None = None) -> None:
        """Begin a new epoch of a run that this coordinator has: what it waits for may have come. `hosted`: the pipeline to resume with
        instead."""
        live = self.scheduler.runs.get(run_id)
        if live is not None:
            self.scheduler.drop(live)
            self.recovery.remember(live)
            self.recover([run_id], live.clients, hosted=hosted or live.hosted)

    def refused(self, live: LiveRun, answer: Answer | StoreError) -> None:
        """The store refused an append of this run: it has another owner, or the store was unreachable. See what becomes of it."""
        rewound = ""
        if isinstance(answer, Answer):
            lost_records = answer.kind in {AnswerKind.MOVED, AnswerKind.MISSING} or answer.token.epoch < live.machine.token.epoch
            rewound = f"the store answered {answer.kind.value} to record {live.acknowledged.index}" if lost_records else ""
            about = {"run_id": live.run_id}
            _log.info("run %s: the store answered %s; reading the log again", live.run_id, answer.kind.value, extra=about)
        self.recovery.remember(live)  # a store that was unreachable may come back with less than it had acknowledged
        self.recover([live.run_id], live.clients, rewound, live.hosted)

    def broken(self, live: LiveRun, error: Exception) -> None:
        """A run cannot be resumed. Its log stays unchanged, and resuming it tries again."""
        run_id = live.run_id
        _log.error("run %s: cannot resume", run_id, exc_info=error, extra={"run_id": run_id})
        if not isinstance(error, AgentRaftError):
            error = AgentRaftError(f"run {run_id}: {type(error).__name__}: {error}", run_id=run_id)
        self._give_up(PendingRun(run_id, live.clients), error)

    async def drop_taken_over(self, runs: Iterable[LiveRun] | None = None) -> int:
        """Drop those of `runs`, or of all, that have another owner by now, and follow them from afar; how many. Raises StoreError."""
        here, lost = list(self.scheduler.runs.values() if runs is None else runs), 0
        for live, meta in zip(here, await self.store.metas([live.run_id for live in here]), strict=True):
            if isinstance(meta, StoreError):
                raise meta
            if meta is None or meta.token == live.machine.token or await self._is_owned_elsewhere(live, meta) or live.is_gone:
                continue
            self.scheduler.drop(live)
            self.recovery.remember(live)  # what looks like a new owner may be a store that lost the claim
            self.recover([live.run_id], live.clients, hosted=live.hosted)
            lost += 1
        return lost

    async def _is_owned_elsewhere(self, live: LiveRun, meta: RunMeta) -> bool:
        """Whether a run that waits here has another live owner, and need not be taken over; reports its end, too."""
        return live.state.parked is not None and meta.status != "finished" and await self.store.lease_alive(meta.token.owner)

    def left(self, live: LiveRun) -> None:
        """A run has ended or was released: there is room for another one. Clients that follow a released run to its end are notified."""
        self.known.forget(live.run_id)
        if live.state.finished is None:
            for client in live.clients:
                self.subscriptions.put(client, failure_of(live.run_id, shut_down_error()))
        else:
            self._remember(self.ended, live.run_id)
        self.has_left.set()

    def check_later(self, run_id: str) -> None:
        """An admission may have claimed a run that is not driven here."""
        self._remember(self.unconfirmed, run_id)

    def _remember(self, runs: OrderedDict[str, None], run_id: str) -> None:
        runs[run_id] = None
        if len(runs) > self.max_runs:
            runs.popitem(last=False)

    def fetch(self, pending_run: PendingRun) -> None:
        """Claim a pending run, and read its log, when its turn comes."""
        self.spawn(self._recover(pending_run))

    async def _recover(self, pending_run: PendingRun) -> None:
        async with self._room:
            hosted = pending_run.hosted
            try:
                await self._restore(pending_run)
            except FingerprintMismatch as error:
                if pending_run.hosted is not hosted:  # a client has brought it meanwhile
                    self.fetch(pending_run)
                    return
                self.stuck[pending_run.run_id] = str(error)
                self._give_up(pending_run, FingerprintMismatch(f"run {pending_run.run_id}: {error}", run_id=pending_run.run_id))
            except OUTAGES as error:
                _log.warning("run %s waits for its store: %s", pending_run.run_id, error, extra={"run_id": pending_run.run_id})
                await asyncio.sleep(self.timings.foreign_poll_s)
                self.fetch(pending_run)
            except AgentRaftError as error:
                self._give_up(pending_run, error)

    async def _pipeline_for(self, pending_run: PendingRun, admitted: Plan) -> LoadedPipeline:
        """The pipeline that a run resumes with. Raises FingerprintMismatch if its pipeline is unknown here, or cannot read its outputs
        now."""
        hosted = pending_run.hosted
        if hosted is None or hosted.fingerprint != admitted.fingerprint:
            hosted = await self.pipelines.find(admitted)
        if self.known.get(pending_run.run_id) is None:
            await refuse_unreadable(self.logs, pending_run.run_id, hosted.compiled)
        return hosted

    async def _restore(self, pending_run: PendingRun) -> None:
        run_id = pending_run.run_id
        while True:
            meta = await self.logs.meta(run_id)
            if meta.status == "finished":
                await self._tell_finished(pending_run, meta)
                return
            if self.scheduler.is_draining:
                self._give_up(pending_run, shut_down_error())
                return
            admitted = await self.logs.admitted(run_id)
            hosted = await self._pipeline_for(pending_run, plan_of(admitted.plan))
            trace = traced(hosted.plan, run_id, admitted.trace)
            pending_run.rewound = pending_run.rewound or self.recovery.lost(run_id, meta)
            answer = await self.recovery.claim(run_id, meta, trace)
            if answer.kind is AnswerKind.APPENDED:
                break
            if answer.kind is AnswerKind.FOREIGN:
                raise self.logs.refuse_foreign(run_id)
            if answer.kind is AnswerKind.LEASED:
                if pending_run.clients:
                    self.foreign[run_id] = pending_run
                else:  # its owner resumes it, or the coordinator that watches that owner
                    self._forget(pending_run)
                return
            await asyncio.sleep(_PAUSE_S * random.uniform(0.5, 1.5))  # noqa: S311 - jitter
        try:
            state, commands, lost = await self.recovery.restore(run_id, answer)
        except OwnershipLost:
            self.fetch(pending_run)
            return
        pending_run.rewound = pending_run.rewound or lost
        if pending_run.rewound:
            self._park_rewound(pending_run, hosted, state, trace)
        else:
            self.adopt(pending_run, hosted, state, trace, commands)

    def adopt(
        self, pending_run: PendingRun, hosted: LoadedPipeline, state: RunState, trace: RunTrace | None, commands: Iterable[Any] = ()
    ) -> None:
        """A run was claimed and recovered."""
        self.pending.pop(pending_run.run_id, None)
        self.stuck.pop(pending_run.run_id, None)
        live = LiveRun(hosted, state, pending_run.clients, self.store, self.logs.cipher, trace)
        for client in live.listeners:
            self.attached(live, client)
        self.scheduler.adopt(live, commands)

    def _park_rewound(self, pending_run: PendingRun, hosted: LoadedPipeline, state: RunState, trace: RunTrace | None) -> None:
        """The log has lost acknowledged records: park the run, and record why."""
        self.pending.pop(pending_run.run_id, None)
        live = LiveRun(hosted, state, pending_run.clients, self.store, self.logs.cipher, trace)
        for client in live.listeners:
            self.attached(live, client)
        self.known.forget(pending_run.run_id)
        _log.warning(
            "run %s: the store has lost acknowledged records (%s). The run waits until it is resumed",
            pending_run.run_id, pending_run.rewound, extra={"run_id": pending_run.run_id},
        )  # fmt: skip
        self.scheduler.park(live, rewound_record(pending_run.rewound))

    async def _tell_finished(self, pending_run: PendingRun, meta: RunMeta) -> None:
        run_id = pending_run.run_id
        if pending_run.clients:
            if meta.expired:
                message = f"run {run_id!r} has {meta.outcome} and its log has expired; use a new run id to run it again"
                raise RunExpired(message, run_id=run_id, outcome=meta.outcome)
            state = await self.logs.fold(run_id)
            outputs = RunOutputs(state, (None,), self.store, self.logs.cipher, 0)
            last = state.plan.size - 1
            succeeded = state.finished is not None and state.finished.outcome == "succeeded"
            outcome = outcome_of(state, (await outputs.fetch((last,)))[last] if succeeded else None)
            for client, listens in pending_run.clients.items():
                if listens:
                    self.subscriptions.put(client, SubscriptionStarted(run_id, state.index))
                self.subscriptions.put(client, outcome)
        self._forget(pending_run)

    def _give_up(self, pending_run: PendingRun, error: AgentRaftError) -> None:
        for client in pending_run.clients:
            self.subscriptions.put(client, failure_of(pending_run.run_id, error))
        if not pending_run.clients and not self.scheduler.is_draining:
            _log.warning("run %s: cannot resume: %s", pending_run.run_id, error, extra={"run_id": pending_run.run_id})
        self._forget(pending_run)

    def _forget(self, pending_run: PendingRun) -> None:
        self.pending.pop(pending_run.run_id, None)
        self.known.forget(pending_run.run_id)
        self.has_left.set()

    # --- runs of others ------------------------------------------------------------------------------------------------------

    async def watch_foreign(self) -> None:
        """Loop: check whether runs of other owners have ended, or lost their owner."""
        while True:
            await asyncio.sleep(self.timings.foreign_poll_s)
            waiting, self.foreign = self.foreign, {}
            if not waiting:
                continue
            try:
                metas = await self.store.metas(list(waiting))
                owners = {meta.token.owner for meta in metas if isinstance(meta, RunMeta)}
                dead = {owner for owner in owners if not await self.store.lease_alive(owner)}
            except StoreError:
                self.foreign.update(waiting)
                continue
            for pending_run, meta in zip(waiting.values(), metas, strict=True):
                if isinstance(meta, RunMeta) and meta.status == "open" and meta.token.owner not in dead:
                    self.foreign[pending_run.run_id] = pending_run
                else:
                    self.fetch(pending_run)

    def close(self) -> None:
        """Cancel everything in progress, and notify all clients that still wait for a run here."""
        for task in self._tasks:
            task.cancel()
        for left in [*self.pending.values(), *(PendingRun(live.run_id, live.clients) for live in self.scheduler.runs.values())]:
            self._give_up(left, shut_down_error())

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something beside all else, until `close`."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("recovering a run failed", exc_info=task.exception())


class Admissions:
    """Admits and claims new runs for a coordinator, as many as there is room for. `PendingRuns` continues runs that exist."""

    def __init__(self, pending_runs: PendingRuns, owner: Owner) -> None:
        self._owner = owner
        self._pending_runs = pending_runs
        self._scheduler = pending_runs.scheduler
        self._pipelines = pending_runs.pipelines
        self._logs = pending_runs.logs
        self._store = pending_runs.store
        self._subscriptions = pending_runs.subscriptions

    async def submit(self, client: str, submissions: Sequence[RunSubmission]) -> SubmissionReplies:
        """Admit tasks. Returns when each one is stored, refused, or put off because the coordinator is full."""
        session = self._subscriptions.welcome(client)
        answers: dict[int, SubmissionAccepted] = {}
        tasks: list[tuple[int, RunSubmission, LoadedPipeline]] = []
        for at, one in enumerate(submissions):
            hosted = self._pipelines.use(one.definition)
            if self._scheduler.is_draining:
                answers[at] = _refused(one.run_id, shut_down_error())
            elif one.task is None and (hosted is not None or not one.definition or one.run_id in self._scheduler.runs):
                answers[at] = self._pending_runs.attach(one.run_id, client, one.listening, hosted)
            elif hosted is None:
                answers[at] = SubmissionAccepted(one.run_id, False, UNKNOWN_DEFINITION, "register the definition first")
            elif one.run_id in self._scheduler.runs:
                answers[at] = self._attach_task(one, hosted, client)
            else:
                tasks.append((at, one, hosted))
        with_room = await self._with_room(tasks, may_wait=not answers)
        answers |= {at: SubmissionAccepted(one.run_id, False, COORDINATOR_FULL) for at, one, _ in tasks[len(with_room) :]}
        if with_room:
            answers |= await self._admit(client, with_room)
        return SubmissionReplies(session, [answers[at] for at in range(len(submissions))])

    def _attach_task(self, one: RunSubmission, hosted: LoadedPipeline, client: str) -> SubmissionAccepted:
        state = self._scheduler.runs[one.run_id].state
        assert one.task is not None
        if not is_same(one.task, state.task) or hosted.plan.fingerprint != state.plan.fingerprint:
            return _refused(one.run_id, conflict(one.run_id, (state.task, state.plan), one.task, hosted.plan))
        return self._pending_runs.attach(one.run_id, client, one.listening, hosted)

    async def _with_room(
        self, tasks: list[tuple[int, RunSubmission, LoadedPipeline]], may_wait: bool
    ) -> list[tuple[int, RunSubmission, LoadedPipeline]]:
        """The first of these tasks, as many as may come in; waits a while for room for one of them."""
        pending_runs = self._pending_runs
        deadline = asyncio.get_running_loop().time() + pending_runs.timings.room_wait_s
        while True:
            room, count = pending_runs.max_runs - pending_runs.busy, 0
            for _, one, _ in tasks:
                room -= one.run_id not in pending_runs.pending
                if room < 0:
                    break
                count += 1
            left_s = deadline - asyncio.get_running_loop().time()
            if count or not tasks or not may_wait or left_s <= 0:
                return tasks[:count]
            pending_runs.has_left.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await pending_runs.has_left.wait()

    async def _admit(self, client: str, tasks: Sequence[tuple[int, RunSubmission, LoadedPipeline]]) -> dict[int, SubmissionAccepted]:
        """Admit each task in the store: it is new, it already exists under its id, or another task has that id."""
        pending_runs, spans = self._pending_runs, tracing()
        made = [
            PendingAdmission(self._logs, one.run_id, one.task, _plan(one, hosted), pending_runs.owner, one.trace, spans)  # type: ignore[arg-type]
            for _, one, hosted in tasks
        ]
        lapses = self._owner.lapses
        pending_runs.admitting += len(made)
        try:
            stored = await self._store.admit_many([admission.new for admission in made])
        finally:
            pending_runs.admitting -= len(made)
        answers: dict[int, SubmissionAccepted] = {}
        # New runs come first, with no wait between them: while the log of another is read, a recovery could take one and move it on.
        for (at, one, hosted), admission, answer in sorted(zip(tasks, made, stored, strict=True), key=lambda three: _exists(three[2])):
            try:
                await admission.settle(answer)
            except AgentRaftError as error:
                answers[at] = _refused(one.run_id, error)
                if isinstance(answer, OUTAGES):  # it may be written, under a lease that keeps all others from it
                    pending_runs.check_later(one.run_id)
                continue
            answers[at] = SubmissionAccepted(one.run_id, admission.created)
            is_ours = admission.is_claimed and self._owner.lapses == lapses  # else another coordinator may have taken it meanwhile
            if is_ours and one.run_id not in self._scheduler.runs and one.run_id not in pending_runs.pending:
                pending_runs.adopt(PendingRun(one.run_id, {client: one.listening}), hosted, admission.state, admission.trace)
                continue
            if admission.is_claimed:  # a recovery that is under way may have looked for it too early
                pending_runs.check_later(one.run_id)
            pending_runs.attach(one.run_id, client, one.listening, hosted)
        return answers


def _exists(answer: Admission | StoreError) -> bool:
    return isinstance(answer, Admission) and not answer.created


def _plan(one: RunSubmission, hosted: LoadedPipeline) -> Plan:
    return hosted.plan if one.budget is None else hosted.plan.within(one.budget)


def _refused(run_id: str, error: AgentRaftError) -> SubmissionAccepted:
    failure = failure_of(run_id, error)
    return SubmissionAccepted(run_id, False, failure.error, failure.message, failure.fields)
