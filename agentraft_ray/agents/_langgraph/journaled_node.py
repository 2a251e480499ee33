"""The execution of one node, as a journaled call or as a visit of a checked node."""

import asyncio
import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import ensure_config
from langgraph.errors import ParentCommand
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
from agentraft_ray.agents._langgraph.node_outcomes import replay_changes
from agentraft_ray.agents._langgraph.run import GraphRun, Unrecordable, call_key
from agentraft_ray.agents._langgraph.tool_nodes import (
    call_with_tool_state,
    find_tool_state,
    list_tool_calls,
    only_calls_tools,
    passes_state,
)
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
        self._passes_state = passes_state(node.bound)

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
        held = find_tool_state(state, config) if self._passes_state else state
        given = invocation.hold_input(held, step, path)
        has_fields = has_own_fields(config["metadata"], invocation.channels)
        has_fields |= held is not state and not is_root_state(invocation.channels)
        task = _Task(invocation, place, scope, identity, held, has_fields, given, config)
        calls = list_tool_calls(state) if isinstance(self._inner, ToolNode) else []
        await invocation.confirm(
            "before", name, stops, [call_key(call["name"], call["args"]) for call in calls]
        )
        answered = {call["id"] for call in calls}

        def with_message_ids(output: Any) -> Any:
            return with_stable_ids(
                output,
                invocation.channels,
                run.seed + scope.path,
                lambda message: (
                    getattr(message, "tool_call_id", "") in answered
                    and message.id not in run.message_ids
                ),
            )

        async def run_here() -> Any:
            if visits and place is not None and isinstance(self._inner, Pregel):
                visits.graphs[scope] = place
            call = node if held is state else functools.partial(call_with_tool_state, node, state)
            output = await self._run(task, call)
            run.message_ids.note(given.changes)  # A tool may add its reply in place too.
            return with_message_ids(output)

        is_retried = False
        try:
            if visits and place is not None and (checked := visits.find_node(place)):
                draft = None
                if checked.acts or visits.has_started_here(scope.path):
                    draft = await _run_draft(task, visits, run_here, with_message_ids)
                output = with_message_ids(await _verify(task, visits, state, draft))
            else:
                output = await run_here()
        except Exception:
            invocation.failures.append((step, scope.path))
            if not _was_retried_here(task):
                raise
            is_retried = True
        finally:
            _apply_changes(task, name, is_tool=self._passes_state)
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
        invocation, place, scope, _, state, has_fields, given, config = task
        run = invocation.run
        name = self._node
        inner = self._inner
        if name.endswith(MIDDLEWARE_NODES):
            run.mark_auxiliary(scope)
        private: InputCopy | None = None  # A replayed node needs no copy.

        def start(config: RunnableConfig) -> Any:
            nonlocal private
            # After an interrupt, the node starts again from its original input.
            private = given.copy() if needs_copy else None
            if self._passes_state:
                run.tool_starts[scope] = len(run.change_log)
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
            if self._passes_state and has_fields:
                given.changes = given.list_unreturned(output, invocation.graph)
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
        is_derived = isinstance(inner, Pregel | UnrecordedNode) or only_calls_tools(inner)
        needs_copy = not is_stateful and (not is_derived or self._passes_state)
        if not (is_stateful or is_derived):
            return await _record(task, name, work, has_tools=bool(tools))
        if isinstance(inner, Pregel):
            run.graph_scopes.add(scope)
        with assigned(current_scope, scope):
            return await work()


class _Task(NamedTuple):
    """One execution of a node.

    Attributes:
        state: The object that LangGraph has passed to the node, or passes to its tools.
        has_fields: Whether LangGraph has built that object from the fields of the graph's state.
    """

    invocation: Invocation
    place: NodePlace | None
    scope: Scope
    identity: tuple[bytes, ...]
    state: Any
    has_fields: bool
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
    if task.has_fields:
        changes = given.list_unreturned(result, task.invocation.graph)
    given.changes = []
    return DraftResult(result, changes, files)


async def _verify(task: _Task, visits: Visits, state: Any, draft: DraftResult | None) -> Any:
    """Return the result of a checked node whose input is `state`, and set its changes."""
    assert task.place is not None
    visit = task.invocation.scope.child(b"visit", *task.identity)
    # A check receives the node's input, even if its tools have received the graph's state.
    shown = task.given if state is task.state else NodeInput(state, [])
    try:
        output = await visits.verify(task.place, visit, shown, task.config, draft)
    finally:
        task.given.changes = shown.changes
    task.scope.is_generated |= visit.is_generated
    return output


async def _record(task: _Task, name: str, work: Callable[[], Any], *, has_tools: bool) -> Any:
    """Return the output of a node, from the journal or from `work`."""
    invocation, _, scope, identity, _, _, given, config = task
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
            await run.keep_changes(given, name, before_error, error)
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

    if replayed := await replay_changes(run.journal, before_error, scope.path):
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


def _apply_changes(task: _Task, node: str, *, is_tool: bool) -> None:
    """Make the changes in place of a node that has ended, with or without an output."""
    invocation, _, scope, _, state, has_fields, given, config = task
    if not given.changes:
        return
    run = invocation.run
    fields = {ROOT: state} if is_root_state(invocation.channels) else read_fields(state)
    is_sent = config["metadata"]["langgraph_path"][0] == _SENT_TASK and not has_fields
    for field, value in () if is_sent else fields.items():
        if isinstance(value, list) and merges_messages(invocation.channels.get(field)):
            invocation.unmerged[field] = value, run.seed + scope.path + b"added"
    run.message_ids.note(given.changes)
    run.apply_changes(given, node, is_exclusive=lambda _: is_tool)
