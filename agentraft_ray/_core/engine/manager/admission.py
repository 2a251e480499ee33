"""Admission of submitted runs."""

import asyncio
import contextlib
from collections.abc import Sequence

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.managed_run import ManagedRun, RunRequest
from agentraft_ray._core.engine.manager.followers import RunFollowers
from agentraft_ray._core.engine.manager.parking import RunParker
from agentraft_ray._core.engine.manager.run_registry import RunRegistry
from agentraft_ray._core.engine.manager.starting import RunStarter
from agentraft_ray._core.engine.manager.tasks import OUTAGES
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import (
    AcknowledgedLogs,
    PendingSubmission,
    RunLogs,
    find_conflict,
)
from agentraft_ray.checkpoint._run_store import Admission
from agentraft_ray.errors import AgentRaftError, StoreError, StoreUnavailable
from agentraft_ray.telemetry._tracing import tracing


class AtCapacity(StoreUnavailable):
    """The error for a submission that was rejected because the manager holds `max_runs` runs."""


class RunAdmitter[P: HostedPipeline]:
    """The handler of submissions, which creates new runs and attaches callers to existing runs."""

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        scheduler: Scheduler[ManagedRun[P]],
        known: AcknowledgedLogs,
        registry: RunRegistry[P],
        parker: RunParker[P],
        starter: RunStarter[P],
        followers: RunFollowers[P],
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._scheduler = scheduler
        self._known = known
        self._registry = registry
        self._parker = parker
        self._starter = starter
        self._followers = followers

    async def submit(self, submissions: Sequence[RunRequest[P]]) -> list[bool | AgentRaftError]:
        """Start or continue runs. New runs are created and claimed in one durable write.

        Returns:
            For each submission, whether it created its run, or the error that rejected it, such as
            RunIdConflict or `AtCapacity`.
        """
        answers: dict[int, bool | AgentRaftError] = {}
        new: list[tuple[int, RunRequest[P]]] = []
        for at, request in enumerate(submissions):
            if self._registry.persistent and self._scheduler.is_draining:
                answers[at] = self._registry.closed_error(request.run_id)
            elif request.task is None or request.run_id in self._registry.active:
                answers[at] = self._conflict(request) or self._followers.attach(request)
            else:
                new.append((at, request))
        count = (
            len(new)
            if self._registry.max_runs is None
            else await self._registry.wait_for_capacity(
                [run_request for _, run_request in new], may_wait=not answers
            )
        )
        for at, _ in new[count:]:
            answers[at] = AtCapacity(
                f"the coordinator is at its limit of {self._registry.max_runs:,} runs in progress. "
                "Submit again when some of them have ended.",
                url="",
            )
        if count:
            answers |= await self._admit(new[:count])
        return [answers[at] for at in range(len(submissions))]

    def _conflict(self, request: RunRequest[P]) -> AgentRaftError | None:
        if request.task is None or request.hosted is None:
            return None
        state = self._registry.active[request.run_id].state
        return find_conflict(state, request.task, request.hosted.plan)

    async def _admit(
        self, new: Sequence[tuple[int, RunRequest[P]]]
    ) -> dict[int, bool | AgentRaftError]:
        admissions = [self._admission(run_request) for _, run_request in new]
        lapses = self._owner.lapses
        stored = await self._write_admissions([request for _, request in new], admissions)
        answers: dict[int, bool | AgentRaftError] = {}
        # Start the newly created runs first, without awaiting in between. Otherwise a recovery
        # could advance one of them while the log of another run is being read.
        for (at, request), admission, answer in sorted(
            zip(new, admissions, stored, strict=True), key=lambda entry: _exists(entry[2])
        ):
            is_missed = request.run_id in self._registry.missed
            self._registry.missed.discard(request.run_id)
            try:
                await admission.settle(answer)
            except AgentRaftError as error:
                answers[at] = error
                # The run may have been created anyway, under a lease that excludes other owners.
                if isinstance(answer, OUTAGES):
                    self._registry.note(self._registry.unconfirmed, request.run_id, None)
                continue
            answers[at] = admission.created
            # If the lease has lapsed, another owner may have claimed the run.
            is_ours = admission.is_claimed and self._owner.lapses == lapses
            if (
                is_ours
                and request.run_id not in self._registry.active
                and request.run_id not in self._registry.pending
                and request.run_id not in self._registry.unloaded
            ):
                self._starter.start_new(request, admission, is_missed=is_missed)
                continue
            # A recovery in progress may have looked for the run before it was created.
            if admission.is_claimed:
                self._registry.note(self._registry.unconfirmed, request.run_id, None)
            self._followers.attach(request)
        return answers

    def _admission(self, request: RunRequest[P]) -> PendingSubmission:
        assert request.task is not None
        assert request.hosted is not None
        plan = (
            request.hosted.plan
            if request.budget is None
            else request.hosted.plan.within(request.budget)
        )
        # A known run is restored, which detects a lost log.
        is_known = request.run_id in self._registry.unloaded or self._known.get(request.run_id)
        owner = "" if is_known else self._owner.id
        code = request.hosted.owner_code(request.run_id)
        return PendingSubmission(
            self._logs, request.run_id, request.task, plan, owner, request.trace, tracing(), code
        )

    async def _write_admissions(
        self, requests: Sequence[RunRequest[P]], admissions: Sequence[PendingSubmission]
    ) -> list[Admission | StoreError]:
        admitting = self._registry.admitting
        new_runs = [admission.new for admission in admissions]
        for new in new_runs:
            admitting[new.run_id] = admitting.get(new.run_id, 0) + 1
        try:
            return await self._logs.admit_many(admissions)
        except asyncio.CancelledError:
            if not self._registry.persistent:
                with contextlib.suppress(AgentRaftError, TimeoutError):
                    async with asyncio.timeout(self._scheduler.drain_s):
                        for request, admission in zip(requests, admissions, strict=True):
                            suspends = any(
                                follower.suspends_run for follower in request.followers()
                            )
                            await self._parker.park_unconfirmed(
                                admission.state, admission.task, suspends=suspends
                            )
            raise
        finally:
            for new in new_runs:
                if left := admitting.pop(new.run_id) - 1:
                    admitting[new.run_id] = left


def _exists(answer: Admission | StoreError) -> bool:
    return isinstance(answer, Admission) and not answer.created
