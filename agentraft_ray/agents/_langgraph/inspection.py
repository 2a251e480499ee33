"""The subgraphs, tools and unsupported features of a compiled graph."""

import contextlib
import inspect
from collections.abc import Iterator
from typing import Any

from langchain_core.tools import BaseTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph.state import CompiledStateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

PREBUILT_AGENT = "langchain_create_agent"
MIDDLEWARE_NODES = (".before_agent", ".before_model", ".after_model", ".after_agent")
_MAX_REFERENCES = 10_000  # The variables that the search for a node's tools visits.


def unsupported_feature(graph: Pregel[Any, Any, Any, Any]) -> str | None:
    """Return the error message for a graph that cannot be replayed exactly, or None."""
    name = graph.get_name()
    saver = graph.checkpointer
    if not isinstance(graph, CompiledStateGraph):
        return (
            f"Graph {name!r} must be a compiled StateGraph, got {type(graph).__name__}. The "
            "functional API is not supported."
        )
    if saver and (
        not isinstance(saver, InMemorySaver)
        or "thread_id" in (graph.config or {}).get("configurable", {})
    ):
        return describe_saver(graph)
    if graph.cache is not None and (
        graph.cache_policy or any(node.cache_policy for node in graph.nodes.values())
    ):
        return (
            f"Graph {name!r} must not have a node cache, because a cache hit would change a "
            "replay. Compile it without cache=."
        )
    return None


def describe_saver(graph: Pregel[Any, Any, Any, Any]) -> str:
    saver = "checkpointer=True" if graph.checkpointer is True else type(graph.checkpointer).__name__
    return (
        f"Graph {graph.get_name()!r} must not keep state between invocations, got {saver}. The "
        "run's log replaces the checkpointer: compile the graph without it, and pass earlier "
        "messages in the input."
    )


def graphs_within(graph: Pregel[Any, Any, Any, Any]) -> Iterator[Pregel[Any, Any, Any, Any]]:
    """Yield a graph and the graphs that are its nodes, at any depth."""
    yield graph
    for node in graph.nodes.values():
        if isinstance(node.bound, Pregel):
            yield from graphs_within(node.bound)


def tools_of(graph: Pregel[Any, Any, Any, Any]) -> dict[str, Any]:
    """Return the tools in the tool nodes of a graph, by name."""
    nodes = [node.bound for node in graph.nodes.values() if isinstance(node.bound, ToolNode)]
    return {name: tool for node in nodes for name, tool in node.tools_by_name.items()}


def list_referenced_tools(graph: Pregel[Any, Any, Any, Any]) -> list[str]:
    """Return the names of the tools that the functions of a graph's nodes hold in variables."""
    pending: list[Any] = [
        getattr(node.bound, name, None)
        for node in graph.nodes.values()
        for name in ("func", "afunc")
    ]
    modules = {getattr(function, "__module__", None) for function in pending}
    seen: set[int] = set()
    names = []
    for value in pending:
        if id(value) in seen or len(seen) >= _MAX_REFERENCES:
            continue
        seen.add(id(value))
        if isinstance(value, BaseTool):
            names.append(value.name)
        elif isinstance(value, ToolNode):
            names += value.tools_by_name
        elif isinstance(value, Pregel):
            names += tools_of(value)
        elif isinstance(value, list | tuple | dict):
            items = value.values() if isinstance(value, dict) else value
            pending += [item for item in items if isinstance(item, BaseTool)]
        elif inspect.isroutine(value) and getattr(value, "__module__", None) in modules:
            with contextlib.suppress(TypeError, ValueError):  # A built-in, or an empty cell.
                variables = inspect.getclosurevars(value)
                pending += [*variables.nonlocals.values(), *variables.globals.values()]
    return names
