"""The routes through a tool loop on the openai SDK, under `recorded`."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import httpx2
import openai

from agentraft_ray import StepContext, recorded
from agentraft_ray.pipeline import StepFunction
from tests.operations.agent import Agent, reply
from tests.operations.routes import Tool
from tests.operations.routes.plain import result_of


def scripted_client(agent: Agent) -> Any:
    """Return a client whose model calls the tool that has the model's name."""

    def respond(request: httpx2.Request) -> httpx2.Response:
        body = json.loads(request.content)
        messages = body["messages"]
        results = {
            item["tool_call_id"]: item["content"] for item in messages if item["role"] == "tool"
        }
        calls = [
            {
                "id": key,
                "type": "function",
                "function": {"name": name, "arguments": json.dumps(given)},
            }
            for key, name, given in agent.respond(body["model"], results, messages[0]["content"])
        ]
        message = {"role": "assistant", "content": None if calls else reply(), "tool_calls": calls}
        choices = [{"message": message, "finish_reason": "stop"}]
        usage = {"prompt_tokens": 1, "completion_tokens": 1}
        return httpx2.Response(200, json={"choices": choices, "usage": usage})

    http = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    return openai.AsyncOpenAI(api_key="key", http_client=http)


def step(way: str, agent: Agent, tool: Tool) -> StepFunction:
    client = scripted_client(agent)

    async def execute(call: Any) -> dict[str, str]:
        given = json.loads(call.function.arguments)
        if call.function.name == "delegate":
            result = await converse(tool.name, given["input"])
        else:
            try:
                result = await tool.call(*map(int, given.values())) or "carried out"
            except Exception as error:
                result = result_of(agent, error)
        return {"role": "tool", "tool_call_id": call.id, "content": result}

    async def converse(model: str, prompt: str) -> str:
        messages = [{"role": "user", "content": prompt}]
        while True:
            response = await client.chat.completions.create(model=model, messages=messages)
            message = response.choices[0].message
            if not message.tool_calls:
                return message.content
            messages += [message, *await asyncio.gather(*map(execute, message.tool_calls))]

    async def run(ctx: StepContext) -> str:
        return await converse("delegate" if way == "sub-agent" else tool.name, ctx.task.goal)

    return recorded(run)
