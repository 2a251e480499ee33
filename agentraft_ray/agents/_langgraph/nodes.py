"""`Node`, and the conversion of ``checks=`` to one pipeline for each checked node."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import Any, Literal, NamedTuple

from langgraph.constants import START
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from agentraft_ray import keys
from agentraft_ray.agents._langgraph.inspection import MIDDLEWARE_NODES, graphs_within, tools_of
from agentraft_ray.agents._langgraph.node_step import Configure, build_node_function
from agentraft_ray.agents._langgraph.state_types import read_entered_update
from agentraft_ray.agents._langgraph.updates import CHANGES, is_root_state
from agentraft_ray.agents._langgraph.values import (
    describe_messages,
    fingerprint,
    list_message_fields,
)
from agentraft_ray.agents._langgraph.visits import CheckedNode
from agentraft_ray.agents._options import AgentOptions
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Criticality, Pipeline, Step, Vote
from agentraft_ray.pipeline._operations import VerifierLike


@dataclass(frozen=True)
class Node:
    """The check and the settings of one node in ``langgraph(checks=)``.

    An update that a Pydantic state does not accept is rejected. A reviewer's edit must have fields
    of the state, with values that their types and reducers accept, and must keep or empty
    `"__changes__"`. To change one field, use
    `agentraft review RUN accept --field 'messages[0].content=TEXT'`.

    `GroundingVerifier` does not accept the text of an earlier node's model as a source, unless that
    text quotes a real source. A judge sees such text with a label. Voters compare messages by their
    text and tool calls, unless the vote has a `key`.

    A node's `retry_policy` and `timeout` apply inside each attempt. Its `error_handler` runs when
    the visit has used all its retries. It receives the node's last exception, or `CallFailed` after
    a rejection. With `on_outage="raise"`, an outage reaches the handler at once.

    To blame a node, use its name in `checks=`. Inside parallel subgraphs, "research/plan" means the
    visit in the accuser's own branch. After parallel tasks have joined, add the index, as in
    "grade[1]". Any other name fails the run with a list of the valid names. A reviewer can reject a
    node's update, but cannot send the graph back to an earlier node.

    These cases are rejected with an error:

    - a subgraph that is listed together with one of its nodes;
    - a node of a graph that another node invokes itself, instead of adding it with `add_node`;
    - a vote on the whole graph, or a call of the adapter from another step function;
    - `stateful=` with a listed node that does not act;
    - a vote, retries, a timeout or `approve_before` on a node that acts;
    - an update that is not data, such as an array, or has a class that no annotation of the state
      names;
    - a task input named `state`.

    In a check's `output`, a `Command` appears as its update, with its route under "__goto__".
    Changes in place that the node has not returned appear under "__changes__".

    Attributes:
        check: The node's verifier. Its `output` is the node's update, and `state` is the node's
            input as plain data. Further parameters name the task's inputs.
        acts: Whether the node may act or start child runs. Its check then cannot repeat it, and can
            only pass the update, blame an earlier node or fail the run. With True, a human must
            agree before it runs again. With "declared", all its actions are effects or child runs,
            whose results a repetition reuses without a question. A `ToolNode` always acts.
        goal: A description of what the node should achieve, for a judge.
        criticality: See `Step`, also for the following fields.
        max_retries: The number of retries of each visit. Defaults to ``wrap(max_retries=)``.
        max_errors: A separate number of retries for exceptions and timeouts.
        timeout_s: The time limit for one attempt, in seconds.
        needs_approval: Whether a human must approve the update, or a function of the update.
        approve_before: Whether a human must approve each visit before it runs.
        vote: A vote among several samples of the update.
        version: A label for the node's behaviour.
    """

    check: VerifierLike | None = None
    _: KW_ONLY
    acts: bool | Literal["declared"] = False
    goal: str | None = None
    criticality: Criticality = Criticality.MEDIUM
    max_retries: int | None = None
    max_errors: int | None = None
    timeout_s: float | None = None
    needs_approval: bool | Callable[[Any], Any] = False
    approve_before: bool = False
    vote: Vote | None = None
    version: str = ""


Checks = Mapping[str, VerifierLike | Node | None]


class _GraphNode(NamedTuple):
    """A node's graph and name, and whether it or a subgraph around it has an error handler."""

    graph: Pregel[Any, Any, Any, Any]
    name: str
    has_handler: bool


def build_checked_nodes(
    graph: Pregel[Any, Any, Any, Any], checks: Checks, options: AgentOptions, configure: Configure
) -> dict[str, CheckedNode]:
    """Return the checked nodes by key, or raise InvalidConfig."""
    if not isinstance(checks, Mapping):
        raise InvalidConfig(
            f"checks must be a dict of verifiers by node, got {type(checks).__name__}. Write "
            'checks={"node": check}, for example.'
        )
    known = dict(_list_nodes(graph, "", has_handler=False))
    if unknown := [key for key in checks if key not in known]:
        raise InvalidConfig(f"checks must name nodes among {', '.join(known)}, got {unknown}.")
    nodes = {}
    for key, given in checks.items():
        if inner := [other for other in checks if other.startswith(f"{key}/")]:
            raise InvalidConfig(f"checks must list {key!r} or its nodes {inner}, got both.")
        settings = given if isinstance(given, Node) else Node(given)
        place = known[key]
        if isinstance(settings.acts, str) and settings.acts != "declared":
            raise InvalidConfig(f'acts must be True, False or "declared", got {settings.acts!r}.')
        acts = bool(settings.acts) or _always_acts(place)
        if acts:
            _check_acting_node(key, settings)
        else:
            _check_repeatable_node(key, place, options)
        # Equal messages agree in a vote, although each has a new id.
        message_keys = dict.fromkeys(list_message_fields(place.graph.channels), describe_messages)
        if settings.vote and settings.vote.key is None and message_keys:
            vote = replace(settings.vote, key=keys.fields(**message_keys, **{CHANGES: _describe}))
            settings = replace(settings, vote=vote)
        function = build_node_function(
            graph,
            place.graph,
            place.name,
            key,
            options,
            configure,
            takes_hint=not acts,
            has_handler=place.has_handler,
        )
        vars(function).update(acts=acts, message_keys=message_keys)  # For a diagnosis.
        pipeline = Pipeline([_build_step(key, function, settings, acts=acts)], key)
        is_function = not (
            _always_acts(place) or isinstance(place.graph.nodes[place.name].bound, Pregel)
        )
        nodes[key] = CheckedNode(
            pipeline=pipeline,
            acts=acts,
            # With `stateful=`, every listed node has `acts`.
            may_act_directly=(
                acts and settings.acts != "declared" and is_function and not options.stateful
            ),
            read_update=partial(read_entered_update, place.graph, place.name),
            has_handler=place.has_handler,
            is_root=is_root_state(place.graph.channels),
            store=place.graph.store or graph.store,
        )
    return nodes


def _describe(changes: Any, _: object) -> str:
    """Return a vote key for changes in place that ignores the ids of messages."""
    return fingerprint(changes).hex()


def _list_nodes(
    graph: Pregel[Any, Any, Any, Any], prefix: str, *, has_handler: bool
) -> Iterator[tuple[str, _GraphNode]]:
    for name, node in graph.nodes.items():
        if name == START or node.is_error_handler:
            continue
        is_handled = has_handler or bool(node.error_handler_node)
        yield prefix + name, _GraphNode(graph, name, is_handled)
        if isinstance(node.bound, Pregel):
            yield from _list_nodes(node.bound, f"{prefix}{name}/", has_handler=is_handled)


def _always_acts(place: _GraphNode) -> bool:
    """Return True for a tool node, and for middleware, whose approvals the tools need."""
    is_tool_node = isinstance(place.graph.nodes[place.name].bound, ToolNode)
    return is_tool_node or place.name.endswith(MIDDLEWARE_NODES)


def _check_acting_node(key: str, settings: Node) -> None:
    names = ("vote", "max_retries", "max_errors", "approve_before", "timeout_s")
    if unusable := [name for name in names if getattr(settings, name)]:
        raise InvalidConfig(
            f"The node {key!r} acts and runs once, so it must not have {', '.join(unusable)}. Set "
            "that for the node before it."
        )


def _check_repeatable_node(key: str, place: _GraphNode, options: AgentOptions) -> None:
    if options.stateful:
        raise InvalidConfig(
            f"With stateful=, the checked node {key!r} must be Node(check, acts=True), because it "
            "would otherwise run with a new context. Or keep the changing values in the state."
        )
    inner = place.graph.nodes[place.name].bound
    graphs = graphs_within(inner) if isinstance(inner, Pregel) else ()
    tools = {name: tool for graph in graphs for name, tool in tools_of(graph).items()}
    if effects := sorted(tools.keys() - options.other_tools(tools)):
        raise InvalidConfig(
            f"The node {key!r} has the effects {effects}, so a rejection cannot repeat it. List "
            f"one of its own nodes, such as '{key}/model', or pass Node(check, acts=True)."
        )


def _build_step(key: str, function: Callable[..., Any], settings: Node, *, acts: bool) -> Step:
    return Step(
        key,
        function,
        # A judge would otherwise fail the node for not completing the whole task.
        goal=settings.goal or f"Do only the part of the task that belongs to the node {key!r}.",
        criticality=settings.criticality,
        max_retries=0 if acts else settings.max_retries,
        max_errors=settings.max_errors,
        timeout_s=settings.timeout_s,
        needs_approval=settings.needs_approval,
        approve_before=settings.approve_before,
        vote=settings.vote,
        version=settings.version,
        verifier=settings.check,
    )
