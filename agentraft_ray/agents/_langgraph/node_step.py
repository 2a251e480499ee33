"""The child's side of checked nodes: a step that runs one node in a graph of its own.

That graph gives the node all that LangGraph provides, such as its runtime, store and interrupts.
"""

import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NoReturn, TypedDict, Union

import msgspec
from langchain_core.documents import Document
from langchain_core.messages import BaseMessage
from langchain_core.messages.base import TextAccessor
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs, var_child_runnable_config
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp, ParentCommand
from langgraph.graph import StateGraph
from langgraph.pregel import Pregel
from langgraph.types import Overwrite

from agentraft_ray._core.worker.journal.answers import HumanAnswer
from agentraft_ray._folders.relocation import relocate_encoded
from agentraft_ray._folders.value import is_unchanged
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._values.annotations import classes_within, is_typed_dict
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.agents._adapter import step_function
from agentraft_ray.agents._agent_run import running_agent
from agentraft_ray.agents._edits import Editor
from agentraft_ray.agents._langgraph.graphs import invoke_graph
from agentraft_ray.agents._langgraph.inspection import graphs_within
from agentraft_ray.agents._langgraph.journaled_node import UnrecordedNode, has_own_fields
from agentraft_ray.agents._langgraph.node_input import NodeInput
from agentraft_ray.agents._langgraph.node_outcomes import NodeFailure, record_failure, record_writes
from agentraft_ray.agents._langgraph.run import GraphRun
from agentraft_ray.agents._langgraph.state_types import (
    check_fits_model,
    find_update_problem,
)
from agentraft_ray.agents._langgraph.store_writes import PendingStore
from agentraft_ray.agents._langgraph.updates import CHANGES, as_returned, as_update, is_root_state
from agentraft_ray.agents._langgraph.visits import NodeArguments, encode_for_writes
from agentraft_ray.agents._options import AgentOptions
from agentraft_ray.agents._recorded.calls import fail
from agentraft_ray.errors import NonRetryableError, OutputNotEncodable
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.pipeline._visit import FOLDER, STATE, NodeTask, find_node_task

Configure = Callable[[GraphRun, StepContext], Awaitable[tuple[RunnableConfig, Any]]]
"""A function that returns the config and the runtime context for the context of a graph's step."""

_RUNTIME = "__pregel_runtime"  # The private config key from which a node receives its store.

type _Graph = Pregel[Any, Any, Any, Any]


class _Box(TypedDict):
    value: Any


class _Call:
    """One attempt of a node, with the changes and writes that the node has made so far."""

    def __init__(self, run: GraphRun, state: Any, metadata: dict[str, Any]) -> None:
        self.run = run
        self.metadata = metadata
        self.given = NodeInput(state, [])
        self.private = self.given.copy()
        self.store: PendingStore | None = None

    def encode_writes(self, node: str) -> bytes:
        """Return the pending writes to the store, or b"" if there are none."""
        writes = [tuple(write) for write in self.store.writes.values()] if self.store else []
        return self.run.encode_for(node, writes) if writes else b""


class _BoxedNode(UnrecordedNode):
    """A node that calls the user's node, whose input and result need not fit any state."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def invoke(self, *_: Any, **__: Any) -> NoReturn:
        raise AssertionError("internal error: a checked node is always awaited")

    async def ainvoke(self, input: Any, config: Any = None, **_: Any) -> Any:  # noqa: A002 - LangChain's name
        call: _Call = input["value"]
        config = {**config, "metadata": {**config["metadata"], **call.metadata}}
        runtime = config["configurable"][_RUNTIME]
        if runtime.store is not None and not isinstance(self._inner, Pregel):
            # A retry policy gives the node another scope, but the earlier writes stay.
            writes = call.store.writes if call.store else {}
            call.store = PendingStore(runtime.store, call.run.journal, writes)
            runtime = runtime.override(store=call.store)
            config["configurable"] = {**config["configurable"], _RUNTIME: runtime}
        try:
            with assigned(var_child_runnable_config, config):
                return {"value": [await self._inner.ainvoke(call.private.state, config)]}
        except ParentCommand as raised:  # It must not bypass the check.
            return {"value": [as_returned(raised, config)]}
        except GraphBubbleUp:  # After an interrupt, the node starts again from its original input.
            call.private = call.given.copy()
            raise


def build_node_function(
    outermost: _Graph,
    graph: _Graph,
    name: str,
    key: str,
    options: AgentOptions,
    configure: Configure,
    *,
    takes_hint: bool,
    has_handler: bool,
) -> StepFunction:
    """Return the step function for the node `name` of `graph`, which is part of `outermost`."""
    inner = graph.nodes[name].bound
    alone = _isolate_node(outermost, graph, name)
    returns = _build_update_type(outermost)
    declared = OutputType.of_annotation(returns)

    async def call_node(run: GraphRun, task: NodeTask, arguments: NodeArguments) -> Any:
        inputs = task.inputs
        if (files := run.journal.execution.files) is not None:
            inputs = relocate_encoded(inputs, files.workdir, keeps_signed=True)
        state = run.codec.decode(inputs)[STATE]
        metadata = run.codec.decode(arguments.metadata)
        config, context = await configure(run, _as_graph_context(run, arguments))
        call = _Call(run, state, metadata)
        if has_handler:
            run.handled_scopes.add(run.root)
        try:
            with assigned(var_child_runnable_config, None):
                final = await invoke_graph(alone, {"value": call}, config, context)
        except Exception as error:
            if has_handler and not isinstance(error, GraphBubbleUp):
                await _pass_to_handler(call, key, error)
            raise
        [result] = final["value"]
        update = as_update(result, is_root=is_root_state(graph.channels))
        has_fields = has_own_fields(metadata, graph.channels)
        call.given.changes = call.private.list_changes(has_own_fields=has_fields)
        changes = call.given.list_unreturned(result, graph) if has_fields else call.given.changes
        stored = _copy_as_stored(
            run, key, declared, {**update, CHANGES: changes} if changes else update
        )
        if has_fields and not isinstance(inner, Pregel):
            check_fits_model(update, state, graph.channels)
        await _record_writes(call, key, stored)
        return stored

    async def edit_files(run: GraphRun, task: NodeTask, arguments: NodeArguments) -> Any:
        """Call the node on a copy of the graph's files, and add its edits to its update."""
        update = {}

        async def work() -> None:
            update.update(await call_node(run, task, arguments))

        editor: Editor = vars(function)["editor"]
        folder = await editor.run(run.ctx, lambda: run.ctx.task.inputs[FOLDER], work)
        return update if is_unchanged(folder) else {**update, FOLDER: folder}

    async def run_node(run: GraphRun) -> Any:
        ctx = run.ctx
        task = find_node_task(ctx.task)
        if task is None:
            run.reject(
                f"The node {key!r} must run inside its graph, whose log has its input. Resume, "
                "retry or fork the run of the graph."
            )
        ctx.spend(tokens=0)  # Many nodes call no model, so their cost is not unknown.
        arguments = msgspec.msgpack.decode(task.visit.call, type=NodeArguments)
        has_feedback = takes_hint and (ctx.attempt or ctx.hint or ctx.voters or ctx.sample)
        if arguments.draft is None or has_feedback:
            call = edit_files if FOLDER in ctx.task.inputs else call_node
            return await call(run, task, arguments)
        return _copy_as_stored(run, key, declared, run.codec.decode(arguments.draft))

    code = getattr(inner, "func", None) or getattr(inner, "afunc", None)
    function = step_function(
        running_agent(run_node, options, pauses=[GraphBubbleUp], kind=GraphRun),
        f"the node {key!r}",
        returns,
        settings=lambda: {"node": (key, code, takes_hint)},
    )
    vars(function)["is_node"] = True
    vars(function)["find_edit_problem"] = partial(
        find_update_problem, [*graphs_within(outermost), graph]
    )
    return function


async def _record_writes(call: _Call, key: str, update: dict[str, Any]) -> None:
    run = call.run
    ctx = run.ctx
    writes = call.encode_writes(key)
    # An attempt without writes must not commit those of an earlier attempt.
    if writes or (call.store and (ctx.attempt or ctx.hint or ctx.voters)):
        await record_writes(run.journal, ctx.attempt, encode_for_writes(run.codec, update), writes)


async def _pass_to_handler(call: _Call, key: str, error: Exception) -> None:
    """Record an exception for the error handler. With "raise", an outage also ends the visit."""
    run = call.run
    changes = call.private.list_changes(has_own_fields=False)
    encoded = run.encode_for(key, changes) if changes else b""
    failure = NodeFailure(error, encoded, call.encode_writes(key))
    is_outage = run.journal.execution.failures.outage_in(error) is not None
    await record_failure(run.journal, run.ctx.attempt, failure)
    if is_outage and not run.waits_for_outage:
        await fail(run.journal, NonRetryableError(f"A service is unavailable: {brief(error, 300)}"))


def _isolate_node(outermost: _Graph, graph: _Graph, name: str) -> Any:
    """Return a graph that has only one node of another graph, with its policies."""
    node = graph.nodes[name]
    builder = StateGraph(_Box, outermost.context_schema)
    builder.add_node(name, _BoxedNode(node.bound), metadata=node.metadata)
    alone = builder.add_edge(START, name).compile(store=graph.store or outermost.store)
    policies = {"retry_policy": node.retry_policy or graph.retry_policy, "timeout": node.timeout}
    alone.nodes[name] = alone.nodes[name].copy(policies)
    alone.config = merge_configs(outermost.config, graph.config)
    return alone


def _build_update_type(outermost: _Graph) -> Any:
    """Return a type that accepts any update, and names the classes in the graph's states."""
    schemas = [schema for graph in graphs_within(outermost) for schema in graph.builder.schemas]
    found = [kind for schema in schemas for kind in classes_within(schema, {})[0]]
    classes = [kind for kind in found if not is_typed_dict(kind)]
    return Union[(Any, BaseMessage, Document, TextAccessor, HumanAnswer, Overwrite, *classes)]


def _as_graph_context(run: GraphRun, arguments: NodeArguments) -> StepContext:
    """Return the context that ``context=`` and ``configurable=`` receive in the graph's step."""
    task = run.ctx.task
    inputs = {name: value for name, value in task.inputs.items() if name not in (STATE, FOLDER)}
    return dataclasses.replace(
        run.ctx,
        task=dataclasses.replace(task, inputs=inputs),
        outputs=run.codec.decode(arguments.outputs),
        run_id=task.parent or run.ctx.run_id,  # The probe of a diagnosis has no parent.
        step_name=arguments.step,
    )


def _copy_as_stored(run: GraphRun, key: str, declared: OutputType, update: Any) -> Any:
    """Return a copy of an update, or fail the step if storing it would lose a class."""
    try:
        stored = declared.decode(declared.encode(update, "typed"))
        is_kept = run.codec.encode(stored) == run.codec.encode(update)
    except OutputNotEncodable as error:
        run.reject(
            f"The update of node {key!r} cannot be recorded: {error}. Keep clients and other "
            "resources in context=."
        )
    if not is_kept:
        run.reject(
            f"The update of the checked node {key!r} must contain only classes that the state "
            "declares. Name the class in the annotation of its field."
        )
    return stored
