"""The same agent in each framework, with a scripted model that reads one page per turn.

Each agent calls its model through the OpenAI SDK, whose transport answers in the same process.
"""

# ruff: noqa: PLC0415 - each framework takes seconds to import, and only the selected ones need to be installed

import json
import random
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from agentraft_ray import agents, recorded
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing._wire_streams import CHAT

__all__ = ["ANSWER", "FRAMEWORKS", "PAGE_BYTES", "PROMPT", "Contestants"]

PAGE_BYTES = 4_000
PROMPT = "Read the book."
ANSWER = "I have read it."

_MODEL = "reader"
_USAGE = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}


class Contestants(NamedTuple):
    """An agent in two forms: a function that runs it without AgentRaft, and a step."""

    bare: Callable[[], Awaitable[Any]]
    step: StepFunction


async def read_page(number: int) -> str:
    """Return a page of the book."""
    # Distinct pages, so that the log cannot share them.
    return random.Random(number).randbytes(PAGE_BYTES // 2).hex()


def _client(turns: int) -> Any:
    """Return an OpenAI client whose model requests `turns` pages and then answers."""
    import httpx2
    from openai import AsyncOpenAI

    def respond(request: httpx2.Request) -> httpx2.Response:
        page = request.content.count(b'"tool_call_id"')
        message: dict[str, Any] = {"role": "assistant", "content": ANSWER}
        if page < turns:
            function = {"name": "read_page", "arguments": json.dumps({"number": page})}
            call = {"id": f"page{page}", "type": "function", "function": function}
            message |= {"content": None, "tool_calls": [call]}
        reason = "tool_calls" if page < turns else "stop"
        body = {
            "id": f"reply{page}",
            "object": "chat.completion",
            "created": 1,
            "model": _MODEL,
            "choices": [{"index": 0, "message": message, "finish_reason": reason}],
            "usage": _USAGE,
        }
        if b'"stream":true' not in request.content:
            return httpx2.Response(200, json=body)
        content = b"".join(map(CHAT.encode, CHAT.events(body))) + CHAT.end
        return httpx2.Response(200, headers={"content-type": CHAT.content_type}, content=content)

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    return AsyncOpenAI(base_url="http://reader/v1", api_key="key", http_client=http)


def _recorded(turns: int) -> Contestants:
    client = _client(turns)

    async def bare() -> Any:
        messages: list[Any] = [{"role": "user", "content": PROMPT}]
        while True:
            completion = await client.chat.completions.create(model=_MODEL, messages=messages)
            if not (reply := completion.choices[0].message).tool_calls:
                return reply.content
            [call] = reply.tool_calls
            page = await read_page(**json.loads(call.function.arguments))
            messages += [
                reply.to_dict(),
                {"role": "tool", "tool_call_id": call.id, "content": page},
            ]

    async def step(_: object) -> Any:
        return await bare()

    return Contestants(bare, recorded(step))


def _langgraph(turns: int) -> Contestants:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    client = _client(turns)
    clients = {"root_async_client": client, "async_client": client.chat.completions}
    model = ChatOpenAI(model=_MODEL, api_key="key", **clients)
    graph = create_agent(model, [read_page]).with_config(recursion_limit=2 * turns + 10)

    async def bare() -> Any:
        return (await graph.ainvoke({"messages": [{"role": "user", "content": PROMPT}]}))[
            "messages"
        ][-1].content

    return Contestants(bare, agents.langgraph(graph))


def _openai_agents(turns: int) -> Contestants:
    from agents import Agent, OpenAIChatCompletionsModel, RunConfig, Runner, function_tool

    model = OpenAIChatCompletionsModel(_MODEL, _client(turns))
    agent = Agent[Any]("reader", model=model, tools=[function_tool(read_page)])
    config = RunConfig(tracing_disabled=True)

    async def bare() -> Any:
        return (
            await Runner.run(agent, PROMPT, max_turns=turns + 1, run_config=config)
        ).final_output

    return Contestants(bare, agents.openai_agents(agent, max_turns=turns + 1, run_config=config))


def _pydantic_ai(turns: int) -> Contestants:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider
    from pydantic_ai.usage import UsageLimits

    model = OpenAIChatModel(_MODEL, provider=OpenAIProvider(openai_client=_client(turns)))
    agent, limits = Agent(model, tools=[read_page]), UsageLimits(request_limit=turns + 1)

    async def bare() -> Any:
        return (await agent.run(PROMPT, usage_limits=limits)).output

    return Contestants(bare, agents.pydantic_ai(agent, usage_limits=limits))


def _strands(turns: int) -> Contestants:
    from strands import Agent, tool
    from strands.models.openai import OpenAIModel

    model, page_tool = OpenAIModel(client=_client(turns), model_id=_MODEL), tool(read_page)

    def make_agent() -> Agent:
        return Agent(model, tools=[page_tool], callback_handler=None, context_manager=False)

    async def bare() -> Any:
        return str(await make_agent().invoke_async(PROMPT)).strip()

    return Contestants(bare, agents.strands(make_agent))


FRAMEWORKS: dict[str, Callable[[int], Contestants]] = {
    "recorded": _recorded,
    "langgraph": _langgraph,
    "openai_agents": _openai_agents,
    "pydantic_ai": _pydantic_ai,
    "strands": _strands,
}
"""For each framework, a function that builds the agent for a number of tool turns."""
