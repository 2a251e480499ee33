"""The calling of a verifier, which converts its exceptions and invalid verdicts into faults."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray._util.members import id_of
from agentraft_ray._util.tracebacks import describe_exception
from agentraft_ray._util.verdicts import finding_id, plain_name
from agentraft_ray.taxonomy import (
    FREE,
    Cost,
    ErrorType,
    FaultKind,
    VerdictKind,
    VerificationResult,
    VerifierFault,
    score_of,
)
from agentraft_ray.verifier._base import Verifier, VerifyInput, fault, has_long_output
from agentraft_ray.verifier._spending import with_spent_cost

_MAX_REASON_CHARS = 500
_MIN_RECORDED_S = 0.001

GIVEN = (VerdictKind.PASS, VerdictKind.REJECT)
"""The verdict kinds that decide about the output, unlike faults and abstentions."""


async def ask(
    verifier: Verifier, request: VerifyInput, *, bounded: bool = True
) -> VerificationResult:
    """Call a verifier, and return its verdict with its name, cost and wall time.

    An exception, a timeout or an invalid return value becomes a FAULT. Only cancellation
    propagates. `request.deadline_s` limits the call unless `bounded` is False, which avoids the
    timer for fixed rules.

    If the verdict reports no cost, the cost comes from `request.spending`. Wall time under a
    millisecond is not recorded, so that shared verdict objects need not be copied.

    Args:
        verifier: The verifier to call.
        request: The output and its context.
        bounded: Whether to enforce the deadline and track the call's cost separately.
    """
    started = time.perf_counter()
    if bounded:
        request = replace(request, spending=request.spending.part())
    try:
        verdict = await (
            verifier.verify(request)
            if request.deadline_s is None or not bounded
            else _in_time(verifier, request)
        )
        verdict = _usable(verifier, verdict)
        verdict = with_spent_cost(verdict, request.spending)
    except Exception as problem:  # noqa: BLE001 - a user's verifier may raise anything
        verdict = _exception_fault(verifier, problem, request)
    verdict = attribute_verdict(verdict, verifier)
    seconds = time.perf_counter() - started
    if seconds >= _MIN_RECORDED_S and verdict.cost.seconds == 0.0:
        verdict = replace(verdict, cost=verdict.cost + Cost(0, 0.0, seconds))
    return verdict


def ask_now(verifier: Verifier, request: VerifyInput) -> VerificationResult | None:
    """Call `verify_now` with the error handling of `ask`, but no timer or task.

    Args:
        verifier: The verifier to call.
        request: The output and its context.

    Returns:
        The verdict, or None if the verifier cannot respond immediately.
    """
    if has_long_output(request):
        return None
    try:
        verdict = verifier.verify_now(request)
        if verdict is None:
            return None
        verdict = _usable(verifier, verdict)
    except Exception as problem:  # noqa: BLE001 - a user's verifier may raise anything
        verdict = _exception_fault(verifier, problem, request)
    return attribute_verdict(verdict, verifier)


def attribute_verdict(verdict: VerificationResult, verifier: Verifier) -> VerificationResult:
    """Return a valid verdict of `verifier` with its name, and with the id of its finding."""
    if not verdict.verifier:
        verdict = verdict.by(verifier.name)
    if score := score_of(verdict):  # A later check may keep only some members' verdicts.
        scores = dict(verdict.member_scores) | {id_of(verifier.identity): float(score)}
        verdict = replace(verdict, member_scores=tuple(scores.items()))
    if verdict.passed or verdict.findings:
        return verdict
    verdict = replace(verdict, is_judged=verifier.is_judge or verdict.cost.tokens > 0)
    return replace(verdict, findings=(finding_id(verdict),))


def _exception_fault(
    verifier: Verifier, problem: BaseException, request: VerifyInput
) -> VerificationResult:
    return fault(
        problem,
        f"{plain_name(verifier.name)} raised {describe_exception(problem, _MAX_REASON_CHARS)}",
        verifier.name,
        request.spending,
    )


def with_remaining_time(request: VerifyInput, started: float) -> VerifyInput:
    """Return the request with its deadline reduced by the time since `started`.

    Args:
        request: The original request.
        started: The value of `time.monotonic` when verification began.
    """
    if request.deadline_s is None:
        return request
    return replace(request, deadline_s=max(0.0, request.deadline_s - (time.monotonic() - started)))


class PendingVerdict:
    """A verifier call in its own `task`, for callers that run several and cancel some.

    Args:
        verifier: The verifier to call.
        request: The output and its context.
    """

    def __init__(self, verifier: Verifier, request: VerifyInput) -> None:
        self._part = request.spending.part()
        self._may_pay = verifier.uses_model(request.step.criticality)
        self._started = time.perf_counter()
        self.task = asyncio.create_task(ask(verifier, replace(request, spending=self._part)))

    @property
    def verdict(self) -> VerificationResult | None:
        """The verdict, or None if the call is still running or was cancelled."""
        return self.task.result() if self.task.done() and not self.task.cancelled() else None

    def cost(self) -> Cost:
        """Return the cost of the call, even if it was cancelled.

        The cost of a cancelled model call is unknown unless it was recorded in `spending`.
        """
        if self.verdict is not None:
            return self.verdict.cost
        used = self._part.so_far()
        if used == FREE and self._may_pay:
            used = Cost(0, None, 0.0)
        return used if used == FREE else used + Cost(0, 0.0, time.perf_counter() - self._started)


async def stop(pending: Sequence[PendingVerdict]) -> None:
    """Cancel the verifier calls that are still running, and wait for them to end."""
    tasks = [call.task for call in pending if not call.task.done()]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def flaw_of(verdict: object) -> str | None:
    """Describe why a verifier's return value is invalid, or return None if it is valid."""
    if not isinstance(verdict, VerificationResult):
        return f"{type(verdict).__name__}, not a VerificationResult"
    if verdict.passed != (verdict.kind is VerdictKind.PASS) or (
        verdict.passed and verdict.error_type is not ErrorType.NONE
    ):
        return (
            f"a verdict that contradicts itself: passed={verdict.passed}, kind={verdict.kind}, "
            f"error_type={verdict.error_type}"
        )
    if not 0.0 <= verdict.confidence <= 1.0:
        return f"a confidence of {verdict.confidence}, which is not in [0, 1]"
    if verdict.score is not None and not 0.0 <= verdict.score <= 1.0:
        return f"a score of {verdict.score}, which is not in [0, 1]"
    return None


def _usable(verifier: Verifier, verdict: VerificationResult) -> VerificationResult:
    """Return the verdict if it is valid, or else a fault that describes the problem."""
    flaw = flaw_of(verdict)
    if flaw:
        return VerificationResult.fault(f"{plain_name(verifier.name)} returned {flaw}")
    return verdict


async def _in_time(verifier: Verifier, request: VerifyInput) -> VerificationResult:
    try:
        async with asyncio.timeout(request.deadline_s) as timer:
            return await verifier.verify(request)
    except TimeoutError:
        if not timer.expired():
            raise
        name = plain_name(verifier.name)
        why = f"{name} did not return a verdict within {request.deadline_s:.3g} s"
        return VerificationResult.fault(why, failure=VerifierFault(FaultKind.TIMEOUT, why, name))
