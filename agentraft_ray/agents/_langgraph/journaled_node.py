"""The execution of one node, as a journaled call or as a visit of a checked node."""

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from langchain_core.messages import AIMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import ensure_config
from langgraph.errors import GraphBubbleUp, ParentCommand
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.scopes import Scope, current_scope
from agentraft_ray._util.blocking import maybe_await, run_blocking
from agentraft_ray._util.running_step import assigned
from agentraft_ray.agents._langgraph.inspection import MIDDLEWARE_NODES, PREBUILT_AGENT
from agentraft_ray.agents._langgraph.interrupts import with_interrupts
from agentraft_ray.agents._langgraph.invocation import INVOCATION, Invocation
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
    merges_messages,
    read_fields,
    with_stable_ids,
)
from agentraft_ray.agents._langgraph.visits import DraftResult, NodePlace, Visits
from agentraft_ray.agents._recorded.calls import label
from agentraft_ray.errors import OutputNotEncodable

_SENT_TASK = "__pregel_push"  # The first part of the path of a task that a `Send` started.


class UnrecordedNode(Runnable[Any, Any]):  # type: ignore[misc,unused-ignore]
    """The base class of a node that runs again in each replay, while its calls are replayed."""


class JournaledNode(Runnable[Any, Any]):  # type: ignore[misc,unused-ignore]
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
        invocation: Invocation = config["configurable"][INVOCATION]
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

    invocation: Invocation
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


def _identify_added_messages(invocation: Invocation, output: Any) -> None:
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
