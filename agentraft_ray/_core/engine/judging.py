"""Calling a verifier on a step's output, and processing its verdict."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.log.outputs import History, RunOutputs
from agentraft_ray._core.log.sanitize import describe_for_log, plain_text, type_mismatch_verdict
from agentraft_ray._core.protocol.data.messages import Members, VerdictReturned, Verify
from agentraft_ray._core.protocol.data.waits import waits_only_for_humans
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._providers.hooks.exchange import current_meter
from agentraft_ray._providers.limited_calls import LimitScope, current_limits
from agentraft_ray._providers.permits import Permits
from agentraft_ray._providers.prices import pipeline_prices
from agentraft_ray._util.blocking import in_thread, is_cancellation_or_exit
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._util.verdicts import merge_verdicts
from agentraft_ray._util.waves import next_stage
from agentraft_ray.errors import FileUnavailable, OutputMismatch
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import ErrorBound, Step
from agentraft_ray.taxonomy import (
    APPROVAL_NEEDED,
    APPROVAL_NOT_NEEDED,
    FREE,
    Allowance,
    Cost,
    VerdictKind,
    VerificationResult,
)
from agentraft_ray.verifier._base import Verifier, VerifyInput, fault
from agentraft_ray.verifier._calling import attribute_verdict
from agentraft_ray.verifier._combined import checks_of, members_with
from agentraft_ray.verifier._folder_changes import verified_folder, with_rejected_diff
from agentraft_ray.verifier._spending import RequestPermit, Spending, with_spent_cost
from agentraft_ray.verifier.composite import ask_all

_APPROVAL_TIMEOUT_S = 10.0


async def with_approval(
    verdict: VerificationResult, step: Step, output: Callable[[], Any]
) -> VerificationResult:
    """Add the result of the step's `needs_approval` function or threshold to a passing verdict.

    `output` is a callable that returns a private copy of the output for `needs_approval`.
    """
    if verdict.passed and isinstance(step.calibration, ErrorBound):
        objection = step.calibration.objection(verdict)
        otherwise = "" if step.needs_approval else APPROVAL_NOT_NEEDED
        return replace(verdict, approval=objection or otherwise)
    if not verdict.passed or not callable(step.needs_approval):
        return verdict
    return replace(verdict, approval=await _call_needs_approval(step.needs_approval, output))


async def _call_needs_approval(
    needs_approval: Callable[[Any], Any], output: Callable[[], Any]
) -> str:
    """Call `needs_approval`. If it raises, require approval and return the error as the reason."""
    try:
        async with asyncio.timeout(_APPROVAL_TIMEOUT_S) as timer:
            answer = await in_thread(needs_approval, output())
        if answer is None:
            return "needs_approval must return True or False, got None"
        return APPROVAL_NEEDED if answer else APPROVAL_NOT_NEEDED
    except Exception as error:  # noqa: BLE001 - user code may raise anything
        if timer.expired():
            return f"needs_approval did not return within {_APPROVAL_TIMEOUT_S:g} s"
        return plain_text(f"needs_approval raised {brief(error)}")


async def verify_output(
    compiled: CompiledPipeline,
    step: int,
    request: Callable[[], VerifyInput],
    previous: str,
    validate: Callable[[object], VerificationResult],
    *,
    limits: LimitScope | None,
    only: Members | None = None,
    standing: tuple[str, ...] | None = None,
) -> VerificationResult | None:
    """Verify an output with the pipeline's and the step's verifiers, and apply `validate`.

    Any exception other than a cancellation becomes a fault. The verdict includes the result of
    the step's `needs_approval` function.

    If `previous` names a verifier, the verdict must come from a different verifier. If there is no
    other verifier, return None. With `only`, return the findings of these members, or None.
    For a stored output, `standing` has the ids of the members that do not run.
    """
    verifier = compiled.verifier_of(step)
    spending = Spending()
    if standing is not None:
        verifier = compiled.new_verifier_of(step, standing)
    priced = pipeline_prices.set(compiled.prices)
    limited = current_limits.set(limits)
    metered = current_meter.set(None)  # A child run inherits the context of its parent's step.
    try:
        try:
            verify_input = request()  # Decoding the output runs the user's types, which may raise.
        except OutputMismatch as error:
            return validate(type_mismatch_verdict(error))
        spending = verify_input.spending
        await next_stage()
        result: object
        if only is not None:
            found = await _collect_findings(verifier, only, verify_input)
            return found and validate(found)
        if not previous:
            result = await verifier.verify(verify_input)
        elif (result := await verifier.second_opinion(verify_input, previous)) is None:
            return None
    except BaseException as error:
        if is_cancellation_or_exit(error):
            raise
        verdict = validate(fault(error, describe_for_log(error), verifier.name, spending))
        return attribute_verdict(verdict, verifier)
    finally:
        # An abandoned coroutine is closed in another context, where the reset fails.
        with suppress(ValueError):
            pipeline_prices.reset(priced)
            current_limits.reset(limited)
            current_meter.reset(metered)
    await next_stage()
    verdict = validate(result)
    verdict = verdict if verdict.cost is not FREE else with_spent_cost(verdict, spending)
    verdict = attribute_verdict(verdict, verifier)
    if verdict.kind is VerdictKind.REJECT and (folder := verified_folder(verify_input)) is not None:
        # The retry starts without the rejected changes, so its hint shows them.
        with suppress(FileUnavailable):
            rejected = replace(verify_input, output=folder)
            verdict = await in_thread(with_rejected_diff, verdict, rejected)
    return await with_approval(verdict, verify_input.step, lambda: request().output)


async def _collect_findings(
    verifier: Verifier, only: Members, request: VerifyInput
) -> VerificationResult | None:
    members = (
        checks_of(verifier, request.step.criticality)
        if only == "checks"
        else members_with(only, verifier)
    )
    verdicts = await ask_all(list(members), request, is_concurrent=True)
    return merge_verdicts(list(verdicts.values())) if verdicts else None


class RunningVerdict:
    """A verification in progress, which tracks its time and cost in case it is cancelled.

    `call` is the host's id for the verification, and is included in the resulting event.
    """

    __slots__ = ("_began", "_billed", "call", "spending")

    def __init__(
        self, call: Any, allowance: Allowance | None, permit: RequestPermit | None
    ) -> None:
        self.call = call
        self.spending = Spending(allowance, request_permit=None if allowance is None else permit)
        self._began = time.perf_counter()
        self._billed: Cost | None = None

    @property
    def seconds(self) -> float:
        """The wall time so far, in seconds."""
        return time.perf_counter() - self._began

    def bill(self) -> Cost:
        """Return the cost so far of an abandoned verification. Later calls return no cost."""
        if self._billed is not None:
            return FREE
        self._billed = self.spending.so_far() + Cost(0, 0.0, self.seconds)
        return self._billed

    def cancelled_event(self) -> VerdictReturned:
        """Return an event that reports only the cost of a cancelled verification."""
        return VerdictReturned(
            self.call, VerificationResult.fault("the verification was cancelled", cost=self.bill())
        )

    def verdict_event(self, result: VerificationResult | None) -> VerdictReturned:
        """Return the event for a verdict, without the cost if `bill` has already reported it."""
        if self._billed is None:
            return VerdictReturned(self.call, result, self.seconds)
        return VerdictReturned(self.call, None if result is None else replace(result, cost=FREE))


async def judge(
    hosted: HostedPipeline,
    outputs: RunOutputs,
    command: Verify,
    spending: Spending,
    permits: Permits,
) -> VerificationResult | None:
    """Return the verdict that `command` requests.

    Return None if it requests a second opinion and no other verifier exists. Any exception from the
    verifier other than a cancellation becomes a fault.

    Raises:
        StoreError: The output or its inputs cannot be read.
    """
    data = await outputs.fetch_payload(command.output)
    step = command.step
    parents = outputs.state.plan.parents(step)
    near = outputs.cached_outputs(parents) or await outputs.fetch(parents)
    calls = await outputs.calls.trace(command.trace) if command.trace else ()

    def request() -> VerifyInput:
        return VerifyInput(
            task=outputs.task(hosted.compiled),
            step=hosted.compiled.pipeline.steps[step],
            output=outputs.decode_for_verifier(step, data),
            history=History(outputs, step, near),
            attempt=command.attempt,
            deadline_s=command.timeout_s,
            spending=spending,
            calls=calls,
            output_bytes=len(data),
        )

    limits = hosted.compiled.limit_scope(permits, is_batch=command.is_batch)
    return await verify_output(
        hosted.compiled,
        step,
        request,
        command.previous,
        hosted.validate_verdict,
        limits=limits,
        only=command.only,
        standing=command.standing if command.is_stored else None,
    )


def waits_long(state: RunState, wait_s: float, limits: Limits) -> bool:
    """Return True if a run is waiting for a human, or has a long wait for a verifier."""
    if waits_only_for_humans(state.parked or ()):
        return wait_s > 0.0  # Otherwise a question gets its default answer immediately.
    if not any(wait.kind == "verifier" for wait in state.parked or ()):
        return False
    waited_s = time.time() - state.parked_at
    return wait_s > limits._verifier_wait_s or waited_s > state.plan.policies.outage_timeout_s
