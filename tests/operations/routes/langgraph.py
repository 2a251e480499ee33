"""The routes through LangGraph."""

from __future__ import annotations

from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool as as_tool
from langgraph.graph import START, MessagesState, StateGraph

from agentraft_ray.agents import langgraph
from agentraft_ray.pipeline import StepFunction
from tests.operations.agent import Agent, reply
from tests.operations.routes import Tool
from tests.operations.routes.plain import work


class ScriptedModel(BaseChatModel):
    agent: Any
    tool: str

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> ScriptedModel:
        return self

    def _generate(self, messages: list[Any], *_: Any, **__: Any) -> ChatResult:
        results = {item.tool_call_id: item.text for item in messages if item.type == "tool"}
        prompt = "\n".join(item.text for item in messages if item.type == "human")
        calls = [
            {"id": call.id, "name": call.tool, "args": call.arguments}
            for call in self.agent.respond(self.tool, results, prompt)
        ]
        message = AIMessage("" if calls else reply(), tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=message)])

    async def _agenerate(self, messages: list[Any], *_: Any, **__: Any) -> ChatResult:
        return self._generate(messages)


def step(way: str, agent: Agent, tool: Tool) -> StepFunction:
    async def act(state: MessagesState) -> None:
        await work(agent, lambda _, refund: tool.call(*refund))

    async def report(state: MessagesState) -> dict[str, Any]:
        return {"messages": [("ai", reply())]}

    async def delegate(input: str) -> str:
        """Run a sub-agent."""
        return (await inner.ainvoke({"messages": [("user", input)]}))["messages"][-1].text

    if way == "graph node":
        graph = StateGraph(MessagesState).add_sequence([act, report]).add_edge(START, "act")
        return langgraph(graph.compile())
    review = HumanInTheLoopMiddleware({tool.name: {"allowed_decisions": ["approve", "reject"]}})
    inner = create_agent(
        ScriptedModel(agent=agent, tool=tool.name),
        [as_tool(tool.name)(tool.function)],
        middleware=[review] if way == "approved tool" else [],
    )
    if way == "sub-agent":
        return langgraph(create_agent(ScriptedModel(agent=agent, tool="delegate"), [delegate]))
    return langgraph(inner)
