"""What every adapter of an agent framework needs: the agent's prompt, where its calls go, what they cost, which release it is for."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any, Literal, NoReturn, overload

from agentraft_ray.agents.prompts import Prompt, prompt_of
from agentraft_ray.errors import CallFailed
from agentraft_ray.pipeline import StepContext, StepFunction, SyncStepContext
from agentraft_ray.runtime.journal.scopes import agent_step
from agentraft_ray.verifier.prices import ModelUsage, load_catalogue, usd_of
from agentraft_ray.verifier.prompt import compact

__all__ = [
    "AgentUnfinished",
    "Prompt",
    "book",
    "correction",
    "current_step",
    "may_call",
    "prompt_of",
    "recorded",
    "recorded_here",
    "step_function",
    "tool_recorded_here",
    "within",
]

_QUESTION_CHARS = 1_900

_booking = Lock()  # the callbacks of one step can come from several threads


class AgentUnfinished(Exception):
    """An agent has reached its limit of turns. What it would say then is a guess."""


@overload
def current_step(*, sync: Literal[False] = False) -> StepContext: ...
@overload
def current_step(*, sync: Literal[True]) -> SyncStepContext: ...
def current_step(*, sync: bool = False) -> StepContext | SyncStepContext:
    """Return the context of the step whose agent is running. Tools use this, because frameworks do not pass it to them.

    Args:
        sync: Whether the caller is a `def` tool, in which the operations of the context block and return their value.

    Raises:
        LookupError: The calling code is not part of an agent that runs as a step.
        RuntimeError: `sync` is set, but the calling code runs on an event loop, which it must not block.

    >>> async def book(hotel: str) -> str:  # a tool of the agent
    ...     return await current_step().once(f"book {hotel}", reserve, hotel)
    """
    step = agent_step.get()
    if step is None:
        raise LookupError("this call must come from an agent that runs as a step")
    if sync and _is_on_event_loop():
        raise RuntimeError("current_step(sync=True) cannot block a running event loop. Make the tool async, and await its calls.")
    return step


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def running_step() -> StepContext | None:
    """The same, or None: agents also work outside of a step."""
    return agent_step.get()


@contextmanager
def within(ctx: StepContext) -> Iterator[None]:
    """While entered, calls of the framework belong to this step."""
    token = agent_step.set(ctx)
    try:
        yield
    finally:
        agent_step.reset(token)


def correction(ctx: StepContext) -> str | None:
    """Return the message about the step's latest rejection, or None. Errors and timeouts do not change it."""
    feedback = None if ctx.host is None else ctx.host.journal.feedback
    return None if feedback is None else describe_rejection(feedback[1])


def describe_rejection(hint: str) -> str:
    """Return the message that tells an agent why its answer was rejected. The rejected text is left out."""
    return f"An earlier answer was rejected. Do better this time: {hint}"


async def may_call(ctx: StepContext, tool: str, arguments: Any) -> bool:
    """Whether a person lets the agent use a tool. The run waits for the answer."""
    asked = f"May the agent call {tool} with {compact(arguments)}"
    return bool(await ctx.ask(f"{asked[:_QUESTION_CHARS]}?", options=("yes", "no")) == "yes")


class _Passing(BaseException):
    """Carries an exception through `ctx.call` that is no failure of the call."""

    def __init__(self, error: BaseException) -> None:
        super().__init__()
        self.error = error


async def recorded(name: str, known_by: Any, work: Callable[[], Awaitable[Any]], control: tuple[type[BaseException], ...] = ()) -> Any:
    """What `work` returns, through `ctx.call` where a step runs. What it raises comes out as it was.

    `known_by` = all that the result depends on, as data. Exceptions of the kinds in `control` are how a framework leaves a call in order
    to come back to it: nothing is recorded then.
    """
    ctx = agent_step.get()
    if ctx is None:
        return await work()

    async def call(_: Any) -> Any:
        try:
            return await work()
        except control as error:
            raise _Passing(error) from None

    try:
        return await ctx.call(call, known_by, name=name)
    except _Passing as passing:
        raise passing.error from None
    except CallFailed as failed:
        if failed.__cause__ is None:
            raise
        raise failed.__cause__ from None


def recorded_here(name: str, known_by: Any, work: Callable[[], Any]) -> Any:
    """`recorded` for frameworks that block their thread."""
    ctx = agent_step.get()
    if ctx is None:
        return work()
    try:
        return ctx.call(lambda _: work(), known_by, name=name)
    except CallFailed as failed:
        if failed.__cause__ is None:
            raise
        raise failed.__cause__ from None


class ToolFailed(Exception):
    """What a tool has raised. An agent tells its model, and after a crash it says the same."""


def tool_recorded_here(name: str, arguments: Any, use: Callable[[], Any]) -> Any:
    """What a tool returns, for frameworks that block their thread and continue after an error. Raises ToolFailed."""

    def work() -> list[Any]:
        try:
            return [use(), None]
        except Exception as error:  # noqa: BLE001 - the boundary to the user's tool
            return [None, f"{type(error).__name__}: {error}"]

    result, failure = recorded_here(name, arguments, work)
    if failure is not None:
        raise ToolFailed(failure)
    return result


def book(provider: str, model: str, tokens_in: int, tokens_out: int, tokens_cached: int = 0, base_url: str | None = None) -> None:
    """Book what a call of a model has used on the step that runs. `tokens_cached` are among `tokens_in`."""
    ctx = agent_step.get()
    if ctx is not None:
        usd = usd_of(ModelUsage(provider, model, tokens_in, tokens_out, tokens_cached, base_url=base_url), ctx.prices)
        with _booking:
            ctx.spend(tokens=tokens_in + tokens_out, usd=usd)


class _StaysHere:
    """Runs an agent, and refuses to be pickled: an agent holds clients, locks and functions that arrive broken in another process."""

    def __init__(self, run: StepFunction, what: str) -> None:
        self.run = run
        self._what = what

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"{self._what} cannot travel to another process: define its pipeline in a module, which each worker imports")


def step_function(run: StepFunction, what: str, returns: Any = Any) -> StepFunction:
    """The function of a step that runs an agent, which is `what`. `run` is sync or async; `returns` = the type of its output."""
    module, line = _caller()
    here = _StaysHere(run, what)

    async def agent(ctx: StepContext) -> Any:
        await load_catalogue()  # the first charge would otherwise block the event loop
        with within(ctx):
            return await here.run(ctx)

    def plain_agent(ctx: StepContext) -> Any:
        with within(ctx):
            return here.run(ctx)

    found = agent if inspect.iscoroutinefunction(run) else plain_agent
    found.__annotations__["return"] = returns
    vars(found)["defined_at"] = (module, line)  # all agent steps share their code; see `ChildDefinitions`
    found.__module__ = module  # a cluster looks for the pipeline in the modules of its steps
    return found


def _caller() -> tuple[str, int]:
    """Return the module and line of the innermost frame outside this package."""
    frames = ((frame.f_globals.get("__name__", ""), line) for frame, line in traceback.walk_stack(inspect.currentframe()))
    return next(((module, line) for module, line in frames if not module.startswith("agentraft_ray.")), (__name__, 0))
