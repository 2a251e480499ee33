"""Tasks, steps and pipelines, and the context that a step function receives.

This module defines and validates them. The `_runtime` package executes them.
"""

from __future__ import annotations

import asyncio
import inspect
import random
import re
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from dataclasses import replace as dataclass_replace
from enum import Enum
from functools import lru_cache, partial
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Never,
    Protocol,
    TypedDict,
    TypeVar,
    TypeVarTuple,
    Unpack,
    cast,
    overload,
)

from agentraft_ray._util.identity import idempotency_key
from agentraft_ray._util.in_evaluation import reject_real_effect
from agentraft_ray.errors import AgentRaftError, InvalidPipeline
from agentraft_ray.limits import OnUndecided, Price
from agentraft_ray.taxonomy import FREE, Cost

__all__ = [
    "Criticality",
    "Pipeline",
    "Step",
    "StepContext",
    "StepFn",
    "StepFunction",
    "SyncStepContext",
    "Task",
    "Vote",
    "step",
]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
Ts = TypeVarTuple("Ts")

OnOutage = Literal["wait", "raise"]
StepFunction = Callable[["StepContext"], Any]
StepFn = StepFunction
_cost_lock = threading.Lock()
_MAX_STEP_NAME_CHARS = 200
_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


class Criticality(str, Enum):
    """How thoroughly a tiered verifier checks a step's output.

    LOW uses only the rules, MEDIUM also uses the small model, and HIGH also uses the large model.
    """

    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"


@dataclass(frozen=True)
class Task:
    """The goal and inputs of a run.

    Attributes:
        goal: A description of what the run should achieve. Verifiers check outputs against it.
        inputs: The input values, which must be plain data.
        id: The default run id. A random id is generated if none is given.
        parent: The id of the parent run. `StepContext.run` sets it for child runs.
    """

    goal: str
    inputs: dict[str, Any] = field(default_factory=dict)
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    parent: str = field(default="", repr=False, compare=False, kw_only=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """A vote among several samples of one step.

    The first output that leads all others by `margin` votes wins, and is then verified. This is
    first-to-ahead-by-k voting (Wald's sequential test, as in MAKER, arXiv 2511.09030). The order of
    keys in a dict does not matter. Samples that raise or cannot be stored are discarded. A vote
    does not help if most samples make the same mistake.

    Attributes:
        margin: The lead that an output needs, and the number of samples that start concurrently.
        max_samples: The number of samples after which an attempt without a winner fails.

    Raises:
        InvalidPipeline: `margin` is not a positive integer, or `max_samples` is less than `margin`.
    """

    margin: int
    max_samples: int = 32

    def __post_init__(self) -> None:
        if not isinstance(self.margin, int) or self.margin < 1:
            raise InvalidPipeline(f"Vote.margin must be a positive integer, got {self.margin!r}.")
        if not isinstance(self.max_samples, int) or self.max_samples < self.margin:
            raise InvalidPipeline(
                f"Vote.max_samples must be an integer of at least margin={self.margin}, got "
                f"{self.max_samples!r}."
            )


class _Keyed(Protocol[*Ts, T_co]):
    """An effect function that accepts an `idempotency_key` argument."""

    def __call__(self, *args: *Ts, idempotency_key: str) -> T_co: ...


class EffectGuard(Protocol):
    """The interface of `agentraft_ray.Guard`, which cannot be imported here without a cycle."""

    async def run_unrecorded(
        self,
        name: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        task: Task,
    ) -> Any:
        """Check and run an effect of a step that is called outside a run."""


class JournalOperations(Protocol):
    """The operations that a step's context delegates to the runtime.

    `StepContext` documents them and declares their result types.
    """

    def call(
        self,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        *,
        verify: object,
        timeout_s: float | None,
        name: str | None,
        key: str | None,
        on_outage: str,
        kind: str,
        rate_limit: str | None,
    ) -> Any: ...

    def once(
        self,
        name: str,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        *,
        keyed: bool,
        guard: EffectGuard | None,
    ) -> Any: ...

    def ask(
        self,
        text: str,
        options: Sequence[str],
        schema: Any,
        default: str | None,
        timeout_s: float | None,
        key: str | None,
    ) -> Any: ...

    def run(self, pipeline: Pipeline, task: Task, returns: object) -> Any: ...


class AttemptHost(Protocol):
    """The interface through which a step's context reaches the runtime during one attempt."""

    @property
    def journal(self) -> JournalOperations:
        """The journal, which records and replays the attempt's calls."""

    def note_cost(self, cost: Cost) -> None:
        """Add `cost` to the usage of the call that is currently running."""


@dataclass
class _BaseContext:
    """The members that `StepContext` and `SyncStepContext` have in common."""

    task: Task
    outputs: dict[str, Any] = field(default_factory=dict)
    attempt: int = 0
    hint: str | None = None
    run_id: str = ""
    step_name: str = ""
    lineage: int = 0
    sample: int = 0
    cost: Cost = FREE
    keys_of: str = field(default="", repr=False)
    host: AttemptHost | None = field(default=None, repr=False, compare=False)
    # The prices given as `wrap(prices=)`.
    prices: Mapping[str, Price] = field(default_factory=dict, repr=False, compare=False)

    @property
    def is_retry(self) -> bool:
        """Whether an earlier attempt of this step failed."""
        return self.attempt > 0

    @property
    def idempotency_key(self) -> str:
        """An idempotency key for this step that is stable across crashes, retries and forks.

        A rollback, or a fork with `new_keys=True`, changes the key.
        """
        return idempotency_key(self.keys_of or self.run_id, self.step_name, self.lineage)

    @property
    def attempt_key(self) -> str:
        """A key that differs for each attempt, for actions that a corrected attempt must repeat."""
        return idempotency_key(self.run_id, self.step_name, self.lineage, self.attempt)

    def spend(self, *, tokens: int = 0, usd: float | None = 0.0) -> None:
        """Charge usage to the run's budget and result.

        Call this inside the function that you pass to `call`, so that a replay does not charge it
        again. Usage that is charged after the attempt has timed out or been cancelled is lost.

        Args:
            tokens: The number of tokens.
            usd: The cost in US dollars, or None if the price is unknown.

        Raises:
            TypeError: An argument is not a number, or `tokens` is not an integer.
            ValueError: An argument is negative or not finite.
        """
        self.add_cost(Cost.of(tokens, usd))

    def add_cost(self, cost: Cost) -> None:
        """Charge the tokens and dollars of `cost`, like `spend`. Both methods are thread-safe.

        Args:
            cost: The usage to charge.
        """
        with _cost_lock:
            self.cost = self.cost + Cost(cost.tokens, cost.usd, 0.0, cost.known_usd)
        if self.host is not None:
            self.host.note_cost(cost)


@dataclass
class StepContext(_BaseContext):
    """The argument of a step function: the step's inputs and its recorded operations.

    After an interruption the step function runs again from the top, and recorded operations return
    their recorded outcomes. The code between them must therefore be deterministic, given the step's
    inputs and those outcomes.

    In an `async def` step, await the operations. In a `def` step they block and return the value;
    annotate its argument as `SyncStepContext`.

    Attributes:
        task: The run's task.
        outputs: Copies of the outputs of all committed ancestors, by step name. Reading an output
            that is not in `after=` may block while it is loaded from the store.
        attempt: The number of this attempt, starting at 0.
        hint: The feedback on the previous attempt, or None.
        run_id: The id of the run.
        step_name: The name of the step.
        lineage: How often a rollback has discarded this step's work, starting at 0.
        sample: The number of this execution, if the step runs several times for a `Vote`.
        cost: The usage charged so far.
    """

    @overload
    def call(
        self,
        fn: Callable[[*Ts], Awaitable[T]],
        /,
        *args: *Ts,
        kwargs: None = None,
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: OnOutage = "wait",
        kind: Literal["tool", "model"] = "tool",
        rate_limit: str | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self,
        fn: Callable[[*Ts], T],
        /,
        *args: *Ts,
        kwargs: None = None,
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: OnOutage = "wait",
        kind: Literal["tool", "model"] = "tool",
        rate_limit: str | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self,
        fn: Callable[..., Awaitable[T]],
        /,
        *args: object,
        kwargs: Mapping[str, object],
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: OnOutage = "wait",
        kind: Literal["tool", "model"] = "tool",
        rate_limit: str | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def call(
        self,
        fn: Callable[..., T],
        /,
        *args: object,
        kwargs: Mapping[str, object],
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: OnOutage = "wait",
        kind: Literal["tool", "model"] = "tool",
        rate_limit: str | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    def call(  # type: ignore[misc]  # mypy cannot match `*Ts` in the overloads with `Any`
        self,
        fn: Callable[..., Any],
        /,
        *args: Any,
        kwargs: Mapping[str, object] | None = None,
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: OnOutage = "wait",
        kind: Literal["tool", "model"] = "tool",
        rate_limit: str | None = None,
        **unknown: Never,
    ) -> Any:
        """Call a function and record its outcome, or return the outcome that is already recorded.

        Use this for work that is safe to repeat, such as a model request or a search. The call is
        identified by the enclosing call, its name, its arguments and its order among equal calls.

        Args:
            fn: A sync or async function. Its result must be a value that a step can return. In an
                async step, a sync function runs in a thread.
            *args: The positional arguments for `fn`.
            kwargs: The keyword arguments for `fn`. If they are given, type checkers do not check
                any argument of `fn`.
            verify: A verifier that must pass the result.
            timeout_s: The time limit for each run of `fn`, in seconds.
            name: The name of the call. Required for a lambda, closure, partial or bound method.
            key: Distinguishes equal calls whose order can vary.
            on_outage: With "wait", `fn` runs again after a refused connection or HTTP 429, 503 or
                529. With "raise", such an error is recorded and raised like any other.
            kind: Pass "model" if a model generates the result, so that verifiers do not treat it as
                a source. A call that spends tokens or contains a model call is never a source
                either.
            rate_limit: A key of ``wrap(rate_limits=)``. Each run of `fn` waits for that limit,
                which counts toward neither `timeout_s` nor the step's timeout. Report tokens with
                `spend`.
            **unknown: Always rejected. Pass keyword arguments for `fn` in `kwargs`.

        Returns:
            The result of `fn`.

        Raises:
            CallFailed: `fn` raised an exception (the `__cause__`), timed out, or returned a value
                that cannot be stored.
            CallRejected: `verify` did not pass the result.
            OutputNotEncodable: An argument cannot be stored, so it cannot identify the call.
            TypeError: The call needs `name`, or an option is invalid.
        """
        _reject_keywords("call", unknown)
        if self.host is None:  # The step was called directly, for example by a unit test.
            return _call_unrecorded(partial(fn, **kwargs or {}), args)
        return self.host.journal.call(
            fn,
            args,
            kwargs or {},
            verify=verify,
            timeout_s=timeout_s,
            name=name,
            key=key,
            on_outage=on_outage,
            kind=kind,
            rate_limit=rate_limit,
        )

    @overload
    def once(
        self,
        name: str,
        fn: Callable[[*Ts], Awaitable[T]],
        /,
        *args: *Ts,
        kwargs: None = None,
        keyed: Literal[False] = False,
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def once(
        self,
        name: str,
        fn: Callable[[*Ts], T],
        /,
        *args: *Ts,
        kwargs: None = None,
        keyed: Literal[False] = False,
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def once(
        self,
        name: str,
        fn: _Keyed[*Ts, Awaitable[T]] | Callable[[*Ts, str], Awaitable[T]],
        /,
        *args: *Ts,
        kwargs: None = None,
        keyed: Literal[True],
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def once(
        self,
        name: str,
        fn: _Keyed[*Ts, T] | Callable[[*Ts, str], T],
        /,
        *args: *Ts,
        kwargs: None = None,
        keyed: Literal[True],
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def once(
        self,
        name: str,
        fn: Callable[..., Awaitable[T]],
        /,
        *args: object,
        kwargs: Mapping[str, object],
        keyed: bool = False,
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def once(
        self,
        name: str,
        fn: Callable[..., T],
        /,
        *args: object,
        kwargs: Mapping[str, object],
        keyed: bool = False,
        guard: EffectGuard | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    def once(  # type: ignore[misc]
        self,
        name: str,
        fn: Callable[..., Any],
        /,
        *args: Any,
        kwargs: Mapping[str, object] | None = None,
        keyed: bool = False,
        guard: EffectGuard | None = None,
        **unknown: Never,
    ) -> Any:
        """Perform an effect, such as a payment, once in the run.

        Later requests for the same effect return the recorded outcome.

        The start is recorded before `fn` runs. After a crash, a timeout or another ambiguous
        failure, a keyed effect runs again with the same key. For an effect without a key, a human
        is asked whether it happened.

        Args:
            name: Identifies the effect across attempts, rollbacks and forks.
            fn: A sync or async function. Without `keyed`, it should make only one request.
            *args: The positional arguments for `fn`.
            kwargs: The keyword arguments for `fn`. If they are given, type checkers do not check
                any argument of `fn`.
            keyed: Whether to pass `idempotency_key=` to `fn`, which must send it to a service that
                deduplicates requests.
            guard: A guard whose rules must pass first. It must list `fn` or `name` among its
                effects.
            **unknown: Always rejected. Pass keyword arguments for `fn` in `kwargs`.

        Returns:
            The result of `fn`. **If a human confirms an unkeyed effect whose result was lost, the
            result is None**, although the static type does not include None. Declare `fn` as
            returning `T | None` to make your type checker enforce that case.

        Raises:
            ActionBlocked: The guard blocked the effect. The name may be used again with other
                arguments.
            CallFailed: `fn` raised an exception, or the name was already used with other arguments.
                An unkeyed effect that has failed raises the same error in later attempts.
            InvalidPipeline: The step votes.
            TypeError: The name or an option is invalid.
        """
        _reject_keywords("once", unknown)
        if self.host is None:
            reject_real_effect(name)
            keywords = {
                **(kwargs or {}),
                **({"idempotency_key": self.idempotency_key} if keyed else {}),
            }
            if guard is not None:
                return _call_unrecorded(guard.run_unrecorded, (name, fn, args, keywords, self.task))
            return _call_unrecorded(partial(fn, **keywords), args)
        return self.host.journal.once(name, fn, args, kwargs or {}, keyed=keyed, guard=guard)

    @overload
    def ask(
        self,
        question: str,
        options: Sequence[str] = (),
        *,
        schema: None = None,
        default: str | None = None,
        timeout_s: float | None = None,
        key: str | None = None,
    ) -> Coroutine[Any, Any, str]: ...
    @overload
    def ask(
        self,
        question: str,
        *,
        schema: type[T],
        default: str | None = None,
        timeout_s: float | None = None,
        key: str | None = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def ask(
        self,
        question: str,
        *,
        schema: object,
        default: str | None = None,
        timeout_s: float | None = None,
        key: str | None = None,
    ) -> Coroutine[Any, Any, Any]: ...
    def ask(
        self,
        question: str,
        options: Sequence[str] = (),
        *,
        schema: object = None,
        default: str | None = None,
        timeout_s: float | None = None,
        key: str | None = None,
    ) -> Any:
        """Ask a human a question and return the answer.

        The step is suspended when its other calls have finished, and holds no worker while it
        waits. Answer with `Coordinator.answer`, `agentraft answer`, the HTTP API or the monitor.
        After a rejection the question is asked again, unless an effect followed it.

        Args:
            question: The text. It is shown in full, and the answer applies to exactly this text.
            options: The allowed answers. By default, any text of up to 100,000 characters is
                allowed.
            schema: The type of the answer, such as `int`, `list[str]`, an Enum, a dataclass or a
                pydantic model. After an invalid answer, the question is asked again.
            default: The answer to use after `timeout_s`, as a human would type it.
            timeout_s: How long to wait for an answer, in seconds. Requires `default`.
            key: Distinguishes equal questions whose order can vary.

        Returns:
            The answer, as an instance of `schema` if that is given.

        Raises:
            InvalidPipeline: The step votes.
            TypeError: An argument is invalid, or the question is longer than
                `Limits.max_payload_bytes`.
        """
        if self.host is None:
            raise AgentRaftError(
                f"ctx.ask() must be called inside a run. The question was {question!r:.200}."
            )
        return self.host.journal.ask(question, options, schema, default, timeout_s, key)

    @overload
    def run(
        self, pipeline: Pipeline, task: Task, *, returns: type[T]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def run(
        self, pipeline: Pipeline, task: Task, *, returns: object = Any
    ) -> Coroutine[Any, Any, Any]: ...
    def run(self, pipeline: Pipeline, task: Task, *, returns: object = Any) -> Any:
        """Run another pipeline as a child run and return its output.

        A finished child never runs again, and a failed child is retried with its parent's step.
        While the child waits for a human, the parent is suspended. The child uses the parent's
        verifier and remaining budget, and is cancelled when the parent ends.

        Args:
            pipeline: The child's pipeline.
            task: The child's task. Its id is ignored: the child's id is derived from the parent's.
            returns: The type of the output. The output is validated against it like a step's return
                annotation.

        Returns:
            The output of the child's last step. Its static type is `returns`, or `Any` by default.

        Raises:
            CallFailed: The child failed.
            InvalidPipeline: The step votes.
            OutputMismatch: The output does not match `returns`.
        """
        if self.host is None:
            raise AgentRaftError(
                f"ctx.run() must be called inside a run. The child pipeline was {pipeline.name!r}."
            )
        return self.host.journal.run(pipeline, task, returns)

    def now(self) -> Coroutine[Any, Any, float]:
        """Return the time in seconds since the epoch, recorded so that a replay returns it too."""
        return self.call(time.time, name="now")

    def random(self) -> Coroutine[Any, Any, float]:
        """Return a random number in [0, 1). It is recorded, so a replay returns the same number."""
        return self.call(random.random, name="random")


if TYPE_CHECKING:

    @dataclass
    class SyncStepContext(_BaseContext):
        """The type of a sync step's context, whose operations block and return their value.

        At run time this is the same class as `StepContext`. Do not use it for an `async def` step.
        """

        @overload
        def call(
            self,
            fn: Callable[[*Ts], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            verify: AnyVerifier | None = None,
            timeout_s: float | None = None,
            name: str | None = None,
            key: str | None = None,
            on_outage: OnOutage = "wait",
            kind: Literal["tool", "model"] = "tool",
            rate_limit: str | None = None,
        ) -> T: ...
        @overload
        def call(
            self,
            fn: Callable[[*Ts], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            verify: AnyVerifier | None = None,
            timeout_s: float | None = None,
            name: str | None = None,
            key: str | None = None,
            on_outage: OnOutage = "wait",
            kind: Literal["tool", "model"] = "tool",
            rate_limit: str | None = None,
        ) -> T: ...
        @overload
        def call(
            self,
            fn: Callable[..., Awaitable[T]],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            verify: AnyVerifier | None = None,
            timeout_s: float | None = None,
            name: str | None = None,
            key: str | None = None,
            on_outage: OnOutage = "wait",
            kind: Literal["tool", "model"] = "tool",
            rate_limit: str | None = None,
        ) -> T: ...
        @overload
        def call(
            self,
            fn: Callable[..., T],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            verify: AnyVerifier | None = None,
            timeout_s: float | None = None,
            name: str | None = None,
            key: str | None = None,
            on_outage: OnOutage = "wait",
            kind: Literal["tool", "model"] = "tool",
            rate_limit: str | None = None,
        ) -> T: ...
        def call(self, *_: Any, **__: Any) -> Any:  # type: ignore[misc]
            """Call a function and record its outcome. See `StepContext.call`."""

        @overload
        def once(
            self,
            name: str,
            fn: Callable[[*Ts], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[False] = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once(
            self,
            name: str,
            fn: Callable[[*Ts], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[False] = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once(
            self,
            name: str,
            fn: _Keyed[*Ts, Awaitable[T]] | Callable[[*Ts, str], Awaitable[T]],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[True],
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once(
            self,
            name: str,
            fn: _Keyed[*Ts, T] | Callable[[*Ts, str], T],
            /,
            *args: *Ts,
            kwargs: None = None,
            keyed: Literal[True],
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once(
            self,
            name: str,
            fn: Callable[..., Awaitable[T]],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            keyed: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        @overload
        def once(
            self,
            name: str,
            fn: Callable[..., T],
            /,
            *args: object,
            kwargs: Mapping[str, object],
            keyed: bool = False,
            guard: EffectGuard | None = None,
        ) -> T: ...
        def once(self, *_: Any, **__: Any) -> Any:  # type: ignore[misc]
            """Perform an effect once in the run. See `StepContext.once`."""

        @overload
        def ask(
            self,
            question: str,
            options: Sequence[str] = (),
            *,
            schema: None = None,
            default: str | None = None,
            timeout_s: float | None = None,
            key: str | None = None,
        ) -> str: ...
        @overload
        def ask(
            self,
            question: str,
            *,
            schema: type[T],
            default: str | None = None,
            timeout_s: float | None = None,
            key: str | None = None,
        ) -> T: ...
        @overload
        def ask(
            self,
            question: str,
            *,
            schema: object,
            default: str | None = None,
            timeout_s: float | None = None,
            key: str | None = None,
        ) -> Any: ...
        def ask(self, *_: Any, **__: Any) -> Any:
            """Ask a human a question and return the answer. See `StepContext.ask`."""
            ...

        @overload
        def run(self, pipeline: Pipeline, task: Task, *, returns: type[T]) -> T: ...
        @overload
        def run(self, pipeline: Pipeline, task: Task, *, returns: object = Any) -> Any: ...
        def run(self, *_: Any, **__: Any) -> Any:
            """Run a child pipeline and return its output. See `StepContext.run`."""
            ...

        def now(self) -> float:
            """Return the recorded time in seconds since the epoch. See `StepContext.now`."""
            ...

        def random(self) -> float:
            """Return a recorded random number in [0, 1). See `StepContext.random`."""
            ...

else:
    SyncStepContext = StepContext

AnyStepFunction = StepFunction | Callable[[SyncStepContext], Any]


def _reject_keywords(method: str, unknown: Mapping[str, object]) -> None:
    if unknown:
        pairs = ", ".join(f"{name!r}: ..." for name in unknown)
        raise TypeError(
            f"ctx.{method}() has no option {next(iter(unknown))!r}. To pass it to the function, "
            f"use kwargs={{{pairs}}}."
        )


def _call_unrecorded(fn: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """Call `fn` without recording it, for a step that is called outside a run.

    Return an awaitable if an event loop is running, and the result otherwise.
    """

    async def called() -> Any:
        output = fn(*args)
        return await output if inspect.isawaitable(output) else output

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(called())
    return called()


class AnyVerifier(Protocol):
    """The interface of `Verifier`, as accepted by `Step(verifier=)`."""

    @property
    def identity(self) -> str: ...

    async def verify(self, request: Any) -> Any: ...


@dataclass
class Step:
    """A step of a pipeline: a function and the settings for verifying, retrying and placing it.

    Attributes:
        name: The name of the step, unique in its pipeline. It has 1 to 200 printable characters.
        fn: A sync or async function that takes a `StepContext` and returns the step's output.
        goal: A description of what the step should achieve. Verifiers check the output against it.
        criticality: How thoroughly a tiered verifier checks the output.
        max_retries: The number of retries. Defaults to `wrap(max_retries=)`.
        after: The names of the steps that this step depends on. Defaults to the step listed before
            it. Pass `()` for no dependencies.
        timeout_s: The time limit for one attempt, in seconds.
        max_errors: A separate number of retries for exceptions and timeouts. By default they count
            toward `max_retries`.
        needs_approval: Whether a human must approve the output before it is committed, or a
            function of the output that decides this.
        approve_before: Whether a human must approve the step before it runs.
        vote: Runs several samples in each attempt and verifies the winning output. See `Vote`.
        version: Part of the pipeline's fingerprint. Change it when the function's behavior changes.
        isolate: Pass "process" to run the step in a separate process. Requires a cluster.
        num_cpus: The number of CPUs that Ray reserves for the step. Requires a cluster.
        num_gpus: The number of GPUs that Ray reserves for the step. Requires a cluster.
        resources: The custom Ray resources that the step needs. Requires a cluster.
        verifier: An additional verifier for this step. Both it and the pipeline's verifier must
            pass the output.
        may_be_empty: Whether an empty output, such as an empty list, is valid. Otherwise verifiers
            reject it.

    Raises:
        InvalidPipeline: A field is invalid.
    """

    name: str
    fn: AnyStepFunction
    goal: str | None = None
    criticality: Criticality = Criticality.MEDIUM
    max_retries: int | None = None
    after: Sequence[str] | str | None = None
    timeout_s: float | None = None
    max_errors: int | None = None
    needs_approval: bool | Callable[[Any], Any] = False
    approve_before: bool = False
    vote: Vote | None = None
    version: str = ""
    isolate: Literal["process"] | None = None
    num_cpus: float | None = None
    num_gpus: float | None = None
    resources: Mapping[str, float] | None = None
    verifier: AnyVerifier | None = None
    may_be_empty: bool = False

    def __post_init__(self) -> None:
        if callable(self.name):
            raise InvalidPipeline(
                "The first argument of Step must be its name, got a function. Use "
                f"Step({_name_of(self.name)!r}, {_name_of(self.name)})."
            )
        if (
            not isinstance(self.name, str)
            or not self.name
            or len(self.name) > _MAX_STEP_NAME_CHARS
            or _CONTROL.search(self.name)
        ):
            raise InvalidPipeline(
                f"A step name must be 1 to {_MAX_STEP_NAME_CHARS} printable characters, got "
                f"{self.name!r}."
            )
        if not callable(self.fn):
            raise InvalidPipeline(
                f"step {self.name!r}: fn must be a function that takes the step context, got "
                f"{type(self.fn).__name__}."
            )
        if not _takes_context(self.fn):
            raise InvalidPipeline(
                f"step {self.name!r}: fn must be callable with one argument, the step context."
            )
        for name in ("max_retries", "max_errors", "timeout_s"):
            value = getattr(self, name)
            if value is not None and value < 0:
                raise InvalidPipeline(
                    f"step {self.name!r}: {name} must not be negative, got {value}."
                )
        if self.timeout_s == 0:
            raise InvalidPipeline(
                f"step {self.name!r}: timeout_s must be positive, got 0. Leave it out for no "
                "timeout."
            )
        if self.vote is not None and not isinstance(self.vote, Vote):
            raise InvalidPipeline(
                f"step {self.name!r}: vote must be a Vote, got {self.vote!r}. Write "
                "vote=Vote(margin=3), for example."
            )
        self.criticality = Criticality(self.criticality)
        if isinstance(self.after, str):
            self.after = (self.after,)

    def __call__(self, ctx: StepContext | SyncStepContext) -> Any:
        """Call the step's function directly, without verifying its output."""
        return self.fn(cast("Any", ctx))  # both annotations name the same class

    async def execute(self, ctx: StepContext | SyncStepContext) -> Any:
        """Run the step's sync or async function without verification, for use in unit tests.

        Args:
            ctx: The context to pass to the function.

        Returns:
            The function's output.
        """
        output = self(ctx)
        return await output if inspect.isawaitable(output) else output


class StepOptions(TypedDict, total=False):
    """The optional fields of `Step`, as keyword arguments of `@step`."""

    goal: str | None
    criticality: Criticality
    max_retries: int | None
    after: Sequence[str] | str | None
    timeout_s: float | None
    max_errors: int | None
    needs_approval: bool | Callable[[Any], Any]
    approve_before: bool
    vote: Vote | None
    version: str
    isolate: Literal["process"] | None
    num_cpus: float | None
    num_gpus: float | None
    resources: Mapping[str, float] | None
    verifier: AnyVerifier | None
    may_be_empty: bool


@overload
def step(name: AnyStepFunction, **options: Unpack[StepOptions]) -> Step: ...
@overload
def step(
    name: str | None = None, **options: Unpack[StepOptions]
) -> Callable[[AnyStepFunction], Step]: ...
def step(name: Any = None, **options: Unpack[StepOptions]) -> Any:
    """Turn a function into a `Step`.

    Use it as ``@step``, ``@step()`` or ``@step("name", goal=..., criticality=...)``.

    Args:
        name: The name of the step. Defaults to the function's name.
        **options: The other fields of `Step`.

    >>> @step(goal="Say hello")
    ... def greet(ctx): return "Hello."
    >>> greet.name, greet.goal
    ('greet', 'Say hello')
    """
    if callable(name):
        return Step(_name_of(name), name, **options)
    return lambda fn: Step(name or _name_of(fn), fn, **options)


def _name_of(fn: Any) -> str:
    return str(getattr(fn, "__name__", type(fn).__name__))


# Inspecting a built-in is slow: its signature is parsed from text, with a copy of `sys.modules`.
_builtin_signature = lru_cache(maxsize=16)(inspect.signature)


def _takes_context(fn: Any) -> bool:
    """Return True if `fn` accepts one positional argument, or if its signature is unknown."""
    try:
        signature = _builtin_signature(fn) if inspect.isbuiltin(fn) else inspect.signature(fn)
    except (NameError, TypeError, ValueError):
        return True
    try:
        signature.bind(None)
    except TypeError:
        return False
    return True


class OutputCodec(Protocol):
    """A codec that converts the output of one step to and from its stored form."""

    def encode(self, value: Any, /) -> bytes: ...

    def decode(self, data: bytes, /) -> Any: ...


class Pipeline:
    """A chain of steps, or a directed acyclic graph if steps declare `after=`.

    The output of a run is the output of the step that is listed last.

    Args:
        steps: The steps. A plain function becomes a step with the function's name.
        name: The name of the pipeline.
        on_undecided: Whether to ask a human ("ask") or to fail the run immediately ("fail") when
            the verifiers cannot decide on an output.

    Raises:
        InvalidPipeline: There are no steps, two steps have the same name, or `after` names an
            unknown step or forms a cycle.

    >>> Pipeline([lambda ctx: 1, Step("b", lambda ctx: 2)]).parents(1)
    (0,)
    """

    def __init__(
        self,
        steps: Sequence[Step | AnyStepFunction],
        name: str = "pipeline",
        *,
        on_undecided: OnUndecided = "ask",
    ) -> None:
        self.name = name
        self.on_undecided = on_undecided
        self.repeats = 1
        # Cached by `runtime.outputs.output_types`, and never pickled.
        self.output_types: Sequence[OutputCodec] | None = None
        self._block = tuple(
            item if isinstance(item, Step) else Step(_name_of(item), item) for item in steps
        )
        if not self._block:
            raise InvalidPipeline(f"pipeline {name!r} has no steps. Pass at least one.")
        self._index = self._index_names()
        self._parents = tuple(self._parents_of(position) for position in range(len(self._block)))
        self._children = self._invert()
        self._reject_cycles()

    @classmethod
    def repeat(
        cls,
        steps: Step | Sequence[Step],
        times: int,
        name: str = "pipeline",
        *,
        on_undecided: OnUndecided = "ask",
    ) -> Pipeline:
        """Return a chain that repeats a step, or a block of steps, a number of times.

        The copies are named ``step[0]``, ``step[1]`` and so on. They are generated on access, so a
        long chain needs no extra memory.

        Args:
            steps: The step or steps to repeat. They must not set `after`.
            times: The number of repetitions.
            name: The name of the pipeline.
            on_undecided: See `Pipeline`.

        Raises:
            InvalidPipeline: `times` is less than 1, or a step sets `after`.
        """
        block = [steps] if isinstance(steps, Step) else list(steps)
        if times < 1:
            raise InvalidPipeline(f"pipeline {name!r}: times must be at least 1, got {times}.")
        if any(item.after is not None for item in block):
            raise InvalidPipeline(
                f"pipeline {name!r}: repeated steps always form a chain, so they must not set "
                "after=."
            )
        repeated = cls(block, name, on_undecided=on_undecided)
        repeated.repeats = times
        return repeated

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "output_types": None}

    @property
    def block(self) -> tuple[Step, ...]:
        """The steps that were passed in, before `Pipeline.repeat` multiplies them."""
        return self._block

    def __len__(self) -> int:
        return len(self._block) * self.repeats

    def __iter__(self) -> Iterator[Step]:
        return iter(self.steps)

    @property
    def steps(self) -> Sequence[Step]:
        """All steps, by position. The steps of a repeated pipeline are generated on access."""
        return self._block if self.repeats == 1 else _Repeated(self)

    def step_at(self, index: int) -> Step:
        """Return the definition of the step at a position.

        In a repeated pipeline, its name lacks the ``[k]`` suffix that `step_name` adds.

        Args:
            index: The position of the step, starting at 0.
        """
        return self._block[index % len(self._block)]

    def step_name(self, index: int) -> str:
        """Return the unique name of the step at a position.

        Args:
            index: The position of the step, starting at 0.
        """
        name = self._block[index % len(self._block)].name
        return name if self.repeats == 1 else f"{name}[{index // len(self._block)}]"

    def parents(self, index: int) -> tuple[int, ...]:
        """Return the positions of the steps that a step directly depends on.

        Args:
            index: The position of the step, starting at 0.
        """
        if self.repeats == 1:
            return self._parents[index]
        return (index - 1,) if index else ()

    def children(self, index: int) -> tuple[int, ...]:
        """Return the positions of the steps that directly depend on a step.

        Args:
            index: The position of the step, starting at 0.
        """
        if self.repeats == 1:
            return self._children[index]
        return (index + 1,) if index + 1 < len(self) else ()

    def _index_names(self) -> dict[str, int]:
        index: dict[str, int] = {}
        for position, item in enumerate(self._block):
            if item.name in index:
                raise InvalidPipeline(
                    f"pipeline {self.name!r} has two steps named {item.name!r}. Give each step a "
                    "unique name."
                )
            index[item.name] = position
        return index

    def _parents_of(self, position: int) -> tuple[int, ...]:
        item = self._block[position]
        if item.after is None:
            return (position - 1,) if position else ()
        unknown = [name for name in item.after if name not in self._index]
        if unknown:
            raise InvalidPipeline(
                f"step {item.name!r}: after must name steps of pipeline {self.name!r}, got "
                f"{unknown[0]!r}."
            )
        return tuple(dict.fromkeys(self._index[name] for name in item.after))

    def _invert(self) -> tuple[tuple[int, ...], ...]:
        children: list[list[int]] = [[] for _ in self._block]
        for position, parents in enumerate(self._parents):
            for parent in parents:
                children[parent].append(position)
        return tuple(map(tuple, children))

    def _reject_cycles(self) -> None:
        missing = [len(parents) for parents in self._parents]
        free = [position for position, count in enumerate(missing) if count == 0]
        seen = 0
        while free:
            seen += 1
            for child in self._children[free.pop()]:
                missing[child] -= 1
                if missing[child] == 0:
                    free.append(child)
        if seen < len(self._block):
            stuck = ", ".join(
                repr(self._block[position].name) for position, count in enumerate(missing) if count
            )
            raise InvalidPipeline(
                f"pipeline {self.name!r} has a cycle among {stuck}. Remove one of their after= "
                "dependencies."
            )


class _Repeated(Sequence[Step]):
    """The steps of a repeated pipeline, generated on access."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline

    def __len__(self) -> int:
        return len(self._pipeline)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        position = range(len(self))[index]
        return dataclass_replace(
            self._pipeline.step_at(position), name=self._pipeline.step_name(position)
        )

    def __iter__(self) -> Iterator[Step]:
        return (self[position] for position in range(len(self)))
