"""smolagents as a whole-agent step."""

from __future__ import annotations

import json
from typing import Any

import httpx2
import pytest

from agentraft_ray import Pipeline, RulesVerifier, Step, Task, wrap
from agentraft_ray._protocol import outage
from agentraft_ray.agents import current_step
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepFunction
from tests.agents.whole.whole_agents import (
    MODEL,
    TOOL_RESULT,
    USAGE,
    Tool,
    Turn,
    WholeAgentSuite,
    assert_charged,
    run,
)


class TestSmolagents(WholeAgentSuite):
    streams = False

    def agent(self, book: Tool, kind: str = "ToolCallingAgent", **options: Any) -> Any:
        import smolagents

        attributes = {
            "name": "book",
            "description": "Book a room.",
            "inputs": {},
            "output_type": "string",
            "forward": lambda self: book(),
        }
        model = smolagents.OpenAIModel(MODEL, self.server.url, "key")
        self.clients.callback(model.client.close)
        tool = type("Book", (smolagents.Tool,), attributes)()
        return getattr(smolagents, kind)(
            [tool], model, max_steps=3, verbosity_level=-1, stream_outputs=self.streams, **options
        )

    def step(self, book: Tool, **options: Any) -> StepFunction:
        from agentraft_ray.agents import smolagents

        return smolagents(lambda: self.agent(book, **options))

    async def test_code_agent_tools_can_use_current_step(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        self.server.script = lambda body: Turn("<code>final_answer(book())</code>")
        result = await run(
            self.step(lambda: current_step().once("book", lambda: TOOL_RESULT), kind="CodeAgent")
        )
        assert result.output == TOOL_RESULT, result.error
        assert "AgentText" not in caplog.text

    async def test_shared_managed_agent_is_charged_once_per_call(self) -> None:
        delegate = Turn(tool="clerk", arguments={"task": "Book it"})
        self.server.script = lambda body: delegate if len(self.server.bodies) % 3 == 1 else Turn()
        step = self.step(
            str, managed_agents=[self.agent(str, name="clerk", description="Books rooms.")]
        )
        for _ in range(2):
            assert_charged(await run(step), 3)

    async def test_managed_agent_at_its_step_limit_fails_the_step(self) -> None:
        self.server.script = lambda body: (
            Turn(tool="clerk", arguments={"task": "Go"})
            if len(self.server.bodies) == 1
            else Turn(tool="book")
        )
        result = await run(
            self.step(
                str, managed_agents=[self.agent(str, name="clerk", description="Books rooms.")]
            )
        )
        assert "'clerk' reached its limit on turns" in str(result.error)

    @pytest.mark.slow
    async def test_outage_of_a_managed_agent_is_not_a_tool_error(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(outage, "_RETRIES_AFTER_S", (0.01,))
        delegate = Turn(tool="clerk", arguments={"task": "Book it"})
        turns = iter([delegate, Turn(status=503), delegate, Turn(), Turn()])
        self.server.script = lambda body: next(turns)
        clerk = self.agent(str, name="clerk", description="Books rooms.")
        clerk.model.client.max_retries = 0
        assert_charged(await run(self.step(str, managed_agents=[clerk])), 4)
        assert not any("503" in body for body in self.server.bodies)

    @pytest.mark.parametrize("kind", ["ToolCallingAgent", "CodeAgent"])
    async def test_final_error_of_a_tool_fails_the_step(self, kind: str) -> None:
        def book() -> str:
            raise NonRetryableError("No rooms.")

        self.server.script = lambda body: (
            Turn("<code>book()</code>") if kind == "CodeAgent" else Turn(tool="book")
        )
        result = await run(self.step(book, kind=kind), max_errors=2)
        assert "No rooms." in str(result.error)
        assert len(self.server.bodies) == 1


class TestSmolagentsStreaming(TestSmolagents):
    streams = True


async def test_list_price_follows_the_service_tier() -> None:
    from smolagents import OpenAIModel, ToolCallingAgent

    from agentraft_ray.agents import smolagents

    call = {
        "id": "1",
        "type": "function",
        "function": {"name": "final_answer", "arguments": json.dumps({"answer": "Noon."})},
    }
    choice = {
        "index": 0,
        "message": {"role": "assistant", "tool_calls": [call]},
        "finish_reason": "tool_calls",
    }
    body = {
        "model": "gpt-5-2025-08-07",
        "choices": [choice],
        "usage": USAGE,
        "service_tier": "priority",
    }
    with httpx2.Client(
        transport=httpx2.MockTransport(lambda request: httpx2.Response(200, json=body))
    ) as http:
        model = OpenAIModel("gpt-5", api_key="key", client_kwargs={"http_client": http})
        step = Step("agent", smolagents(lambda: ToolCallingAgent([], model, verbosity_level=-1)))
        result = await wrap(Pipeline([step]), verifier=RulesVerifier(), store="memory").run(
            Task("When?")
        )
    assert result.cost.usd == pytest.approx((50 * 2.5 + 50 * 0.25 + 10 * 20) / 1e6)
