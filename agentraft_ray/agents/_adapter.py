"""Helpers that wrap an agent as a step function and give its tools access to the step."""

import inspect
import traceback
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, NoReturn, cast, overload

from agentraft_ray._core.worker.journal.scopes import agent_step
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._providers.prices import load_catalogue
from agentraft_ray._util.running_step import has_event_loop, running_step
from agentraft_ray._util.signatures import declare_return_type
from agentraft_ray._values.content import fields_of
from agentraft_ray.pipeline import StepContext, StepFunction, SyncStepContext

# Some of these can hold credentials.
_CONNECTION_SETTINGS = frozenset(
    {"extra_args", "extra_headers", "extra_query", "metadata", "retry", "timeout"}
)


@overload
def current_step(*, sync: Literal[False] = False) -> StepContext: ...
@overload
def current_step(*, sync: Literal[True]) -> SyncStepContext: ...
def current_step(*, sync: bool = False) -> StepContext | SyncStepContext:
    """Return the context of the step whose agent, or function inside `edits`, is running.

    Tools call this function, because frameworks do not pass the context to them.

    Examples:
        >>> async def book(hotel: str) -> str:  # a tool of the agent
        ...     return await current_step().once(f"book {hotel}", reserve, hotel)

    Args:
        sync: Whether the caller is a `def` tool, in which the operations of the context block and
            return their value.

    Raises:
        LookupError: The calling code is not part of an agent that runs as a step.
        RuntimeError: `sync` is set, but the calling code runs on an event loop, which it must not
            block.
    """
    step = agent_step.get() or _find_editing_step()
    if step is None:
        raise LookupError("current_step() must be called from an agent that runs as a step")
    if sync and has_event_loop():
        raise RuntimeError(
            "current_step(sync=True) cannot block a running event loop. Make the tool async, and "
            "await its calls."
        )
    return step


class _Unpicklable:
    """A holder for an agent's function that raises an error when it is pickled.

    The agent's clients and locks would not work in another process.
    """

    def __init__(self, run: StepFunction, description: str) -> None:
        self.run = run
        self._description = description

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"{self._description} cannot be serialized for another process. Define its pipeline "
            "in a module that each worker can import."
        )


def _find_editing_step() -> StepContext | None:
    """Return the context of a plain function inside `edits`, which may share an agent's tools."""
    step = running_step.get()
    is_editing = isinstance(step, StepContext) and step.host and journal_of(step).execution.files
    return cast("StepContext", step) if is_editing else None


def step_function(
    run: StepFunction,
    description: str,
    returns: Any = Any,
    undeclared_tools: Iterable[str] = (),
    settings: Callable[[], Mapping[str, object]] = dict,
) -> StepFunction:
    """Return a step function that runs an agent.

    Args:
        run: The sync or async `recorded` function that runs the agent.
        description: A description of the agent for error messages.
        returns: The type of the step's output.
        undeclared_tools: The names of the known tools that are not effects. An evaluation lists
            them before it starts.
        settings: Returns the agent's instructions, models and other settings that are part of the
            step's version, without credentials. The key "tools" has the names of its tools.
    """
    module, line = _caller()
    here = _Unpicklable(run, description)

    async def agent(ctx: StepContext) -> Any:
        await load_catalogue()  # the first charge would otherwise block the event loop
        return await here.run(ctx)

    def plain_agent(ctx: StepContext) -> Any:
        return here.run(ctx)

    found = agent if inspect.iscoroutinefunction(run) else plain_agent
    declare_return_type(found, returns)
    # All agent steps share their code; see `ChildDefinitions`.
    vars(found)["defined_at"] = (module, line)
    vars(found)["is_output_typed"] = True
    vars(found)["returns_reply"] = True
    vars(found)["declared_settings"] = settings
    vars(found)["undeclared_tools"] = frozenset(undeclared_tools)
    found.__module__ = module  # a cluster looks for the pipeline in the modules of its steps
    return found


def model_settings_of(settings: object) -> object:
    """Return the model settings of a framework, without those that only affect the connection."""
    if (fields := fields_of(settings)) is None:
        return settings
    return {
        name: value
        for name, value in fields.items()
        if value is not None and name not in _CONNECTION_SETTINGS
    }


def _caller() -> tuple[str, int]:
    """Return the module and line of the innermost frame outside this package."""
    frames = (
        (frame.f_globals.get("__name__", ""), line)
        for frame, line in traceback.walk_stack(inspect.currentframe())
    )
    return next(
        ((module, line) for module, line in frames if not module.startswith("agentraft_ray.")),
        (__name__, 0),
    )
