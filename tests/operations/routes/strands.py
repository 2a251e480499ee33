"""The routes through Strands Agents."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import strands
from strands.models import Model
from strands.vended_interventions.hitl import HumanInTheLoop

from agentraft_ray import StepContext, agents
from agentraft_ray.pipeline import StepFunction
from tests.operations.agent import Agent, reply
from tests.operations.routes import Tool


class ScriptedModel(Model):
    def __init__(self, agent: Agent, tool: str) -> None:
        self.agent, self.tool = agent, tool

    def get_config(self) -> dict[str, str]:
        return {"model_id": "scripted"}

    def update_config(self, **_: Any) -> None:
        raise NotImplementedError

    def structured_output(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    async def stream(self, messages: Any, *_: Any, **__: Any) -> AsyncIterator[Any]:
        blocks = [block for item in messages if item["role"] == "user" for block in item["content"]]
        results = {
            result["toolUseId"]: result["content"][0]["text"]
            for block in blocks
            if (result := block.get("toolResult"))
        }
        prompt = "\n".join(block.get("text", "") for block in blocks)
        calls = self.agent.respond(self.tool, results, prompt)
        yield {"messageStart": {"role": "assistant"}}
        for call in calls:
            start = {"toolUse": {"toolUseId": call.id, "name": call.tool}}
            delta = {"toolUse": {"input": json.dumps(call.arguments)}}
            yield {"contentBlockStart": {"start": start}}
            yield {"contentBlockDelta": {"delta": delta}}
            yield {"contentBlockStop": {}}
        if not calls:
            yield {"contentBlockDelta": {"delta": {"text": reply()}}}
            yield {"contentBlockStop": {}}
        yield {"messageStop": {"stopReason": "tool_use" if calls else "end_turn"}}


def step(way: str, agent: Agent, tool: Tool) -> StepFunction:
    function = strands.tool(name=tool.name)(tool.function)

    def make_agent(ctx: StepContext) -> strands.Agent:
        inner = strands.Agent(
            ScriptedModel(agent, tool.name),
            name="inner",
            tools=[function],
            interventions=[HumanInTheLoop()] if way == "approved tool" else [],
            callback_handler=None,
        )
        if way != "sub-agent":
            return inner
        tools = [inner.as_tool(name="delegate")]
        return strands.Agent(ScriptedModel(agent, "delegate"), tools=tools, callback_handler=None)

    return agents.strands(make_agent)
