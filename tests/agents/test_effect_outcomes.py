"""Tests of the outcomes and the identity of effects in each framework."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from agentraft_ray import Guard, agents
from agentraft_ray.errors import EffectNotPerformed, InvalidConfig
from tests.agents.test_guarded_tools import (
    Model,
    each_framework,
    refunds,
    run,
    step_for,
)


@each_framework
@pytest.mark.parametrize(
    ("statuses", "outcomes"),
    [([200, 429], ["unknown"]), ([402], ["failed", "succeeded"]), ([], ["failed", "succeeded"])],
)
async def test_tool_runs_again_only_if_not_performed(
    framework: str, statuses: list[int], outcomes: list[str]
) -> None:
    guard, calls = Guard(), []
    transport = httpx.MockTransport(lambda request: httpx.Response(int(request.content)))

    @guard.effect
    def refund(amount: int) -> str:
        """Refund an amount."""
        calls.append(amount)
        if len(calls) > 1:
            return "paid"
        with httpx.Client(transport=transport) as client:
            for status in statuses:
                client.post("http://bank.test", content=str(status)).raise_for_status()
        raise EffectNotPerformed("closed")

    result = await run(step_for(framework, Model(refunds(5), refunds(5)), [refund], guard))
    assert ([effect.status for effect in result.effects], len(calls)) == (outcomes, len(outcomes))


async def test_retried_graph_node_receives_the_receipt() -> None:
    from langchain_core.tools import tool
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import RetryPolicy

    paid, receipts = [], []

    @tool
    def refund(amount: int) -> str:
        """Refund an amount."""
        paid.append(amount)
        return "paid"

    async def node(state: Any) -> dict[str, Any]:
        receipts.append(await refund.ainvoke({"amount": 5}))
        if len(receipts) == 1:
            raise KeyError("address")
        return {"messages": [("ai", "done")]}

    policy = RetryPolicy(initial_interval=0, jitter=False, retry_on=KeyError)
    graph = StateGraph(MessagesState).add_node(node, retry_policy=policy).add_edge(START, "node")
    result = await run(agents.langgraph(graph.compile(), effects=["refund"]))
    assert (paid, receipts, result.steps[0].attempts) == ([5], ["paid", "paid"], 1)


@each_framework
async def test_rejected_arguments_leave_no_unknown_effect(framework: str) -> None:
    guard, paid = Guard(), []

    @guard.effect
    def refund(amount: int) -> str:
        """Refund an amount."""
        paid.append(amount)
        return "paid"

    result = await run(step_for(framework, Model(refunds("five"), refunds(5)), [refund], guard))
    assert (result.success, paid) == (True, [5])
    assert "unknown" not in [effect.status for effect in result.effects]


def test_tool_with_an_undeclared_coroutine_is_rejected() -> None:
    from langchain_core.tools import StructuredTool

    @Guard().effect
    def refund(amount: int) -> None:
        """Refund an amount."""

    async def refund_async(amount: int) -> None:
        raise KeyError("receipt")

    tool = StructuredTool.from_function(refund, refund_async)
    with pytest.raises(InvalidConfig, match="must both be declared"):
        step_for("langgraph", Model(refunds(5)), [tool], None)
