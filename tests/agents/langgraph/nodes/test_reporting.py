"""Checked nodes appear as steps in results, views, the inbox, the command line and metrics."""

import asyncio
import logging
import pickle
from functools import partial

import pytest
from langgraph.graph import START, StateGraph

from agentraft_ray import Pipeline, Task, wrap
from agentraft_ray._cli.main import main
from agentraft_ray.agents import Node
from agentraft_ray.client import ReviewFilter
from agentraft_ray.telemetry import metrics
from agentraft_ray.telemetry._metrics import stop_collecting
from tests.agents.langgraph.nodes.graphs import (
    HINT,
    State,
    blaming,
    build_single,
    find_waiting,
    graph_step,
    not_bad,
    opened,
    run,
)


def blamed_graph(model):
    """Return a pipeline in which `c` blames `a` once, and `b` is not listed."""
    model.errs("a")
    return Pipeline([graph_step(model.chain(), {"a": None, "c": blaming("a")})], "letters")


async def test_result_counts_and_lists_the_visits(model):
    model.errs("b")
    result = await run(model.chain(), dict.fromkeys("abc", not_bad))
    assert (result.summary()["verified"], result.rollbacks) == ("4/4", 1)
    nodes = pickle.loads(pickle.dumps(result.steps[0])).nodes
    assert [(it.name, it.status, it.attempts, it.verifier, it.cost.tokens) for it in nodes] == [
        ("a#1", "committed", 1, "rules-l1+not_bad", 100),
        ("b#1", "committed", 2, "rules-l1+not_bad", 200),
        ("c#1", "committed", 1, "rules-l1+not_bad", 100),
    ]
    assert result.to_dict()["steps"][0]["nodes"][1]["attempts"] == 2


async def test_result_of_a_failed_run_names_the_node(model):
    model.answers["b"] = lambda *_: f"bad {model.calls['b']}"
    result = await run(model.chain(), dict.fromkeys("abc", not_bad))
    assert result.summary()["verified"] == "1/3"
    assert [(it.status, it.attempts) for it in result.steps[0].nodes] == [
        ("committed", 1),
        ("failed", 3),
    ]
    passed, failed = result.steps[0].nodes
    assert (passed.error, HINT in failed.error) == ("", True)
    assert "not_bad" in failed.verifier


async def test_visits_that_the_graph_does_not_reach_again_are_rolled_back(model):
    model.errs("a")
    graph = StateGraph(State).add_node("a", model.node("a")).add_edge(START, "a")
    graph.add_sequence([("b", model.node("b", "a")), ("c", model.node("c", "b"))])
    graph.add_conditional_edges("a", lambda state: "b" if state["a"] == "bad" else "__end__")
    result = await run(graph.compile(), {"a": None, "b": None, "c": blaming("a")})
    assert [it.status for it in result.steps[0].nodes] == [
        "committed",
        "rolled_back",
        "rolled_back",
    ]
    assert result.summary()["verified"] == "2/2"
    assert "traces_back" in result.steps[0].nodes[2].verifier


async def test_each_subgraph_numbers_its_own_visits():
    inner = StateGraph(State).add_sequence([("b", lambda _: {}), ("a", lambda _: {})])
    result = await run(build_single(inner.add_edge(START, "b").compile()), {"a/a": None})
    assert [it.name for it in result.steps[0].nodes] == ["a#1/a#1"]


async def test_visit_is_running_during_its_check():
    has_started = asyncio.Event()

    async def wait(output) -> bool:
        has_started.set()
        return await may_end.wait()

    may_end = asyncio.Event()
    async with opened(graph_step(build_single(lambda _: {}), {"a": wait})) as coordinator:
        running = asyncio.create_task(coordinator.run(Task("Do it", id="r")))
        await has_started.wait()
        view = await coordinator.client.view("r")
        may_end.set()
        await running
    assert [it.status for it in view.steps_shown[0].nodes] == ["running"]


async def test_visit_of_a_cancelled_run_is_stopped():
    step = graph_step(build_single(lambda _: {}), {"a": Node(needs_approval=True)})
    async with opened(step) as coordinator:
        await coordinator.run(Task("Do it", id="r"))
        await coordinator.cancel("r")
        [visit] = (await coordinator.result("r")).steps[0].nodes
    assert visit.status == "stopped"


async def test_node_without_a_model_has_a_known_cost():
    step = graph_step(build_single(lambda _: {}), {"a": None})
    async with opened(step) as coordinator:
        [visit] = (await coordinator.run(Task("Do it"))).steps[0].nodes
    assert visit.cost.tokens == 0


async def test_blame_counts_as_one_rollback_and_no_failure(model, caplog):
    async with opened(blamed_graph(model)) as coordinator:
        result = await coordinator.run(Task("Do it", id="r"))
        tree = await coordinator.client.tree("r")
    assert (result.summary()["verified"], result.rollbacks) == ("3/3", 1)
    assert [(it.attempts, it.cost.tokens) for it in result.steps[0].nodes] == [(2, 200), (2, 200)]
    assert not [
        it for it in caplog.records if it.levelno >= logging.WARNING and "failed" in it.message
    ]
    first, second = tree.steps[0].children
    assert [(it.kind, it.name, it.status) for it in first.children] == [
        ("node", "a#1", "blamed"),
        ("node", "b", "succeeded"),
        ("node", "c#1", "rejected"),
        ("verdict", "step", "rejected"),
    ]
    assert [it.kind for it in second.children[1].children] == ["model"]


async def test_hook_receives_nodes_as_steps_of_one_run(model):
    events = []
    async with opened(blamed_graph(model), on_event=events.append) as coordinator:
        await coordinator.run(Task("Do it", id="r"))
    assert [it.type.value for it in events if not it.step_name] == ["run_start", "run_success"]
    committed = [it.step_name for it in events if it.type.value == "step_committed"]
    assert committed == ["a", "a", "c", "graph"]


async def test_transcript_shows_the_result_of_an_unlisted_node(model):
    graph = model.chain(
        a=lambda _: {"error": "no such column"}, b=lambda state: state["rows"], c=None
    )
    async with opened(graph_step(graph, None), max_retries=0) as coordinator:
        await coordinator.run(Task("Do it", id="r"))
        calls = (await coordinator.client.transcript("r", "graph")).calls
        assert await coordinator.client.trace("r", "graph") == ()
    assert [(it.kind, it.name, it.status, it.result) for it in calls] == [
        ("node", "a", "succeeded", {"error": "no such column"}),
        ("node", "b", "failed", None),
    ]
    assert "KeyError" in calls[1].error


async def test_inbox_lists_a_node_under_its_pipeline(model):
    pipeline = Pipeline([graph_step(model.chain(), {"b": Node(needs_approval=True)})], "letters")
    async with opened(pipeline) as coordinator:
        result = await coordinator.run(Task("Do it", id="r"))
        page = await coordinator.client.reviews.page(ReviewFilter(pipelines=["letters"]))
    [entry] = page.entries
    assert (entry.pipeline, entry.wait.node) == ("letters", "graph/b#1")
    assert [(it.status, it.run_id) for it in result.steps[0].nodes] == [
        ("waiting", find_waiting(result)[0])
    ]


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command on the test's embedded store, and returns its text."""
    monkeypatch.setenv("AGENTRAFT_HOME", str(tmp_path))

    def call(arguments, code):
        with pytest.raises(SystemExit, match=str(code)):
            main(list(arguments))

    async def run_command(*arguments, code=0):
        await asyncio.to_thread(call, arguments, code)
        return " ".join("".join(capsys.readouterr()).split())

    return run_command


async def test_node_is_reviewed_under_the_id_of_its_graph(model, command):
    step = graph_step(model.chain(), {"a": None, "b": Node(needs_approval=True)})
    async with wrap(step, store="embedded") as coordinator:
        await coordinator.run(Task("Do it", id="r"))
        assert "--- graph/b#1 (proposed" in await command("show", "r", "--outputs")
        refusal = await command("review", "r", "reject", "--blame", "a", "--note", "x", code=1)
        assert "blame must name an earlier step" in refusal
        await command("review", "r", "accept")
        assert (await coordinator.resume("r")).success


async def test_show_lists_the_visits_and_their_transcripts(model, command):
    show = partial(command, "show", "r")
    async with wrap(blamed_graph(model), store="embedded") as coordinator:
        await coordinator.run(Task("Do it", id="r"))
        summary = await show("--outputs", "--log")
        everything = await show("--transcript")
        one = await show("--step", "graph/c")
    assert "3/3 steps" in summary
    assert "graph/c#1 committed 2 pass rules-l1+traces_back" in summary
    assert "--- graph/a#1 (committed" in summary
    assert "--- graph/a#1, attempt" in everything
    assert "assistant | c(b(good))" in one
    assert "--- graph/a#1" not in one


@pytest.fixture
def meter():
    yield metrics.collect()
    stop_collecting()


async def test_metrics_count_nodes_as_steps_of_their_pipeline(model, meter):
    async with opened(blamed_graph(model)) as coordinator:
        await coordinator.run(Task("Do it"))
    lines = meter.text().splitlines()
    assert 'agentraft_steps_committed_total{pipeline="letters",step="graph/a"} 2' in lines
    assert 'agentraft_tokens_total{pipeline="letters"} 600' in lines
    assert [it for it in lines if it.startswith("agentraft_runs_finished_total")] == [
        'agentraft_runs_finished_total{pipeline="letters",outcome="succeeded"} 1'
    ]
