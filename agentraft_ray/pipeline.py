"""What a user writes: tasks, steps and pipelines. Values and their validation only; running them is `runtime`'s business."""

from __future__ import annotations

import asyncio
import inspect
import random
import re
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from dataclasses import replace as dataclass_replace
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Literal, Protocol, overload

from agentraft_ray.errors import AgentRaftError, InvalidPipeline
from agentraft_ray.identity import idempotency_key
from agentraft_ray.limits import Price, Undecided
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["AheadBy", "Criticality", "Pipeline", "Step", "StepContext", "StepFn", "StepFunction", "Task", "step"]


StepFunction = Callable[["StepContext"], Any]
StepFn = StepFunction
_STEP_NAME_CHARS_MAX = 200
_CONTROL = re.compile(r"[\x00-\x1f\x7f\ud800-\udfff]")


class Criticality(str, Enum):
    """How far a step's output is escalated: LOW stops at the rules, MEDIUM asks the small model, HIGH the large one."""

    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"


@dataclass(frozen=True)
class Task:
    """What a run is to do. `inputs` must be plain data; `id` is the run id unless another one is given.

    `parent` is set by `StepContext.run` to the id of the run that started this one.
    """

    goal: str
    inputs: dict[str, Any] = field(default_factory=dict)
    id: str = field(default_factory=lambda: uuid.uuid4().hex[:12])
    parent: str = field(default="", repr=False, compare=False, kw_only=True)


@dataclass(frozen=True, slots=True)
class AheadBy:
    """First-to-ahead-by-k voting among samples of one step (Wald's sequential test, as in MAKER, arXiv 2511.09030).

    The order of keys in a dict does not count. Samples that do not encode or raise are discarded, never repaired. Voting is confidently
    wrong where the majority is wrong.
    """

    k: int
    samples_max: int = 32

    def __post_init__(self) -> None:
        if self.k < 1 or self.samples_max < self.k:
            raise InvalidPipeline(f"AheadBy needs 1 <= k <= samples_max, not k={self.k}, samples_max={self.samples_max}")


@dataclass
class StepContext:
    """What a step function sees.

    `outputs` is a dict of the outputs of all committed ancestors by name (isolated copies). Those of the steps in `after=` are there
    at once; one from further back that has left memory is read from the store, and blocks its caller for that long.
    `attempt` counts from 0; `hint` is None at first. `lineage` counts the rollbacks that removed the step; `sample` numbers the
    votes of one attempt.
    """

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
    host: Any = field(default=None, repr=False, compare=False)
    prices: Mapping[str, Price] = field(default_factory=dict, repr=False, compare=False)  # the table of `wrap(prices=)`

    def call(
        self,
        fn: Callable[..., Any],
        *args: Any,
        kwargs: Mapping[str, Any] | None = None,
        verify: AnyVerifier | None = None,
        timeout_s: float | None = None,
        name: str | None = None,
        key: str | None = None,
        on_outage: Literal["wait", "raise"] = "wait",
    ) -> Any:
        """``fn(*args)``, judged and recorded once: ``page = await ctx.call(fetch, url)``. In a `def` step it blocks and returns the value.

        The result is in the log of the run before the step sees it. After a crash, a lost worker or an outage the step starts again, and a
        recorded call returns at once, without running. After a rejected output the work is done again.

        A call is known by `name` and the values of `args`, not by its place in the program. `name` is that of a plain function; a lambda, a
        closure, a partial or a bound method needs one. What it depends on should be an argument; what it only needs (a client, a callback)
        a closure can hold. Several equal calls are different calls; `key` tells them apart if they run in parallel.

        `fn` is sync or async; a sync one of an async step runs in a thread. Its result must be what a step may return, and comes back in
        the type that `fn` declares after ``->``. `verify` judges it before it is recorded. `timeout_s` bounds the function alone. What it
        books with `spend` is booked once.

        Raises:
            CallFailed: `fn` raised (its cause), took too long, or returned what cannot be kept. If the step continues after that and makes
                another call, it is recorded, too; else the next attempt makes the call again.
            CallRejected: the verifier does not pass the result; `hint` says what to do better.
            TypeError: the call has no name, or an argument has no stable identity.
        """
        if self.host is None:  # a step that is called by hand, as in its tests
            return _by_hand(partial(fn, **kwargs or {}), args)
        return self.host.journal.call(fn, args, kwargs or {}, verify=verify, timeout_s=timeout_s, name=name, key=key, on_outage=on_outage)

    def once(self, name: str, fn: Callable[..., Any], *args: Any, kwargs: Mapping[str, Any] | None = None, keyed: bool = False) -> Any:
        """An effect that happens once in the run: ``receipt = await ctx.once("pay invoice 7", pay, 120)``. In a `def` step it blocks.

        `name` identifies the effect in the whole run: over retries, rejections, rollbacks, crashes and forks it happens once, and later
        calls get what it returned. Its start is in the log before it happens, and then its end, whatever the outcome. What has to be judged
        about it is judged before.

        If the process dies in between, it is unknown whether it happened. With `keyed`, `fn` gets a keyword argument ``idempotency_key=``,
        the same at every try, which it must pass on to a service that knows it again: then it is called again. Without, people are asked;
        if they say that it happened, the result is None.

        Raises:
            CallFailed: `fn` raised; later attempts get the same error, unless it is `keyed` or its service was not even reached. Also for
                the name of an effect that happened with other arguments.
            InvalidPipeline: the step votes or is `pure`.
        """
        if self.host is None:
            return _by_hand(partial(fn, **kwargs or {}, **{"idempotency_key": self.idempotency_key} if keyed else {}), args)
        return self.host.journal.once(name, fn, args, kwargs or {}, keyed=keyed)

    def ask(
        self,
        question: str,
        options: Sequence[str] = (),
        *,
        schema: Any = None,
        default: str | None = None,
        within_s: float | None = None,
        key: str | None = None,
    ) -> Any:
        """What people answer: ``answer = await ctx.ask("Pay 12,000 to ACME?", options=("pay", "refuse"))``. In a `def` step it blocks.

        The run waits, as it does for approvals, and holds no worker meanwhile: the attempt is stopped when its other calls have ended, and
        people see all its questions together. With the last answer the step starts again, gets its recorded calls back, and reaches the
        question again, which now returns the answer. The first answer counts, also in later attempts.

        `options` are the answers that there are; without them any text of up to 2,000 characters is one. With `schema`, a type of data such
        as ``int``, a date, an Enum, a dataclass or a pydantic model, the answer is a value of that type; after an answer that does not fit,
        people are asked again. Without an answer within `within_s` seconds, the answer is `default`, written as people would. Several equal
        questions are different questions, as with `call`.

        Answer with `Coordinator.answer`, ``agentraft answer``, the HTTP API or the monitor.

        Raises:
            InvalidPipeline: the step votes or is `pure`.
            TypeError: for what is no question, or no type of data.
        """
        if self.host is None:
            raise AgentRaftError(f"{question!r:.200} cannot be asked outside of a run")
        return self.host.journal.ask(question, options, schema, default, within_s, key)

    def now(self) -> Any:
        """Seconds since the epoch, as a recorded call: ``await ctx.now()`` gives the same time again after a crash."""
        return self.call(time.time, name="now")

    def random(self) -> Any:
        """A number from 0 to below 1, as a recorded call: ``await ctx.random()`` gives the same number again after a crash."""
        return self.call(random.random, name="random")

    def run(self, pipeline: Pipeline, task: Task) -> Any:
        """The output of a child run: ``report = await ctx.run(reports, Task("Write it up", {"facts": facts}))``. In a `def` step it
        blocks.

        On a cluster any worker executes its steps, and the waiting step frees its slot for others. A child is judged by the verifier of
        its parent, where its steps have none of their own. It can wait for people; the parent waits with it.

        It may use what the budget of its parent has left. Its cost counts for the parent when it ends, also if it has failed; a child that
        is cancelled with its parent has its cost in its own log only.

        A step that starts again gets the same child back: a finished one does not run again, also after a rejected output of the parent,
        and a failed one is tried again. The id of the task does not count; the child is ``PARENT.DEPTH.HASH`` in every list. Children that
        still run when the parent ends are cancelled.

        Raises:
            CallFailed: the child has failed.
            InvalidPipeline: the step votes or is `pure`.
        """
        if self.host is None:
            raise AgentRaftError(f"a step cannot run pipeline {pipeline.name!r} outside of a run")
        return self.host.journal.run(pipeline, task)

    @property
    def is_retry(self) -> bool:
        """True when an earlier attempt of this step failed."""
        return self.attempt > 0

    @property
    def idempotency_key(self) -> str:
        """The same over re-dispatch, retry and resume, and in forks of the run that did not request new ones: pass it to every effect that
        must happen once."""
        return idempotency_key(self.keys_of or self.run_id, self.step_name, self.lineage)

    @property
    def attempt_key(self) -> str:
        """Another one for every attempt: for effects that a correction repeats."""
        return idempotency_key(self.run_id, self.step_name, self.lineage, self.attempt)

    def spend(self, *, tokens: int = 0, usd: float | None = 0.0) -> None:
        """Book what this attempt used, for the run's budget and its result. `usd=None` means that the price is unknown.

        Book before or as you spend: what an attempt books after its time-out or its cancellation is lost.
        Raises TypeError or ValueError for what is not a finite number from 0 up; tokens are whole.
        """
        self.cost = self.cost + Cost.of(tokens, usd)


def _by_hand(fn: Callable[..., Any], args: tuple[Any, ...]) -> Any:
    """The call of a step without a host: something to await where an event loop runs, and else the result."""

    async def called() -> Any:
        output = fn(*args)
        return await output if inspect.isawaitable(output) else output

    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(called())
    return called()


class AnyVerifier(Protocol):
    """What `Step(verifier=)` takes: any `Verifier`."""

    @property
    def identity(self) -> str: ...

    async def verify(self, request: Any) -> Any: ...


@dataclass
class Step:
    """One step: a function of a `StepContext` (sync or async), and how it is judged, retried and placed.

    `verifier` judges this step beside the pipeline's verifier; both must pass. `needs_approval`: a person must approve the output
    before it is committed; a function of the output says for which ones. `may_be_empty`: an empty output, such as a list without items, can
    be right; else verifiers reject it.

    `after` names the steps it needs (default: the one listed before it; `()`: none). `max_errors` gives raises and time-outs a budget of
    their own. `version` is the part of the fingerprint that you change when the function changes its meaning. `pure` means that the
    function changes nothing outside of its output: with `wrap(speculate_max=)` it may then also run on an output that is not committed yet,
    and its own output may be discarded.
    """

    name: str
    fn: StepFunction
    goal: str | None = None
    criticality: Criticality = Criticality.MEDIUM
    max_retries: int | None = None
    after: Sequence[str] | str | None = None
    timeout_s: float | None = None
    max_errors: int | None = None
    needs_approval: bool | Callable[[Any], Any] = False
    approve_before: bool = False
    samples: AheadBy | None = None
    version: str = ""
    isolate: Literal["process"] | None = None
    pure: bool = False
    num_cpus: float | None = None
    num_gpus: float | None = None
    resources: Mapping[str, float] | None = None
    verifier: AnyVerifier | None = None
    may_be_empty: bool = False

    def __post_init__(self) -> None:
        if callable(self.name):
            raise InvalidPipeline(f"a step has its name first: write Step({_name_of(self.name)!r}, {_name_of(self.name)})")
        if not isinstance(self.name, str) or not self.name or len(self.name) > _STEP_NAME_CHARS_MAX or _CONTROL.search(self.name):
            raise InvalidPipeline(f"step name {self.name!r} must be 1 to {_STEP_NAME_CHARS_MAX} printable characters")
        if not callable(self.fn):
            raise InvalidPipeline(f"step {self.name!r}: fn must be a function of the step context, not {type(self.fn).__name__}")
        if not _takes_context(self.fn):
            raise InvalidPipeline(f"step {self.name!r}: its function is called with one argument, the step context")
        for name in ("max_retries", "max_errors", "timeout_s"):
            value = getattr(self, name)
            if value is not None and value < 0:
                raise InvalidPipeline(f"step {self.name!r}: {name}={value} must not be negative")
        if self.timeout_s == 0:
            raise InvalidPipeline(f"step {self.name!r}: timeout_s=0 leaves no time to run; leave it out for no time-out")
        self.criticality = Criticality(self.criticality)
        if isinstance(self.after, str):
            self.after = (self.after,)

    def __call__(self, ctx: StepContext) -> Any:
        return self.fn(ctx)

    async def execute(self, ctx: StepContext) -> Any:
        """What the function returns, sync or async, without a verdict: for tests of a step."""
        output = self.fn(ctx)
        return await output if inspect.isawaitable(output) else output


@overload
def step(name: StepFunction) -> Step: ...
@overload
def step(name: str | None = None, **options: Any) -> Callable[[StepFunction], Step]: ...
def step(name: Any = None, **options: Any) -> Any:
    """Make a `Step` of a function: ``@step``, ``@step()`` or ``@step("name", goal=..., criticality=...)``.

    >>> @step(goal="Say hello")
    ... def greet(ctx): return "Hello."
    >>> greet.name, greet.goal
    ('greet', 'Say hello')
    """
    if callable(name):
        return Step(_name_of(name), name)
    return lambda fn: Step(name or _name_of(fn), fn, **options)


def _name_of(fn: Any) -> str:
    return str(getattr(fn, "__name__", type(fn).__name__))


_builtin_signature = lru_cache(maxsize=16)(inspect.signature)  # it is parsed from text, with a copy of `sys.modules`


def _takes_context(fn: Any) -> bool:
    """Whether `fn` can be called with one argument; True where Python does not know its parameters."""
    try:
        signature = _builtin_signature(fn) if inspect.isbuiltin(fn) else inspect.signature(fn)
    except (NameError, TypeError, ValueError):
        return True
    try:
        signature.bind(None)
    except TypeError:
        return False
    return True


class Pipeline:
    """Steps in the order of their edges: a chain, or a DAG where steps say `after=`. The output of a run is that of the step listed last.

    `undecided` = what happens to an output that verifiers cannot settle: "ask" a person, or "fail" at once if no person is available.

    Raises InvalidPipeline for no steps, duplicate names, an unknown `after`, or a cycle.

    >>> Pipeline([lambda ctx: 1, Step("b", lambda ctx: 2)]).parents(1)
    (0,)
    """

    def __init__(self, steps: Sequence[Step | StepFunction], name: str = "pipeline", *, undecided: Undecided = "ask") -> None:
        self.name = name
        self.undecided = undecided
        self.repeats = 1
        self.output_types: Any = None  # see `runtime.outputs`, which keeps here what it has found out in this process
        self._block = tuple(item if isinstance(item, Step) else Step(_name_of(item), item) for item in steps)
        if not self._block:
            raise InvalidPipeline(f"pipeline {name!r} has no steps")
        self._index = self._index_names()
        self._parents = tuple(self._parents_of(position) for position in range(len(self._block)))
        self._children = self._invert()
        self._refuse_cycles()

    @classmethod
    def repeat(cls, steps: Step | Sequence[Step], times: int, name: str = "pipeline", *, undecided: Undecided = "ask") -> Pipeline:
        """A chain of `times` copies of a step or of a block of steps, named ``name[0]``, ``name[1]`` ..., generated, not listed."""
        block = [steps] if isinstance(steps, Step) else list(steps)
        if times < 1:
            raise InvalidPipeline(f"pipeline {name!r}: times={times} must be at least 1")
        if any(item.after is not None for item in block):
            raise InvalidPipeline(f"pipeline {name!r}: a repeated block is a chain; its steps take no after=")
        made = cls(block, name, undecided=undecided)
        made.repeats = times
        return made

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "output_types": None}

    @property
    def block(self) -> tuple[Step, ...]:
        """The steps as they were given; a pipeline is `repeats` copies of it in a chain."""
        return self._block

    def __len__(self) -> int:
        return len(self._block) * self.repeats

    def __iter__(self) -> Iterator[Step]:
        return iter(self.steps)

    @property
    def steps(self) -> Sequence[Step]:
        """All steps by position; those of a repeated pipeline are made when they are looked at."""
        return self._block if self.repeats == 1 else _Repeated(self)

    def step_at(self, index: int) -> Step:
        """The step as given for position `index`; in a repeated pipeline its name lacks the ``[k]``, see `step_name`."""
        return self._block[index % len(self._block)]

    def step_name(self, index: int) -> str:
        """The unique name of the step at position `index`."""
        name = self._block[index % len(self._block)].name
        return name if self.repeats == 1 else f"{name}[{index // len(self._block)}]"

    def parents(self, index: int) -> tuple[int, ...]:
        """Positions of the steps that the one at `index` needs."""
        if self.repeats == 1:
            return self._parents[index]
        return (index - 1,) if index else ()

    def children(self, index: int) -> tuple[int, ...]:
        """Positions of the steps that need the one at `index`."""
        if self.repeats == 1:
            return self._children[index]
        return (index + 1,) if index + 1 < len(self) else ()

    def _index_names(self) -> dict[str, int]:
        index: dict[str, int] = {}
        for position, item in enumerate(self._block):
            if item.name in index:
                raise InvalidPipeline(f"pipeline {self.name!r} has two steps named {item.name!r}; give each a unique name")
            index[item.name] = position
        return index

    def _parents_of(self, position: int) -> tuple[int, ...]:
        item = self._block[position]
        if item.after is None:
            return (position - 1,) if position else ()
        unknown = [name for name in item.after if name not in self._index]
        if unknown:
            raise InvalidPipeline(f"step {item.name!r} is after {unknown[0]!r}, which is no step of pipeline {self.name!r}")
        return tuple(dict.fromkeys(self._index[name] for name in item.after))

    def _invert(self) -> tuple[tuple[int, ...], ...]:
        children: list[list[int]] = [[] for _ in self._block]
        for position, parents in enumerate(self._parents):
            for parent in parents:
                children[parent].append(position)
        return tuple(map(tuple, children))

    def _refuse_cycles(self) -> None:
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
            stuck = ", ".join(repr(self._block[position].name) for position, count in enumerate(missing) if count)
            raise InvalidPipeline(f"pipeline {self.name!r} has a cycle among {stuck}; remove one `after`")


class _Repeated(Sequence[Step]):
    """The steps of a repeated pipeline, made on access."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline

    def __len__(self) -> int:
        return len(self._pipeline)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[position] for position in range(*index.indices(len(self)))]
        position = range(len(self))[index]
        return dataclass_replace(self._pipeline.step_at(position), name=self._pipeline.step_name(position))

    def __iter__(self) -> Iterator[Step]:
        return (self[position] for position in range(len(self)))
