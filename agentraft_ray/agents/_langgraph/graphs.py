"""The start of a copied graph whose nodes are journaled calls."""

import copy
from collections.abc import Callable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from langchain_core.exceptions import ContextOverflowError
from langchain_core.runnables import RunnableConfig
from langgraph.constants import START
from langgraph.errors import GraphRecursionError

from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray.agents._langgraph.inspection import describe_saver, tools_of, unsupported_feature
from agentraft_ray.agents._langgraph.invocation import INVOCATION, Invocation
from agentraft_ray.agents._langgraph.journaled_node import JournaledNode
from agentraft_ray.agents._langgraph.run import GraphRun
from agentraft_ray.agents._langgraph.values import (
    fingerprint,
    list_messages,
    with_ids,
    with_stable_ids,
)
from agentraft_ray.agents._recorded.calls import invoke
from agentraft_ray.errors import NonRetryableError

_REPLAYABLE_STREAMS = {"values", "updates"}
# These errors are matched by name, because the langchain package is optional.
_FINAL_ERRORS = ("ModelCallLimitExceededError", "ToolCallLimitExceededError", "PIIDetectionError")
_wrapped_nodes: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


async def invoke_graph(graph: Any, state: Any, config: RunnableConfig, context: Any) -> Any:
    """Return the final state of a graph. An exceeded limit is an error that no retry can fix."""
    try:
        return await graph.ainvoke(state, config, context=context)
    except Exception as error:
        if (
            isinstance(error, (GraphRecursionError, ContextOverflowError))
            or type(error).__name__ in _FINAL_ERRORS
        ):
            raise NonRetryableError(
                f"The graph stopped with {type(error).__name__}: {error}"
            ) from error
        raise


async def start_graph(
    run: GraphRun,
    method: Callable[..., Any],
    graph: Any,
    /,
    input: Any,  # noqa: A002 - LangGraph's name
    config: RunnableConfig | None = None,
    **options: Any,
) -> Any:
    """Call the unbound `Pregel.stream` or `Pregel.astream` on a journaled copy of a graph."""
    config = config or {}
    if problem := unsupported_feature(graph) or _unsupported_call(run, graph, config, options):
        run.reject(problem)
    run.note_names(tools_of(graph))
    # Graphs that a node starts concurrently arrive in any order, so their input tells them apart.
    is_inner = run.journal.scope not in run.graph_scopes
    identity = graph.get_name().encode(), fingerprint(input) if is_inner else b""
    breakpoints = {
        "before": options.get("interrupt_before") or graph.interrupt_before_nodes,
        "after": options.get("interrupt_after") or graph.interrupt_after_nodes,
    }
    scope = run.journal.scope.child(b"graph", *identity)
    place = run.visits.graphs.get(run.journal.scope) if run.visits else None
    invocation = Invocation(run, scope, graph, breakpoints, place)
    if graph not in _wrapped_nodes:
        _wrapped_nodes[graph] = {
            name: node if name == START else node.copy({"bound": JournaledNode(name, node)})
            for name, node in graph.nodes.items()
        }
    journaled = copy.copy(graph)
    journaled.nodes = _wrapped_nodes[graph]
    if run.visits and place is not None:
        journaled.nodes = run.visits.without_limits(place, journaled.nodes)
    journaled.checkpointer = False
    journaled.interrupt_before_nodes = journaled.interrupt_after_nodes = ()
    state = with_stable_ids(input, graph.channels, run.seed + scope.path, lambda _: False)
    if is_inner:
        state = await _with_recorded_ids(invocation, state)
    run.message_ids.note(list_messages(state, graph.channels))  # A `Send` must keep these ids.
    return method(
        journaled,
        state,
        {**config, "configurable": {**config.get("configurable", {}), INVOCATION: invocation}},
        **{**options, "interrupt_before": None, "interrupt_after": None, "durability": None},
    )


async def _with_recorded_ids(invocation: Invocation, state: Any) -> Any:
    """Return the input of an inner graph with the message ids from its first execution."""
    ids = [message.id for message in list_messages(state, invocation.channels)]

    async def first_ids() -> list[str | None]:
        return ids

    if not ids:
        return state
    spec = CallSpec(name="message ids", fn=first_ids, uses_files=False)
    recorded = iter(await invoke(invocation.run.journal, invocation.scope.child(b"ids"), spec))
    return with_ids(state, invocation.channels, lambda message: next(recorded, message.id))


def _unsupported_call(
    run: GraphRun, graph: Any, config: RunnableConfig, options: Mapping[str, Any]
) -> str | None:
    thread = run.ctx.run_id
    if graph.checkpointer and config.get("configurable", {}).get("thread_id", thread) != thread:
        return describe_saver(graph)
    modes = options.get("stream_mode") or ()
    if other := sorted(({modes} if isinstance(modes, str) else set(modes)) - _REPLAYABLE_STREAMS):
        return (
            f"stream_mode of graph {graph.get_name()!r} must be 'values' or 'updates', got "
            f"{other}. A replayed node emits no other events."
        )
    return None
