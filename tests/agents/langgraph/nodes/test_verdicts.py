"""Humans, judges, votes, grounding and budgets for checked nodes."""

from collections import Counter
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic import BaseModel

from agentraft_ray import Budget, Task, Vote
from agentraft_ray.agents import Node
from agentraft_ray.verifier import GroundingVerifier, LLMVerifier
from tests.agents.langgraph.nodes.graphs import (
    HINT,
    agent_step,
    assert_failed,
    bank,
    find_waiting,
    graph_step,
    not_bad,
    opened,
    read_output,
    run,
)


async def test_interrupt_inside_a_checked_node(model):
    async def b(state):
        draft = await model.ask("b", state["a"])
        return {"b": f"{draft} {interrupt('Which city?')}"}

    async with opened(graph_step(model.chain(b=b), {"b": not_bad})) as coordinator:
        child, _ = find_waiting(await coordinator.run(Task("Do it", id="r")))
        await coordinator.answer(child, "Lyon", by="reviewer")
        assert read_output(await coordinator.resume("r"))["c"] == "c(b(a(t)) Lyon)"
    assert model.calls == Counter(a=1, b=1, c=1)


async def test_reviewer_rejects_and_then_accepts_a_node(model):
    model.errs("b")
    async with opened(graph_step(model.chain(), {"b": Node(needs_approval=True)})) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        await coordinator.reject(*child, note=HINT, by="reviewer")
        child = find_waiting(await coordinator.resume("r"))
        assert model.calls["c"] == 0
        await coordinator.accept(*child, by="reviewer")
        assert read_output(await coordinator.resume("r"))["c"] == "c(good)"
    assert model.calls == Counter(a=1, b=2, c=1)


async def test_judge_verifies_a_node(model):
    model.answers["b"] = lambda _, is_hinted: "good" if is_hinted else "bad-draft"
    judge = LLMVerifier.openai(model="judge", api_key="unused", base_url=model.url)
    assert read_output(await run(model.chain(), {"b": judge}))["c"] == "c(good)"
    assert model.calls == Counter(a=1, b=2, c=1, judge=2)


async def test_judge_verifies_the_graph_around_checked_nodes(model):
    judge = LLMVerifier.openai(model="judge", api_key="unused", base_url=model.url)
    read_output(await run(model.chain(), dict.fromkeys("abc"), judge))
    assert model.calls["judge"] == 1


async def test_node_votes(model):
    model.answers["b"] = lambda *_: {"x": "one", "y": "two", "z": "three"}[model.last.model]
    result = await run(model.chain(), {"b": Node(vote=Vote([["x", "y"], ["z"]]))})
    assert (read_output(result)["c"], model.calls) == ("c(three)", Counter(a=1, b=3, c=1))


async def test_budget_covers_all_nodes(model):
    model.errs("b")
    step = graph_step(model.chain(c=lambda _: {"c": "no model"}), dict.fromkeys("abc", not_bad))
    async with opened(step) as coordinator:
        result = await coordinator.run(Task("Do it"), budget=Budget(tokens=100_000))
        assert (bool(read_output(result)), result.cost.tokens) == (True, 300)
        assert_failed(await coordinator.run(Task("Do it"), budget=Budget(tokens=150)), "udget")


async def test_grounding_does_not_trust_what_an_earlier_node_invented(model):
    model.answers = {"a": lambda *_: "The total is 98765 EUR.", "b": lambda user, _: user}
    assert not (await run(model.chain(c=None), None, GroundingVerifier(), output="b")).success
    assert not (await run(model.chain(c=None), {"b": GroundingVerifier()})).success, "it passed"


async def test_grounding_accepts_a_source_that_an_earlier_model_has_quoted(model):
    sentence = "The total is 98765 EUR for the whole year."
    model.answers = {"b": lambda *_: sentence, "c": lambda user, _: user}
    graph = model.chain(a=lambda _: {"a": f"Invoice 7. {sentence}"})
    assert read_output(await run(graph, {"c": GroundingVerifier()}, output="c")) == sentence


async def test_grounding_does_not_trust_an_invention_inside_a_longer_text(model):
    model.answers = {"a": lambda *_: "The total is 98765 EUR.", "c": lambda *_: "It is 98765 EUR."}
    graph = model.chain(b=lambda state: {"b": f"Draft: {state['a']}"})
    [reason] = (await run(graph, {"c": GroundingVerifier()})).waiting_for
    assert 'not in the sources: "98765 EUR"' in reason


async def test_listing_a_node_does_not_change_the_evidence_of_the_whole_graph(model):
    traces = []

    def look(request) -> bool:
        traces.append([(it.kind, it.arguments, it.result, it.depth) for it in request.calls])
        return True

    for checks in None, {"b": None}, dict.fromkeys("abc"):
        read_output(await run(model.chain(), checks, look))
    assert len(traces[0]) == 3
    assert traces[0] == traces[1] == traces[2]


async def test_judge_is_told_which_values_a_model_wrote(model):
    judge = LLMVerifier.openai(model="judge", api_key="unused", base_url=model.url)
    read_output(await run(model.chain(), {"b": judge}))
    [prompt] = model.bodies["judge"]
    assert "written by a model" in prompt


async def test_voters_agree_on_equal_messages(model):
    model.answers["agent"] = lambda *_: "Done."
    _, pay = bank()
    step = agent_step(model, pay, {"model": Node(vote=Vote([["x", "y"]]))})
    async with opened(step) as coordinator:
        assert read_output(await coordinator.run(Task("Pay"))) == "Done."
    assert model.calls["agent"] == 2


async def test_reviewer_edits_a_message(model):
    model.answers["agent"] = lambda *_: "Draft."
    _, pay = bank()
    async with opened(agent_step(model, pay, {"model": Node(needs_approval=True)})) as coordinator:
        child, step = find_waiting(await coordinator.run(Task("Pay", id="r")))
        value = (await coordinator.client.output(child, step)).value
        value["messages"][0]["content"] = "Typed."
        await coordinator.accept(child, step, value=value, by="reviewer")
        assert read_output(await coordinator.resume("r")) == "Typed."


class Order(BaseModel):
    text: str
    amount: int = 0
    paid: int = 0


class LooseOrder(TypedDict, total=False):
    text: str
    amount: int
    paid: int


def build_order(schema, read):
    pay = lambda state: {"paid": dict(state).get("amount", 0)}
    return (
        StateGraph(schema)
        .add_sequence([("read", read), ("pay", pay)])
        .add_edge(START, "read")
        .compile()
    )


@pytest.mark.parametrize("schema", [Order, LooseOrder])
@pytest.mark.parametrize(
    ("edit", "problem"),
    [({"amout": 50}, "amout"), ({"amount": "fifty"}, "amount"), (50, "must be an object")],
)
async def test_edit_that_does_not_fit_the_state_returns_to_the_reviewer(schema, edit, problem):
    graph = build_order(schema, lambda _: {"amount": 500})
    async with opened(
        graph_step(graph, {"read": Node(needs_approval=True)}, output="paid")
    ) as coordinator:
        child = find_waiting(await coordinator.run(Task("Pay", id="r")))
        await coordinator.accept(*child, value=edit, by="reviewer")
        assert find_waiting(await coordinator.resume("r")) == child
        [wait] = await coordinator.client.waits("r")
        assert problem in wait.invalid_edit.problem
        await coordinator.accept(*child, value={"amount": 50}, by="reviewer")
        assert read_output(await coordinator.resume("r")) == 50


async def test_update_that_a_pydantic_state_rejects_is_repaired(model):
    model.answers["read"] = lambda *_: "50" if "does not fit" in model.last.user else "fifty"

    async def read(state):
        return {"amount": await model.ask("read", state.text)}

    assert read_output(await run(build_order(Order, read), {"read": None}, output="paid")) == 50
