"""The routes through the OpenAI Agents SDK."""

from __future__ import annotations

import json
from typing import Any

import agents
from openai.types.responses import (
    ResponseFunctionToolCall,
    ResponseOutputMessage,
    ResponseOutputText,
)

from agentraft_ray.agents import openai_agents
from agentraft_ray.pipeline import StepFunction
from tests.operations.agent import MAX_CALLS, Agent, reply
from tests.operations.routes import Tool


class ScriptedModel(agents.Model):
    def __init__(self, agent: Agent, tool: str) -> None:
        self.agent, self.tool = agent, tool

    async def get_response(
        self, system_instructions: Any, input: Any, *_: Any, **__: Any
    ) -> agents.ModelResponse:
        results = {item["call_id"]: str(item["output"]) for item in input if "output" in item}
        prompt = "\n".join(item["content"] for item in input if item.get("role") == "user")
        calls = [
            ResponseFunctionToolCall(
                type="function_call",
                call_id=call.id,
                name=call.tool,
                arguments=json.dumps(call.arguments),
            )
            for call in self.agent.respond(self.tool, results, prompt)
        ]
        text = ResponseOutputText(type="output_text", text=reply(), annotations=[])
        message = ResponseOutputMessage(
            type="message", id="reply", role="assistant", status="completed", content=[text]
        )
        return agents.ModelResponse(calls or [message], agents.Usage(), None)

    def stream_response(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError


def step(way: str, agent: Agent, tool: Tool) -> StepFunction:
    function = agents.function_tool(
        tool.function, name_override=tool.name, needs_approval=way == "approved tool"
    )
    main = agents.Agent("inner", model=ScriptedModel(agent, tool.name), tools=[function])
    if way == "sub-agent":
        delegate = main.as_tool("delegate", "Run a sub-agent.", max_turns=MAX_CALLS)
        main = agents.Agent("outer", model=ScriptedModel(agent, "delegate"), tools=[delegate])
    return openai_agents(main, max_turns=MAX_CALLS)
