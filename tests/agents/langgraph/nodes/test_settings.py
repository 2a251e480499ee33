"""The settings of a `Node`, and the policies that a checked node has in its graph."""

import asyncio
import dataclasses
import enum
import threading

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import FakeListChatModel
from langchain_core.tools import tool
from langgraph.config import get_config
from langgraph.errors import NodeError
from langgraph.graph import START, StateGraph
from langgraph.runtime import Runtime
from langgraph.store.memory import InMemoryStore
from langgraph.types import RetryPolicy, Send

from agentraft_ray import Criticality, Limits, Step, Task, Vote
from agentraft_ray.agents import Node, langgraph
from agentraft_ray.verifier import LLMVerifier
from tests.agents.langgraph.nodes.graphs import (
    State,
    assert_failed,
    assert_refused,
    bank,
    build_single,
    find_waiting,
    graph_step,
    not_bad,
    opened,
    read_output,
    run,
)

ONCE = Node(not_bad, max_retries=0)


def write_bad(_):
    return {"a": "bad"}


def handle(_):
    return {"b": "handled"}


async def hang(_):
    await asyncio.Event().wait()


@pytest.mark.parametrize("key", ["a/a", "a/a/a"])
async def test_handler_of_a_subgraph_covers_its_nodes(key):
    inner = write_bad
    for _ in range(key.count("/")):
        inner = build_single(inner)
    result = await run(build_single(inner, error_handler=handle), {key: ONCE})
    assert read_output(result) == {"text": "t", "b": "handled", "log": []}


class OutOfStock(LookupError):
    pass


@pytest.mark.parametrize("key", ["a", "a/a"])
@pytest.mark.parametrize(
    ("raises", "seen"), [({0, 1}, "OutOfStock('sofa', 1)"), ({0}, "CallFailed")]
)
async def test_handler_receives_the_last_exception_of_the_node(key, raises, seen):
    attempts = []

    def look_up(_):
        attempts.append(attempt := len(attempts))
        if attempt in raises:
            raise OutOfStock("sofa", attempt)
        return {"a": "bad"}

    def describe(_, error: NodeError):
        is_own = isinstance(error.error, OutOfStock)
        return {"b": repr(error.error) if is_own else type(error.error).__name__}

    graph = build_single(look_up if key == "a" else build_single(look_up), error_handler=describe)
    result = await run(graph, {key: Node(lambda output: False, max_retries=1)})
    assert read_output(result)["b"] == seen


async def test_failed_visit_is_final_without_its_own_handler():
    starts = []
    policy = RetryPolicy(initial_interval=0.001, jitter=False, retry_on=Exception)
    inner = StateGraph(State).add_sequence([("b", starts.append), ("a", write_bad)])
    graph = StateGraph(State).add_node("first", lambda _: {}, error_handler=handle)
    graph.add_node("sub", inner.add_edge(START, "b").compile(), retry_policy=policy)
    graph.add_edge(START, "first").add_edge("first", "sub")
    assert_failed(await run(graph.compile(), {"sub/a": ONCE}), "node 'sub#1/a#1'")
    assert len(starts) == 1


@pytest.mark.parametrize("acts", [False, True])
async def test_timeout_of_the_graph_limits_a_node(acts):
    graph = build_single(hang, timeout=0.01, error_handler=handle)
    assert read_output(await run(graph, {"a": Node(acts=acts, max_retries=0)}))["b"] == "handled"


async def test_timeout_of_the_graph_does_not_limit_a_check():
    async def write(_):
        return {"a": "good"}

    async def is_slow(output) -> bool:
        await asyncio.sleep(0.6)
        return True

    result = await run(build_single(write, timeout=0.5), {"a": Node(is_slow, max_errors=20)})
    assert (read_output(result)["a"], result.steps[0].attempts) == ("good", 1)


async def test_node_has_the_retry_policy_of_its_graph():
    errors = [KeyError("not yet")]

    def flaky(_):
        if errors:
            raise errors.pop()

    policy = RetryPolicy(initial_interval=0.001, jitter=False, retry_on=KeyError)
    graph = build_single(flaky).copy({"retry_policy": [policy]})
    read_output(await run(graph, {"a": Node(max_retries=0)}))


async def test_timeout_and_max_errors():
    result = await run(build_single(hang), {"a": Node(timeout_s=0.01, max_errors=1, max_retries=5)})
    assert [(it.status, it.attempts) for it in result.steps[0].nodes] == [("failed", 2)]


async def test_approve_before():
    starts = []
    step = graph_step(build_single(starts.append), {"a": Node(approve_before=True)})
    async with opened(step) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        assert not starts
        await coordinator.accept(*child, by="reviewer")
        read_output(await coordinator.resume("r"))
    assert len(starts) == 1


@pytest.mark.parametrize(
    ("goal", "shown"), [(None, "belongs to the node 'a'"), ("Name the city.", "Name the city.")]
)
async def test_judge_reads_the_goal(model, goal, shown):
    judge = LLMVerifier.openai(model="judge", api_key="unused", base_url=model.url)
    read_output(await run(build_single(handle), {"a": Node(judge, goal=goal)}))
    assert shown in model.bodies["judge"][0]


async def test_check_receives_criticality_and_version():
    def look(request) -> bool:
        return (request.step.criticality, request.step.version) == (Criticality.HIGH, "7")

    node = Node(look, criticality=Criticality.HIGH, version="7")
    read_output(await run(build_single(handle), {"a": node}))


@pytest.mark.parametrize("is_nested", [False, True])
async def test_node_has_the_store_metadata_and_config_of_its_graph(is_nested):
    def look(_, config, runtime: Runtime):
        city = runtime.store.get(("shop",), "address").value["city"]
        values = config["configurable"]
        return {"a": f"{city} {config['metadata']['team']} {values['own']} {values['outer']}"}

    store = InMemoryStore()
    store.put(("shop",), "address", {"city": "Lyon"})
    graph = build_single(look, metadata={"team": "sales"}).with_config(configurable={"own": 1})
    graph = build_single(graph) if is_nested else graph
    graph = graph.copy({"store": store}).with_config(configurable={"outer": 2})
    result = await run(graph, {"a/a" if is_nested else "a": None})
    assert read_output(result)["a"] == "Lyon sales 1 2"


async def test_configurable_receives_the_context_of_the_graph():
    def describe(ctx):
        return {"seen": f"{ctx.run_id} {ctx.step_name} {[*ctx.task.inputs]}"}

    graph = build_single(lambda _, config: {"a": config["configurable"]["seen"]})
    assert read_output(await run(graph, {"a": None}, configurable=describe))["a"] == "r graph []"


async def test_input_above_the_limit_is_rejected():
    graph = StateGraph(State).add_sequence(
        [(name, lambda _: {"log": ["x" * 40_000]}) for name in "abc"]
    )
    step = graph_step(graph.add_edge(START, "a").compile(), {"c": None}, output="text")
    async with opened(step, limits=Limits(max_payload_bytes=70_000)) as coordinator:
        assert_failed(await coordinator.run(Task("Do it")), "node 'c' must be at most 70,000 bytes")


async def test_update_that_is_not_data_is_rejected():
    graph = build_single(lambda _: {"a": threading.Lock()})
    assert_failed(await run(graph, {"a": None}), "node 'a' cannot be recorded", "context=")


async def test_input_that_is_not_data_is_rejected():
    graph = StateGraph(State).add_node("a", handle)
    graph.add_conditional_edges(START, lambda _: [Send("a", {"lock": threading.Lock()})])
    assert_failed(await run(graph.compile(), {"a": None}), "node 'a' must be storable")


def build_agent(**options):
    return create_agent(FakeListChatModel(responses=["Done."]), [tool(bank()[1])], **options)


@pytest.mark.parametrize(
    "setting",
    [
        {"vote": Vote(margin=2)},
        {"max_retries": 1},
        {"max_errors": 1},
        {"approve_before": True},
        {"timeout_s": 1},
    ],
)
def test_acting_node_rejects_the_settings_for_repetition(setting):
    checks = {"a": Node(acts=True, **setting)}
    assert_refused(
        lambda: graph_step(build_single(handle), checks), f"not have {next(iter(setting))}"
    )


@pytest.mark.parametrize("key", ["tools", "HumanInTheLoopMiddleware.after_model"])
def test_tools_and_middleware_always_act(key):
    agent = build_agent(middleware=[HumanInTheLoopMiddleware({"pay": True})])
    assert_refused(lambda: langgraph(agent, checks={key: Node(max_retries=1)}), "runs once")


def test_subgraph_with_effects_must_act():
    graph = build_single(build_single(build_agent()))
    assert_refused(lambda: graph_step(graph, {"a": None}), r"has the effects \['pay'\]")
    graph_step(graph, {"a": Node(acts=True)})


def test_checks_name_only_the_users_nodes():
    graph = build_single(handle, error_handler=handle)
    assert_refused(lambda: graph_step(graph, ["a"]), "must be a dict")
    assert_refused(lambda: graph_step(graph, {"b": None}), "among a, got")


async def test_name_may_start_with_another_name():
    graph = StateGraph(State).add_sequence([("plan", handle), ("planner", handle)])
    result = await run(graph.add_edge(START, "plan").compile(), {"plan": None, "planner": None})
    assert [it.name for it in result.steps[0].nodes] == ["plan#1", "planner#1"]


class Tier(enum.Enum):
    GOLD = "gold"


async def test_check_and_context_of_a_node_receive_the_tasks_member():
    def write(_, runtime: Runtime):
        return {"a": "gold" if runtime.context["tier"] is Tier.GOLD else "basic"}

    def is_gold(output, tier, state):
        return tier is Tier.GOLD and output["a"] == "gold" and state["text"] == "t"

    graph = langgraph(
        build_single(write),
        "",
        lambda _: {"text": "t"},
        checks={"a": Node(is_gold, max_retries=0)},
        context=lambda ctx: ctx.task.inputs,
        stateful=[],
    )
    async with opened(Step("graph", graph)) as coordinator:
        result = await coordinator.run(Task("Do it", {"tier": Tier.GOLD}))
    assert read_output(result)["a"] == "gold"


async def test_node_receives_the_runtime_and_config_of_langgraph():
    @dataclasses.dataclass
    class Context:
        user: str

    def look(_, config, runtime):
        runtime.stream_writer("Working")
        metadata = {**config["metadata"], "langgraph_checkpoint_ns": ""}
        public = sorted(name for name in config["configurable"] if not name.startswith("__"))
        info = runtime.execution_info
        seen = [runtime.context.user, runtime.drain_requested, info.thread_id, info.node_attempt]
        return {"log": [*seen, metadata, public, config["tags"], get_config()["configurable"]["x"]]}

    inner = build_single(look)
    builder = StateGraph(State, Context).add_node("a", look, metadata={"m": 1})
    builder.add_node("b", lambda _: {"b": inner.invoke({})["log"][0]})
    graph = builder.add_edge(START, "a").add_edge("a", "b").compile().with_config(tags=["shop"])
    config = {"configurable": {"x": 2, "thread_id": "r"}}
    expected = await graph.ainvoke({"text": "t"}, config, context={"user": "ann"})
    options = {"context": {"user": "ann"}, "stateful": [], "configurable": {"x": 2}}
    assert read_output(await run(graph, dict.fromkeys("ab"), **options)) == expected
