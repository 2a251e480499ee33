"""Asking the verifier about an output: its request, and the handling of its answer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from agentraft_ray._blocking import in_thread
from agentraft_ray._protocol.messages import VerdictReturned, Verify
from agentraft_ray._protocol.records import is_for_people
from agentraft_ray._protocol.state import RunState
from agentraft_ray._providers.limited_calls import LimitScope, current_limits
from agentraft_ray._providers.permits import Permits
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._runtime.outputs import History, RunOutputs, task_copy
from agentraft_ray._runtime.sanitize import described, misfit_verdict, plain_text
from agentraft_ray._runtime.step_runner import ends_us
from agentraft_ray._tracebacks import brief
from agentraft_ray.errors import OutputMismatch
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Step
from agentraft_ray.taxonomy import (
    APPROVAL_NEEDED,
    APPROVAL_NOT_NEEDED,
    FREE,
    Allowance,
    Cost,
    VerificationResult,
)
from agentraft_ray.verifier._prices import pipeline_prices
from agentraft_ray.verifier.base import Spending, VerifyInput, billed, fault

__all__ = ["RunningVerdict", "judge", "verdict_about", "waits_long"]

_ANSWER_S_MAX = 10.0


async def with_approval(
    verdict: VerificationResult, step: Step, output: Callable[[], Any]
) -> VerificationResult:
    """The verdict with what the step's function says of the output that passed. `output` makes a
    copy for it alone.
    """
    if not verdict.passed or not callable(step.needs_approval):
        return verdict
    return replace(verdict, approval=await _answer(step.needs_approval, output))


async def _answer(needs_approval: Callable[[Any], Any], output: Callable[[], Any]) -> str:
    """If the function fails, a person is asked, with the reason."""
    try:
        async with asyncio.timeout(_ANSWER_S_MAX) as timer:
            answer = await in_thread(needs_approval, output())
        if answer is None:
            return "needs_approval returned None, not True or False"
        return APPROVAL_NEEDED if answer else APPROVAL_NOT_NEEDED
    except Exception as error:  # noqa: BLE001 - the boundary to the user's function
        if timer.expired():
            return f"needs_approval did not answer within {_ANSWER_S_MAX:g} s"
        return plain_text(f"needs_approval raised {brief(error)}")


async def verdict_about(
    compiled: CompiledPipeline,
    step: int,
    request: Callable[[], VerifyInput],
    previous: str,
    checked: Callable[[object], VerificationResult],
    *,
    is_suspect: bool,
    limits: LimitScope | None,
) -> VerificationResult | None:
    """The verdict about the output of `request`, by the pipeline's verifier and by the step's own
    one, through `checked`. What is raised is a fault; only cancellation passes. A fault too where
    HIGH steps need a calibration that there is not, or not any more. Where the step says by a
    function of its outputs which ones a person must approve, the verdict has its answer.

    With `previous`, by another mechanism than that: None if there is none, but a suspect is then
    judged by the same one again.
    """
    verifier, spending = compiled.verifier_of(step), Spending()
    priced, limited = pipeline_prices.set(compiled.prices), current_limits.set(limits)
    try:
        try:
            asked = request()  # in here, because decoding an output is a matter of the user's types
        except OutputMismatch as error:
            if is_suspect:  # it was right when it was committed: another release reads it now
                raise
            return checked(misfit_verdict(error))
        if is_suspect:
            asked = replace(asked, is_suspect=True)
        spending = asked.spending
        lack = compiled.uncalibrated(step, time.time())
        if lack is not None:
            return checked(VerificationResult.fault(lack, verifier=verifier.name))
        result: object = await verifier.second_opinion(asked, previous) if previous else None
        if result is None:
            if previous and not is_suspect:
                return None
            result = await verifier.verify(asked)
    except BaseException as error:
        if ends_us(error):
            raise
        return checked(fault(error, described(error), verifier.name, spending))
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            pipeline_prices.reset(priced)
            current_limits.reset(limited)
    verdict = checked(result)
    verdict = verdict if verdict.cost is not FREE else billed(verdict, spending)
    return (
        verdict
        if is_suspect
        else await with_approval(verdict, asked.step, lambda: request().output)
    )


class RunningVerdict:
    """A verdict in progress, with its clock and its cost, so that a cancelled verdict is charged
    too.

    `call` is its id at the host; it is in the event.
    """

    __slots__ = ("_began", "_billed", "call", "spending")

    def __init__(self, call: Any, allowance: Allowance | None) -> None:
        self.call = call
        self.spending = Spending(allowance)
        self._began = time.perf_counter()
        self._billed: Cost | None = None

    @property
    def seconds(self) -> float:
        """Wall time so far."""
        return time.perf_counter() - self._began

    def bill(self) -> Cost:
        """What it has used, for a verdict that does not come any more, or not in time; nothing when
        asked again.
        """
        if self._billed is not None:
            return FREE
        self._billed = self.spending.so_far() + Cost(0, 0.0, self.seconds)
        return self._billed

    def called_off(self) -> VerdictReturned:
        """The event for a verdict that is no longer awaited: it only carries the bill."""
        return VerdictReturned(
            self.call, VerificationResult.fault("it was cancelled", cost=self.bill())
        )

    def returned(self, result: VerificationResult | None) -> VerdictReturned:
        """Return the event for a verdict. It is free if `bill` has already reported its cost."""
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
    """Return the verdict that `command` requests, or None if it requests a second opinion and no
    other verifier exists.

    What the verifier raises is a fault; only cancellation passes through. Raises StoreError when
    what is to be judged cannot be read.
    """
    previous, payload = command.previous, command.output
    if payload is None:
        record = await outputs.fetch_record(command.position)
        previous, payload = record.certificate.verifier, record.output
    data = (
        payload.data
        if payload.data is not None
        else await outputs.fetch_payload(payload, command.position)
    )
    step = command.step
    parents = outputs.state.plan.parents(step)
    near = outputs.at_hand(parents) or await outputs.fetch(parents)
    calls = await outputs.calls.trace(command.trace) if command.trace else ()

    def request() -> VerifyInput:
        return VerifyInput(
            task=task_copy(outputs.state.task),
            step=hosted.compiled.pipeline.steps[step],
            output=outputs.judged(step, data),
            history=History(outputs, step, near),
            attempt=command.attempt,
            deadline_s=command.timeout_s,
            spending=spending,
            calls=calls,
            output_bytes=len(data),
        )

    limits = hosted.compiled.limit_scope(outputs.state.run_id, permits)
    return await verdict_about(
        hosted.compiled,
        step,
        request,
        previous,
        hosted.checked,
        is_suspect=command.output is None,
        limits=limits,
    )


def waits_long(state: RunState, wait_s: float, limits: Limits) -> bool:
    """Whether a parked run waits for people, or for a verifier for longer than a caller should
    wait.
    """
    if is_for_people(state.parked or ()):
        return wait_s > 0.0  # else a question has its default answer at once
    if not any(wait.kind == "verifier" for wait in state.parked or ()):
        return False
    waited_s = time.time() - state.parked_at
    return wait_s > limits.verifier_wait_s or waited_s > state.plan.policies.outage_timeout_s
