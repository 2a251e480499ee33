"""Tests for the Google ADK adapter, run in a separate environment with older packages."""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

pytest.importorskip("google.adk", reason="Google ADK is tested by `make test-agents`")

from google.adk.agents import LlmAgent, RunConfig
from google.adk.agents.run_config import StreamingMode
from google.adk.models import BaseLlm, Gemini, LlmRequest, LlmResponse
from google.adk.tools import AgentTool, FunctionTool
from google.genai import types
from openai import AsyncOpenAI
from pydantic import BaseModel

from agentraft_ray import Pipeline, Price, RulesVerifier, Step, Task, wrap
from agentraft_ray.agents import adk
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.agents.whole.whole_agents import (
    MODEL,
    TOOL_RESULT,
    Tool,
    Turn,
    WholeAgentSuite,
    assert_charged,
    run,
)

pytestmark = pytest.mark.filterwarnings(  # Ignore the warnings about ADK's own code.
    r"ignore:\[EXPERIMENTAL\]:UserWarning",
    "ignore:The `plugins` argument is deprecated:DeprecationWarning",
)


class ChatModel(BaseLlm):
    """A model behind OpenAI's chat API that, like Gemini, repeats the usage in every chunk."""

    model: str = MODEL
    base_url: str

    async def generate_content_async(
        self, request: LlmRequest, stream: bool = False
    ) -> AsyncIterator[LlmResponse]:
        messages: Any = [
            {"role": "user", "content": content.model_dump_json(exclude_none=True)}
            for content in request.contents
        ]
        async with AsyncOpenAI(base_url=self.base_url, api_key="key") as client:
            answer = await client.chat.completions.create(model=self.model, messages=messages)
        choice, usage = answer.choices[0], answer.usage
        functions = [call.function for call in choice.message.tool_calls or ()]
        parts = [
            types.Part.from_function_call(name=function.name, args=json.loads(function.arguments))
            for function in functions
        ]
        content = types.ModelContent(parts or choice.message.content)
        used = types.GenerateContentResponseUsageMetadata(
            prompt_token_count=usage.prompt_tokens,
            candidates_token_count=usage.completion_tokens,
            cached_content_token_count=usage.prompt_tokens_details.cached_tokens,
        )
        if stream:
            yield LlmResponse(content=types.ModelContent("..."), usage_metadata=used, partial=True)
        yield LlmResponse(
            content=content,
            usage_metadata=used,
            finish_reason="MAX_TOKENS" if choice.finish_reason == "length" else "STOP",
        )


class Booking(BaseModel):
    room: int


class TestADK(WholeAgentSuite):
    config = RunConfig(max_llm_calls=3)

    def agent(self, name: str = "booker", **options: Any) -> LlmAgent:
        return LlmAgent(name=name, model=ChatModel(base_url=self.server.url), **options)

    def step(self, book: Tool, **options: Any) -> StepFunction:
        async def tool() -> str:
            """Book a room."""
            return await asyncio.to_thread(book)

        tool.__name__ = "book"
        return adk(self.agent(tools=[FunctionTool(tool, **options)]), config=self.config)

    async def test_tool_that_requires_confirmation_fails_step_without_running(self) -> None:
        bookings: list[str] = []
        result = await run(
            self.step(lambda: bookings.append("room") or TOOL_RESULT, require_confirmation=True)
        )
        assert "needs confirmation" in str(result.error)
        assert bookings == []

    async def test_model_calls_inside_agent_tool_are_charged(self) -> None:
        self.server.script = lambda body: (
            Turn(tool="clerk", arguments={"request": "Go"})
            if len(self.server.bodies) == 1
            else Turn()
        )
        assert_charged(
            await run(adk(self.agent(tools=[AgentTool(self.agent("clerk"))]), config=self.config)),
            3,
        )

    async def test_cut_off_response_in_an_agent_tool_fails_the_step(self) -> None:
        turns = iter(
            [Turn(tool="clerk", arguments={"request": "Go"}), Turn(finish_reason="length"), Turn()]
        )
        self.server.script = lambda body: next(turns)
        result = await run(
            adk(self.agent(tools=[AgentTool(self.agent("clerk"))]), config=self.config)
        )
        assert "was cut off" in str(result.error)

    async def test_agent_tool_without_plugins_is_rejected(self) -> None:
        self.server.script = lambda body: Turn(tool="clerk", arguments={"request": "Go"})
        result = await run(
            adk(
                self.agent(tools=[AgentTool(self.agent("clerk"), include_plugins=False)]),
                config=self.config,
            )
        )
        assert "include_plugins=True" in str(result.error)

    async def test_output_has_the_declared_type(self) -> None:
        self.server.script = lambda body: Turn('{"room": 7}')
        assert (
            await run(adk(self.agent(output_schema=Booking), config=self.config))
        ).output == Booking(room=7)


class TestADKStreaming(TestADK):
    config = RunConfig(max_llm_calls=3, streaming_mode=StreamingMode.SSE)


@pytest.mark.parametrize(
    ("prices", "usd"), [(None, None), ({"gemini-2.5-flash": Price(1e6, 1e6)}, 150)]
)
async def test_gemini_behind_a_gateway_receives_files(
    prices: Any, usd: float | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOOGLE_API_KEY", "key")
    async with ModelServer(lambda asked: Reply(text="Received.", tokens_reasoning=5)) as server:
        model = Gemini(model="gemini-2.5-flash", base_url=server.base_url("gemini"))
        pipeline = Pipeline([Step("agent", adk(LlmAgent(name="reader", model=model)))])
        result = await wrap(pipeline, verifier=RulesVerifier(), store="memory", prices=prices).run(
            Task("Read", {"invoice": b"%PDF-1.4 "})
        )
        await model.api_client.aio.aclose()
    assert (result.output, result.cost.usd) == ("Received.", usd), result.error
    assert base64.b64encode(b"%PDF-1.4 ").decode() in json.dumps(server.requests[0].body)
