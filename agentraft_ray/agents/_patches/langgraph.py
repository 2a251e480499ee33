"""Wrappers of `Pregel.stream` and `BaseTool.run`, and of their async forms.

A node or tool may hold a graph or tool in a closure. Such objects inherit only callbacks and a
checkpointer, and neither can replace the result of a call. Outside a graph step, the wrappers only
call the original methods.
"""

import contextlib
import functools
from collections.abc import AsyncIterator, Iterator
from typing import Any

from langchain_core.tools import BaseTool
from langchain_core.tools import base as tool_module
from langgraph.pregel import Pregel

from agentraft_ray._providers.hooks.exchange import get_inherited
from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.running_step import blocked_submitter, has_event_loop
from agentraft_ray.agents._langgraph.graphs import start_graph
from agentraft_ray.agents._langgraph.run import GraphRun
from agentraft_ray.agents._langgraph.tools import handled_errors, run_tool
from agentraft_ray.agents._recorded.recorder import agent_of_step, current_agent


@functools.cache
def install() -> None:
    """Wrap the methods, once per process."""
    stream = Pregel.stream
    astream = Pregel.astream
    run_sync = BaseTool.run
    run_async = BaseTool.arun

    @functools.wraps(stream)
    def graph(self: Any, *args: Any, **options: Any) -> Iterator[Any]:
        if (run := _current_run()) is None:
            return stream(self, *args, **options)  # type: ignore[no-any-return]
        if _blocks_a_loop():
            run.reject(
                f"The graph {self.get_name()!r} must be awaited in async code, got a blocking "
                "call. Use `await graph.ainvoke(...)`."
            )
        return run_blocking(start_graph(run, stream, self, *args, **options))  # type: ignore[no-any-return]

    async def events(run: GraphRun, /, *args: Any, **options: Any) -> AsyncIterator[Any]:
        async with contextlib.aclosing(await start_graph(run, astream, *args, **options)) as items:
            async for item in items:
                yield item

    @functools.wraps(astream)
    def async_graph(*args: Any, **options: Any) -> Any:
        run = _current_run()
        return astream(*args, **options) if run is None else events(run, *args, **options)

    @functools.wraps(run_sync)
    def tool(self: BaseTool, tool_input: Any, *args: Any, **options: Any) -> Any:
        if (run := _current_run()) is not None and not _blocks_a_loop():
            invoke = functools.partial(_call, run_sync, self, args)
            return run_blocking(run_tool(run, self, invoke, tool_input, options))
        outer = get_inherited(current_agent)
        if isinstance(outer, GraphRun) and self.name in outer.options.named_effects:
            outer.reject(
                f"The effect {self.name!r} must be awaited in async code, got a blocking call or "
                "a call in another thread. Use `await tool.ainvoke(...)`."
            )
        return run_sync(self, tool_input, *args, **options)

    @functools.wraps(run_async)
    async def async_tool(self: BaseTool, tool_input: Any, *args: Any, **options: Any) -> Any:
        if (run := _current_run()) is None:
            return await run_async(self, tool_input, *args, **options)
        invoke = functools.partial(_call, run_async, self, args)
        return await run_tool(run, self, invoke, tool_input, options)

    _wrap_error_handler("_handle_tool_error")
    _wrap_error_handler("_handle_validation_error")
    Pregel.stream = graph
    Pregel.astream = async_graph
    BaseTool.run = tool
    BaseTool.arun = async_tool


def _wrap_error_handler(name: str) -> None:
    handle_error = getattr(tool_module, name)

    @functools.wraps(handle_error)
    def note_error(error: Exception, **options: Any) -> Any:
        handled_errors.get([]).append(error)
        return handle_error(error, **options)

    setattr(tool_module, name, note_error)


def _current_run() -> GraphRun | None:
    run = agent_of_step()
    return run if isinstance(run, GraphRun) else None


def _blocks_a_loop() -> bool:
    return has_event_loop() or blocked_submitter() is not None


def _call(method: Any, tool: BaseTool, args: tuple[Any, ...], value: Any, /, **options: Any) -> Any:
    return method(tool, value, *args, **options)
