"""The limits, budgets and prices that users can set.

Internal limits are constants next to the code that uses them.
"""

import math
from collections.abc import Container
from dataclasses import dataclass, field, fields, replace
from typing import Literal

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FREE, Cost

__all__ = [
    "Budget",
    "Limits",
    "OnBreakerOpen",
    "OnUndecided",
    "Price",
    "ProviderLimits",
    "RateLimit",
    "RetryPolicy",
]

OnBreakerOpen = Literal["park", "fail"]
OnUndecided = Literal["ask", "fail"]


@dataclass(frozen=True)
class RetryPolicy:
    """The number of retries for a step, and the exponential backoff between them.

    More than 3 retries are not recommended, because retries never lower the share of wrong outputs
    among the committed ones. `BatchReport.retried` measures that share.

    Attributes:
        max_retries: The number of retries after the first attempt.
        base_delay: The delay before the first retry, in seconds. It doubles with each retry.
        max_delay: The maximum delay, in seconds.

    Raises:
        InvalidConfig: A value is negative or not a number.
    """

    max_retries: int = 2
    base_delay: float = 0.0
    max_delay: float = 8.0

    def __post_init__(self) -> None:
        numbers = (self.max_retries, self.base_delay, self.max_delay)
        if not all(isinstance(number, (int, float)) and number >= 0 for number in numbers):
            raise InvalidConfig(
                f"The fields of RetryPolicy must be non-negative numbers, got {self!r}."
            )

    def delay_for(self, attempt: int) -> float:
        """Return the delay before an attempt, in seconds.

        Args:
            attempt: The number of the attempt, starting at 0.

        Returns:
            0 for the first attempt, and otherwise
            ``base_delay * 2 ** (attempt - 1)``, capped at `max_delay`.
        """
        if attempt <= 0 or self.base_delay == 0:
            return 0.0
        return min(self.max_delay, self.base_delay * 2.0 ** min(attempt - 1, 62))


@dataclass(frozen=True)
class Budget:
    """Limits on the total usage of one run, across retries, crashes and resumes.

    A field of None means no limit. Child runs share all limits with their parent except `attempts`,
    which applies to each run separately. Tokens and dollars can exceed their limits only by the
    amount that the attempts in flight spend beyond `reserve`.

    Each model call reserves the estimated cost of its prompt and its output limit, or of 1,024
    output tokens if it sets no limit.

    - If the remaining budget does not cover the prompt, the run fails with `BudgetExhausted`. Step
      code cannot catch this. A call inside a running effect is charged, but never stopped.
    - If calls in flight have reserved the rest of the budget, the call waits for them. The total
      can therefore exceed the budget by one response, plus the error of the estimates.
    - A blocking client in an `async def` step cannot wait. It stops when its own step has spent the
      budget, and fails the step if a rate limit applies to it.

    Costs that you report with `ctx.spend` are known only afterwards. With `Budget(reserve=)`, an
    attempt starts only if that amount is left. A budget in dollars also needs a reserve if a price
    is unknown.

    Attributes:
        attempts: The maximum number of attempts, summed over all steps.
        tokens: The maximum number of tokens used by steps and verifiers.
        usd: The maximum cost, in US dollars.
        seconds: The maximum time since the run was submitted, excluding the time it spent waiting.
        reserve: The expected maximum cost of one attempt and its verification. It is reserved
            before each attempt starts, so that a crash cannot hide spending.

    Raises:
        InvalidConfig: A limit is negative or NaN, or `usd` is set and `reserve.usd` is None.
    """

    attempts: int | None = None
    tokens: int | None = None
    usd: float | None = None
    seconds: float | None = None
    reserve: Cost = FREE

    def __post_init__(self) -> None:
        for name in ("attempts", "tokens", "usd", "seconds"):
            value = getattr(self, name)
            if value is not None and math.isnan(value):
                raise InvalidConfig(
                    f"Budget.{name} must be a number, got nan. Leave it out for no limit."
                )
            if value is not None and value < 0:
                raise InvalidConfig(
                    f"Budget.{name} must not be negative, got {value}. Leave it out for no limit."
                )
        if self.usd is not None and self.reserve.usd is None:
            raise InvalidConfig(
                "Budget.reserve must have a known price if Budget.usd is set. Use Budget(usd=..., "
                "reserve=Cost(usd=...))."
            )


DEPLOYMENT_LIMITS = (
    "retention_s",
    "archive_retention_s",
    "backup_window_s",
    "idempotency_ttl_s",
    "store_wait_s",
    "lease_ttl_s",
)
"""The fields of `Limits` that configure a store. They are not part of a pipeline's definition."""

MAX_RETENTION_S = 100 * 366 * 24 * 3600  # Redis rejects expiry times that are far longer
_MAX_PAYLOAD_BYTES = 512 * 1024 * 1024  # the largest string that Redis stores


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Limits on the runs of a pipeline, given as `wrap(limits=)`. All times are in seconds.

    The policy fields belong to the pipeline, and have the same effect in one process and on a
    cluster.

    The last six fields configure the deployment. They apply to a store that `wrap` opens, or to
    the store whose constructor receives them. On a cluster, pass them to `Cluster.launch` instead.
    `wrap` rejects a value that it cannot apply.

    Attributes:
        max_payload_bytes: The maximum encoded size of a task's inputs, a step's output, a call's
            result or a question.
        max_step_threads: The maximum number of concurrent sync steps of the pipeline in each
            process or worker.
        max_rollbacks: The number of rollbacks in one run after which blame needs a human.
        verifier_timeout_s: The time limit for one verdict. The default rises to twice the time
            limit of a judge's request, such as on the flex tier.
        verifier_park_retry_s: The interval at which a submitted run that waits for a verifier calls
            it again.
        retention_s: How long finished runs stay in the store. Like the next two fields, it is
            recorded when a run or batch is submitted.
        archive_retention_s: How long finished runs are kept if the store has an archive. 0 means
            `retention_s`, but at least a year for an archive that `archive=` names.
        idempotency_ttl_s: How long the id of a finished run stays reserved. It is never shorter
            than the retention. A run that has started an effect keeps its id for good.
        backup_window_s: How long a superseded file stays in the archive, so that an earlier backup
            of the store can read it. It never stays longer than its runs' retention.
        store_wait_s: How long to keep retrying when the store is unavailable.
        lease_ttl_s: How long after a coordinator's last heartbeat another coordinator may take over
            its runs.

    Raises:
        InvalidConfig: A value is out of range.
    """

    max_payload_bytes: int = 8 * 1024 * 1024
    max_step_threads: int = 4_096
    max_rollbacks: int = 8
    verifier_timeout_s: float = 120.0
    verifier_park_retry_s: float = 30.0

    retention_s: int = 7 * 24 * 3600
    archive_retention_s: int = 0
    idempotency_ttl_s: int = 30 * 24 * 3600
    backup_window_s: int = 7 * 24 * 3600
    store_wait_s: float = 30.0
    lease_ttl_s: float = 10.0

    # The fields below are private. Only tests change them.
    # The recorded calls in one attempt.
    _max_step_calls: int = field(default=10_000, repr=False)
    # The blocked or denied calls over all attempts of a step. One more fails the step.
    _max_step_blocks: int = field(default=10, repr=False)
    # How often an attempt may lose its worker before the loss counts as an error of the step.
    _max_worker_losses: int = field(default=3, repr=False)
    # How often a run may be taken over without progress before it waits for an operator.
    _max_claims: int = field(default=3, repr=False)
    # The consecutive verifier failures on one output after which the run waits: for the verifier
    # after an outage, and otherwise for a human.
    _max_verifier_faults: int = field(default=3, repr=False)
    # The delay after a verifier's first failure. It doubles after each further failure.
    _verifier_retry_delay_s: float = field(default=0.5, repr=False)
    # The longest pause of a verifier that `run` waits through, instead of returning "waiting".
    _verifier_wait_s: float = field(default=120.0, repr=False)
    # How long a call retries an unavailable service in place before its step is suspended.
    _outage_retry_s: float = field(default=60.0, repr=False)
    # How long a replay waits for the step to request the next recorded call before skipping it.
    _replay_idle_s: float = field(default=2.0, repr=False)

    def __post_init__(self) -> None:
        _check_numbers(
            self,
            may_be_zero={
                "max_rollbacks",
                "archive_retention_s",
                "backup_window_s",
                "_max_step_blocks",
                "_max_worker_losses",
                "_verifier_retry_delay_s",
                "_verifier_wait_s",
                "_outage_retry_s",
            },
        )
        ceilings = dict.fromkeys(
            ("retention_s", "archive_retention_s", "idempotency_ttl_s", "backup_window_s"),
            MAX_RETENTION_S,
        )
        ceilings["max_payload_bytes"] = _MAX_PAYLOAD_BYTES
        for name, ceiling in ceilings.items():
            if getattr(self, name) > ceiling:
                raise InvalidConfig(
                    f"Limits.{name} must be at most {ceiling:,}, got {getattr(self, name):,}."
                )


def changed_limits(limits: Limits) -> dict[str, int | float]:
    """Return the fields that differ from their defaults."""
    return {
        item.name: value
        for item in fields(limits)
        if (value := getattr(limits, item.name)) != item.default
    }


def policy_of(limits: Limits) -> Limits:
    """Return a copy with the store settings (`DEPLOYMENT_LIMITS`) reset to their defaults."""
    return replace(limits, **{name: getattr(Limits, name) for name in DEPLOYMENT_LIMITS})


@dataclass(frozen=True, kw_only=True)
class RateLimit:
    """A limit that all runs of a process or cluster share, given as `wrap(rate_limits=)`.

    A limit for a provider covers all calls through that provider's client, including calls to
    gateways. A limit for a model covers its dated versions.

    A call waits for every limit that it matches. The wait does not count toward the step's timeout.
    The rows of a batch wait behind all other runs.

    - A limit adds input and output tokens. Anthropic limits them separately, Gemini limits only the
      input, and Bedrock counts each output token of some models several times. Choose your limit
      accordingly.
    - Retries inside the providers' SDKs count as requests. For a client with its own transport,
      disable its retries.

    Attributes:
        requests_per_minute: The maximum number of requests in any 60 seconds. They are spaced
            evenly.
        tokens_per_minute: The maximum number of input and output tokens in any 60 seconds. Requests
            in flight count with an estimate. Reads from the prompt cache do not count on Anthropic
            and Bedrock.
        max_concurrency: The maximum number of calls in flight.

    Raises:
        InvalidConfig: No field is set, or a value is not a positive integer.
    """

    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None
    max_concurrency: int | None = None

    def __post_init__(self) -> None:
        given = {
            item.name: value
            for item in fields(self)
            if (value := getattr(self, item.name)) is not None
        }
        if not given:
            raise InvalidConfig(
                "RateLimit must set requests_per_minute, tokens_per_minute or max_concurrency, "
                "got none of them."
            )
        for name, value in given.items():
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise InvalidConfig(f"RateLimit.{name} must be a positive integer, got {value!r}.")


@dataclass(frozen=True)
class ProviderLimits:
    """The connection settings of a verifier, given as `LLMVerifier(limits=)`. See also `RateLimit`.

    Attributes:
        max_connections: The size of each process's pool of connections to the model.
        max_waiting: The maximum number of requests that wait for a connection. Further requests are
            retried later.
        call_timeout_s: The time limit for one request, in seconds.
        connect_timeout_s: The time limit for opening a connection, in seconds.
        thinking_tokens: Output tokens added to `max_tokens` for a model whose reasoning cannot be
            disabled, and for a judge whose recent replies have needed them.
        failure_threshold: The number of consecutive failed requests that opens the model's breaker.
            A cluster shares this breaker.
        cooldown_s: How long the breaker stays open, in seconds.

    Raises:
        InvalidConfig: A value is out of range.
    """

    max_connections: int = 64
    max_waiting: int = 2_000
    call_timeout_s: float = 60.0
    connect_timeout_s: float = 5.0
    thinking_tokens: int = 2_000
    failure_threshold: int = 5
    cooldown_s: float = 30.0

    def __post_init__(self) -> None:
        _check_numbers(self, may_be_zero={"thinking_tokens"})


def _check_numbers(limits: Limits | ProviderLimits, may_be_zero: Container[str]) -> None:
    for item in fields(limits):
        value = getattr(limits, item.name)
        is_integer = item.type is int
        is_number = isinstance(value, int if is_integer else (int, float)) and not isinstance(
            value, bool
        )
        if (
            not is_number
            or not 0 <= value < math.inf
            or (value == 0 and item.name not in may_be_zero)
        ):
            sign = "non-negative" if item.name in may_be_zero else "positive"
            kind = ("integer" if is_integer else "number") + (
                " (seconds)" if item.name.endswith("_s") else ""
            )
            raise InvalidConfig(
                f"{type(limits).__name__}.{item.name} must be a {sign} {kind}, got {value!r}."
            )


_CACHE_WRITE_FACTOR = 1.25


@dataclass(frozen=True, slots=True)
class Price:
    """The price of a model in US dollars per million tokens.

    Attributes:
        input: The price of input tokens.
        output: The price of output tokens, including reasoning tokens.
        cached_input: The price of input tokens read from the provider's prompt cache. Defaults to
            `input`.
        cache_write: The price of input tokens written to the provider's prompt cache. Defaults to
            1.25 times `input`, which Anthropic and OpenAI charge.
        search: The price of 1,000 web or file searches that the provider runs. Without it, the
            cost of a call that searches is unknown.

    Examples:
        >>> Price(input=1.0, output=5.0).of(1_000_000, 100_000)
        1.5
    """

    input: float
    output: float
    cached_input: float | None = None
    cache_write: float | None = None
    search: float | None = None

    def __post_init__(self) -> None:
        for name in ("input", "output", "cached_input", "cache_write", "search"):
            value = getattr(self, name)
            if value is None and name not in ("input", "output"):
                continue
            if (
                isinstance(value, bool)
                or not isinstance(value, (int, float))
                or not 0 <= value < float("inf")
            ):
                unit = "1,000 searches" if name == "search" else "million tokens"
                raise InvalidConfig(
                    f"Price.{name} must be a non-negative number (US dollars per {unit}), "
                    f"got {value!r}."
                )
            object.__setattr__(self, name, float(value))

    def of(
        self,
        input_tokens: int,
        output_tokens: int,
        cache_read_tokens: int = 0,
        cache_write_tokens: int = 0,
    ) -> float:
        """Return the cost of one model call, in US dollars.

        Args:
            input_tokens: The number of input tokens, including cache reads and writes.
            output_tokens: The number of output tokens.
            cache_read_tokens: The number of input tokens read from the prompt cache.
            cache_write_tokens: The number of input tokens written to the prompt cache.
        """
        read = self.input if self.cached_input is None else self.cached_input
        write = _CACHE_WRITE_FACTOR * self.input if self.cache_write is None else self.cache_write
        uncached = max(0, input_tokens - cache_read_tokens - cache_write_tokens)
        return (
            uncached * self.input
            + cache_read_tokens * read
            + cache_write_tokens * write
            + output_tokens * self.output
        ) / 1_000_000
