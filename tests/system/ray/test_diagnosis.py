"""A diagnosis on a cluster. tests/batch/diagnosis covers the behavior in detail."""

from pathlib import Path
from typing import Any, TypedDict

import pytest
from langgraph.graph import START, StateGraph

from agentraft_ray import Pipeline, Price, Step, wrap
from agentraft_ray.agents import current_step, langgraph
from agentraft_ray.cluster import Cluster

pytestmark = pytest.mark.ray


def pay(folder: str, amount: int) -> None:
    with Path(folder, "payments").open("a") as file:
        print(amount, file=file)


def read(ctx: Any) -> int:
    number = ctx.task.inputs["id"]
    is_wrong = ctx.voter in (None, "own") and number % 2
    return int(ctx.call(lambda: number + is_wrong + 1, name=ctx.voter or "own", kind="model"))


def transfer(ctx: Any) -> int:
    ctx.once("pay", pay, ctx.task.inputs["folder"], ctx.outputs["read"])
    return int(ctx.outputs["read"])


PAYMENTS = Pipeline([Step("read", read), Step("transfer", transfer)], "diagnosed")


def test_diagnosis_probes_and_confirms_on_workers_without_an_effect(
    cluster: Cluster, tmp_path: Path
) -> None:
    rows = [{"id": number, "folder": str(tmp_path), "answer": number + 1} for number in range(40)]
    prices = {"second": Price(1, 1), "strong": Price(10, 10)}
    with wrap(PAYMENTS, cluster=cluster, prices=prices) as coordinator:
        batch = coordinator.batch(rows, name="diagnosed", id_column="id", answer_column="answer")
        batch.run()
        found = batch.diagnose(second="second", strong="strong")
        assert str(batch.diagnose(second="second", strong="strong")) == str(found)
    assert ([*found.plan], found.unmeasured) == (["read"], {"transfer": "it has effects"})
    assert found.confirmed
    assert (found.confirmed.right.count, found.confirmed.right.of) == (20, 20)
    assert len((tmp_path / "payments").read_text().split()) == 40


class State(TypedDict):
    number: int


def read_number(_: State) -> State:
    return {"number": read(current_step(sync=True))}


GRAPH = StateGraph(State).add_node(read_number).add_edge(START, "read_number").compile()
READER = langgraph(
    GRAPH, "", lambda _: {"number": 0}, output="number", checks={"read_number": None}
)
NODES = Pipeline([Step("graph", READER)], "diagnosed nodes")


def test_diagnosis_reaches_a_checked_node_although_agents_cannot_be_pickled(
    cluster: Cluster,
) -> None:
    rows = [{"id": number, "goal": "Read", "answer": number + 1} for number in range(40)]
    prices = {"second": Price(1, 1), "strong": Price(10, 10)}
    with wrap(NODES, cluster=cluster, prices=prices) as coordinator:
        batch = coordinator.batch(rows, name="nodes", id_column="id", answer_column="answer")
        batch.run()
        found = batch.diagnose(second="second", strong="strong")
    assert [*found.plan] == ["graph/read_number"]
    assert found.confirmed
    assert (found.confirmed.right.count, found.confirmed.right.of) == (20, 20)
