"""The "detect" mode of an evaluation, which verifies faulty outputs without running steps."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agentraft_ray import _patches
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.engine.judging import verify_output
from agentraft_ray._core.log.outputs import History, PastType
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.worker.output_keys import agree
from agentraft_ray._providers.limited_calls import LimitScope, current_limits
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.evaluation._faults.injection import Injection
from agentraft_ray.evaluation._faults.recording import Recording
from agentraft_ray.evaluation._faults.sandbox import SandboxRun
from agentraft_ray.evaluation._faults.scoring import MAX_REASON_CHARS, Stability
from agentraft_ray.evaluation._faults.trials import Catch, TrialRun
from agentraft_ray.taxonomy import FREE, Cost, CostView, VerdictKind, VerificationResult
from agentraft_ray.verifier._base import VerifyInput


class Detector:
    """A helper that verifies outputs against a recorded run's task, earlier outputs and calls."""

    def __init__(self, compiled: CompiledPipeline, clean: Recording) -> None:
        self.plan = compiled.plan
        self._compiled = compiled
        self._clean = clean
        self._hosted = HostedPipeline(compiled)

    def value(self, step: int) -> Any:
        """Return the decoded output that a step committed in the fault-free run."""
        return self.decode(step, self._clean.output(step))

    def decode(self, step: int, data: bytes) -> Any:
        """Decode an output using the step's declared type."""
        with self._clean.reading_folders():
            return PastType(self._compiled.output_types[step % self.plan.width]).decode(data)

    async def output(self, injection: Injection) -> tuple[TrialRun, Cost]:
        """Return whether the verifiers detect a changed output, and the cost of their verdict."""
        if injection.site.kind == "step_output" and await self._is_outvoted(injection):
            return TrialRun(outcome="detected", caught=Catch("vote", injection.step)), FREE
        began = time.perf_counter()
        verdict = await self._verdict(injection.site.step, injection.data)
        spent = replace(verdict.cost.view(), seconds=time.perf_counter() - began)
        return outcome_of(verdict, injection.step, spent), verdict.cost

    async def _is_outvoted(self, injection: Injection) -> bool:
        """Return True if a changed output needs the agreement of voters who had another answer."""
        step = injection.site.step
        clean = self._clean
        tally = clean.commit(step).certificate.tally
        if self.plan.step(step).stage(tally.stage if tally else 0).margin < 2:
            return False
        function = self._compiled.functions[step % self.plan.width]
        task = clean.task(self._compiled)
        return not await agree(function, task, injection.data, clean.output(step))

    def guard(self, run: SandboxRun, stability: Stability) -> TrialRun:
        """Return whether a guard detected the faulty arguments that were injected into a run."""
        verdicts = run.interceptor.verdicts
        spent = run.spent.view()
        if verdicts is None:
            return TrialRun(
                outcome="inconclusive",
                detail="The replay did not reach the guard without a new call.",
                spent=spent,
            )
        found = guard_objections(run)
        if catch := next(
            (
                detection
                for detection in found
                if not stability.doubt_about(detection.step, detection.by)
            ),
            None,
        ):
            return TrialRun(outcome="detected", caught=catch, spent=spent)
        if found:
            return TrialRun(
                outcome="inconclusive",
                detail=stability.doubt_about(found[0].step, found[0].by),
                spent=spent,
            )
        if all(verdict.passed for verdict in verdicts):
            return TrialRun(outcome="missed", spent=spent)
        return TrialRun(
            outcome="inconclusive", detail="A rule of the guard was unavailable.", spent=spent
        )

    async def recheck(self) -> tuple[list[Catch], Cost]:
        """Verify a stored run's outputs again, for the steps whose verifiers have changed.

        Return the verdicts that did not pass, and the total cost.
        """
        alarms = []
        cost = FREE
        for step in self._clean.reverified:
            verdict = await self._verdict(step, self._clean.output(step))
            alarms += [] if verdict.passed else [_catch(verdict, self.plan.name(step))]
            cost += verdict.cost
        return alarms, cost

    async def _verdict(self, step: int, data: bytes) -> VerificationResult:
        compiled = self._compiled
        clean = self._clean
        timeout_s = self._compiled.plan.policies.verifier_timeout_s

        def request() -> VerifyInput:
            with clean.reading_folders():
                output = compiled.output_types[step % self.plan.width].decode(data, is_new=True)
            task = clean.task(self._compiled)
            attempt = clean.commit(step).certificate.attempt
            return VerifyInput(
                task,
                compiled.pipeline.steps[step],
                output,
                History(self, step, {}),
                attempt,
                timeout_s,
                calls=clean.trace(step),
            )

        return await verdict_on(compiled, step, request, self._hosted)


async def verdict_on(
    compiled: CompiledPipeline,
    step: int,
    request: Callable[[], VerifyInput],
    hosted: HostedPipeline,
) -> VerificationResult:
    """Return the verdict of a step's verifier outside a run, within the row's rate limits."""
    _patches.install()  # The rate limits count the HTTP requests of a verifier.
    row = current_limits.get()
    timeout_s = compiled.plan.policies.verifier_timeout_s
    limits = None if row is None else LimitScope(compiled.rate_limits, row.permits, row.is_batch)
    try:
        async with asyncio.timeout(timeout_s):
            verdict = await verify_output(
                compiled,
                step,
                request,
                "",
                hosted.validate_verdict,
                limits=limits,
            )
    except TimeoutError:
        return VerificationResult.fault(
            f"there was no verdict within {timeout_s:g} s",
            verifier=compiled.verifier_of(step).name,
        )
    assert verdict is not None
    return verdict


def outcome_of(verdict: VerificationResult, step: str, spent: CostView) -> TrialRun:
    """Return the outcome for a verdict on a wrong output."""
    if verdict.passed:
        return TrialRun(outcome="missed", spent=spent)
    catch = _catch(verdict, step)
    if verdict.kind is VerdictKind.FAULT:
        detail = f"The verifier {catch.by} failed: {catch.reason}"
        return TrialRun(outcome="inconclusive", detail=detail, spent=spent)
    return TrialRun(outcome="detected", caught=catch, spent=spent)


def guard_objections(run: SandboxRun) -> list[Catch]:
    """Return the guard rules that blocked, or abstained on, the call at which a run stopped."""
    injection = run.interceptor.injection
    assert injection is not None
    objecting = (
        verdict
        for verdict in run.interceptor.verdicts or ()
        if verdict.blocks or verdict.outcome == "abstain"
    )
    return [
        Catch(objection.rule, injection.step, objection.hint[:MAX_REASON_CHARS])
        for objection in objecting
    ]


def _catch(verdict: VerificationResult, step: str) -> Catch:
    return Catch(
        plain_name(verdict.verifier),
        step,
        abbreviate(verdict.reasoning or verdict.hint or "", MAX_REASON_CHARS),
    )
