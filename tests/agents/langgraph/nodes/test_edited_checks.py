"""An unfinished row keeps the updates of its nodes after a check is edited."""

from collections import Counter

import pytest
from langgraph.types import interrupt

from agentraft_ray import InMemoryCheckpointStore, wrap
from agentraft_ray.agents import Node
from agentraft_ray.client import Decision
from tests.agents.langgraph.nodes.graphs import bank, blaming, graph_step, not_bad


def anything(output) -> bool:
    return bool(output)


class Rows:
    """A batch with one row, whose checks differ in each call."""

    def __init__(self, graph):
        self._graph = graph
        self._store = InMemoryCheckpointStore()
        self.plan = None

    async def run(self, checks, *, retries=False, decision=()):
        step = graph_step(self._graph, checks, output="log")
        async with wrap(step, store=self._store) as coordinator:
            batch = coordinator.batch([{"goal": "Go"}], name="rows", max_failure_rate=1).aio
            if decision:
                [wait] = [entry.wait async for entry in coordinator.client.reviews.entries()]
                await coordinator.client.decide(Decision(wait.run_id, wait.id, *decision))
            if retries:
                is_stale = not await batch.rows(status="failed")
                self.plan = await batch.plan("retry", stale=is_stale)
            await (batch.retry(stale=is_stale) if retries else batch.run())
            [row] = await batch.rows()
            assert not (await coordinator.client.audit(row.run_id)).problems
            return row.output if row.status == "succeeded" else row.status


async def test_waiting_row_is_only_checked(model):
    rows = Rows(model.chain())
    approved = {"c": Node(needs_approval=True)}
    assert await rows.run({"a": anything, **approved}) == "waiting"
    assert await rows.run({"a": not_bad, **approved}, retries=True) == "waiting"
    assert (rows.plan.checked, rows.plan.again) == (1, 0)
    assert (await rows.run({"a": not_bad, **approved}, decision=["accept"]))[-1] == "c(b(a(t)))"
    assert model.calls == Counter("abc")


@pytest.mark.parametrize("retries", [True, False])
async def test_update_that_fails_the_new_check_is_repaired_before_the_row_acts(model, retries):
    paid, pay = bank()

    async def c(state):
        interrupt("Pay?")
        return {"log": [await pay(state["b"])]}

    model.errs("b")
    rows = Rows(model.chain(c=c))
    assert await rows.run({"a": anything, "b": anything}) == "waiting"
    checks = dict.fromkeys("ab", not_bad if retries else (anything, not_bad))
    assert await rows.run(checks, retries=retries, decision=["answer", "yes"]) == "waiting"
    assert await rows.run(checks, decision=["answer", "yes"]) == ["a(t)", "good", "paid good"]
    assert (paid, model.calls) == (["good"], Counter(a=1, b=2))


@pytest.mark.parametrize("earlier", [anything, None])
@pytest.mark.parametrize(("first", "calls"), [("fine", 1), ("bad", 2)])
async def test_failed_row_is_checked_and_continues_at_its_node(model, earlier, first, calls):
    model.answers["a"] = lambda _, is_hinted: "good" if is_hinted else first
    model.answers["c"] = lambda *_: f"bad {model.calls['c']}"
    rows = Rows(model.chain())
    assert await rows.run({"a": earlier, "b": None, "c": not_bad}) == "failed"
    model.answers["c"] = lambda *_: "good"
    log = await rows.run({"a": not_bad, "b": None, "c": not_bad}, retries=True)
    assert "bad" not in str(log)
    assert model.calls == Counter(a=calls, b=calls, c=4)


async def test_later_blame_keeps_the_nodes_before_the_blamed_one(model):
    model.errs("b")
    rows = Rows(model.chain())
    later = {"b": None, "c": Node(blaming("b"), approve_before=True)}
    assert await rows.run({"a": anything, **later}) == "waiting"
    result = await rows.run({"a": not_bad, **later}, retries=True)
    while result == "waiting":
        result = await rows.run({"a": not_bad, **later}, decision=["accept"])
    assert result == ["a(t)", "good", "c(good)"]
    assert model.calls == Counter(a=1, b=2, c=2)


async def test_row_that_waits_before_a_rollback_keeps_its_updates(model):
    paid, pay = bank()

    async def b(state):
        return {"b": await pay(state["a"])}

    model.errs("a")
    rows = Rows(model.chain(b=b))
    assert await rows.run({"a": None, "c": blaming("a")}) == "waiting"
    assert await rows.run({"a": anything, "c": blaming("a")}, retries=True) == "waiting"
    assert await rows.run({"a": anything, "c": anything}, retries=True) == ["bad", "c(paid bad)"]
    assert (paid, model.calls) == (["bad"], Counter("ac"))
