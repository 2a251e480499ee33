"""Routes the graphs, chat models and tools that run inside a graph step through the journal.

LangChain's callbacks can observe a call but cannot replace its result, and middleware must be added
before an agent is compiled. Neither reaches an object that a node holds in a closure. So the first
call of `langgraph()` wraps the methods below on their classes. Outside a graph step, each wrapper
only calls the original method. See docs/decisions/0040-graphs-replay-from-the-start.md.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.tools import BaseTool
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.running_step import blocked_submitter
from agentraft_ray.agents._langgraph import private
from agentraft_ray.agents._langgraph.graphs import start_graph
from agentraft_ray.agents._langgraph.models import generate, stream, voter_model
from agentraft_ray.agents._langgraph.run import Frame, Original, current_frame
from agentraft_ray.agents._langgraph.tools import dispatch_tool_call, run_tool

__all__ = ["install_hooks"]

_Hook = Callable[..., Coroutine[Any, Any, Any]]
"""Takes the frame, the original method, whether that method is async, and then the method's own
arguments.
"""

_installing = threading.Lock()
_installed = threading.Event()


def install_hooks() -> None:
    """Wrap the methods, once per process."""
    with _installing:
        if _installed.is_set():
            return
        _installed.set()
        # LangGraph emits this for each node that is waiting under `max_concurrency` when the step
        # is suspended.
        warnings.filterwarnings(
            "ignore", "coroutine 'arun_with_retry' was never awaited", RuntimeWarning
        )
        for owner, name, wrap, hook in (
            (Pregel, "stream", _iterator, _graph),
            (Pregel, "astream", _async_iterator, _graph),
            (BaseChatModel, "generate", _function, _generate),
            (BaseChatModel, "agenerate", _coroutine, _generate),
            (BaseChatModel, "stream", _iterator, _stream),
            (BaseChatModel, "astream", _async_iterator, _stream),
            (BaseTool, "run", _function, _tool),
            (BaseTool, "arun", _coroutine, _tool),
            (ToolNode, private.RUN_TOOL_CALL, _function, _tool_call),
            (ToolNode, private.RUN_TOOL_CALL_ASYNC, _coroutine, _tool_call),
        ):
            original = getattr(owner, name)
            setattr(owner, name, functools.wraps(original)(wrap(original, hook)))


async def _graph(
    frame: Frame,
    method: Original,
    is_async: bool,
    /,
    graph: Any,
    input: Any,  # noqa: A002
    config: Any = None,
    **options: Any,
) -> Any:
    return await start_graph(frame, method, graph, input, config, options, is_async=is_async)


async def _generate(
    frame: Frame,
    method: Original,
    is_async: bool,
    /,
    model: Any,
    messages: Any,
    *args: Any,
    **options: Any,
) -> Any:
    model = voter_model(frame, model)
    frame.run.agent.check_hosted_tools(vars(model), options)
    return await generate(
        frame,
        model,
        lambda hinted: method(model, hinted, *args, **options),
        messages,
        is_async=is_async,
    )


async def _stream(
    frame: Frame,
    method: Original,
    is_async: bool,
    /,
    model: Any,
    input: Any,  # noqa: A002
    *args: Any,
    **options: Any,
) -> Any:
    model = voter_model(frame, model)
    frame.run.agent.check_hosted_tools(vars(model), options)
    return await stream(
        frame,
        model,
        lambda hinted: method(model, hinted, *args, **options),
        input,
        is_async=is_async,
    )


async def _tool(
    frame: Frame,
    method: Original,
    is_async: bool,
    /,
    tool: Any,
    tool_input: Any,
    *args: Any,
    **options: Any,
) -> Any:
    return await run_tool(
        frame,
        tool,
        lambda value, **kwargs: method(tool, value, *args, **kwargs),
        tool_input,
        options,
        is_async=is_async,
    )


async def _tool_call(
    frame: Frame,
    method: Original,
    is_async: bool,
    /,
    node: Any,
    call: Any,
    input_type: str,
    tool_runtime: Any,
) -> Any:
    return await dispatch_tool_call(
        frame, functools.partial(method, node), call, input_type, tool_runtime, is_async=is_async
    )


def _frame_for(target: object) -> Frame | None:
    """Return the current frame. Fail the step if `target` is an effect that cannot be recorded."""
    if isinstance(target, BaseTool) and (submitter := blocked_submitter()) is not None:
        frame = submitter.run(current_frame)
        if frame is not None and target.name in frame.run.effects:
            frame.run.reject(
                f"The effect {target.name!r} must be awaited in async code, got a job of a thread "
                "pool. Use `await tool.ainvoke(...)`."
            )
    return current_frame()


def _function(original: Original, hook: _Hook) -> Original:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        frame = _frame_for(args[0])
        return (
            original(*args, **kwargs)
            if frame is None
            else run_blocking(hook(frame, original, False, *args, **kwargs))
        )

    return wrapper


def _coroutine(original: Original, hook: _Hook) -> Original:
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        frame = _frame_for(args[0])
        return await (
            original(*args, **kwargs)
            if frame is None
            else hook(frame, original, True, *args, **kwargs)
        )

    return wrapper


def _iterator(original: Original, hook: _Hook) -> Original:
    function = _function(original, hook)

    def wrapper(*args: Any, **kwargs: Any) -> Iterator[Any]:
        yield from function(*args, **kwargs)

    return wrapper


def _async_iterator(original: Original, hook: _Hook) -> Original:
    async def journaled(
        frame: Frame, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> AsyncIterator[Any]:
        items = await hook(frame, original, True, *args, **kwargs)
        if isinstance(items, list):
            for item in items:
                yield item
            return
        async with contextlib.aclosing(items):
            async for item in items:
                yield item

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        frame = current_frame()
        return original(*args, **kwargs) if frame is None else journaled(frame, args, kwargs)

    return wrapper
