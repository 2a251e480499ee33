"""The same agent in each framework, with a scripted model that reads one page per turn."""

# ruff: noqa: PLC0415 - each framework takes seconds to import, and only the selected ones need to be installed

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple

from agentraft_ray import agents
from agentraft_ray.pipeline import StepFunction

__all__ = ["ANSWER", "FRAMEWORKS", "PAGE_BYTES", "PROMPT", "Contestants"]

PAGE_BYTES = 4_000
PROMPT = "Read the book."
ANSWER = "I have read it."

_INPUT_TOKENS, _OUTPUT_TOKENS = 100, 10


class Contestants(NamedTuple):
    """An agent in two forms: a function that runs it without AgentRaft, and a step."""

    bare: Callable[[], Awaitable[Any]]
    step: StepFunction


async def read_page(number: int) -> str:
    """Return a page of the book."""
    # Distinct pages, so that the log cannot share them.
    return random.Random(number).randbytes(PAGE_BYTES // 2).hex()


def _langgraph(turns: int) -> Contestants:
    from langchain.agents import create_agent
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration, ChatResult

    usage = {
        "input_tokens": _INPUT_TOKENS,
        "output_tokens": _OUTPUT_TOKENS,
        "total_tokens": _INPUT_TOKENS + _OUTPUT_TOKENS,
    }

    class Reader(BaseChatModel):  # type: ignore[misc]
        @property
        def _llm_type(self) -> str:
            return "reader"

        def bind_tools(self, *_: Any, **__: Any) -> Any:
            return self

        def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
            page = len(messages) // 2
            requested = (
                [{"name": "read_page", "args": {"number": page}, "id": f"page{page}"}]
                if page < turns
                else []
            )
            message = AIMessage(
                "" if requested else ANSWER, tool_calls=requested, usage_metadata=usage
            )
            return ChatResult(generations=[ChatGeneration(message=message)])

        async def _agenerate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
            return self._generate(messages)

    graph = create_agent(Reader(), [read_page]).with_config(recursion_limit=2 * turns + 10)

    async def bare() -> Any:
        return (await graph.ainvoke({"messages": [{"role": "user", "content": PROMPT}]}))[
            "messages"
        ][-1].content

    return Contestants(bare, agents.langgraph(graph))


def _openai_agents(turns: int) -> Contestants:
    from agents import Agent, Model, ModelResponse, RunConfig, Runner, Usage, function_tool
    from openai.types.responses import (
        ResponseFunctionToolCall,
        ResponseOutputMessage,
        ResponseOutputText,
    )

    def respond(page: int) -> Any:
        if page < turns:
            return ResponseFunctionToolCall(
                type="function_call",
                call_id=f"page{page}",
                name="read_page",
                arguments=_arguments(page),
            )
        content: Any = [ResponseOutputText(type="output_text", text=ANSWER, annotations=[])]
        return ResponseOutputMessage(
            type="message", id="answer", role="assistant", status="completed", content=content
        )

    class Reader(Model):  # type: ignore[misc]
        async def get_response(
            self,
            system_instructions: Any,
            input: Any,  # noqa: A002
            *_: Any,
            **__: Any,
        ) -> ModelResponse:
            usage = Usage(requests=1, input_tokens=_INPUT_TOKENS, output_tokens=_OUTPUT_TOKENS)
            return ModelResponse([respond(len(input) // 2)], usage, None)

        def stream_response(self, *_: Any, **__: Any) -> Any:
            raise TypeError("the benchmark's model does not stream")

    agent, config = (
        Agent[Any]("reader", model=Reader(), tools=[function_tool(read_page)]),
        RunConfig(tracing_disabled=True),
    )

    async def bare() -> Any:
        return (
            await Runner.run(agent, PROMPT, max_turns=turns + 1, run_config=config)
        ).final_output

    return Contestants(bare, agents.openai_agents(agent, max_turns=turns + 1, run_config=config))


def _pydantic_ai(turns: int) -> Contestants:
    from pydantic_ai import Agent
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel
    from pydantic_ai.usage import RequestUsage, UsageLimits

    async def respond(messages: Any, _: Any) -> ModelResponse:
        page = len(messages) // 2
        part = (
            ToolCallPart("read_page", _arguments(page), f"page{page}")
            if page < turns
            else TextPart(ANSWER)
        )
        return ModelResponse(
            [part], usage=RequestUsage(input_tokens=_INPUT_TOKENS, output_tokens=_OUTPUT_TOKENS)
        )

    agent, limits = (
        Agent(FunctionModel(respond), tools=[read_page]),
        UsageLimits(request_limit=turns + 1),
    )

    async def bare() -> Any:
        return (await agent.run(PROMPT, usage_limits=limits)).output

    return Contestants(bare, agents.pydantic_ai(agent, usage_limits=limits))


def _strands(turns: int) -> Contestants:
    from strands import Agent, tool
    from strands.models import Model

    class Reader(Model):  # type: ignore[misc]
        def get_config(self) -> dict[str, Any]:
            return {"model_id": "reader"}

        def update_config(self, **_: Any) -> None:
            raise TypeError("the benchmark's model has no settings")

        def structured_output(self, *_: Any, **__: Any) -> Any:
            raise TypeError("the benchmark's model returns only text")

        async def stream(self, messages: Any, *_: Any, **__: Any) -> AsyncIterator[Any]:
            for chunk in _strands_chunks(len(messages) // 2, turns):
                yield chunk

    model, page_tool = Reader(), tool(read_page)

    def make_agent() -> Agent:
        return Agent(model, tools=[page_tool], callback_handler=None, context_manager=False)

    async def bare() -> Any:
        return str(await make_agent().invoke_async(PROMPT)).strip()

    return Contestants(bare, agents.strands(make_agent))


def _strands_chunks(page: int, turns: int) -> list[dict[str, Any]]:
    start = {"toolUse": {"name": "read_page", "toolUseId": f"page{page}"}} if page < turns else {}
    usage = {
        "inputTokens": _INPUT_TOKENS,
        "outputTokens": _OUTPUT_TOKENS,
        "totalTokens": _INPUT_TOKENS + _OUTPUT_TOKENS,
    }
    return [
        {"messageStart": {"role": "assistant"}},
        {"contentBlockStart": {"start": start}},
        {
            "contentBlockDelta": {
                "delta": {"toolUse": {"input": _arguments(page)}} if start else {"text": ANSWER}
            }
        },
        {"contentBlockStop": {}},
        {"messageStop": {"stopReason": "tool_use" if start else "end_turn"}},
        {"metadata": {"usage": usage, "metrics": {"latencyMs": 1, "timeToFirstByteMs": 1}}},
    ]


def _arguments(page: int) -> str:
    return json.dumps({"number": page})


FRAMEWORKS: dict[str, Callable[[int], Contestants]] = {
    "langgraph": _langgraph,
    "openai_agents": _openai_agents,
    "pydantic_ai": _pydantic_ai,
    "strands": _strands,
}
"""For each framework, a function that builds the agent for a number of tool turns."""
