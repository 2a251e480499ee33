"""A checked node's writes to LangGraph's store count only if its update is committed."""

import pytest
from langgraph.graph import START, StateGraph
from langgraph.store.memory import InMemoryStore

from agentraft_ray import Task, Vote
from agentraft_ray.agents import Node, current_step
from tests.agents.langgraph.nodes.graphs import (
    State,
    assert_failed,
    find_waiting,
    graph_step,
    not_bad,
    opened,
    read_output,
    run,
)

MEMO = ("memo",)


def build(node, **options):
    store = InMemoryStore()
    for key in "old", "replaced", "deleted":
        store.put(MEMO, key, {"kind": "old"})
    builder = StateGraph(State).add_node("a", node, **options).add_edge(START, "a")
    return builder.compile(store=store)


def list_new_keys(graph):
    return [item.key for item in graph.store.search(MEMO, filter={"kind": "new"})]


def remember(_, runtime):
    text = "good" if current_step().hint else "bad"
    runtime.store.put(MEMO, text, {"kind": "new"})
    return {"a": text}


async def test_only_the_writes_of_the_committed_attempt_stay():
    graph = build(remember)
    read_output(await run(graph, {"a": not_bad}))
    assert list_new_keys(graph) == ["good"]


@pytest.mark.parametrize("repair", ["good", "bad"])
async def test_rejected_writes_do_not_stay_if_the_retry_has_none(repair):
    graph = build(
        lambda state, runtime: (
            {"a": repair * 2} if current_step().hint else remember(state, runtime)
        )
    )
    result = await run(graph, {"a": not_bad})
    assert result.success == (repair == "good")
    assert not list_new_keys(graph)


async def test_writes_wait_for_an_approval():
    graph = build(remember)
    async with opened(graph_step(graph, {"a": Node(needs_approval=True)})) as coordinator:
        child = find_waiting(await coordinator.run(Task("Do it", id="r")))
        assert not list_new_keys(graph)
        await coordinator.accept(*child, by="ann")
        read_output(await coordinator.resume("r"))
    assert list_new_keys(graph) == ["bad"]


async def test_only_the_writes_of_a_winning_sample_stay():
    def sample(_, runtime):
        text = "bad" if current_step().voter == "z" else "good"
        runtime.store.put(MEMO, text, {"kind": "new"})
        return {"a": text}

    graph = build(sample)
    assert (
        read_output(await run(graph, {"a": Node(vote=Vote([["x", "z"], ["x", "y"]]))}))["a"]
        == "good"
    )
    assert list_new_keys(graph) == ["good"]


@pytest.mark.parametrize("has_handler", [False, True])
async def test_writes_before_an_exception_stay_only_for_a_handler(has_handler):
    def fail(_, runtime):
        runtime.store.put(MEMO, "tried", {"kind": "new"})
        raise RuntimeError("broken")

    graph = build(fail, error_handler=(lambda _: {}) if has_handler else None)
    result = await run(graph, {"a": None})
    if not has_handler:
        assert_failed(result, "broken")
    assert list_new_keys(graph) == ["tried"] * has_handler


async def test_node_reads_its_own_writes():
    async def write_and_read(_, runtime):
        store = runtime.store
        await store.aput(MEMO, "replaced", {"kind": "new"})
        await store.aput((*MEMO, "inner"), "added", {"kind": "new"})
        await store.adelete(MEMO, "deleted")
        found = [
            *[await store.aget(MEMO, key) for key in ("old", "replaced", "deleted")],
            *await store.asearch(MEMO),
            *await store.asearch(MEMO, filter={"kind": "old"}),
            *await store.asearch(MEMO, offset=1, limit=1),
        ]
        items = [item and [item.key, item.value] for item in found]
        return {"log": [items, await store.alist_namespaces()]}

    expected = await build(write_and_read).ainvoke({"text": "t"})
    assert read_output(await run(build(write_and_read), {"a": None})) == expected
