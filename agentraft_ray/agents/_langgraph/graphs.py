"""Execution of a copied graph whose nodes are journaled calls.

A node is identified by its graph, its superstep, its task path and the nodes before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from langchain_core.exceptions import ContextOverflowError
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import ensure_config
from langchain_core.tools import BaseTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp, GraphRecursionError, ParentCommand
from langgraph.graph.state import CompiledStateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.scopes import Scope, current_scope
from agentraft_ray._util.blocking import maybe_await, run_blocking
from agentraft_ray._util.running_step import assigned
from agentraft_ray.agents._langgraph.interrupts import ask, with_interrupts
from agentraft_ray.agents._langgraph.node_input import InputCopy, NodeInput, list_added
from agentraft_ray.agents._langgraph.node_outcomes import record_changes, replay_changes
from agentraft_ray.agents._langgraph.run import GraphRun, Unrecordable, call_key
from agentraft_ray.agents._langgraph.updates import (
    as_node_result,
    as_returned,
    as_update,
    is_root_state,
    list_writes,
)
from agentraft_ray.agents._langgraph.values import (
    ROOT,
    fingerprint,
    merges_messages,
    read_fields,
    with_ids,
    with_stable_ids,
)
from agentraft_ray.agents._langgraph.visits import DraftResult, NodePlace, Visits
from agentraft_ray.agents._recorded.calls import invoke, label
from agentraft_ray.errors import NonRetryableError, OutputNotEncodable

_INVOCATION = "__agentraft_invocation"
_SENT_TASK = "__pregel_push"  # The first part of the path of a task that a `Send` started.
PREBUILT_AGENT = "langchain_create_agent"
MIDDLEWARE_NODES = (".before_agent", ".before_model", ".after_model", ".after_agent")
_REPLAYABLE_STREAMS = {"values", "updates"}
_MAX_REFERENCES = 10_000  # The variables that the search for a node's tools visits.
# These errors are matched by name, because the langchain package is optional.
_FINAL_ERRORS = ("ModelCallLimitExceededError", "ToolCallLimitExceededError", "PIIDetectionError")
_wrapped_nodes: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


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
    invocation = _Invocation(run, scope, graph, breakpoints, place)
    if graph not in _wrapped_nodes:
        _wrapped_nodes[graph] = {
            name: node if name == START else node.copy({"bound": _Node(name, node)})
            for name, node in graph.nodes.items()
        }
    journaled = copy.copy(graph)
    journaled.nodes = _wrapped_nodes[graph]
    if run.visits and place is not None:
        journaled.nodes = run.visits.without_limits(place, journaled.nodes)
    journaled.checkpointer = False
    journaled.interrupt_before_nodes = journaled.interrupt_after_nodes = ()
    state = with_stable_ids(input, graph.channels, run.seed + scope.path, lambda _: False)
    return method(
        journaled,
        await _with_recorded_ids(invocation, state) if is_inner else state,
        {**config, "configurable": {**config.get("configurable", {}), _INVOCATION: invocation}},
        **{**options, "interrupt_before": None, "interrupt_after": None, "durability": None},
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
    spec = CallSpec(name="message ids", fn=first_ids, uses_files=False)
    recorded = iter(await invoke(invocation.run.journal, invocation.scope.child(b"ids"), spec))
    return with_ids(state, invocation.channels, lambda message: next(recorded, message.id))


def _unsupported_call(
    run: GraphRun, graph: Any, config: RunnableConfig, options: Mapping[str, Any]
) -> str | None:
    thread = run.ctx.run_id
    if graph.checkpointer and config.get("configurable", {}).get("thread_id", thread) != thread:
        return _saver_message(graph)
    modes = options.get("stream_mode") or ()
    if other := sorted(({modes} if isinstance(modes, str) else set(modes)) - _REPLAYABLE_STREAMS):
        return (
            f"stream_mode of graph {graph.get_name()!r} must be 'values' or 'updates', got "
            f"{other}. A replayed node emits no other events."
        )
    return None


@dataclasses.dataclass(slots=True)
class _Invocation:
    """One invocation of one graph.

    Attributes:
        breakpoints: The names of the nodes "before" and "after" which the graph stops, or "*".
        place: The visit of the node that this graph is, or None if no node in it can be checked.
        failures: The superstep and journal path of each node that has raised an exception.
        started: The first superstep of each node.
        tasks: For each superstep, the length of the change log at its start, and its tasks.
        unmerged: For each field, a conversation that was changed in place, and a seed for its ids.
    """

    run: GraphRun
    scope: Scope
    graph: Any
    breakpoints: Mapping[str, Any]
    place: NodePlace | None
    failures: list[tuple[int, bytes]] = dataclasses.field(default_factory=list)
    started: dict[str, int] = dataclasses.field(default_factory=dict)
    tasks: dict[int, tuple[int, set[Any]]] = dataclasses.field(default_factory=dict)
    unmerged: dict[str, tuple[list[Any], bytes]] = dataclasses.field(default_factory=dict)

    @property
    def channels(self) -> Mapping[str, Any]:
        """The channels of the graph."""
        channels: Mapping[str, Any] = self.graph.channels
        return channels

    def identify(self, node: str, step: int, path: object) -> tuple[bytes, ...]:
        """Note the start of a node, and return the identity of its call.

        The node is not replayed if its input may have changed: after an edit has replaced an
        earlier node, or a retry has repeated a failed node with success.
        """
        self.started.setdefault(node, step)
        earlier = sorted(name for name, at in self.started.copy().items() if at < step)
        failed = sorted(failure for at, failure in self.failures if at < step)
        return node.encode(), repr((step, path, earlier)).encode(), *failed

    def hold_input(self, state: Any, step: int, path: Any) -> NodeInput:
        """Return a node's input without the changes of parallel nodes, however early they end.

        A retry and an error handler continue the failed task, so they see its changes.
        """
        log = self.run.change_log
        start, tasks = self.tasks.setdefault(step, (len(log), set()))
        is_continued = path[:2] in tasks
        tasks.add(path[:2])
        return NodeInput(state, log, len(log) if is_continued else start)

    async def confirm(self, side: str, node: str, scope: Scope, calls: list[str]) -> None:
        """Ask a human whether to continue, if the graph stops "before" or "after" a node."""
        if self.breakpoints[side] != "*" and node not in self.breakpoints[side]:
            return
        text = f"The graph stopped {side} node {node!r}."
        text += "".join(f" It will call {call}." for call in calls)
        if await ask(self.run, scope, f"{text} Continue?", ("yes", "no")) != "yes":
            self.run.reject(f"{text} A reviewer chose not to continue.")
        self.run.approved.update(calls)


class UnrecordedNode(Runnable[Any, Any]):  # type: ignore[misc,unused-ignore]
    """The base class of a node that runs again in each replay, while its calls are replayed."""


class _Node(Runnable[Any, Any]):  # type: ignore[misc,unused-ignore]
    """A stateless wrapper around a node, shared by all runs of a graph."""

    def __init__(self, name: str, node: Any) -> None:
        self.name = self._node = name
        self._inner: Runnable[Any, Any] = node.bound
        self._has_handler = bool(node.error_handler_node)

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002 - LangChain's name
        node = functools.partial(self._inner.invoke, **kwargs)
        return run_blocking(self._execute(node, input, config or ensure_config()))

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002
        node = functools.partial(self._inner.ainvoke, **kwargs)
        return await self._execute(node, input, config or ensure_config())

    async def _execute(self, node: Callable[..., Any], state: Any, config: RunnableConfig) -> Any:
        invocation: _Invocation = config["configurable"][_INVOCATION]
        run = invocation.run
        visits = run.visits
        name = self._node
        step = config["metadata"]["langgraph_step"]
        path = config["metadata"]["langgraph_path"]
        identity = invocation.identify(name, step, path)
        place = None
        if visits and invocation.place is not None:
            place = visits.enter(invocation.place, name, step, path)
            identity += tuple(visits.list_repairs(place))
        scope, stops = (invocation.scope.child(kind, *identity) for kind in (b"node", b"stops"))
        self._describe_scope(run, scope, path)
        if path[0] == _SENT_TASK:
            state = run.message_ids.renew(state, run.seed + scope.path)
        given = invocation.hold_input(state, step, path)
        task = _Task(invocation, place, scope, identity, state, given, config)
        calls = _tool_calls(state) if isinstance(self._inner, ToolNode) else []
        await invocation.confirm(
            "before", name, stops, [call_key(call["name"], call["args"]) for call in calls]
        )
        answered = {call["id"] for call in calls}

        def with_message_ids(output: Any) -> Any:
            return with_stable_ids(
                output,
                invocation.channels,
                run.seed + scope.path,
                lambda message: getattr(message, "tool_call_id", "") in answered,
            )

        async def run_here() -> Any:
            if visits and place is not None and isinstance(self._inner, Pregel):
                visits.graphs[scope] = place
            return with_message_ids(await self._run(task, node))

        is_retried = False
        try:
            if visits and place is not None and (checked := visits.find_node(place)):
                draft = None
                if checked.acts or visits.has_started_here(scope.path):
                    draft = await _run_draft(task, visits, run_here, with_message_ids)
                visit = invocation.scope.child(b"visit", *identity)
                output = with_message_ids(await visits.verify(place, visit, given, config, draft))
                scope.is_generated |= visit.is_generated
            else:
                output = await run_here()
        except Exception:
            invocation.failures.append((step, scope.path))
            if not _was_retried_here(task):
                raise
            is_retried = True
        finally:
            _apply_changes(task, name)
        if is_retried:
            return await self._execute(node, state, config)
        _identify_added_messages(invocation, output)
        run.message_ids.note(output)
        if visits and place is not None:
            visits.generated.add(
                [output, list_added(given.changes)], is_generated=scope.is_generated
            )
        await invocation.confirm("after", name, stops, [])
        return output

    def _describe_scope(self, run: GraphRun, scope: Scope, path: Any) -> None:
        # A graph that code invokes has no name in `checks=`, so it counts as its caller's node.
        if scope.ancestors[1] in run.graph_scopes:
            task = f"{self._node}[{path[1]}]" if isinstance(path[1], int) else self._node
            scope.node = f"{scope.node}/{task}" if scope.node else task
        if self._has_handler:
            run.handled_scopes.add(scope)

    async def _run(self, task: _Task, node: Callable[..., Any]) -> Any:
        """Run or replay the node in the graph's own step, and set `task.given.changes`."""
        invocation, place, scope, _, state, given, config = task
        run = invocation.run
        name = self._node
        inner = self._inner
        if name.endswith(MIDDLEWARE_NODES):
            run.mark_auxiliary(scope)
        has_fields = has_own_fields(config["metadata"], invocation.channels)
        private: InputCopy | None = None  # A replayed node needs no copy.

        def start(config: RunnableConfig) -> Any:
            nonlocal private
            # After an interrupt, the node starts again from its original input.
            private = given.copy() if needs_copy else None
            return maybe_await(node(state if private is None else private.state, config))

        async def call() -> Any:
            has_returned = False
            try:
                output = await with_interrupts(run, config, start)
                has_returned = True
            finally:
                if private is not None:
                    # An error handler and a retry policy receive the same input object.
                    given.changes = private.list_changes(has_own_fields=has_fields and has_returned)
            return output

        async def work() -> Any:
            if run.visits is None or place is None or isinstance(inner, Pregel):
                return await call()
            return await run.visits.run_function(place, scope, call)

        stateful = set(run.options.stateful or ())
        tools = getattr(inner, "tools_by_name", {})
        if name in stateful:
            run.check_runs_again(name)
        is_stateful = not stateful.isdisjoint([name, *tools])
        # A new MCP session needs the calls that the node has made in the old one.
        has_session = any(map(run.has_session, tools))
        is_stateful |= has_session and not run.journal.execution.has_result(scope.path)
        # The output of a subgraph or tool node follows from the recorded calls inside it.
        is_derived = isinstance(inner, Pregel | UnrecordedNode) or _only_calls_tools(inner)
        needs_copy = not is_stateful and (not is_derived or (bool(tools) and has_fields))
        if not (is_stateful or is_derived):
            return await _record(task, name, work, has_tools=bool(tools))
        if isinstance(inner, Pregel):
            run.graph_scopes.add(scope)
        with assigned(current_scope, scope):
            output = await work()
        for change in given.list_unreturned(output, invocation.graph):  # A replay skips the tool.
            run.reject(
                f"The tools of node {name!r} must return their updates, but they changed "
                f"state[{change['path'][0]!r}] in place. Return a Command with the new value."
            )
        given.changes = []
        return output


class _Task(NamedTuple):
    """One execution of a node. `state` is the object that LangGraph has passed to it."""

    invocation: _Invocation
    place: NodePlace | None
    scope: Scope
    identity: tuple[bytes, ...]
    state: Any
    given: NodeInput
    config: RunnableConfig


def has_own_fields(metadata: Mapping[str, Any], channels: Mapping[str, Any]) -> bool:
    """Return True if LangGraph has built a node's input from the fields of the state."""
    return isinstance(metadata["langgraph_path"][1], str) and not is_root_state(channels)


def _was_retried_here(task: _Task) -> bool:
    """Return True if a failed node was repeated by its retry policy before a release listed it.

    That policy now belongs to the node's child run, so LangGraph would not replay the repetition.
    """
    visits = task.invocation.run.visits
    if visits is None or task.place is None or (checked := visits.find_node(task.place)) is None:
        return False
    repetition = task.invocation.scope.next_path(b"node", *task.identity)
    return not checked.acts and visits.has_started_here(repetition)


async def _run_draft(
    task: _Task, visits: Visits, run_here: Callable[[], Any], with_message_ids: Callable[[Any], Any]
) -> DraftResult:
    """Run a checked node in the graph's step. Its changes count only once they are committed."""
    files = await visits.snapshot_files()
    try:
        result = await run_here()
    except ParentCommand as raised:  # It must not bypass the check.
        result = with_message_ids(as_returned(raised, task.config))
    given = task.given
    changes = given.changes
    if has_own_fields(task.config["metadata"], task.invocation.channels):
        changes = given.list_unreturned(result, task.invocation.graph)
    given.changes = []
    return DraftResult(result, changes, files)


async def _record(task: _Task, name: str, work: Callable[[], Any], *, has_tools: bool) -> Any:
    """Return the output of a node, from the journal or from `work`."""
    invocation, _, scope, identity, _, given, config = task
    run = invocation.run
    namespace = config["configurable"]["checkpoint_ns"]
    before_error = invocation.scope.child(b"changes", *identity)

    async def outcome() -> tuple[Any, ...]:
        approved = set(run.approved)
        is_raised = False
        try:
            output = await work()
        except ParentCommand as raised:
            # The command comes from a graph inside the node, whose namespace differs in a replay.
            output = raised.args[0]
            is_raised = True
            if output.graph == namespace:
                output = dataclasses.replace(output, graph=None)
        except Exception as error:
            await _keep_changes(task, name, before_error, error)
            raise
        try:
            data = run.codec.encode(output) if has_tools else run.encode_for(name, output)
        except OutputNotEncodable:
            raise Unrecordable(output) from None
        changes = [run.encode_for(name, given.changes)] if given.changes else []
        return data, is_raised, sorted(run.approved - approved), *changes

    def change_update(recorded: Any, change: Callable[[Any], Any]) -> Any:
        data, *rest = recorded
        is_root = is_root_state(invocation.channels)
        update = change(as_update(run.codec.decode(data), is_root=is_root))
        return run.codec.encode(as_node_result(update)), *rest

    if replayed := await replay_changes(run.journal, before_error, scope):
        given.changes = run.codec.decode(replayed)
    try:
        # The nodes of a prebuilt agent only repeat its model calls and tool calls.
        is_own = config["metadata"].get("ls_integration") != PREBUILT_AGENT
        spec = CallSpec(
            name=label(name if scope.node == scope.ancestors[0].node else scope.node),
            fn=outcome,
            waits_for_outage=not run.raises_outage(scope),
            passthrough=(Unrecordable,),
            is_node=is_own,
            change_update=change_update,
        )
        data, is_raised, approvals, *changes = await run.replay_whole(scope, spec, name)
    except Unrecordable as unrecordable:
        return unrecordable.args[0]
    except asyncio.CancelledError:
        given.changes = []
        raise
    given.changes = run.codec.decode(changes[0]) if changes else []
    run.approved.update(approvals)
    output = run.codec.decode(data)
    if is_raised:
        raise ParentCommand(dataclasses.replace(output, graph=output.graph or namespace))
    return output


async def _keep_changes(task: _Task, node: str, scope: Scope, error: Exception) -> None:
    """Record the changes that precede a node's exception, unless the node will start again."""
    run = task.invocation.run
    given = task.given
    if not given.changes:
        return
    is_outage = run.journal.execution.failures.outage_in(error) is not None
    if isinstance(error, GraphBubbleUp) or (is_outage and not run.raises_outage(task.scope)):
        given.changes = []
    else:
        await record_changes(run.journal, scope, run.encode_for(node, given.changes))


def _identify_added_messages(invocation: _Invocation, output: Any) -> None:
    """Give stable ids to messages that were added in place, before a reducer gives random ids."""
    if not invocation.unmerged:
        return
    channels = invocation.channels
    is_root = is_root_state(channels)
    for field, _ in list_writes(output, is_root=is_root):
        if (found := invocation.unmerged.pop(field, None)) is not None:
            messages, seed = found
            state = messages if is_root else {field: messages}
            identified = with_stable_ids(state, channels, seed, lambda _: False)
            invocation.run.change_log.append((messages, list(messages)))
            messages[:] = identified if is_root else identified[field]
            invocation.run.message_ids.note(messages)


def _apply_changes(task: _Task, node: str) -> None:
    """Make the changes in place of a node that has ended, with or without an output."""
    invocation, _, scope, _, state, given, _ = task
    if not given.changes:
        return
    run = invocation.run
    fields = {ROOT: state} if is_root_state(invocation.channels) else read_fields(state)
    is_sent = task.config["metadata"]["langgraph_path"][0] == _SENT_TASK
    for field, value in () if is_sent else fields.items():
        if isinstance(value, list) and merges_messages(invocation.channels.get(field)):
            invocation.unmerged[field] = value, run.seed + scope.path + b"added"
    run.message_ids.note(given.changes)
    try:
        given.apply_changes()
    except LookupError:
        run.reject(
            f"Node {node!r} has changed a part of its input in place that the input now lacks. The "
            "prompt and the edges must give the same values in each execution."
        )


def _only_calls_tools(node: Any) -> bool:
    """Return True for a `ToolNode` without middleware. No public attribute has the middleware."""
    hooks = (getattr(node, name, True) for name in ("_wrap_tool_call", "_awrap_tool_call"))
    return type(node) is ToolNode and not any(hooks)


def _tool_calls(state: Any) -> list[Any]:
    """Return the tool calls in the input of a `ToolNode`."""
    match state:
        case {"tool_call": call}:
            return [call]
        case [*_, {"type": "tool_call"}]:
            return list(state)
    messages: Any
    if isinstance(state, list):
        messages = state
    elif isinstance(state, dict):
        messages = state.get("messages")
    else:
        messages = getattr(state, "messages", None)
    return next(
        (
            list(message.tool_calls)
            for message in reversed(messages or ())
            if isinstance(message, AIMessage)
        ),
        [],
    )
