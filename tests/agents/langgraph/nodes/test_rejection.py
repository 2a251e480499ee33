"""A rejected update repeats only its own node."""

from collections import Counter
from typing import Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph
from openai import OpenAI

from agentraft_ray import Pipeline, Task
from tests.agents.langgraph.nodes.graphs import (
    HINT,
    assert_failed,
    graph_step,
    not_bad,
    opened,
    read_output,
    run,
)


async def test_only_the_rejected_node_runs_again(model):
    model.errs("b")
    assert read_output(await run(model.chain(), {"b": not_bad}))["log"] == [
        "a(t)",
        "good",
        "c(good)",
    ]
    assert (model.calls, +model.hinted) == (Counter(a=1, b=2, c=1), Counter(b=1))


async def test_graph_object_is_unchanged(model):
    graph = model.chain()
    before = dict(graph.nodes), [it.bound for it in graph.nodes.values()]
    checked = read_output(await run(graph, dict.fromkeys("abc", not_bad)))
    assert (dict(graph.nodes), [it.bound for it in graph.nodes.values()]) == before
    assert await graph.ainvoke({"text": "t"}) == checked


async def test_exhausted_node_stops_the_run(model):
    model.answers["b"] = lambda *_: f"bad {model.calls['b']}"
    assert_failed(await run(model.chain(), {"b": not_bad}), "b#1", HINT)
    assert model.calls == Counter(a=1, b=3)


async def test_sync_node(model):
    model.errs("b")

    def b(state):
        with OpenAI(base_url=model.url, api_key="unused") as client:
            reply = client.chat.completions.create(
                model="m", messages=model.messages("b", state["a"])
            )
        return {"b": reply.choices[0].message.content}

    assert read_output(await run(model.chain(b=b), {"b": not_bad}))["c"] == "c(good)"


async def test_parse_error_gets_a_hint(model):
    model.answers["b"] = lambda *_: "k: v" if "required form" in model.last.user else "prose"

    async def b(state):
        return {"b": (await model.ask("b", state["a"])).split(": ")[1]}

    assert read_output(await run(model.chain(b=b), {"b": None}))["b"] == "v"
    assert model.calls == Counter(a=1, b=2, c=1)


async def test_empty_updates_and_errors_are_data(model):
    graph = model.chain(
        a=lambda _: None, b=lambda _: {"error": "no such column: x"}, c=lambda _: {}
    )
    assert read_output(await run(graph, dict.fromkeys("abc")))["error"] == "no such column: x"


async def test_check_reads_the_state_and_the_task(model):
    seen = []

    def look(output, state, limit) -> bool:
        seen.append((output["b"], state["a"], limit))
        return True

    async with opened(graph_step(model.chain(), {"b": look})) as coordinator:
        read_output(await coordinator.run(Task("Do it", {"limit": 7})))
    assert seen == [("b(a(t))", "a(t)", 7)]


async def test_check_of_the_whole_graph_still_repairs_any_node(model):
    for wrong in "abc":
        model.answers.clear()
        model.errs(wrong)
        result = await run(model.chain(), {"b": None}, not_bad)
        assert "bad" not in str(read_output(result)), wrong


async def test_node_inherits_max_retries_from_wrap(model):
    model.answers["a"] = lambda *_: f"bad {model.calls['a']}"
    async with opened(graph_step(model.chain(), {"a": not_bad}), max_retries=4) as coordinator:
        assert_failed(await coordinator.run(Task("Do it")))
    assert model.calls["a"] == 5


@pytest.mark.parametrize(
    "update", [{"content": "x", "type": "y"}, {"page_content": "x"}, {"value": 1}]
)
async def test_update_is_not_mistaken_for_a_class(update):
    fields = TypedDict("fields", dict.fromkeys(["text", *update], Any))
    graph = StateGraph(fields).add_node("a", lambda _: update).add_edge(START, "a").compile()
    assert read_output(await run(graph, {"a": None})) == {"text": "t", **update}


async def test_hint_of_the_whole_graph_does_not_call_a_node_rejected(model):
    model.errs("c")
    read_output(await run(model.chain(), {"a": None}, not_bad, output="c"))
    first, second = model.bodies["a"]
    assert HINT not in first
    assert HINT in second
    assert "was rejected" not in second


async def test_equal_nodes_of_two_pipelines_have_their_own_breakers(model):
    scopes = set()
    for name in "first", "second":
        async with opened(Pipeline([graph_step(model.chain(), {"a": None})], name)) as coordinator:
            [node] = (await coordinator.run(Task("Do it"))).steps[0].nodes
            scopes.add((await coordinator.client.logs.fold(node.run_id)).breaker_scope(0))
    assert scopes == {"first/graph/a", "second/graph/a"}


async def test_check_with_an_unknown_parameter_fails_before_the_first_node(model):
    def misspelled(output, stat) -> bool:
        return True

    assert_failed(await run(model.chain(), {"c": misspelled}), "node 'c'", "stat")
    assert not model.calls
