"""Runs a pipeline for an evaluation, with a private store and hooks that inject faults.

A trial is not durable, because it is cheap to repeat. As a fork in the user's store, it would
record imitated effects there, and be mistaken for a real run.
"""

import asyncio
import dataclasses
import logging
import time
from collections.abc import Callable
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.protocol.data.plan import Plan, StepSpec
from agentraft_ray._core.protocol.data.records import ChildCharged, OutputProposed
from agentraft_ray._core.protocol.data.waits import waits_only_for_humans
from agentraft_ray._result import RunResult
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._views import WaitView
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.coordinator._wrap import create_coordinator
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._faults.injection import TrialInterceptor, without_verifiers
from agentraft_ray.evaluation._faults.recording import Recording, read_recording
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Criticality, Pipeline, Step, Task
from agentraft_ray.pipeline._step import ray_options_of
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult
from agentraft_ray.verifier._base import Verifier, VerifyInput

Answer = Callable[[str], str | None]
"""A function that returns a human's answer to a question, or None to leave the run waiting."""

_MAX_RESUMES = 100
_MAX_WAIT_S = 120.0  # The total time that a run may wait for unavailable services.


class NoVerifier(Verifier):
    """A verifier that passes every output."""

    name = "none"
    _PASS = VerificationResult.ok(verifier="none")

    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Return a passing verdict."""
        return self._PASS

    def verify_now(self, request: VerifyInput) -> VerificationResult:
        """Return a passing verdict synchronously."""
        return self._PASS

    def uses_model(self, criticality: Criticality) -> bool:
        """Return False, because this verifier never calls a model."""
        return False


class SandboxRun(NamedTuple):
    """The result and log of a sandboxed run that has finished or is waiting.

    Attributes:
        cut: The number of log records that were copied from the task's fault-free run.
        spent: The cost of the work that was executed rather than replayed.
    """

    result: RunResult
    recording: Recording
    interceptor: TrialInterceptor
    cut: int
    spent: Cost


def check_placement(pipeline: Pipeline) -> None:
    """Raise InvalidConfig if a step needs its own worker, since a trial runs in one process."""
    for step in pipeline.block:
        if step.isolate is not None or ray_options_of(step):
            raise InvalidConfig(
                "the steps of an evaluated pipeline must not set isolate, num_cpus, num_gpus, "
                f"resources or ray_options, got step {step.name!r}. Evaluate a copy of the "
                "pipeline without them."
            )


def _is_outside_trial(_: logging.LogRecord) -> bool:
    """Return False for a log record to suppress, because a trial is expected to cause it."""
    interceptor = current_interceptor.get()
    return not isinstance(interceptor, TrialInterceptor) or not (
        interceptor.is_quiet or interceptor.undeclared or interceptor.config_error
    )


class Sandbox:
    """An executor that gives each run of a pipeline its own store and breakers.

    A simulated reviewer repeats the answers and approvals of the task's fault-free (clean) run.
    Any other wait for a human ends the run.

    Args:
        answer: Answers the questions that the clean run has not answered.
    """

    def __init__(self, compiled: CompiledPipeline, answer: Answer | None = None) -> None:
        self.compiled = dataclasses.replace(compiled, plain=None)
        self._answer = answer
        logging.getLogger("agentraft_ray").addFilter(_is_outside_trial)

    @cached_property
    def _unverified(self) -> CompiledPipeline:
        """A copy of the pipeline that has no verifiers but can resume the original's runs."""
        spec = self.compiled.plan.spec
        bare = without_verifiers(self.compiled.pipeline)
        alone = tuple(
            _with_single_voters(own, step) for own, step in zip(spec.block, bare.block, strict=True)
        )
        return dataclasses.replace(
            self.compiled,
            plan=Plan(replace(spec, block=alone)),
            pipeline=bare,
            verifier=NoVerifier(),
        )

    async def run(self, task: Task, run_id: str, interceptor: TrialInterceptor) -> SandboxRun:
        """Run a task from its beginning."""
        async with self._coordinator(interceptor) as coordinator:
            return await self._finish(coordinator, run_id, task, interceptor, 0, FREE)

    async def resume(self, cut: int, interceptor: TrialInterceptor) -> SandboxRun:
        """Copy the first `cut` log records of the fault-free run, and continue from there."""
        clean = interceptor.clean
        injection = interceptor.injection
        assert clean is not None
        async with self._coordinator(interceptor) as coordinator:
            state = await clean.restore(coordinator.client.logs, cut, coordinator.compiled.plan)
            if injection is not None and injection.data:
                commit = clean.commit(injection.site.step)
                interceptor.skipped_cost = commit.cost.less(commit.certificate.cost or FREE).less(
                    state.step_progress(injection.site.step).booked
                )
                for record in clean.records[cut:]:
                    if isinstance(record, ChildCharged) and record.step == injection.site.step:
                        interceptor.skipped_cost += record.added.cost
            return await self._finish(coordinator, clean.run_id, None, interceptor, cut, state.cost)

    def _coordinator(self, interceptor: TrialInterceptor) -> Coordinator:
        store = InMemoryCheckpointStore(limits=Limits())
        return create_coordinator(
            self.compiled if interceptor.verifies else self._unverified,
            store,
            NoCipher(),
            owns_store=True,
        )

    async def _finish(
        self,
        coordinator: Coordinator,
        run_id: str,
        task: Task | None,
        interceptor: TrialInterceptor,
        cut: int,
        copied: Cost,
    ) -> SandboxRun:
        interceptor.run_id = run_id
        token = current_interceptor.set(interceptor)
        deadline = None
        try:
            await interceptor.prepare_world(cut)
            result = await (
                coordinator.resume(run_id) if task is None else coordinator.run(task, run_id=run_id)
            )
            for _ in range(_MAX_RESUMES):
                if result.status != "waiting" or interceptor.rejoined_at:
                    break
                if not await self._decide(coordinator, run_id, interceptor):
                    deadline = deadline or time.time() + _MAX_WAIT_S
                    if (
                        waits_only_for_humans(result.waits)
                        or result.resume_at is None
                        or result.resume_at > deadline
                    ):
                        break
                    await asyncio.sleep(result.resume_at - time.time())
                result = await coordinator.resume(run_id)
        finally:
            interceptor.pid = None
            current_interceptor.reset(token)
        recording = await read_recording(coordinator.client.logs, run_id, is_simulated=True)
        recording.simulated = interceptor.simulated
        return SandboxRun(
            result,
            recording,
            interceptor,
            cut,
            result.cost.to_cost().less(copied).less(interceptor.replayed),
        )

    async def _decide(
        self, coordinator: Coordinator, run_id: str, interceptor: TrialInterceptor
    ) -> bool:
        """Act as the reviewer for one pending decision. Return False if none can be made."""
        view = await coordinator.client.view(run_id, steps_count=0)
        clean = interceptor.clean
        for wait in (*view.waits, *view.child_waits):
            if wait.about != "question":
                if _is_routine(wait, interceptor):
                    await coordinator.accept(wait.run_id, wait.step, by="evaluation")
                    return True
                continue
            answer = None if clean is None else clean.answers.get(wait.question)
            if answer is None and self._answer is not None:
                answer = self._answer(wait.question)
            if answer is not None and (not wait.options or answer in wait.options):
                await coordinator.answer(wait.run_id, answer, question=wait.id, by="evaluation")
                return True
        return False


def _is_routine(wait: WaitView, interceptor: TrialInterceptor) -> bool:
    """Return True if a request for approval was caused by neither a verifier nor the fault."""
    if wait.cause != "approval":
        return False
    clean = interceptor.clean
    if (
        clean is None
        or not interceptor.verifies
        or wait.about == "running"
        or wait.run_id != clean.run_id
    ):
        return True
    return any(
        isinstance(entry.record, OutputProposed)
        and entry.record.certificate
        and entry.step == wait.step
        for entry in clean.entries
    )


def _with_single_voters(own: StepSpec, bare: Step) -> StepSpec:
    """Return a step's specification with the vote that it has without verifiers."""
    if bare.vote is None:
        return own
    return replace(own, voters=own.voters if bare._has_retries else bare._stages, vote_margin=1)
