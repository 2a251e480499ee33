"""New runs: a batch of tasks is admitted and claimed in one write."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from agentraft_ray.actors.pending_runs import OUTAGES, PendingRun, PendingRuns, shut_down_error
from agentraft_ray.actors.pipelines import LoadedPipeline
from agentraft_ray.actors.rpc.client_messages import (
    COORDINATOR_FULL,
    UNKNOWN_DEFINITION,
    RunSubmission,
    SubmissionAccepted,
    SubmissionReplies,
    failure_of,
)
from agentraft_ray.checkpoint.base import Admission
from agentraft_ray.errors import AgentRaftError, StoreError
from agentraft_ray.protocol.plan import Plan
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.run_log import PendingAdmission, conflict, is_same

__all__ = ["Admissions"]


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
            room, count = pending_runs.runs_max - pending_runs.busy, 0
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
        pending_runs = self._pending_runs
        made = [
            PendingAdmission(self._logs, one.run_id, one.task, _plan(one, hosted), pending_runs.owner, one.trace)  # type: ignore[arg-type]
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
