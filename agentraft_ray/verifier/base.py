"""The verifier port: `Verifier`, its request and the cost of a verdict. `ask` calls a verifier and
turns its exceptions into faults.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import logging
import time
import unicodedata
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Generic, Protocol, Self, TypeVar, overload

from agentraft_ray._blocking import in_thread, user_threads
from agentraft_ray._outages import outage_of
from agentraft_ray._tracebacks import described, text_of
from agentraft_ray.errors import BudgetExhausted
from agentraft_ray.limits import FreshCalibration, Limits
from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.taxonomy import (
    FREE,
    Allowance,
    Cost,
    ErrorType,
    FaultKind,
    VerdictKind,
    VerificationResult,
    VerifierFault,
)
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._content import fields_of

if TYPE_CHECKING:
    from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = [
    "GIVEN",
    "CalibrationSummary",
    "PendingVerdict",
    "Spending",
    "VerificationResult",
    "Verifier",
    "VerifyInput",
    "answer_of",
    "ask",
    "ask_now",
    "billed",
    "fault",
    "flaw_of",
    "is_empty",
    "is_long",
    "listed",
    "nonblocking",
    "read_in_time",
    "rest_of",
    "settable",
    "stop",
]

V = TypeVar("V", bound="Verifier")
_Verdict = Coroutine[Any, Any, VerificationResult]

_log = logging.getLogger("agentraft_ray")
_UNPRICED = (
    "A call with an unknown price exhausts any budget in dollars. Set the model's price with "
    "wrap(prices={'model': Price(...)}), install agentraft-ray[prices] for list prices, or "
    "reserve an amount per attempt with Budget(reserve=Cost(usd=...))"
)


class PaidCall:
    """A call in flight. Set `cost` when it has answered; else its cost is unknown, but at most
    `most` tokens.
    """

    __slots__ = ("cost", "most")

    def __init__(self, most: Cost) -> None:
        self.most = most
        self.cost: Cost | None = None

    def so_far(self) -> Cost:
        """What it has cost, as far as that is known."""
        return self.cost if self.cost is not None else Cost(self.most.tokens, None, 0.0)


class Spending:
    """One tally for all who work on a verdict: members of a panel, windows of a long output.

    A call that would exceed the `allowance` does not start. Verifiers that pay for their calls do
    so within `call`; those that ask others give each a `part`, so that they know what one of them
    had used when they cancel it.
    """

    __slots__ = ("_allowance", "_charged", "_open", "_spent", "_whole")

    def __init__(
        self, allowance: Allowance | None = None, *, whole: Spending | None = None
    ) -> None:
        self._allowance = allowance
        self._whole = whole
        self._spent = FREE
        self._charged = FREE  # as `_spent`, but unknown costs count with their maximum
        self._open: dict[PaidCall, None] | None = None

    def part(self) -> Spending:
        """A separate tally within this one."""
        return Spending(whole=self)

    def so_far(self) -> Cost:
        """What has been used; calls that have no answer yet count with the tokens that they may
        take, at an unknown price.
        """
        return sum((call.so_far() for call in self._open or ()), self._spent)

    @contextmanager
    def call(self, most: Cost) -> Iterator[PaidCall]:
        """Pay for one call, which costs `most` at the most (``usd=None``: the price is unknown).

        Raises BudgetExhausted, before anything was spent, when the run's budget does not allow it.
        """
        self._check(most)
        call = PaidCall(most)
        tallies = [self, *self._wholes()]
        for tally in tallies:
            if tally._open is None:
                tally._open = {}
            tally._open[call] = None
        try:
            yield call
        finally:
            for tally in tallies:
                tally._close(call)

    def _close(self, call: PaidCall) -> None:
        assert self._open is not None
        del self._open[call]
        self._spent = self._spent + call.so_far()
        self._charged = self._charged + (call.cost or call.most)

    def _check(self, most: Cost) -> None:
        for tally in (self, *self._wholes()):
            if tally._allowance is not None:
                under_way = sum(
                    (call.cost or call.most for call in tally._open or ()), tally._charged
                )
                total = under_way + most
                resource = tally._allowance.short_of(total)
                if resource:
                    left = getattr(tally._allowance, resource)
                    message = (
                        f"the run's budget leaves {left:g} {resource} for this verdict, which its "
                        "next call may exceed"
                    )
                    is_unpriced = (
                        resource == "usd" and total.usd is None and not tally._allowance.unpriced
                    )
                    advice = (
                        f". {_UNPRICED}" if is_unpriced else "; fork the run with a larger budget"
                    )
                    raise BudgetExhausted(message + advice, resource=resource, limit=left)

    def _wholes(self) -> Iterator[Spending]:
        whole = self._whole
        while whole is not None:
            yield whole
            whole = whole._whole


def fault(
    problem: BaseException, said: str, verifier: str, spending: Spending
) -> VerificationResult:
    """The verdict where `verifier` has raised `problem`, in words `said`; with what it had used.
    The traceback goes to the log.
    """
    resource = (
        str(problem.fields.get("resource", "")) if isinstance(problem, BudgetExhausted) else ""
    )
    if not resource:
        _log.warning("the verifier %s raised an exception\n%s", verifier, text_of(problem))
    away = None if resource else outage_of(problem)
    failure = None if away is None else VerifierFault(away.kind, said, verifier, away.retry_after_s)
    return VerificationResult.fault(
        said, verifier=verifier, cost=spending.so_far(), short_of=resource, failure=failure
    )


def billed(verdict: VerificationResult, spending: Spending) -> VerificationResult:
    """The verdict with its cost, which is what was paid within `spending` where the verifier does
    not say.
    """
    if verdict.cost == FREE and spending.so_far() != FREE:
        return replace(verdict, cost=spending.so_far())
    return verdict


_LISTED_STEPS_MAX = 1_000
_LONG_CHARS = 20_000  # rules read so much in milliseconds
_LONG_BYTES = 32 * 1024  # about as much, encoded with the names of its classes and fields
# Of the time that a verdict may take: an abstention must come before the caller's time-out.
_READS_FOR = 0.9
_DEADLINE_S = Limits().verifier_timeout_s

T_co = TypeVar("T_co", covariant=True)


class CalibrationSummary(Protocol):
    """What was measured of a verifier, as far as it decides whether that one may judge; a
    `Calibration` is one.
    """

    @property
    def verifier(self) -> str:
        """The name of the verifier."""

    def flaw(self, wanted: FreshCalibration, step: str, now: float) -> str | None:
        """Return the requirement that the calibration of `step` misses at `now` (seconds since the
        epoch), or None.
        """


@dataclass(frozen=True)
class VerifyInput:
    """Everything that one verdict may depend on.

    `output` is the decoded output of the step (an isolated copy). `history` holds
    ``(step name, output)`` of the committed ancestors, in pipeline order: a list, or a sequence
    that loads lazily after more than 1,000 steps and where memory does not hold all of them.
    `deadline_s` is how long the verdict may take, in seconds. What it may cost, and what it has
    cost so far, is in `spending`; the verdict does not depend on either. `is_suspect`: the output
    is committed, and is judged again because a later step was blamed on it. `calls` is the trace of
    the step: its model calls, tool calls, effects, questions and child runs, in order. If `output`
    is the result of a single call (``ctx.call(verify=)``), `arguments` holds that call's arguments
    by parameter name, and `calls` holds the calls that finished before it. `output_bytes` is the
    size of the encoded output, if it is known. It only decides whether rules run in a thread.
    """

    task: Task
    step: Step
    output: Any
    history: Sequence[tuple[str, Any]] = field(default_factory=list)
    attempt: int = 0
    deadline_s: float | None = None
    spending: Spending = field(default_factory=Spending, repr=False, compare=False)
    is_suspect: bool = False
    calls: Sequence[TracedCall] = ()
    arguments: Mapping[str, Any] = field(default_factory=dict)
    output_bytes: int | None = field(default=None, repr=False, compare=False)

    @property
    def says_nothing(self) -> bool:
        """Whether the output is empty (None, blank text, an empty list), and the step does not say
        that it may be.
        """
        return is_empty(self.output) and not self.step.may_be_empty


class settable(Generic[T_co]):  # noqa: N801 - used as `property` is
    """A property that a subclass may replace by a plain attribute, and an instance by
    ``self.name = ...``.
    """

    def __init__(self, read: Callable[[Any], T_co]) -> None:
        self._read = read
        self.__doc__ = read.__doc__

    @overload
    def __get__(self, one: None, owner: type) -> Self: ...
    @overload
    def __get__(self, one: object, owner: type) -> T_co: ...
    def __get__(self, one: object | None, owner: type) -> Any:
        # A dataclass with a field of this name must not take it for the field's default.
        if one is None:
            raise AttributeError(f"{owner.__name__} has this attribute only on instances")
        return self._read(one)


class _Listed(VerifyInput):
    """A request whose history is a real list, made at its first use. It remains a sequence where
    that would take long.
    """

    @property
    def history(self) -> Sequence[tuple[str, Any]]:
        found: Sequence[tuple[str, Any]] = self.__dict__["history"]
        if (
            not isinstance(found, list)
            and len(found) <= _LISTED_STEPS_MAX
            and not getattr(found, "keeps_loop_waiting", False)
        ):
            found = self.__dict__["history"] = list(found)
        return found

    @history.setter
    def history(self, history: Sequence[tuple[str, Any]]) -> None:
        self.__dict__["history"] = history


_Listed.__name__ = VerifyInput.__name__  # errors of users' code name the class


def listed(request: VerifyInput) -> VerifyInput:
    """The request for code of users, who may give its history to `json.dumps` or add a list to it."""
    if isinstance(request.__dict__["history"], list):
        return request
    made = object.__new__(_Listed)
    made.__dict__.update(request.__dict__)
    return made


def _adapted(verify: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a `verify` method so that it receives the history as a list, and runs in a thread if it
    is not async.
    """
    is_async = inspect.iscoroutinefunction(verify)

    @functools.wraps(verify)
    async def call(self: Any, request: VerifyInput) -> Any:
        if is_async:
            return await verify(self, listed(request))
        answer = await user_threads.run(verify, self, listed(request))
        return await answer if inspect.isawaitable(answer) else answer

    return call


def nonblocking(
    verify: Callable[[V, VerifyInput], _Verdict],
) -> Callable[[V, VerifyInput], _Verdict]:
    """Decorate an async `verify` method that must not stall the event loop, whatever the size of
    the run.

    The method receives the history as a lazy sequence instead of a list. If the verifier uses no
    model, a long output is verified in a thread, and the verifier abstains if that takes too long.
    """

    @functools.wraps(verify)
    async def call(self: V, request: VerifyInput) -> VerificationResult:
        if (
            _home.get() is not None
            or not _has_long_output(request)
            or self.uses_model(request.step.criticality)
        ):
            return await verify(self, request)
        context = contextvars.copy_context()
        context.run(_home.set, asyncio.get_running_loop())
        return await read_in_time(
            self, request, lambda: context.run(asyncio.run, verify(self, request))
        )  # type: ignore[no-any-return]

    vars(call)["is_nonblocking"] = True
    return call


async def read_in_time(verifier: Verifier, request: VerifyInput, read: Callable[[], Any]) -> Any:
    """What `read` returns, called in a thread; an abstention of `verifier` where it takes nearly as
    long as the verdict may take.
    """
    deadline_s = _READS_FOR * (_DEADLINE_S if request.deadline_s is None else request.deadline_s)
    try:
        async with asyncio.timeout(deadline_s) as timer:
            return await in_thread(read)
    except TimeoutError:
        if not timer.expired():
            raise
        return VerificationResult.abstain(
            f"the output is too long to be read within {deadline_s:.3g} s", verifier=verifier.name
        )


def is_empty(output: Any) -> bool:
    """Whether there is nothing in `output`: None, blank text or bytes, an empty container. Numbers
    and booleans say something.
    """
    if isinstance(output, str):
        return not output[:1].isalnum() and _is_blank(output)
    if isinstance(output, (bytes, bytearray)):
        return not output.strip()
    if output is None:
        return True
    return isinstance(output, (Mapping, list, tuple, Set)) and len(output) == 0


def _is_blank(text: str) -> bool:
    # Zero-width and other format characters are neither seen nor `isspace`.
    return all(char.isspace() or unicodedata.category(char) in ("Cf", "Cc") for char in text)


def _has_long_output(request: VerifyInput) -> bool:
    return (
        is_long(request.output)
        if request.output_bytes is None
        else request.output_bytes > _LONG_BYTES
    )


def is_long(output: Any) -> bool:
    """Whether rules may take more than a moment to read it."""
    size, waiting = 0, [output]
    while waiting:
        item = waiting.pop()
        if isinstance(item, (str, bytes)):
            size += len(item)
        elif item is not None and not isinstance(item, (int, float)):
            fields = item if type(item) is dict else None if type(item) is list else fields_of(item)
            items = (
                item if fields is None and isinstance(item, (list, tuple, Set)) else fields or ()
            )
            size += len(items)
            if size <= _LONG_CHARS:
                waiting += items
                if fields:
                    waiting += fields.values()
        if size > _LONG_CHARS:
            return True
    return False


_home: contextvars.ContextVar[asyncio.AbstractEventLoop | None] = contextvars.ContextVar(
    "agentraft_home", default=None
)
"""In the thread that reads a long output: the event loop that waits for it, on which functions of
users are still called.
"""


async def answer_of(function: Callable[..., Any], *arguments: Any) -> Any:
    """The result of a sync or async function, called on the event loop; for quick functions.
    Exceptions pass through.
    """

    async def call() -> Any:
        result = function(*arguments)
        return await result if inspect.isawaitable(result) else result

    home = _home.get()
    return await (
        call()
        if home is None
        else asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), home))
    )


class Verifier(ABC):
    """Judges one output. Implementations keep no state between verdicts that could change a later
    one.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        verify = vars(cls).get("verify")
        if inspect.isfunction(verify) and not getattr(verify, "is_nonblocking", False):
            cls.verify = _adapted(verify)  # type: ignore[method-assign]

    @settable
    def name(self) -> str:
        """The verifier's name, as in `VerificationResult.verifier`."""
        return type(self).__name__

    @settable
    def identity(self) -> str:
        """Name and settings in one line: part of the pipeline's fingerprint and of every
        certificate. Never a secret.
        """
        return self.name

    @abstractmethod
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Judge `request.output`. An exception counts as a verifier fault: it is neither a pass nor
        billed to the agent.

        One that is written with a plain ``def`` runs in a thread.
        """

    def verify_now(self, request: VerifyInput) -> VerificationResult | None:
        """The verdict of `verify` where it takes no waiting and next to no time, else None: ask
        `verify` then.

        A host that serves thousands of runs calls this on its event loop, for outputs of a few
        kilobytes; only verifiers of fixed, fast rules answer here. They change nothing of what they
        are given: the task is shared by all verdicts of a run.
        """
        return None

    async def second_opinion(
        self, request: VerifyInput, previous: str
    ) -> VerificationResult | None:
        """A verdict by another mechanism than the verifier named `previous`; None if there is none."""
        return None

    def missing(self) -> tuple[str, ...]:
        """What this process lacks to ask it, each in one line that says what to install or set; ()
        where nothing shows.
        """
        return ()

    def engines(self) -> tuple[EngineSettings, ...]:
        """The engines of local models that it asks; on a cluster they are started before its first
        verdict. () for none.
        """
        return ()

    def uses_model(self, criticality: Criticality) -> bool:
        """Whether a step of this criticality is judged by more than fixed rules. Unknown verifiers
        count as more.
        """
        return True

    def is_cheap(self, criticality: Criticality) -> bool:
        """Whether its verdict about a step of this criticality costs next to nothing. Of two
        verifiers of a step, cheap ones come first.
        """
        return not self.uses_model(criticality)

    @settable
    def has_score(self) -> bool:
        """Whether a calibrated threshold may overrule its verdicts. False for panels, which skip
        members after a rejection.
        """
        return True

    def calibrations(self, criticality: Criticality) -> tuple[CalibrationSummary | None, ...]:
        """The calibrations of all models that may decide about a step of this criticality; None for
        one that has none.
        """
        return (None,) if self.uses_model(criticality) else ()


_REASON_CHARS_MAX = 500
_SECONDS_BOOKED_MIN = 0.001

GIVEN = (VerdictKind.PASS, VerdictKind.REJECT)
"""Verdicts that say something about the output."""


async def ask(
    verifier: Verifier, request: VerifyInput, *, bounded: bool = True
) -> VerificationResult:
    """The verdict of `verifier`, with its name and its wall time; an exception, a time-out or a
    missing verdict is a FAULT.

    `request.deadline_s` bounds the call unless `bounded` is False, which saves fixed rules the
    timer. Only a cancellation from outside comes through. The verdict's cost is what it says, or
    else what was paid within its part of `request.spending`. Less than a millisecond of wall time
    is not booked, so that shared verdicts stay shared.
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
        verdict = billed(verdict, request.spending)
    except Exception as problem:  # noqa: BLE001 - a verifier is foreign code and may raise anything
        verdict = _broken(verifier, problem, request)
    if not verdict.verifier:
        verdict = verdict.by(verifier.name)
    seconds = time.perf_counter() - started
    if seconds >= _SECONDS_BOOKED_MIN and verdict.cost.seconds == 0.0:
        verdict = replace(verdict, cost=verdict.cost + Cost(0, 0.0, seconds))
    return verdict


def ask_now(verifier: Verifier, request: VerifyInput) -> VerificationResult | None:
    """As `ask`, where the verifier answers at once; None where it must be waited for. No timer, no
    task: fixed rules need neither.
    """
    if _has_long_output(request):
        return None
    try:
        verdict = verifier.verify_now(request)
        if verdict is None:
            return None
        verdict = _usable(verifier, verdict)
    except Exception as problem:  # noqa: BLE001 - a verifier is foreign code and may raise anything
        verdict = _broken(verifier, problem, request)
    return verdict if verdict.verifier else verdict.by(verifier.name)


def _broken(verifier: Verifier, problem: BaseException, request: VerifyInput) -> VerificationResult:
    return fault(
        problem,
        f"{verifier.name} raised {described(problem, _REASON_CHARS_MAX)}",
        verifier.name,
        request.spending,
    )


def rest_of(request: VerifyInput, started: float) -> VerifyInput:
    """The request with the time that is left, having `started` at that time of the monotonic clock."""
    if request.deadline_s is None:
        return request
    return replace(request, deadline_s=max(0.0, request.deadline_s - (time.monotonic() - started)))


class PendingVerdict:
    """A verifier in a separate task, for callers that ask several and cancel some. `task` gives its
    verdict.
    """

    def __init__(self, verifier: Verifier, request: VerifyInput) -> None:
        self._part = request.spending.part()
        self._may_pay = verifier.uses_model(request.step.criticality)
        self._started = time.perf_counter()
        self.task = asyncio.create_task(ask(verifier, replace(request, spending=self._part)))

    @property
    def verdict(self) -> VerificationResult | None:
        """What it has said; None while it has not, and where it was cancelled."""
        return self.task.result() if self.task.done() and not self.task.cancelled() else None

    def cost(self) -> Cost:
        """What it has cost, also if it was cancelled. The cost of a model that does not pay within
        `spending` is then unknown.
        """
        if self.verdict is not None:
            return self.verdict.cost
        used = self._part.so_far()
        if used == FREE and self._may_pay:
            used = Cost(0, None, 0.0)
        return used if used == FREE else used + Cost(0, 0.0, time.perf_counter() - self._started)


async def stop(asked: Sequence[PendingVerdict]) -> None:
    """Cancel those that are still running, and wait until they have ended."""
    tasks = [one.task for one in asked if not one.task.done()]
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def flaw_of(verdict: object) -> str | None:
    """What makes `verdict` unusable (not a VerificationResult, it contradicts itself, a confidence
    outside [0, 1]), or None.
    """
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
    """The verdict, or the fault that says what makes it none."""
    flaw = flaw_of(verdict)
    return VerificationResult.fault(f"{verifier.name} returned {flaw}") if flaw else verdict


async def _in_time(verifier: Verifier, request: VerifyInput) -> VerificationResult:
    try:
        async with asyncio.timeout(request.deadline_s) as timer:
            return await verifier.verify(request)
    except TimeoutError:
        if not timer.expired():
            raise
        why = f"{verifier.name} did not answer within {request.deadline_s:.3g} s"
        return VerificationResult.fault(
            why, failure=VerifierFault(FaultKind.TIMEOUT, why, verifier.name)
        )
