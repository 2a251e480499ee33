"""The value types that describe outcomes: verdicts, costs and causes of failure."""

import operator
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from typing import Any, Self

import msgspec

__all__ = [
    "CORRECTION_HINTS",
    "Cost",
    "CostView",
    "ErrorType",
    "FaultKind",
    "VerdictKind",
    "VerificationResult",
    "VerifierFault",
    "hint_for",
    "score_of",
]

MAX_HINT_CHARS = 2_000  # Applies to a verdict's hint and to its reasoning.
MAX_SCORE = 1.0
MAX_EVIDENCE = 16  # The maximum number of items in a verdict's evidence.


class ErrorType(str, Enum):
    """The reason why a verifier rejected an output. Each value equals its name.

    - GOAL_DRIFT: The output answers something other than the step's goal.
    - CONTRADICTION: It contradicts the inputs, earlier outputs or itself.
    - HALLUCINATION: It states something that no source supports.
    - INCOMPLETE: It lacks a requested part, or reports a failure instead of a result.
    - SCOPE_CREEP: It does more than was requested.
    - FORMAT: It does not have the requested form.
    - NONE: It has no error.

    Examples:
        >>> from agentraft_ray import ErrorType, VerificationResult
        >>> def is_quoted(output: str, mail: str) -> VerificationResult:
        ...     if output in mail:
        ...         return VerificationResult.ok()
        ...     return VerificationResult.fail(ErrorType.HALLUCINATION, hint="Quote the mail.")
        >>> print(is_quoted("A-71", "Where is my order A-17?").error_type)
        HALLUCINATION
    """

    NONE = "NONE"
    GOAL_DRIFT = "GOAL_DRIFT"
    CONTRADICTION = "CONTRADICTION"
    HALLUCINATION = "HALLUCINATION"
    INCOMPLETE = "INCOMPLETE"
    SCOPE_CREEP = "SCOPE_CREEP"
    FORMAT = "FORMAT"

    def __str__(self) -> str:
        return self.value

    @property
    def is_failure(self) -> bool:
        """Whether this is an error, that is, any type except NONE."""
        return self is not ErrorType.NONE


CORRECTION_HINTS: dict[ErrorType, str] = {
    ErrorType.GOAL_DRIFT: (
        "The output left the goal of this step. Re-read the goal and answer it alone, without "
        "side topics."
    ),
    ErrorType.CONTRADICTION: (
        "The output contradicts the inputs or earlier outputs. Re-read them and stay consistent "
        "with them."
    ),
    ErrorType.HALLUCINATION: (
        "The output states things that were not given. Use only what was given: the task and the "
        "earlier outputs."
    ),
    ErrorType.INCOMPLETE: (
        "The output is incomplete: something that the goal asks for is missing. Say what is "
        "missing and add it."
    ),
    ErrorType.SCOPE_CREEP: (
        "The output does more than was asked. Keep to the scope of this step and leave everything "
        "else out."
    ),
    ErrorType.FORMAT: (
        "The output does not have the required form. Return exactly the form that the step asks "
        "for, and nothing around it."
    ),
}
"""The default hint that a retry receives for each error type."""

REJECTION_NOTICE = "An earlier answer was rejected."
"""The beginning of the message that gives a hint to an agent."""
REPETITION_NOTICE = "An earlier answer of the whole workflow needs a correction."
"""The beginning of that message for a model whose own answer may have been right."""


def hint_for(error_type: ErrorType) -> str | None:
    """Return the default correction hint for an error type, or None for `ErrorType.NONE`."""
    return CORRECTION_HINTS.get(error_type)


# The maximum tokens, dollars or seconds in one cost. It keeps a run's totals within the range that
# the store can hold.
_MAX_AMOUNT = 2**53


class Cost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Usage in model tokens, US dollars and wall-clock seconds.

    Costs can be added with `+`. An unknown price is never treated as zero. This is the compact form
    that steps and verifiers charge and that logs store. Results report a `CostView`.

    Attributes:
        tokens: The number of model tokens.
        usd: The cost in US dollars, or None if the price of any part is unknown.
        seconds: The wall-clock time.
        known_usd: The sum of the known prices if `usd` is None, and otherwise 0. Use `usd_at_least`
            for display.
        input_tokens: The part of `tokens` that providers have reported as input.
        cached_tokens: The part of `input_tokens` that was read from a prompt cache.
        prepaid: The part that a batch has already paid for in a provider's job, or None.
        estimated_tokens: The part of `tokens` that estimates calls without a reported usage.
    """

    tokens: int = 0
    usd: float | None = 0.0
    seconds: float = 0.0
    # The integer 0 takes one byte in each record, and a float takes nine.
    known_usd: int | float = 0
    input_tokens: int = 0
    cached_tokens: int = 0
    prepaid: Cost | None = None
    estimated_tokens: int = 0

    @classmethod
    def of(cls, tokens: Any, usd: Any, seconds: Any = 0.0, known_usd: Any = 0) -> Cost:
        """Create a validated cost from numbers of any type, including NumPy scalars.

        Args:
            tokens: The number of tokens.
            usd: The cost in US dollars, or None if the price is unknown.
            seconds: The wall-clock time.
            known_usd: The known part of the cost. It is ignored unless `usd` is None.

        Raises:
            TypeError: A value is not a number, or `tokens` is not an integer.
            ValueError: A value is negative, too large or not finite.
        """
        known = float(known_usd) if usd is None and known_usd else 0
        cost = cls(
            int(operator.index(tokens)), None if usd is None else float(usd), float(seconds), known
        )
        if (
            0 <= cost.tokens <= _MAX_AMOUNT
            and 0 <= cost.usd_at_least <= _MAX_AMOUNT
            and 0 <= cost.seconds <= _MAX_AMOUNT
        ):
            return cost
        raise ValueError(
            f"A cost must consist of finite, non-negative numbers, got {tokens!r} tokens, {usd!r} "
            f"dollars and {seconds!r} seconds."
        )

    def checked(self) -> Cost:
        """Return a validated copy of a cost that user code has built. Raises like `of`."""
        cost = Cost.of(self.tokens, self.usd, self.seconds, self.known_usd)
        input_tokens = max(0, min(operator.index(self.input_tokens), cost.tokens))
        cached_tokens = max(0, min(operator.index(self.cached_tokens), input_tokens))
        return msgspec.structs.replace(
            cost,
            input_tokens=input_tokens,
            cached_tokens=cached_tokens,
            prepaid=self.prepaid,
            estimated_tokens=max(0, min(operator.index(self.estimated_tokens), cost.tokens)),
        )

    @property
    def live(self) -> Cost:
        """The cost without its `prepaid` part."""
        if self.prepaid is None:
            return self
        return msgspec.structs.replace(self, prepaid=None).less(self.prepaid)

    @property
    def usd_at_least(self) -> float:
        """The cost in US dollars, or its known part if some prices are unknown."""
        return self.known_usd if self.usd is None else self.usd

    def __add__(self, other: Cost) -> Cost:
        if other is FREE:
            return self
        if self is FREE:
            return other
        tokens = self.tokens + other.tokens
        seconds = self.seconds + other.seconds
        inputs = self.input_tokens + other.input_tokens
        cached = self.cached_tokens + other.cached_tokens
        estimated = self.estimated_tokens + other.estimated_tokens
        prepaid = self.prepaid if other.prepaid is None else (self.prepaid or FREE) + other.prepaid
        if self.usd is None or other.usd is None:
            known_usd = self.usd_at_least + other.usd_at_least
            return Cost(tokens, None, seconds, known_usd, inputs, cached, prepaid, estimated)
        return Cost(tokens, self.usd + other.usd, seconds, 0, inputs, cached, prepaid, estimated)

    def less(self, part: Cost) -> Cost:
        """Return this cost minus `part`."""
        tokens = self.tokens - part.tokens
        seconds = self.seconds - part.seconds
        inputs = self.input_tokens - part.input_tokens
        cached = self.cached_tokens - part.cached_tokens
        estimated = self.estimated_tokens - part.estimated_tokens
        prepaid = self.prepaid
        if part.prepaid is not None:
            prepaid = None if prepaid == part.prepaid else (prepaid or FREE).less(part.prepaid)
        if self.usd is None or part.usd is None:
            known_usd = self.usd_at_least - part.usd_at_least
            return Cost(tokens, None, seconds, known_usd, inputs, cached, prepaid, estimated)
        return Cost(tokens, self.usd - part.usd, seconds, 0, inputs, cached, prepaid, estimated)

    def as_estimate(self) -> Cost:
        """Return this cost with all its tokens marked as estimated."""
        return msgspec.structs.replace(self, estimated_tokens=self.tokens)

    def view(self) -> CostView:
        """Return the cost in the form that results and reports use."""
        return CostView(self.tokens, self.usd, self.seconds, float(self.usd_at_least))


FREE = Cost()


@dataclass(frozen=True, slots=True)
class CostView:
    """A cost in results, traces, batches, reports and all JSON output. Views can be added with `+`.

    `result.cost` includes failed attempts, verdicts and child runs, but no fees that a response
    does not report. A call without reported usage, such as a stream without `include_usage`, is
    estimated, and a batch's status says so. A lost call counts as its prompt and at most 1,024
    output tokens. A judge's reply without usage has an unknown price.

    After a killed process, the total can differ from the bill. It omits the verdicts in progress,
    and without a budget the calls of about the last second. With a budget, a step logs an estimate
    before each call, which the provider may never have received.

    If AgentRaft cannot read the usage of a request, such as a Gemini interaction with
    `background=True`, the run's cost in dollars is unknown, and a warning names the operation.

    Attributes:
        tokens: The number of model tokens.
        usd: The cost in US dollars, or None if the price of any part is unknown.
        seconds: The wall-clock time.
        usd_at_least: The sum of the known prices. It equals `usd` unless `usd` is None.
    """

    tokens: int = 0
    usd: float | None = 0.0
    seconds: float = 0.0
    usd_at_least: float = 0.0

    def __post_init__(self) -> None:
        if self.usd is not None:
            object.__setattr__(self, "usd_at_least", self.usd)

    def __add__(self, other: CostView) -> CostView:
        return (self.to_cost() + other.to_cost()).view()

    def to_cost(self) -> Cost:
        """Return the `Cost` with the same amounts, for example for `StepContext.add_cost`."""
        known_usd = self.usd_at_least if self.usd is None else 0
        return Cost(self.tokens, self.usd, self.seconds, known_usd)


APPROVAL_NEEDED = "needed"
APPROVAL_NOT_NEEDED = "not needed"
"""The results of a `Step(needs_approval=)` function. Any other text explains why approval is
required although the function gave no result.
"""


class Allowance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The tokens and US dollars that may still be spent. None means no limit.

    A cost with an unknown price counts as exceeding any dollar limit. If `unpriced` is True, the
    budget has reserved money for such costs, and only their known part is compared with the limit.
    """

    tokens: int | None = None
    usd: float | None = None
    unpriced: bool = False

    def short_of(self, cost: Cost) -> str:
        """Return the first resource that `cost` exceeds ("tokens" or "usd"), or "" if it fits."""
        if self.tokens is not None and cost.tokens > self.tokens:
            return "tokens"
        if self.usd is None or (cost.usd is None and self.unpriced and cost.known_usd <= self.usd):
            return ""
        return "usd" if cost.usd is None or cost.usd > self.usd else ""


class VerdictKind(str, Enum):
    """The kind of a verdict.

    PASS and REJECT are decisions on the output. ABSTAIN means that the verifier could not decide,
    and FAULT that the verifier itself failed.
    """

    PASS = "pass"
    REJECT = "reject"
    ABSTAIN = "abstain"
    FAULT = "fault"


class FailureCause(str, Enum):
    """The reason why an attempt ended without an output to verify."""

    RAISED = "raised"
    NON_RETRYABLE = "non_retryable"
    TIMED_OUT = "timed_out"
    NOT_ENCODABLE = "not_encodable"
    TOO_LARGE = "too_large"
    WORKER_LOST = "worker_lost"
    NO_MAJORITY = "no_majority"
    ABSTAINED = "abstained"  # The step has not failed: its next stage answers.
    FILE_UNAVAILABLE = "file_unavailable"
    REJECTED_BY_EVALUATION = "rejected_by_evaluation"
    CHILD_EXHAUSTED = "child_exhausted"


class Advice(str, Enum):
    """The recommended response to a verifier fault."""

    AGAIN = "retry after a short delay"
    WAIT = "retry after the delay that the provider requested"
    FIX = "fix the configuration: credentials, quota, model name or max_tokens"
    ASK_ANOTHER = "a retry would fail the same way; use another verifier or a human reviewer"


class FaultKind(str, Enum):
    """The reason why a request to a model produced no verdict.

    Add a kind only if some code would handle it differently from the existing kinds.
    """

    TIMEOUT = "timeout"  # No complete response arrived in time. It may still be billed.
    CONNECTION = "connection"  # The connection failed or was interrupted.
    SERVER_ERROR = "server_error"
    OVERLOADED = "overloaded"  # The provider has no capacity at the moment.
    RATE_LIMITED = "rate_limited"  # The account exceeded its rate limit.
    QUOTA = "quota"  # The credit, or a daily or monthly quota, is exhausted.
    AUTH = "auth"
    UNAVAILABLE = "unavailable"  # The client package or the credentials are missing.
    UNKNOWN_MODEL = "unknown_model"  # The server has no such model or deployment.
    BAD_REQUEST = "bad_request"
    TOO_LONG = "too_long"  # The prompt exceeds the context window or the account's token limit.
    REFUSED = "refused"  # The model declined to respond.
    FILTERED = "filtered"  # The provider's content filter blocked the request or response.
    CRASHED = "crashed"  # The request ends the server of a model that AgentRaft runs.
    TRUNCATED = "truncated"  # The response exceeded max_tokens.
    MALFORMED = "malformed"  # The response is empty or is not a verdict.
    CLOSED = "closed"  # The model's breaker is open, so no request was sent.
    # The queue of requests to this model is full, so no request was sent.
    BUSY = "busy"
    OTHER = "other"

    @property
    def advice(self) -> Advice:
        """The recommended response to this kind of fault."""
        return _ADVICE[self]


_ADVICE = {
    FaultKind.TIMEOUT: Advice.AGAIN,
    FaultKind.CONNECTION: Advice.AGAIN,
    FaultKind.SERVER_ERROR: Advice.AGAIN,
    FaultKind.OVERLOADED: Advice.WAIT,
    FaultKind.RATE_LIMITED: Advice.WAIT,
    FaultKind.QUOTA: Advice.FIX,
    FaultKind.AUTH: Advice.FIX,
    FaultKind.UNAVAILABLE: Advice.FIX,
    FaultKind.UNKNOWN_MODEL: Advice.FIX,
    FaultKind.BAD_REQUEST: Advice.FIX,
    FaultKind.TOO_LONG: Advice.ASK_ANOTHER,
    FaultKind.REFUSED: Advice.ASK_ANOTHER,
    FaultKind.FILTERED: Advice.ASK_ANOTHER,
    FaultKind.CRASHED: Advice.ASK_ANOTHER,
    FaultKind.TRUNCATED: Advice.FIX,
    FaultKind.MALFORMED: Advice.AGAIN,
    FaultKind.CLOSED: Advice.WAIT,
    FaultKind.BUSY: Advice.WAIT,
    FaultKind.OTHER: Advice.AGAIN,
}


_OUTAGES = frozenset(
    {
        FaultKind.TIMEOUT,
        FaultKind.CONNECTION,
        FaultKind.SERVER_ERROR,
        FaultKind.OVERLOADED,
        FaultKind.RATE_LIMITED,
        FaultKind.CLOSED,
        FaultKind.BUSY,
    }
)


class VerifierFault(msgspec.Struct, frozen=True, gc=False):
    """The reason why a verifier returned no verdict, and when to retry.

    Attributes:
        kind: The kind of fault.
        message: The error message.
        source: The model that failed, as ``provider:model``.
        retry_after_s: The minimum delay before a retry, in seconds, or None if it is unknown.
        status: The HTTP status, or 0 if there was no response.
        has_answered: Whether the verifier has returned a verdict before in this process. The
            verifier's host sets this field. It is also set for a server that AgentRaft is starting.
    """

    kind: FaultKind
    message: str = ""
    source: str = ""
    retry_after_s: float | None = None
    status: int = 0
    has_answered: bool = False

    @property
    def is_outage(self) -> bool:
        """Whether the fault is transient, so that a later retry may succeed."""
        return self.kind in _OUTAGES

    @property
    def is_about_output(self) -> bool:
        """Whether the fault is neither an outage nor a configuration error."""
        is_temporary = self.is_outage or self.retry_after_s is not None
        return not is_temporary and self.kind.advice is not Advice.FIX


@dataclass(frozen=True, slots=True)
class VerificationResult:
    """A verifier's verdict on one output.

    Return one from a check if True or False is not enough. `ok` passes the output, and `fail`
    rejects it. `abstain` means that the verifier cannot decide: the step is retried, and a human
    reviews its last output. `fault` means that the verifier could not run.

    Examples:
        The currency of this price is CHF, so the check abstains and the run waits for review.

        >>> from agentraft_ray import ErrorType, Step, Task, VerificationResult, llm, wrap
        >>> def is_known(output: str) -> VerificationResult:
        ...     if len(output) != 3:
        ...         return VerificationResult.fail(ErrorType.FORMAT, hint="Use the ISO code.")
        ...     if output not in ("EUR", "USD"):
        ...         return VerificationResult.abstain("We have no account in this currency.")
        ...     return VerificationResult.ok()
        >>> read = llm("Name only the currency: {text}", model="openai:gpt-6-luna")
        >>> step = Step("currency", read, verifier=is_known, max_retries=1)
        >>> wrap(step).run_sync(Task("Read the price", {"text": "40 Swiss francs"})).status
        'waiting'

    Attributes:
        passed: Whether the output may be committed.
        error_type: The type of error that caused a rejection.
        confidence: The verifier's confidence in the verdict, from 0 to 1.
        hint: Feedback for the step's next attempt.
        reasoning: The explanation of the verdict.
        verifier: The name of the verifier.
        kind: The kind of verdict. Defaults to PASS or REJECT, according to `passed`.
        evidence: The offending values and their locations.
        blame: The earlier step that has caused the error; see `OutputRejected`.
        cost: The cost of the verification.
        prompt: The version of the verifier's prompt, or "".
        calibration: The version of the verifier's calibration, or "".
        failure: The model failure that caused a fault or an abstention.
        cached: Whether the verdict was reused from an identical earlier request.
        short_of: For a fault, the budget ("tokens" or "usd") that was too small for the request.
        approval: For internal use: the result of the step's `needs_approval` function.
        is_fact: Whether a rejection is objective, such as a missing field or a wrong sum. If a step
            repeats an output after any other rejection, a human reviews it and may approve it.
        score: How suspect the output is, from 0 to 1. Thresholds, bounds and reports read it with
            `score_of`, which derives a missing score from `confidence`.
        is_judged: For internal use: whether a model took part in a verdict that did not pass.
        findings: For internal use: an id for the finding of each verifier that did not pass.
        skipped: For internal use: the ids of the verifiers that must still run before a review.
        is_retryable: False for a statistical doubt, such as a classifier's. An output that does not
            pass then goes to a later stage with other models, or else to a human. The verdict has
            no hint or blame, no model reads its reasoning, and it never stops a human's value. On
            a pass, it applies if the threshold of a vote's error bound rejects the output.
        fleet: For internal use: the versions of the deployed verifiers that gave the verdict.
        member_scores: For internal use: the id and score of each member whose score is above 0.
        judge_prompt: The prompt of the judge that did not pass the output, without that output.
    """

    passed: bool
    error_type: ErrorType = ErrorType.NONE
    confidence: float = 1.0
    hint: str | None = None
    reasoning: str = ""
    verifier: str = ""
    kind: VerdictKind | None = None
    evidence: tuple[str, ...] = ()
    blame: str | None = None
    cost: Cost = FREE
    prompt: str = ""
    calibration: str = ""
    # The details of a fault. `reasoning` describes them as text.
    failure: VerifierFault | None = field(default=None, repr=False)
    cached: bool = False
    short_of: str = ""
    approval: str = field(default="", repr=False)
    is_fact: bool = False
    score: float | None = field(default=None, repr=False, compare=False)
    is_judged: bool = field(default=False, repr=False, compare=False)
    findings: tuple[str, ...] = field(default=(), repr=False, compare=False)
    skipped: tuple[str, ...] = field(default=(), repr=False, compare=False)
    is_retryable: bool = field(default=True, repr=False)
    fleet: tuple[str, ...] = field(default=(), repr=False, compare=False)
    member_scores: tuple[tuple[str, float], ...] = field(default=(), repr=False, compare=False)
    judge_prompt: str = field(default="", repr=False, compare=False)

    def __post_init__(self) -> None:
        if not self.is_retryable:
            object.__setattr__(self, "hint", None)
            object.__setattr__(self, "blame", None)
        if self.kind is None:
            object.__setattr__(
                self, "kind", VerdictKind.PASS if self.passed else VerdictKind.REJECT
            )

    @classmethod
    def ok(
        cls,
        *,
        confidence: float = 1.0,
        hint: str | None = None,
        reasoning: str = "",
        verifier: str = "",
        **more: Any,
    ) -> Self:
        """Return a passing verdict.

        Args:
            confidence: The confidence in the verdict, from 0 to 1.
            hint: Optional feedback.
            reasoning: The explanation of the verdict.
            verifier: The name of the verifier.
            **more: Other fields of `VerificationResult`.
        """
        return cls(
            True, ErrorType.NONE, confidence, hint, reasoning, verifier, VerdictKind.PASS, **more
        )

    @classmethod
    def fail(
        cls,
        error_type: ErrorType,
        *,
        confidence: float = 1.0,
        hint: str | None = None,
        reasoning: str = "",
        verifier: str = "",
        **more: Any,
    ) -> Self:
        """Return a verdict that rejects the output.

        Args:
            error_type: The type of the error.
            confidence: The confidence in the verdict, from 0 to 1.
            hint: Feedback for the next attempt. Defaults to ``CORRECTION_HINTS[error_type]``.
            reasoning: The explanation of the verdict.
            verifier: The name of the verifier.
            **more: Other fields of `VerificationResult`.
        """
        hint = hint if hint is not None else CORRECTION_HINTS.get(error_type)
        return cls(
            False, error_type, confidence, hint, reasoning, verifier, VerdictKind.REJECT, **more
        )

    @classmethod
    def abstain(
        cls,
        reasoning: str = "",
        *,
        confidence: float = 0.0,
        hint: str | None = None,
        verifier: str = "",
        **more: Any,
    ) -> Self:
        """Return a verdict that leaves the decision to another verifier or a human.

        An abstention does not pass the output, and does not use up a retry.

        Args:
            reasoning: Why the verifier cannot decide. It is shown to the reviewer.
            confidence: The confidence in the verdict, from 0 to 1.
            hint: Advice that is shown to the reviewer.
            verifier: The name of the verifier.
            **more: Other fields of `VerificationResult`.
        """
        return cls(
            False,
            ErrorType.NONE,
            confidence,
            hint,
            reasoning,
            verifier,
            VerdictKind.ABSTAIN,
            **more,
        )

    @classmethod
    def fault(
        cls, reasoning: str, *, hint: str | None = None, verifier: str = "", **more: Any
    ) -> Self:
        """Return a verdict that reports a failure of the verifier itself.

        A fault does not pass the output, and does not use up a retry.

        Args:
            reasoning: A description of the failure.
            hint: Advice on fixing the failure.
            verifier: The name of the verifier.
            **more: Other fields of `VerificationResult`.
        """
        return cls(False, ErrorType.NONE, 0.0, hint, reasoning, verifier, VerdictKind.FAULT, **more)

    def by(self, verifier: str) -> Self:
        """Return a copy of the verdict that is attributed to `verifier`."""
        return replace(self, verifier=verifier)

    def to_dict(self) -> dict[str, Any]:
        """Return the verdict as a JSON-compatible dict, as in `Checkpoint.verification`."""
        return {
            "passed": self.passed,
            "error_type": self.error_type.value,
            "confidence": self.confidence,
            "score": score_of(self),
            "hint": self.hint,
            "reasoning": self.reasoning,
            "verifier": self.verifier,
            "kind": self.kind.value if self.kind else None,
            "evidence": list(self.evidence),
            "blame": self.blame,
            "cost": asdict(self.cost.view()),
            "failure": None if self.failure is None else msgspec.to_builtins(self.failure),
            "cached": self.cached,
        }


def score_of(verdict: VerificationResult) -> float:
    """Return how suspect a verdict finds its output, from 0 to 1.

    A verdict without a `score` has ``1 - confidence`` if it passes, and otherwise its `confidence`.
    The score is 1 for an objective rejection (`is_fact`), a fault, and an abstention that has
    neither number.

    A list of verifiers has the highest score of its members, and tiers have the score of the
    deciding tier.

    Examples:
        >>> score_of(VerificationResult.ok(confidence=0.75))
        0.25
    """
    if verdict.kind is VerdictKind.FAULT or (verdict.is_fact and not verdict.passed):
        return MAX_SCORE
    if verdict.score is not None:
        return verdict.score
    if verdict.kind is VerdictKind.ABSTAIN:
        return verdict.confidence or MAX_SCORE
    return 1.0 - verdict.confidence if verdict.passed else verdict.confidence
