"""Checked nodes in loops, branches, parallel tasks and subgraphs."""

import dataclasses
from collections import Counter
from typing import Any

from langgraph.graph import START, StateGraph
from langgraph.runtime import Runtime
from langgraph.types import Command, Overwrite, RetryPolicy, Send
from pydantic import BaseModel

from agentraft_ray import Pipeline, Step, Task, Vote
from agentraft_ray.agents import Node
from tests.agents.langgraph.nodes.graphs import (
    HINT,
    State,
    assert_failed,
    assert_refused,
    blaming,
    build_branches,
    build_loop,
    build_map,
    graph_step,
    not_bad,
    opened,
    read_output,
    run,
)


async def test_each_visit_of_a_loop_has_its_own_retries(model):
    model.errs("a")
    assert read_output(await run(build_loop(model), {"a": not_bad}))["log"] == ["good"] * 3 + [
        "c(good)"
    ]
    assert model.calls["a"] == 6


async def test_blame_in_a_loop_means_the_latest_visit(model):
    model.answers["a"] = lambda user, is_hinted: "bad" if user == "2" and not is_hinted else user
    for checks, whole in ({"a": None, "c": blaming("a")}, None), ({"a": None}, blaming("graph/a")):
        model.calls.clear()
        assert read_output(await run(build_loop(model), checks, whole))["log"] == [
            "0",
            "1",
            "2",
            "c(2)",
        ]
        assert model.calls["a"] == 4


async def test_rejected_update_does_not_choose_the_route(model):
    model.errs("a")
    graph = StateGraph(State).add_node("a", model.node("a")).add_edge(START, "a")
    graph.add_node("b", model.node("b")).add_node("c", model.node("c"))
    graph.add_conditional_edges("a", lambda state: "b" if state["a"] == "bad" else "c")
    read_output(await run(graph.compile(), {"a": not_bad}))
    assert model.calls == Counter(a=2, c=1)


async def test_parallel_branches(model):
    model.errs("a")
    for checks in dict.fromkeys("ab", not_bad), {"a": None, "b": None, "c": blaming("a")}:
        model.calls.clear()
        assert read_output(await run(build_branches(model), checks))["log"][:2] == ["good", "b(t)"]
        assert (model.calls["a"], model.calls["b"]) == (2, 1)


async def test_parallel_node_cannot_be_blamed(model):
    model.errs("b")
    assert_failed(
        await run(build_branches(model), {"a": None, "b": blaming("a")}), "Valid names: none."
    )


async def test_send_repeats_only_the_wrong_item(model):
    model.answers["b"] = lambda user, is_hinted: "bad" if user == "y" and not is_hinted else user
    for checks in {"b": not_bad}, {"b": None, "c": blaming("b[1]")}:
        model.calls.clear()
        assert read_output(await run(build_map(model), checks))["log"][:3] == ["x", "y", "x"]
        assert model.calls["b"] == 4
    assert_failed(await run(build_map(model), {"b": None, "c": blaming("b")}), "b[0], b[1], b[2]")


async def test_check_sees_and_rejects_the_route_of_a_command(model):
    model.answers["a"] = lambda _, is_hinted: "c" if is_hinted else "b"

    async def a(_):
        target = await model.ask("a", "t")
        return Command(update={"log": Overwrite([target])}, goto=[Send(target, {"text": "sent"})])

    def avoids_b(output) -> bool:
        """Say good."""
        return output["__goto__"][0]["node"] != "b"

    graph = (
        StateGraph(State)
        .add_node("a", a)
        .add_node("b", model.node("b"))
        .add_node("c", model.node("c"))
    )
    result = await run(graph.add_edge(START, "a").compile(), {"a": avoids_b})
    assert read_output(result)["log"] == ["c", "c(sent)"]


async def test_subgraph_as_a_whole_or_by_node(model):
    model.errs("b")
    graph = model.chain(a=model.chain(c=None), b=None)
    for checks, calls in (
        ({"a": not_bad}, 2),
        ({"a/b": not_bad}, 1),
        ({"a/b": None, "c": blaming("a/b")}, 1),
    ):
        model.calls.clear()
        assert read_output(await run(graph, checks))["log"] == ["a(t)", "good", "c(good)"]
        assert model.calls["a"] == calls
    assert_refused(lambda: graph_step(graph, {"a": None, "a/b": None}), "got both")


async def test_command_for_the_parent_graph(model):
    model.errs("a")

    async def a(_):
        return Command(graph=Command.PARENT, update={"b": await model.ask("a", "t")}, goto="c")

    graph = StateGraph(State).add_node("sub", model.chain(a=a, b=None, c=None))
    graph = graph.add_node("c", model.node("c", "b")).add_edge(START, "sub").compile()
    for key in "sub", "sub/a":
        assert read_output(await run(graph, {key: not_bad}))["c"] == "c(good)"
    assert_failed(await run(graph, {"sub": Node(not_bad, acts=True)}), HINT)


@dataclasses.dataclass
class Row:
    cells: tuple


class Typed(BaseModel):
    text: str
    row: Row | None = None
    anything: Any = None
    kinds: str = ""


async def test_classes_survive_or_are_refused(model):
    def build(first):
        second = lambda state: {"kinds": f"{type(state).__name__} {state.row}"}
        return (
            StateGraph(Typed)
            .add_sequence([("a", first), ("b", second)])
            .add_edge(START, "a")
            .compile()
        )

    result = await run(build(lambda _: {"row": Row((1, 2))}), dict.fromkeys("ab"), output="kinds")
    assert read_output(result) == "Typed Row(cells=(1, 2))"
    result = await run(build(lambda _: Typed(text="t", row=Row((3,)))), {"a": None}, output="kinds")
    assert read_output(result) == "Typed Row(cells=(3,))"
    other = dataclasses.make_dataclass("Other", ["x"])
    assert_failed(await run(build(lambda _: {"anything": other(1)}), {"a": None}), "only classes")


async def test_context_and_configurable_reach_the_node(model):
    def b(state, config, runtime: Runtime):
        values = config["configurable"]
        step = config["metadata"]["langgraph_step"]
        return {"b": f"{values['key']} {runtime.context} {values['thread_id']} {step}"}

    options = {"configurable": lambda ctx: {"key": ctx.task.inputs["tenant"]}, "stateful": []}
    step = graph_step(
        model.chain(b=b), {"b": None}, context=lambda ctx: ctx.outputs["first"], **options
    )
    async with opened(Pipeline([Step("first", lambda ctx: "one"), step])) as coordinator:
        assert (
            read_output(await coordinator.run(Task("Do it", {"tenant": "x"}, id="r")))["b"]
            == "x one r 2"
        )


async def test_retry_policies_and_error_handlers(model):
    tries = []

    def flaky(_):
        tries.append(1)
        if len(tries) < 5:
            raise KeyError("not yet")
        return {"a": "done"}

    policy = RetryPolicy(max_attempts=5, initial_interval=0.001, jitter=False, retry_on=KeyError)
    graph = (
        StateGraph(State).add_node("a", flaky, retry_policy=policy).add_edge(START, "a").compile()
    )
    assert read_output(await run(graph, {"a": Node(max_retries=0)}))["a"] == "done"
    model.answers["a"] = lambda *_: f"bad {model.calls['a']}"
    graph = StateGraph(State).add_node(
        "a", model.node("a"), error_handler=lambda _: {"b": "handled"}
    )
    assert read_output(await run(graph.add_edge(START, "a").compile(), {"a": not_bad})) == {
        "text": "t",
        "b": "handled",
        "log": [],
    }


async def test_unusable_declarations_are_refused(model):
    graph = model.chain()
    assert_refused(lambda: graph_step(graph, {"d": None}), "a, b, c")
    assert_refused(lambda: graph_step(graph, {"a": None}, context=dict, stateful=["b"]), "stateful")
    assert_refused(lambda: graph_step(graph, {"a": Node(acts=True, max_retries=1)}), "runs once")
    assert_refused(
        lambda: dataclasses.replace(graph_step(graph, {"a": None}), vote=Vote(margin=2)),
        "as a whole",
    )
