"""Execution of a copied graph whose node outputs and router decisions are journaled.

A node is identified by its graph, its superstep and its task path. A superstep is a turn: after a
rejection, the graph continues after the superstep that contains its last effect.
"""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import functools
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import ensure_config
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import ParentCommand
from langgraph.graph import END
from langgraph.graph.state import CompiledStateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from agentraft_ray._util.blocking import awaited, run_blocking
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.running_step import assigned
from agentraft_ray._worker.journal.call import CallSpec
from agentraft_ray._worker.journal.scopes import Scope, current_scope
from agentraft_ray.agents._langgraph import private
from agentraft_ray.agents._langgraph.blocks import answering_blocks, unanswered_calls
from agentraft_ray.agents._langgraph.interrupts import ask, with_interrupts
from agentraft_ray.agents._langgraph.run import (
    Frame,
    Original,
    call_key,
    has_event_loop,
    note_started,
)
from agentraft_ray.agents._langgraph.tools import schema_of
from agentraft_ray.agents._langgraph.values import (
    Containers,
    fingerprint,
    with_ids,
    with_stable_ids,
)
from agentraft_ray.agents.agent_run import label

__all__ = ["graphs_within", "is_prebuilt_agent", "start_graph", "tools_of", "unsupported_feature"]

_INVOCATION = "__agentraft_invocation"
_HOOK_NODES = (".before_agent", ".before_model", ".after_model", ".after_agent")
_REPLAYABLE_STREAMS = {"values", "updates"}
_journaled_nodes: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


def unsupported_feature(graph: Pregel[Any, Any, Any, Any]) -> str | None:
    """Return the error message for a graph that cannot be replayed exactly, or None."""
    name, saver = graph.get_name(), graph.checkpointer
    if not isinstance(graph, CompiledStateGraph):
        return (
            f"Graph {name!r} must be a compiled StateGraph, got {type(graph).__name__}. The "
            "functional API is not supported."
        )
    if saver and (
        not isinstance(saver, InMemorySaver)
        or "thread_id" in (graph.config or {}).get("configurable", {})
    ):
        return _saver_message(graph)
    if graph.cache is not None and (
        graph.cache_policy or any(node.cache_policy for node in graph.nodes.values())
    ):
        return (
            f"Graph {name!r} must not have a node cache, because a cache hit would change a "
            "replay. Compile it without cache=."
        )
    return None


def _saver_message(graph: Pregel[Any, Any, Any, Any]) -> str:
    saver = "checkpointer=True" if graph.checkpointer is True else type(graph.checkpointer).__name__
    return (
        f"Graph {graph.get_name()!r} must not keep state between invocations, got {saver}. The "
        "run's log replaces the checkpointer: compile the graph without it, and pass earlier "
        "messages in the input."
    )


def graphs_within(graph: Pregel[Any, Any, Any, Any]) -> Iterator[Pregel[Any, Any, Any, Any]]:
    """Yield a graph and the graphs that are its nodes, at any depth."""
    yield graph
    for node in private.runnables_of(graph):
        if isinstance(node, Pregel):
            yield from graphs_within(node)


def tools_of(graph: Pregel[Any, Any, Any, Any]) -> dict[str, Any]:
    """Return the tools in the tool nodes of a graph, by name."""
    nodes = [node for node in private.runnables_of(graph) if isinstance(node, ToolNode)]
    return {name: tool for node in nodes for name, tool in node.tools_by_name.items()}


def _tool_of(graph: Pregel[Any, Any, Any, Any], name: str) -> tuple[object, dict[str, Any] | None]:
    tool = tools_of(graph).get(name)
    return tool, None if tool is None else schema_of(tool)


def is_prebuilt_agent(graph: Pregel[Any, Any, Any, Any]) -> bool:
    """Return True for the result of `create_agent`."""
    return bool(
        (graph.config or {}).get("metadata", {}).get("ls_integration") == "langchain_create_agent"
    )


async def start_graph(
    frame: Frame,
    method: Original,
    graph: Any,
    state: Any,
    config: RunnableConfig | None,
    options: Mapping[str, Any],
    *,
    is_async: bool,
) -> Any:
    """Call the unbound `Pregel.stream` or `Pregel.astream` on a journaled copy of a graph."""
    run = frame.run
    problem = unsupported_feature(graph) or _unsupported_call(
        frame, graph, config, options, is_async=is_async
    )
    if problem is not None:
        run.reject(problem)
    # Graphs that a node starts concurrently arrive in any order, so their input tells them apart.
    scope = run.journal.scope.child(
        b"graph", graph.get_name().encode(), b"" if frame.is_graph_only else fingerprint(state)
    )
    before = options.get("interrupt_before") or graph.interrupt_before_nodes
    invocation = _Invocation(
        frame, scope, graph, before, options.get("interrupt_after") or graph.interrupt_after_nodes
    )
    if graph not in _journaled_nodes:
        _journaled_nodes[graph] = {
            name: private.wrapped_node(name, node, _Node, _Router)
            for name, node in graph.nodes.items()
        }
    journaled = copy.copy(graph)
    journaled.nodes, journaled.checkpointer = _journaled_nodes[graph], False
    journaled.interrupt_before_nodes = journaled.interrupt_after_nodes = ()
    configurable = {**(config or {}).get("configurable", {}), _INVOCATION: invocation}
    config = {
        **(config or {}),
        "configurable": configurable,
        **({"max_concurrency": 1} if run.is_serial else {}),
    }
    options = {**options, "interrupt_before": None, "interrupt_after": None, "durability": None}
    state = invocation.with_ids(state, scope)
    return method(
        journaled,
        state if frame.is_graph_only else await _with_recorded_ids(invocation, state),
        config,
        **options,
    )


async def _with_recorded_ids(invocation: _Invocation, state: Any) -> Any:
    """Return the input of an inner graph with the message ids from its first execution."""
    ids: list[str | None] = []

    def collect(message: BaseMessage) -> str | None:
        ids.append(message.id)
        return ids[-1]

    async def first_ids() -> list[str | None]:
        return ids

    with_ids(state, invocation.channels, collect)
    if not ids:
        return state
    recorded = iter(
        await invocation.run.call(
            invocation.scope.child(b"ids"), CallSpec(name="message ids", fn=first_ids)
        )
    )
    return with_ids(state, invocation.channels, lambda message: next(recorded, message.id))


def _unsupported_call(
    frame: Frame,
    graph: Any,
    config: RunnableConfig | None,
    options: Mapping[str, Any],
    *,
    is_async: bool,
) -> str | None:
    name, thread = graph.get_name(), frame.run.agent.ctx.run_id
    if not is_async and has_event_loop():
        return (
            f"Graph {name!r} must be awaited in async code, got a blocking call. Use `await "
            "graph.ainvoke(...)`."
        )
    if (
        graph.checkpointer
        and (config or {}).get("configurable", {}).get("thread_id", thread) != thread
    ):
        return _saver_message(graph)
    modes = options.get("stream_mode") or ()
    if other := sorted(({modes} if isinstance(modes, str) else set(modes)) - _REPLAYABLE_STREAMS):
        return (
            f"stream_mode of graph {name!r} must be 'values' or 'updates', got {other}. A "
            "replayed node emits no other events."
        )
    return None


class _Invocation:
    """One invocation of one graph."""

    def __init__(self, frame: Frame, scope: Scope, graph: Any, before: Any, after: Any) -> None:
        self.run = frame.run
        self.scope = scope
        self.channels = graph.channels
        self._builder = graph.builder
        self.is_agent = is_prebuilt_agent(graph)
        self.failures: list[bytes] = []
        self._frame = Frame(
            frame.run,
            tool_of=functools.partial(_tool_of, graph),
            receives_hints=frame.receives_hints,
        )
        self._breakpoints = {"before": before, "after": after}
        self._turn: tuple[int, Scope] | None = None
        self._lock = threading.Lock()  # a sync graph runs its nodes in threads

    def turn(self, step: int) -> Scope:
        """Return the journal scope that groups the calls of LangGraph superstep number `step`.

        If a retry repeats a failed node and that node succeeds, later supersteps are not replayed.
        """
        with self._lock:
            if self._turn is None or self._turn[0] != step:
                self._turn = (
                    step,
                    self.scope.child(
                        b"step %d" % step, digest_of_parts(*sorted(self.failures)), is_turn=True
                    ),
                )
            return self._turn[1]

    def frame(self, *, may_receive_hints: bool) -> Frame:
        """Return the `Frame` (the calling context) in which a node or a router runs."""
        lock, hints = (
            asyncio.Lock() if self.run.is_serial else None,
            self._frame.receives_hints and may_receive_hints,
        )
        return dataclasses.replace(
            self._frame, new_approvals=[], receives_hints=hints, tool_lock=lock
        )

    def with_ids(self, update: Any, scope: Scope) -> Any:
        """Return an update whose messages have the same ids in every replay."""
        return with_stable_ids(update, self.channels, self.run.seed + scope.path)

    def routes_itself(self, node: str) -> bool:
        """Return True if no edge leads from a node to another node, so only a `Command` can."""
        return not self._builder.branches.get(node) and not any(
            start == node and end != END for start, end in self._builder.edges
        )

    def has_breakpoint(self, side: str, node: str) -> bool:
        """Return True if the graph stops "before" or "after" a node."""
        return self._breakpoints[side] == "*" or node in self._breakpoints[side]


class _Task(Runnable[Any, Any]):  # type: ignore[misc,unused-ignore]
    """A stateless wrapper around a node or a router, shared by all runs of a graph."""

    def __init__(self, node: str, inner: Runnable[Any, Any]) -> None:
        self.name = node
        self._node = node
        self._inner = (
            private.reporting_start(inner, note_started) if private.runs_in_thread(inner) else inner
        )
        self._may_queue = private.runs_in_thread(inner) or isinstance(inner, ToolNode)

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002 - LangChain's name
        return run_blocking(
            self._start(
                functools.partial(self._inner.invoke, **kwargs), input, config or ensure_config()
            )
        )

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002
        return await self._start(
            functools.partial(self._inner.ainvoke, **kwargs), input, config or ensure_config()
        )

    async def _start(self, invoke: Original, state: Any, config: RunnableConfig) -> Any:
        invocation: _Invocation = config["configurable"][_INVOCATION]

        def reject_task(function: Any, *_: Any, **__: Any) -> None:
            name = getattr(function, "__name__", function)
            invocation.run.reject(
                f"Node {self._node!r} must not call @task functions, got {name!r}. Use "
                "current_step().call() instead."
            )

        config = {
            **config,
            "configurable": {**config["configurable"], private.TASK_CALLER: reject_task},
        }
        return await self._execute(invocation, invoke, state, config)

    async def _execute(
        self, invocation: _Invocation, invoke: Original, state: Any, config: RunnableConfig
    ) -> Any:
        raise NotImplementedError

    def _identity(self, config: RunnableConfig) -> tuple[bytes, ...]:
        metadata = config["metadata"]
        return self._node.encode(), repr(
            (metadata["langgraph_step"], metadata["langgraph_path"])
        ).encode()


class _Router(_Task):
    async def _execute(
        self, invocation: _Invocation, invoke: Original, state: Any, config: RunnableConfig
    ) -> Any:
        scope = invocation.turn(config["metadata"]["langgraph_step"]).child(
            b"router", *self._identity(config)
        )
        scope.is_queued = self._may_queue
        frame = invocation.frame(may_receive_hints=False)
        return await _record(
            invocation,
            frame,
            scope,
            f"router of {self._node}",
            config,
            functools.partial(invoke, state),
        )


class _Node(_Task):
    async def _execute(
        self, invocation: _Invocation, invoke: Original, state: Any, config: RunnableConfig
    ) -> Any:
        node, inner, metadata = self._node, self._inner, config["metadata"]
        turn, identity, is_subgraph = (
            invocation.turn(metadata["langgraph_step"]),
            self._identity(config),
            isinstance(inner, Pregel),
        )
        # A subgraph has its own turns, so that it can continue after an effect.
        scope = (invocation.scope if is_subgraph else turn).child(b"node", *identity)
        frame = invocation.frame(may_receive_hints=not node.endswith(_HOOK_NODES))
        frame = dataclasses.replace(
            frame, is_graph_only=is_subgraph, is_agent_model=invocation.is_agent and node == "model"
        )
        if invocation.has_breakpoint("before", node):
            calls = _tool_calls(state) if isinstance(inner, ToolNode) else []
            shown = "".join(
                f" It will call {call_key(call['name'], call['args'])}." for call in calls
            )
            await _confirm(
                frame,
                turn.child(b"before", *identity),
                f"The graph stopped before node {node!r}.{shown}",
            )
            frame.approved.update(call_key(call["name"], call["args"]) for call in calls)
        # This node is not recorded, because its output follows from the recorded calls inside it.
        if is_subgraph or private.only_calls_tools(inner):
            containers = Containers(None if is_subgraph else state, invocation.channels)
            with frame.entered(), assigned(current_scope, scope):
                output = await awaited(invoke(state, config))
            _check_unchanged(frame, node, containers, output)
        else:
            scope.is_queued = self._may_queue
            # The argument of a `Send` is not the state.
            is_sent = metadata["langgraph_path"][0] == private.SENT_TASK
            field, requested = unanswered_calls(state, invocation.channels)
            work: Original = functools.partial(invoke, state)
            if requested and not invocation.routes_itself(node):
                work = functools.partial(answering_blocks, work, state, field, invocation.channels)
            output = await _record(
                invocation,
                dataclasses.replace(frame, requested=requested),
                scope,
                node,
                config,
                work,
                None if is_sent else state,
            )
        if invocation.has_breakpoint("after", node):
            await _confirm(
                frame, turn.child(b"after", *identity), f"The graph stopped after node {node!r}."
            )
        return invocation.with_ids(output, scope)


async def _record(
    invocation: _Invocation,
    frame: Frame,
    scope: Scope,
    name: str,
    config: RunnableConfig,
    invoke: Callable[[RunnableConfig], Awaitable[Any] | Any],
    state: Any = None,
) -> Any:
    """Return the output of a node or a router, from the journal or from `invoke`."""
    run, namespace = frame.run, config["configurable"]["checkpoint_ns"]

    async def work() -> tuple[bytes, bool, list[str]]:
        containers, is_raised = Containers(state, invocation.channels), False
        try:
            with frame.entered():
                output = await with_interrupts(
                    frame, scope, config, lambda item: awaited(invoke(item))
                )
        except ParentCommand as raised:
            # The command comes from a graph inside the node, whose namespace differs in each
            # replay.
            command, is_raised = raised.args[0], True
            output = (
                dataclasses.replace(command, graph=None) if command.graph == namespace else command
            )
        data = run.encode(output, f"node {name!r}")
        _check_unchanged(frame, name, containers, output)
        return data, is_raised, frame.new_approvals

    try:
        data, is_raised, approvals = await run.call(
            scope, CallSpec(name=label(name), fn=work, state=run.agent.track_state())
        )
    except BaseException:
        invocation.failures.append(scope.path)
        raise
    frame.approved.update(approvals)
    output = run.codec.decode(data)
    if is_raised:
        raise ParentCommand(dataclasses.replace(output, graph=output.graph or namespace))
    return output


def _check_unchanged(frame: Frame, node: str, containers: Containers, output: Any) -> None:
    if (key := containers.undo_changes(output)) is not None:
        frame.run.reject(
            f"Node {node!r} must return its updates, but it changed state[{key!r}] in place. Copy "
            "the value first."
        )


async def _confirm(frame: Frame, scope: Scope, text: str) -> None:
    if await ask(frame.run, scope, f"{text} Continue?", ("yes", "no")) != "yes":
        frame.run.reject(f"{text} A reviewer chose not to continue.")


def _tool_calls(state: Any) -> list[Any]:
    """Return the tool calls in the input of a `ToolNode`."""
    match state:
        case {"tool_call": call}:
            return [call]
        case [*_, {"type": "tool_call"}]:
            return list(state)
    messages = (
        state
        if isinstance(state, list)
        else state.get("messages")
        if isinstance(state, dict)
        else getattr(state, "messages", None)
    )
    return next(
        (
            list(message.tool_calls)
            for message in reversed(messages or ())
            if isinstance(message, AIMessage)
        ),
        [],
    )
