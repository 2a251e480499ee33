"""A check sends a graph back to an earlier node."""

import asyncio
import operator
import threading
import uuid
from collections import Counter
from typing import Annotated, TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import Send

from agentraft_ray import OutputRejected, Pipeline, Step, Task
from agentraft_ray.agents import Node
from tests.agents.langgraph.nodes.graphs import (
    HINT,
    State,
    assert_failed,
    blaming,
    build_loop,
    build_map,
    build_single,
    find_waiting,
    graph_step,
    opened,
    read_output,
    run,
)


async def test_later_check_blames_an_earlier_node(model):
    model.errs("a")
    result = await run(model.chain(), {"a": None, "c": blaming("a")})
    assert read_output(result)["log"] == ["good", "b(good)", "c(b(good))"]
    assert (model.calls, +model.hinted) == (Counter(a=2, b=2, c=2), Counter(a=1))


async def test_blame_keeps_the_nodes_before_its_target(model):
    model.errs("b")
    read_output(await run(model.chain(), {"b": None, "c": blaming("b")}))
    assert model.calls == Counter(a=1, b=2, c=2)


async def test_unlisted_node_between_listed_ones_sees_the_repair(model):
    model.errs("a")
    result = await run(model.chain(), dict.fromkeys("ac"), blaming("graph/a"))
    assert read_output(result)["log"] == ["good", "b(good)", "c(b(good))"]


async def test_code_of_a_node_blames(model):
    model.errs("a")

    def b(state):
        if state["a"] == "bad":
            raise OutputRejected(HINT, blame="a")
        return {"b": state["a"]}

    assert read_output(await run(model.chain(b=b), {"a": None, "b": None}))["c"] == "c(good)"


async def test_check_of_the_step_blames_a_node(model):
    model.errs("b")
    read_output(await run(model.chain(), {"b": None}, blaming("graph/b")))
    assert model.calls == Counter(a=1, b=2, c=2)


async def test_later_step_blames_a_node(model):
    model.errs("b")
    after = Step("after", lambda ctx: ctx.outputs["graph"]["c"], verifier=blaming("graph/b"))
    async with opened(
        Pipeline([graph_step(model.chain(), dict.fromkeys("ab")), after])
    ) as coordinator:
        assert read_output(await coordinator.run(Task("Do it"))) == "c(good)"
    assert (model.calls["a"], +model.hinted) == (1, Counter(b=1))


async def test_blame_of_an_unlisted_or_later_node_assert_refused(model):
    model.errs("a")
    assert_failed(await run(model.chain(), {"b": None, "c": blaming("a")}), "Valid names: b.")
    assert_failed(await run(model.chain(), {"b": blaming("c"), "c": None}), "Valid names: none.")


async def test_blamed_node_that_repeats_itself_goes_to_a_human(model):
    model.answers["a"] = lambda *_: "bad"
    async with opened(graph_step(model.chain(), {"a": None, "c": blaming("a")})) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        await coordinator.accept(*child, value={"a": "typed"}, by="reviewer")
        assert read_output(await coordinator.resume("r"))["c"] == "c(b(typed))"


async def test_two_blames_keep_both_repairs(model):
    model.errs("a")
    model.answers["b"] = lambda user, is_hinted: f"{user} {'fine' if is_hinted else 'poor'}"

    def both(output) -> bool:
        if "poor" in output["c"]:
            raise OutputRejected(HINT, blame="b")
        return blaming("a")(output)

    assert (
        read_output(await run(model.chain(), {"a": None, "b": None, "c": both}))["c"]
        == "c(good fine)"
    )


async def test_after_a_reviewer_keeps_the_blamed_node_the_accuser_is_reviewed(model):
    model.answers["a"] = lambda *_: "bad"
    async with opened(graph_step(model.chain(), {"a": None, "c": blaming("a")})) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        await coordinator.accept(*child, note="It is right.", by="reviewer")
        result = await coordinator.resume("r")
        assert result.status == "waiting", f"the run is {result.status}: {result.error}"
        assert find_waiting(result)[1] == "c"


async def test_blame_from_a_later_step_keeps_an_earlier_unlisted_node(model):
    model.errs("b")
    after = Step("after", lambda ctx: ctx.outputs["graph"]["c"], verifier=blaming("graph/b"))
    async with opened(Pipeline([graph_step(model.chain(), {"b": None}), after])) as coordinator:
        read_output(await coordinator.run(Task("Do it")))
    assert model.calls["a"] == 1


async def test_endless_blame_stops_at_a_limit(model):
    model.answers["a"] = lambda *_: f"bad {model.calls['a']}"
    assert find_waiting(await run(model.chain(), {"a": None, "c": blaming("a")}))[1] == "a"
    assert model.calls["a"] == 3


async def test_blames_that_renew_each_others_retries_stop_too(model):
    """A new update of `a` gives `b` a new input, and so new retries."""
    model.answers["a"] = lambda *_: f"a {model.calls['a']}"
    model.answers["b"] = lambda *_: f"b {model.calls['b']}"

    def alternates(output) -> bool:
        raise OutputRejected(f"Again {model.calls['c']}.", blame="ab"[model.calls["c"] % 2])

    checks = {"a": Node(max_retries=100), "b": Node(max_retries=100), "c": alternates}
    assert not (await run(model.chain(), checks)).success
    assert model.calls["c"] < 30


@pytest.mark.parametrize("depth", [0, 1])
async def test_parallel_node_that_has_finished_cannot_be_blamed(depth):
    has_finished = asyncio.Event()

    def route(_):  # An edge runs after its node's visit is committed.
        loop.call_soon_threadsafe(has_finished.set)
        return "__end__"

    async def b(_):
        await has_finished.wait()
        return {"log": ["bad"]}

    loop = asyncio.get_running_loop()
    graph = StateGraph(State).add_node("a", lambda _: {}).add_node(b)
    graph.add_edge(START, "a").add_edge(START, "b").add_conditional_edges("a", route)
    graph = build_single(graph.compile()) if depth else graph.compile()
    prefix = "a/" * depth
    result = await run(graph, {f"{prefix}a": None, f"{prefix}b": blaming(f"{prefix}a")})
    assert_failed(result, "Valid names: none.", HINT)
    assert [it.attempts for it in result.steps[0].nodes] == [1, 1]


async def test_blame_names_an_earlier_visit_of_a_loop(model):
    model.answers["a"] = lambda user, is_hinted: "bad" if user == "1" and not is_hinted else user
    graph = build_loop(model, last=model.node("c", "log"))
    assert read_output(await run(graph, {"a": None, "c": blaming("a#2")}))["log"][:3] == [*"012"]
    assert +model.hinted == Counter(a=1)


async def test_node_of_a_subgraph_blames_its_neighbour(model):
    model.errs("a")
    graph = build_single(model.chain(c=None))
    assert read_output(await run(graph, {"a/a": None, "a/b": blaming("a/a")}))["b"] == "b(good)"


async def test_name_in_checks_means_the_visit_in_the_accusers_own_branch(model):
    model.answers["a"] = lambda user, is_hinted: "bad" if user == "y" and not is_hinted else user

    class Log(TypedDict):
        log: Annotated[list, operator.add]

    inner = StateGraph(State, output_schema=Log)
    inner.add_sequence([("a", model.node("a")), ("b", model.node("b", "a"))]).add_edge(START, "a")
    graph = StateGraph(State).add_node("each", inner.compile())
    graph.add_conditional_edges(START, lambda _: [Send("each", {"text": it}) for it in "xy"])
    result = await run(graph.compile(), {"each/a": None, "each/b": blaming("each/a")})
    assert read_output(result)["log"] == ["x", "b(x)", "y", "b(y)"]
    assert (model.calls["a"], +model.hinted) == (3, Counter(a=1))


async def test_name_of_several_parallel_tasks_is_invalid(model):
    model.errs("b")
    result = await run(build_map(model), {"b": None, "c": blaming("b")})
    assert_failed(result, "Valid names: b[0], b[1], b[2].")


async def test_random_input_does_not_renew_the_retries_of_a_blamed_node(model):
    model.answers["a"] = lambda *_: f"bad {model.calls['a']}"
    graph = StateGraph(State).add_node("each", model.chain(c=None))
    graph.add_conditional_edges(START, lambda _: [Send("each", {"text": str(uuid.uuid4())})])
    result = await run(graph.compile(), {"each/a": None, "each/b": blaming("each/a")})
    assert (find_waiting(result)[1], model.calls["a"]) == ("each/a", 3)


def build_fork(model, slow):
    """Return a graph in which the nodes `b` and `c` both follow `a`."""
    graph = StateGraph(State).add_node("a", model.node("a")).add_node("b", model.node("b", "a"))
    graph.add_node("c", slow).add_edge(START, "a")
    return graph.add_edge("a", "b").add_edge("a", "c").compile()


async def test_blamed_node_receives_the_hints_of_all_parallel_accusers(model):
    model.errs("a")
    has_blamed = threading.Event()

    async def slow(state):
        assert await asyncio.to_thread(has_blamed.wait, 30)
        return await model.node("c", "a")(state)

    def first(output) -> bool:
        has_blamed.set()
        return blaming("a")(output)

    def second(output) -> bool:
        if "bad" in str(output):
            raise OutputRejected("Be brief.", blame="a")
        return True

    read_output(await run(build_fork(model, slow), {"a": None, "b": first, "c": second}))
    _, repair = model.bodies["a"]
    assert HINT in repair
    assert "Be brief." in repair


async def test_blame_does_not_wait_for_the_approval_of_a_parallel_node(model):
    model.errs("a")
    checks = {"a": None, "b": blaming("a"), "c": Node(needs_approval=True)}
    assert find_waiting(await run(build_fork(model, model.node("c", "a")), checks))[1] == "c"
    assert model.hinted["a"] == 1


async def test_blame_keeps_a_listed_node_whose_input_is_unchanged(model):
    model.errs("a")
    graph = StateGraph(State).add_node("a", model.node("a")).add_node("c", model.node("c", "a"))
    graph.add_node("b", model.node("b"), input_schema=TypedDict("Text", {"text": str}))
    graph.add_edge(START, "a").add_edge("a", "b").add_edge("b", "c")
    read_output(await run(graph.compile(), {"a": None, "b": None, "c": blaming("a")}))
    assert model.calls == Counter(a=2, b=1, c=2)


async def test_valid_names_are_those_of_the_latest_round():
    def route(state):
        sends = {0: "xyz", 3: "x"}.get(len(state["log"]), "")
        return [Send("b", item) for item in sends] or "c"

    graph = StateGraph(State).add_node("a", lambda _: {}).add_node("c", lambda _: {"c": "bad"})
    graph.add_node("b", lambda item: {"log": [item]}).add_edge("b", "a")
    graph.add_edge(START, "a").add_conditional_edges("a", route)
    result = await run(graph.compile(), {"b": None, "c": blaming("typo")})
    assert_failed(result, "Valid names: b[0].")


async def test_review_names_the_graph_that_has_blamed_a_node(model):
    model.answers["a"] = lambda *_: "bad"
    result = await run(model.chain(), {"a": None, "c": blaming("a")})
    assert "blamed by graph: node c#1 (traces_back)" in result.waiting_for[0]
