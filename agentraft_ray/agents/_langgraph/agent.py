"""The adapter for LangGraph and LangChain: a compiled graph as a step.

Each execution runs the graph from its start, and the journal replays the nodes, model calls and
tool calls that have finished.

No checkpointer is used. It would be exact only between nodes, store the whole state at each step,
and change values such as tuples.
"""

import base64
import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Union

from langchain_core.messages import BaseMessage, HumanMessage, convert_to_messages
from langchain_core.messages.base import TextAccessor
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import GraphBubbleUp
from langgraph.graph import StateGraph
from langgraph.graph.state import CompiledStateGraph
from langgraph.pregel import Pregel

from agentraft_ray._core.worker.journal.answers import HumanAnswer
from agentraft_ray._files.file import File
from agentraft_ray._prompts.inputs import Prompt, prompt_parts
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.secret_variables import is_secret_variable
from agentraft_ray._values.annotations import classes_within, is_typed_dict
from agentraft_ray.agents._adapter import step_function
from agentraft_ray.agents._agent_run import running_agent
from agentraft_ray.agents._langgraph.graphs import invoke_graph
from agentraft_ray.agents._langgraph.inspection import (
    PREBUILT_AGENT,
    graphs_within,
    list_referenced_tools,
    tools_of,
    unsupported_feature,
)
from agentraft_ray.agents._langgraph.nodes import Checks, build_checked_nodes
from agentraft_ray.agents._langgraph.probed_visits import ProbedVisits
from agentraft_ray.agents._langgraph.run import GraphRun
from agentraft_ray.agents._langgraph.tools import describe_mcp
from agentraft_ray.agents._langgraph.values import list_messages, with_stable_ids
from agentraft_ray.agents._langgraph.visits import CheckedNode, Visits
from agentraft_ray.agents._options import AgentOptions, OnOutage
from agentraft_ray.agents._patches import langgraph as patches
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.guard import Guard
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.pipeline._visit import STATE

type _Graph = CompiledStateGraph[Any, Any, Any, Any]
type _Values = Mapping[str, Any]
_RESERVED_KEYS = {"thread_id", "checkpoint_id", "checkpoint_ns"}


def langgraph(
    graph: _Graph,
    messages: str = "messages",
    prompt: Prompt = prompt_parts,
    *,
    output: str | Callable[[Any], Any] | None = None,
    returns: Any = None,
    checks: Checks | None = None,
    context: Any = None,
    stateful: Collection[str] | None = None,
    effects: Collection[str] = (),
    repeatable: Collection[str] = (),
    atomic: Collection[str] | None = None,
    guard: Guard | None = None,
    read_only: Collection[str] = (),
    sub_agents: Sequence[_Graph] = (),
    on_outage: OnOutage = "wait",
    max_steps: int | None = None,
    configurable: _Values | Callable[[StepContext], _Values | Awaitable[_Values]] | None = None,
) -> StepFunction:
    """Return a step function that runs a compiled graph, such as the result of `create_agent`.

    Finished nodes, model calls and tool calls are replayed after an interruption, also those of
    graphs that nodes and tools invoke. `interrupt()`, static breakpoints and the human-in-the-loop
    middleware ask a human. After a rejection, the graph continues from its last effect, and its
    model calls receive the hint. The graph is not modified.

    Not supported: the functional API, node caches, checkpointers that keep state between
    invocations, and state that cannot be recorded.

    The verifier of the whole step sees the same trace whether or not nodes are listed. If it
    rejects the output without blame, all nodes after the last effect run again, and each model
    receives the hint as a remark.

    An open run continues under a release that lists further nodes in `checks`. Their recorded
    updates are then verified without another model call. A release that removes a node's check or
    approval cannot continue the run.

    Args:
        graph: The graph. An `InMemorySaver` is ignored, because the run's log replaces it.
        messages: The field of the state that holds the conversation, or "" if there is none.
        prompt: Returns the user's message (text, or a list of text and `File` parts) or the whole
            input state.
        output: The field of the final state that is the step's output, or a function of that state.
            The default is the structured response, else the text of the last message if the graph
            added it, else the state without the conversation.
        returns: The type of the output. The default is the `response_format` of an agent.
        checks: The nodes that are verified, retried and blamed like steps, each with its verifier
            or a `Node`. Write "outer/inner" for a node of a subgraph, and None for a node that has
            no check but may be blamed.
        context: The graph's runtime context, or a function that creates it from the step context or
            no argument. If nodes or tools change it, it must be a function.
        stateful: The names of the nodes and tools that change `context`. They run again in each
            replay, so they cannot be effects or need approval. It is required with `context`, and
            may be empty.
        effects: The names of the tools that must not run twice. A tool whose function has
            `Guard.effect`, and a tool call that a human approved, are always effects. So is an MCP
            tool that is annotated as writing, unless it is in `read_only`.
        repeatable: The names of the effects that may run again when the model repeats a call with
            equal arguments.
        atomic: The names of the effects whose refused request proves that nothing has changed:
            Python tools that act only through HTTP, and MCP tools that never act before an error.
        guard: A guard that lists remote tools by name, also those of sub-agents. Functions with
            `Guard.effect` are guarded without it.
        read_only: The names of the tools that change nothing, and therefore run again in a retry.
            An MCP tool without annotations must be here or in `effects`. Any other tool that the
            model's provider hosts fails the step if it may write.
        sub_agents: The graphs that the tools of an agent invoke. They are used to check tool names.
        on_outage: Whether a model call waits for an unavailable provider, or raises so that the
            graph's own fallback can run.
        max_steps: Overrides the graph's `recursion_limit`.
        configurable: The values of ``config["configurable"]``, or a function that returns them for
            the step's context. They are not stored, so they may contain a tenant's key. The
            `thread_id` is always the run's id.

    Raises:
        InvalidConfig: An argument is invalid, or the graph uses an unsupported feature.

    Notes:
        If you add, remove or rename a node, the nodes after it run again. In an agent of
        `create_agent`, check the node "model" to see each tool call before it runs. `get_state` and
        time travel are unavailable.

        - `interrupt()`, breakpoints and `HumanInTheLoopMiddleware` ask a human, who cannot edit a
          tool call. Without a `response_schema`, an answer is parsed as JSON or kept as text, which
          is true only for a clear yes.
        - After a rejection, a graph with several conversations continues after the superstep
          (LangGraph's round of parallel nodes) that contained its last effect. Model calls receive
          the hint, and other code reads `current_step().hint`. The node that contains the effect is
          replayed whole, so add an agent as a node instead of calling it in one.
        - Writes to a `store` remain after a rejection, except those of a checked node.
    """
    _check_graph(graph)
    _check_options(graph, messages, prompt, output)
    if not callable(configurable):
        _check_configurable(configurable)
    options = AgentOptions(effects, repeatable, stateful, guard, read_only, on_outage, atomic)
    graphs = [inner for member in (graph, *sub_agents) for inner in graphs_within(member)]
    tools = {name: tool for member in graphs for name, tool in tools_of(member).items()}
    options.check_tools(
        {
            **{name: None for one in graphs for name in one.nodes if name in (stateful or ())},
            **tools,
        },
        # The code of any other node may call further tools.
        is_complete=all(map(_agent_arguments, (graph, *sub_agents))),
        advice="For a tool of a graph that another tool invokes, list that graph in sub_agents=.",
    )
    make_context = options.state_factory(context, "context")
    mcp_tools = {name: describe_mcp(tool) for name, tool in tools.items()}
    annotated = {
        name for name, tool in mcp_tools.items() if options.is_annotated_effect(name, tool)
    }
    patches.install()

    async def configure(run: GraphRun, ctx: StepContext) -> tuple[RunnableConfig, Any]:
        run.note_names(tools)
        if run.has_unmatched_effects:
            run.note_names([name for one in graphs for name in list_referenced_tools(one)])
        await run.check_declared(mcp_tools)
        values = await maybe_await(configurable(ctx)) if callable(configurable) else configurable
        with run.checking():
            _check_configurable(values)
        config: RunnableConfig = {"configurable": {**(values or {}), "thread_id": ctx.run_id}}
        if max_steps is not None:
            config["recursion_limit"] = max_steps
        return config, make_context(ctx)

    nodes = build_checked_nodes(graph, {} if checks is None else checks, options, configure)

    async def run_graph(run: GraphRun) -> Any:
        ctx = run.ctx
        if nodes:
            needs_outputs = callable(context) or callable(configurable)
            visits = _open_visits(run, nodes, needs_outputs=needs_outputs)
        config, runtime_context = await configure(run, ctx)
        request = _initial_state(await run.prepare_prompt(await maybe_await(prompt(ctx))), messages)
        initial = with_stable_ids(request, graph.channels, run.seed, lambda _: True)
        run.message_ids.note(list_messages(initial, graph.channels))
        initial = run.message_ids.renew(initial, run.seed)
        if nodes:
            run.visits = visits
            run.visits.generated.add(initial, is_generated=False)
        # A graph around this run must not become the parent of this graph.
        with assigned(var_child_runnable_config, None):
            final = await invoke_graph(graph, initial, config, runtime_context)
        if isinstance(run.visits, ProbedVisits) and run.visits.replaced is None:
            run.reject("The graph has taken another path, without the replaced update.")
        if output is None:
            return _default_output(final, initial, messages)
        return output(final) if callable(output) else final.get(output)

    def settings() -> dict[str, object]:
        return {
            **({"configurable": _remove_credentials(configurable)} if configurable else {}),
            "agents": [*map(_prompt_and_model, filter(None, map(_agent_arguments, graphs)))],
            "run": (prompt, output, messages, max_steps),
            "tools": sorted(name for one in graphs for name in (*one.nodes, *tools_of(one))),
        }

    function = step_function(
        running_agent(run_graph, options, pauses=[GraphBubbleUp], kind=GraphRun),
        f"the graph {graph.get_name()!r}",
        _output_type(graph, output) if returns is None else returns,
        options.other_tools(tools) - annotated,
        settings,
    )
    vars(function)["checked_nodes"] = {key: node.pipeline for key, node in nodes.items()}
    vars(function)["acting_nodes"] = [key for key, node in nodes.items() if node.may_act_directly]
    return function


def _open_visits(run: GraphRun, nodes: Mapping[str, CheckedNode], *, needs_outputs: bool) -> Visits:
    scope = run.journal.replay.experiment
    # Child runs inherit the scope of a probe, but are not its graph.
    if scope and scope.probe and scope.probe.updates and not run.ctx.task.parent:
        return ProbedVisits(run, nodes, scope.probe.updates)
    return Visits(run, _find_declared_nodes(run, nodes), needs_outputs=needs_outputs)


def _find_declared_nodes(run: GraphRun, nodes: Mapping[str, CheckedNode]) -> dict[str, CheckedNode]:
    """Return the nodes with their step's settings. Fail if it lacks one, or hides `state`."""
    declared = run.journal.step._nodes
    functions = {pipeline.block[0].fn for pipeline in declared.values()}
    if any(node.pipeline.block[0].fn not in functions for node in nodes.values()):
        run.reject(
            "A graph with checks= must be its step's function, but another function has called "
            "it. Write Step(name, langgraph(...)), and use prompt= and output= for your own code."
        )
    if STATE in run.ctx.task.inputs:
        run.reject(
            f"The task of a graph with checks= must not have an input named {STATE!r}, because "
            "the checks of its nodes receive the graph's state under that name. Rename the input."
        )
    return {key: node._replace(pipeline=declared[key]) for key, node in nodes.items()}


def _initial_state(request: Any, messages: str) -> Any:
    if isinstance(request, Mapping):
        return dict(request)
    if not messages or not isinstance(request, (str, list)):
        return request
    parts = [request] if isinstance(request, str) else request
    if not all(isinstance(part, (str, File)) for part in parts):
        return {messages: parts}
    is_text = len(parts) == 1 and isinstance(parts[0], str)
    return {messages: [HumanMessage(parts[0] if is_text else list(map(_content_block, parts)))]}


def _content_block(part: str | File) -> dict[str, str]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    return {
        "type": part.media_type.partition("/")[0],
        "base64": base64.b64encode(part.read()).decode(),
        "mime_type": part.media_type,
    }


def _default_output(final: Any, initial: Any, messages: str) -> Any:
    if not isinstance(final, dict):
        return final
    if final.get("structured_response") is not None:
        return final["structured_response"]
    if messages not in final:
        return final
    given = initial.get(messages) if isinstance(initial, dict) else getattr(initial, messages, None)
    last = _last_message(final[messages])
    if (
        last is not None
        and last.type not in ("human", "system")
        and not _is_input(last, final[messages], given)
    ):
        return str(last.text)
    rest = {
        key: value for key, value in final.items() if key not in (messages, "structured_response")
    }
    if not rest:
        raise NonRetryableError(
            f"The graph must add a reply to state[{messages!r}], but it added none. Select its "
            "result with output=."
        )
    return rest


def _last_message(conversation: Any) -> BaseMessage | None:
    items = conversation if isinstance(conversation, list) else [conversation]
    try:
        return convert_to_messages(items[-1:])[0] if conversation else None
    except ValueError, NotImplementedError:
        return None


def _is_input(last: BaseMessage, conversation: Any, given: Any) -> bool:
    """Return True if the conversation's last message came from the input, not from the graph."""
    before = _last_message(given)
    return (
        before is not None
        and before.content == last.content
        and len(conversation) <= (len(given) if isinstance(given, list) else 1)
    )


def _output_type(graph: _Graph, output: str | Callable[[Any], Any] | None) -> Any:
    """Return the output type of a graph.

    This is an agent's response format, or else a type that accepts any value and names the classes
    in the graph's state.
    """
    if (arguments := _agent_arguments(graph)) and output is None:
        strategy = arguments.get("initial_response_format")
        return Any if strategy is None or isinstance(strategy.schema, dict) else strategy.schema
    found = classes_within(graph.builder.output_schema, {})[0]
    classes = [
        kind
        for kind in found
        if not is_typed_dict(kind) and kind is not graph.builder.output_schema
    ]
    return Union[(Any, BaseMessage, TextAccessor, HumanAnswer, *classes)]


def _agent_arguments(graph: Pregel[Any, Any, Any, Any]) -> Mapping[str, Any]:
    """Return the arguments of `create_agent`, or {} for another graph. No attribute has them."""
    metadata = (graph.config or {}).get("metadata", {})
    if metadata.get("ls_integration") != PREBUILT_AGENT:
        return {}
    return inspect.getclosurevars(graph.nodes["model"].bound.func).nonlocals


def _prompt_and_model(arguments: Mapping[str, Any]) -> tuple[object, object]:
    """Return the system prompt of an agent, and the settings of its model."""
    settings: Mapping[str, object] = getattr(arguments.get("model"), "_get_ls_params", dict)()
    names = ("ls_model_name", "ls_temperature", "ls_max_tokens", "ls_stop")
    return getattr(arguments.get("system_message"), "content", None), [*map(settings.get, names)]


def _check_graph(graph: object) -> None:
    if not isinstance(graph, Pregel):
        advice = (
            "Call graph.compile() first."
            if isinstance(graph, StateGraph)
            else "Pass the result of compile() or create_agent()."
        )
        raise InvalidConfig(f"graph must be a compiled graph, got {type(graph).__name__}. {advice}")
    for subgraph in graphs_within(graph):
        if problem := unsupported_feature(subgraph):
            raise InvalidConfig(problem)


def _remove_credentials(configurable: object) -> object:
    """Return the values that belong to the step's version, which a new key must not change."""
    if not isinstance(configurable, Mapping):
        return configurable
    return {
        name: value
        for name, value in configurable.items()
        if isinstance(value, int | float) or not is_secret_variable(name, str(value))
    }


def _check_configurable(values: object) -> None:
    if values is None:
        return
    if not isinstance(values, Mapping):
        raise InvalidConfig(
            "configurable must be a mapping, or a function that returns one, got "
            f"{type(values).__name__}."
        )
    if reserved := sorted(values.keys() & _RESERVED_KEYS):
        raise InvalidConfig(
            f"configurable must not set {reserved}, because the run's log replaces the graph's "
            "checkpoints. Remove these keys."
        )


def _check_options(graph: _Graph, messages: str, prompt: Prompt, output: object) -> None:
    inputs, outputs = (
        sorted(graph.builder.schemas[schema])
        for schema in (graph.builder.input_schema, graph.builder.output_schema)
    )
    if prompt is prompt_parts and messages not in inputs:
        raise InvalidConfig(
            f"messages must be one of the input fields {inputs}, got {messages!r}. Or build the "
            "input state with prompt=."
        )
    if isinstance(output, str) and output not in outputs:
        raise InvalidConfig(
            f"output must be a function or one of the output fields {outputs}, got {output!r}."
        )
