"""Limits: the name, default and reason of every bound. Values and their validation only."""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass, fields
from typing import Literal

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["Budget", "FreshCalibration", "Limits", "OnBreakerOpen", "OnUndecided", "Price", "ProviderLimits", "RetryPolicy"]

OnBreakerOpen = Literal["park", "fail"]
OnUndecided = Literal["ask", "fail"]


@dataclass(frozen=True)
class RetryPolicy:
    """How often a step is tried again, and after what delay (seconds).

    The default is 2 retries, 3 is the advised maximum: retries never lower the share of wrong outputs among what is committed.
    """

    max_retries: int = 2
    base_delay: float = 0.0
    max_delay: float = 8.0

    def __post_init__(self) -> None:
        numbers = (self.max_retries, self.base_delay, self.max_delay)
        if not all(isinstance(one, (int, float)) and one >= 0 for one in numbers):
            raise InvalidConfig(f"a retry policy takes numbers from 0 up, not {self!r}")

    def delay_for(self, attempt: int) -> float:
        """Seconds to wait before `attempt`: 0 for attempt 0, then base_delay * 2^(attempt-1), capped at max_delay."""
        if attempt <= 0 or self.base_delay == 0:
            return 0.0
        return min(self.max_delay, self.base_delay * 2.0 ** min(attempt - 1, 62))


@dataclass(frozen=True)
class Budget:
    """What one run may use over all its attempts, verdicts, crashes and resumes; None = not limited.

    `seconds` counts from admission, less the time in which the run was parked. `reserve` is what an attempt and its verdicts may cost at
    the most; it is reserved before each dispatch, so that a crash cannot hide spending. Tokens and money overshoot only by what the
    attempts in progress cost beyond their reserves. Runs that a step begins share all but `attempts`, which is for each run.
    """

    attempts: int | None = None
    tokens: int | None = None
    usd: float | None = None
    seconds: float | None = None
    reserve: Cost = FREE

    def __post_init__(self) -> None:
        for name in ("attempts", "tokens", "usd", "seconds"):
            value = getattr(self, name)
            if value is not None and value < 0:
                raise InvalidConfig(f"budget {name}={value} is negative; leave it out for no limit")
        if self.usd is not None and self.reserve.usd is None:
            raise InvalidConfig("a budget in usd needs a reserve whose price is known: Budget(usd=..., reserve=Cost(usd=...))")


@dataclass(frozen=True)
class FreshCalibration:
    """The requirements for the calibration of a model that may judge HIGH steps; see `wrap(require_calibration=)`.

    `min_recall` is what the lower bound of the measured recall must reach.
    """

    max_age_days: float = 30.0
    min_cases: int = 200
    min_recall: float = 0.0

    def __post_init__(self) -> None:
        if self.max_age_days <= 0 or self.min_cases < 1 or not 0 <= self.min_recall <= 1:
            raise InvalidConfig(f"a calibration has an age and cases over 0 and a recall from 0 to 1, not {self!r}")


@dataclass(frozen=True)
class Limits:
    """Every bound in the system, with its unit last."""

    max_inline_bytes: int = 64 * 1024  # an output over this goes to a blob, its digest to the record
    max_payload_bytes: int = 8 * 1024 * 1024  # an output over this is refused: one big value stalls a Redis server for all
    max_batch_runs: int = 256  # runs in one group commit: while the server works on one, the runs of the last work on their next steps
    max_queued_appends: int = 10_000  # appends that wait for a group commit; further ones wait for room
    max_batch_bytes: int = 4 * 1024 * 1024  # bytes in one group commit
    max_worker_losses: int = 3  # free re-dispatches of an attempt, then a lost worker counts as a failure of the step
    max_claims: int = 3  # claims of a run without progress, then it is parked as poisoned
    max_verifier_faults: int = 3  # faults in a row about one output, then the run is parked
    max_rollbacks: int = 8  # deep rollbacks in one run
    max_hint_chars: int = 2_000  # of a verdict's hint and of its reasoning
    max_evidence: int = 16
    max_evidence_chars: int = 500
    max_cached_verdicts: int = 4_096  # that one `CachedVerifier` remembers in one process; the one used longest ago goes first
    max_cached_history: int = 256  # earlier outputs, all of which are read for the key; a verdict about more is not remembered
    max_inbox: int = 1_000
    verifier_retry_delay_s: float = 0.5
    verifier_timeout_s: float = 120.0
    verifier_hold_s: float = 5.0  # a verifier that asks for a pause shorter than this is waited for without a record in the log
    verifier_wait_s: float = 120.0  # `run` waits for a verifier that names a time up to this; one that takes longer gives it back
    verifier_park_retry_s: float = 30.0  # a submitted run that waits for a verifier asks it again after this
    store_wait_s: float = 30.0  # how long a run waits for a store that does not answer
    lease_ttl_s: float = 10.0
    lease_revoked_s: float = 24 * 3600  # how long an owner that was declared dead cannot renew its lease; an hour at least
    max_document_bytes: int = 1024 * 1024  # of one named document: a breaker's snapshot, a pipeline's definition
    drain_s: float = 5.0  # how long a cancelled run may take to record its end
    inbox_poll_s: float = 0.25
    retention_s: int = 7 * 24 * 3600  # finished runs stay this long
    idempotency_ttl_s: int = 30 * 24 * 3600  # their tombstones stay this long
    max_result_steps: int = 10_000  # a result holds the steps of a pipeline up to this length, beyond it reads them from the log
    max_step_calls: int = 10_000  # calls that one attempt at a step may make through its context: each is a record of the log
    max_step_blocks: int = 10  # blocked or refused calls of one step, over all its attempts; the next one fails the step
    replay_idle_s: float = 2.0  # how long a replay waits for the step to request the next recorded call before skipping it
    outage_retry_s: float = 60.0  # how long a call retries an unavailable service in place before its step is suspended
    max_step_threads: int = 4_096  # concurrent sync steps of a pipeline in each process or worker; a hanging step keeps its slot
    max_remembered_runs: int = 10_000  # unfinished runs of which a coordinator knows how far their logs had come
    mirror_wait_s: float = 5.0  # how long a user's own checkpoint store may take to follow one append
    max_cached_outputs_bytes: int = 1024 * 1024  # outputs of one run kept in memory; older ones are read from the store


@dataclass(frozen=True)
class ProviderLimits:
    """Limits on the requests of a verifier to one model, given as `LLMVerifier(limits=)`.

    Attributes:
        max_concurrency: The maximum number of concurrent requests from each process.
        max_waiting: The maximum number of requests that queue in each process. Further requests are retried later.
        call_timeout_s: The time limit for one request, in seconds.
        connect_timeout_s: The time limit for opening a connection, in seconds.
        thinking_tokens: Output tokens added to `max_tokens` for a model whose reasoning cannot be disabled.
        failure_threshold: The number of consecutive failed requests that opens the model's breaker. A cluster shares this breaker.
        cooldown_s: How long the breaker stays open, in seconds.

    Raises:
        InvalidConfig: A value is out of range.
    """

    max_concurrency: int = 64
    max_waiting: int = 2_000
    call_timeout_s: float = 60.0
    connect_timeout_s: float = 5.0
    thinking_tokens: int = 2_000
    failure_threshold: int = 5
    cooldown_s: float = 30.0

    def __post_init__(self) -> None:
        _check_numbers(self, may_be_zero={"thinking_tokens"})


def _check_numbers(limits: Limits | ProviderLimits, may_be_zero: Container[str]) -> None:
    for field in fields(limits):
        value, is_integer = getattr(limits, field.name), field.type == "int"
        is_number = isinstance(value, int if is_integer else (int, float)) and not isinstance(value, bool)
        if not is_number or not 0 <= value < math.inf or (value == 0 and field.name not in may_be_zero):
            sign = "non-negative" if field.name in may_be_zero else "positive"
            kind = ("integer" if is_integer else "number") + (" (seconds)" if field.name.endswith("_s") else "")
            raise InvalidConfig(f"{type(limits).__name__}.{field.name} must be a {sign} {kind}, got {value!r}.")


@dataclass(frozen=True, slots=True)
class Price:
    """The price of a model in US dollars per million tokens.

    Attributes:
        input: The price of input tokens.
        output: The price of output tokens, including reasoning tokens.
        cached_input: The price of input tokens read from the provider's prompt cache. Defaults to `input`.
        cache_write: The price of input tokens written to the provider's prompt cache. Defaults to `input`.

    >>> Price(input=1.0, output=5.0).of(1_000_000, 100_000)
    1.5
    """

    input: float
    output: float
    cached_input: float | None = None
    cache_write: float | None = None

    def __post_init__(self) -> None:
        for name in ("input", "output", "cached_input", "cache_write"):
            value = getattr(self, name)
            if value is None and name.startswith("cache"):
                continue
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 <= value < float("inf"):
                raise InvalidConfig(f"Price.{name} must be a non-negative number (US dollars per million tokens), got {value!r}.")
            object.__setattr__(self, name, float(value))

    def of(self, input_tokens: int, output_tokens: int, cache_read_tokens: int = 0, cache_write_tokens: int = 0) -> float:
        """Return the cost of one call in US dollars. `input_tokens` includes the cache reads and writes."""
        read = self.input if self.cached_input is None else self.cached_input
        write = self.input if self.cache_write is None else self.cache_write
        uncached = max(0, input_tokens - cache_read_tokens - cache_write_tokens)
        return (uncached * self.input + cache_read_tokens * read + cache_write_tokens * write + output_tokens * self.output) / 1_000_000
