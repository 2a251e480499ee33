"""An evaluation injects the same faults into every adapter that supports replay, and runs none of their effects."""

from __future__ import annotations

from typing import Any

import pytest

from agentraft_ray import Guard, MockVerifier, Pipeline, Step, StepContext
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Fault, evaluate
from tests.agents.test_guarded_tools import TASK, Model, each_framework, step_for

FAULTS = [
    Fault("wrong_text", lambda text, _: text.replace("40", "41"), sites=("tool_result", "model_response")),
    Fault("wrong_amount", lambda arguments, _: {**arguments, "amount": 41}, sites=("effect_arguments",)),
    "tool_error",
]


@each_framework
async def test_faults_reach_the_agent_and_effects_do_not_run(framework: str) -> None:
    ran: list[str] = []

    async def lookup(order: str) -> str:
        """Return the total of an order."""
        ran.append("lookup")
        return "40 EUR"

    async def refund(amount: int) -> str:
        """Refund an amount."""
        ran.append("refund")
        return "paid"

    guard = Guard(effects=[refund])
    guard.before(refund, lambda amount: amount <= 40, name="is_total")
    agent = step_for(framework, Model([("lookup", {"order": "A"})], [("refund", {"amount": 40})]), [lookup, refund], guard)

    async def support(ctx: StepContext) -> str:
        return f"Reply: {await agent(ctx)}"

    options: dict[str, Any] = {"faults": FAULTS, "verifier": MockVerifier(), "stubs": {"refund": lambda amount: {"paid": amount}}}
    with pytest.raises(InvalidConfig, match="got lookup"):
        await evaluate(Pipeline([Step("support", agent)]), [TASK], **options)
    assert ran == []
    evaluation = (await evaluate(Pipeline([support]), [TASK], read_only=[lookup], **options)).evaluation
    assert "refund" not in ran
    assert ["model responses" in warning for warning in evaluation.warnings] == [True] * (framework == "langgraph")
    trials = {(trial.site, trial.fault): trial for trial in evaluation.trials}
    result = trials["tool_result", "wrong_text"].verified
    assert (result.outcome, "41 EUR" in result.output, result.extra.tokens, result.spent.tokens) == ("silent", True, 0, 4)
    arguments = trials["effect_arguments", "wrong_amount"]
    assert arguments.unverified is not None
    assert (arguments.verified.caught and arguments.verified.caught.by, arguments.unverified.outcome) == ("is_total", "silent")
    error = trials["tool_result", "tool_error"].verified  # some frameworks show the error to the model, and the others raise it
    assert error.outcome == ("silent" if framework in ("openai_agents", "strands") else "recovered")
    if framework != "langgraph":  # its record of a response is opaque
        assert "41 EUR" in trials["model_response", "wrong_text"].verified.output
