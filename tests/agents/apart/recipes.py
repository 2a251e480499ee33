"""The shop's agent in each framework, as the docstring of `recorded` describes it.

Each recipe imports its own framework, because most of them are installed only in .venv-agents.
"""

import gc
import json
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

from agentraft_ray import StepContext, SyncStepContext, agents, recorded
from agentraft_ray.errors import ActionBlocked
from agentraft_ray.testing.model_server import ProviderRequest, Reply
from tests.agents.recorded.loops import async_openai_client, openai_client
from tests.agents.recorded.shop import Function, Shop

# The frameworks read these on import, and would otherwise use the network.
os.environ |= {
    "CREWAI_DISABLE_TELEMETRY": "true",
    "CREWAI_TRACING_ENABLED": "false",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
}
MODEL = "gpt-4o-mini"


def pydantic_ai(shop: Shop) -> Function:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    model = OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=async_openai_client(shop)))
    return agents.pydantic_ai(Agent(model, tools=list(shop.tools.values())))


def openai_agents(shop: Shop) -> Function:
    from agents import Agent, OpenAIResponsesModel, function_tool

    model = OpenAIResponsesModel(MODEL, async_openai_client(shop))
    tools = list(map(function_tool, shop.tools.values()))
    return agents.openai_agents(Agent("clerk", model=model, tools=tools))


def langgraph(shop: Shop) -> Function:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(model=MODEL, base_url=shop.server.base_url("openai"), api_key="key")
    shop.clients.push_async_callback(model.root_async_client.close)
    return agents.langgraph(create_agent(model, list(shop.tools.values())))


def strands(shop: Shop) -> Function:
    from strands import Agent, tool
    from strands.models.openai import OpenAIModel

    model = OpenAIModel(client=async_openai_client(shop), model_id=MODEL)
    return agents.strands(lambda: Agent(model, tools=list(map(tool, shop.tools.values()))))


def agno(shop: Shop) -> Function:
    from agno.agent import Agent
    from agno.models.openai import OpenAIChat

    model = OpenAIChat(MODEL, client=openai_client(shop))

    @recorded
    def support(ctx: SyncStepContext) -> str:
        agent = Agent(model=model, tools=list(shop.tools.values()), telemetry=False)
        return agent.run(ctx.task.goal).content

    return support


def crewai(shop: Shop) -> Function:
    from crewai import LLM, Agent, Crew, Task
    from crewai.tools import tool

    model = LLM(f"openai/{MODEL}", base_url=shop.server.base_url("openai"), api_key="key")
    shop.clients.callback(model._get_sync_client().close)

    @recorded
    def support(ctx: SyncStepContext) -> str:
        tools = [tool(function) for function in shop.tools.values()]
        agent = Agent(role="clerk", goal="help", backstory="careful", tools=tools, llm=model)
        task = Task(description="{goal}", expected_output="a reply", agent=agent)
        return Crew(agents=[agent], tasks=[task]).kickoff({"goal": ctx.task.goal}).raw

    return support


def google_adk(shop: Shop) -> Function:
    from google.adk.agents import LlmAgent
    from google.adk.models import Gemini
    from google.adk.runners import InMemoryRunner

    model = Gemini(model="gemini-2.5-flash", base_url=shop.server.base_url("gemini"))
    shop.clients.push_async_callback(model.api_client.aio.aclose)

    def tell_model(error: Exception, **_: Any) -> dict[str, str] | None:
        return {"error": str(error)} if isinstance(error, ActionBlocked) else None

    tools = [shop.tools["lookup"], _async_refund(shop)]
    agent = LlmAgent(name="clerk", model=model, tools=tools, on_tool_error_callback=tell_model)

    @recorded
    async def support(ctx: StepContext) -> str:
        async with InMemoryRunner(agent) as runner:
            events = await runner.run_debug(ctx.task.goal, quiet=True)
        return events[-1].content.parts[-1].text

    return support


def litellm(shop: Shop) -> Function:
    from litellm import completion

    shop.clients.callback(_close_litellm)
    url = shop.server.base_url("openai")

    @recorded
    def support(ctx: SyncStepContext) -> str:
        messages = [{"role": "user", "content": ctx.task.goal}]
        while True:
            reply = completion(MODEL, messages, api_base=url, api_key="key").choices[0].message
            if not reply.tool_calls:
                return reply.content
            messages.append(reply)
            for call in reply.tool_calls:
                try:
                    result = shop.tools[call.function.name](**json.loads(call.function.arguments))
                except ActionBlocked as block:
                    result = str(block)
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})

    return support


def llama_index(shop: Shop) -> Function:
    from llama_index.core.agent.workflow import FunctionAgent
    from llama_index.llms.openai import OpenAI

    model = OpenAI(MODEL, api_key="key", async_openai_client=async_openai_client(shop))
    agent = FunctionAgent(llm=model, tools=list(shop.tools.values()), streaming=False)

    @recorded
    async def support(ctx: StepContext) -> str:
        return str(await agent.run(ctx.task.goal))

    return support


def agent_framework(shop: Shop) -> Function:
    from agent_framework import Agent
    from agent_framework.openai import OpenAIChatCompletionClient

    client = OpenAIChatCompletionClient(
        MODEL,
        async_client=async_openai_client(shop),
        function_invocation_configuration={"include_detailed_errors": True},
    )

    @recorded
    async def support(ctx: StepContext) -> str:
        agent = Agent(client, tools=list(shop.tools.values()))
        return (await agent.run(ctx.task.goal)).text

    return support


def smolagents(shop: Shop) -> Function:
    from smolagents import OpenAIModel, ToolCallingAgent, tool

    model = OpenAIModel(MODEL, shop.server.base_url("openai"), "key")
    shop.clients.callback(model.client.close)
    shop.answer = lambda text: Reply(tools=(("final_answer", {"answer": text}),))
    tools = list(map(tool, shop.tools.values()))
    return agents.smolagents(lambda: ToolCallingAgent(tools, model, verbosity_level=-1))


def dspy(shop: Shop, **options: str) -> Function:
    import dspy

    shop.clients.callback(_close_litellm)
    shop.answer = lambda text: Reply(tools=(("submit", {"answer": text}),))
    url = shop.server.base_url("openai")

    @recorded
    def support(ctx: SyncStepContext) -> str:
        model = dspy.LM(f"openai/{MODEL}", api_base=url, api_key="key", cache=False, **options)
        program = dspy.ReAct("question -> answer", list(shop.tools.values()))
        with dspy.context(lm=model):
            return str(program(question=ctx.task.goal).answer)

    return support


def claude_agent_sdk(shop: Shop, *, reports: bool = False, **options: Any) -> Function:
    from claude_agent_sdk import (
        ClaudeAgentOptions,
        ResultMessage,
        create_sdk_mcp_server,
        query,
        tool,
    )

    home, script = shop.clients.enter_context(TemporaryDirectory()), shop.server.script
    guarded = _async_refund(shop)
    shop.clients.callback(gc.collect)  # A crash leaves the pipes to the SDK's process open.

    def with_server_name(request: ProviderRequest) -> Reply:
        reply = script(request)
        names = {name: f"mcp__shop__{name}" for name in shop.tools}
        tools = tuple((names.get(name, name), arguments) for name, arguments in reply.tools)
        # The SDK merges responses that have the same id.
        return replace(reply, tools=tools, fields={"id": f"msg_{len(shop.sent)}"})

    @tool("lookup", "Look up an order.", {"order": str})
    async def lookup(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"content": [{"type": "text", "text": shop.tools["lookup"](**arguments)}]}

    @tool("refund", "Refund an order.", {"order": str, "amount": int})
    async def refund(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"content": [{"type": "text", "text": await guarded(**arguments)}]}

    shop.server.script = with_server_name
    settings = {
        "ANTHROPIC_API_KEY": "key",
        "ANTHROPIC_BASE_URL": shop.server.address,
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "CLAUDE_CONFIG_DIR": home,
        "HOME": home,
    }
    options = {"tools": [], "allowed_tools": ["mcp__shop"], **options}

    @recorded
    async def support(ctx: StepContext) -> str | None:
        servers = {"shop": create_sdk_mcp_server("shop", tools=[lookup, refund])}
        own = ClaudeAgentOptions(
            mcp_servers=servers, setting_sources=[], cwd=home, env=settings, **options
        )
        messages = [message async for message in query(prompt=ctx.task.goal, options=own)]
        [result] = [message for message in messages if isinstance(message, ResultMessage)]
        if reports:
            tokens = result.usage["input_tokens"] + result.usage["output_tokens"]
            ctx.spend(tokens=tokens, usd=result.total_cost_usd)
        return result.result

    return support


def _async_refund(shop: Shop) -> Function:
    """Replace the shop's refund with an async effect."""

    @shop.guard.effect(name="async_refund")
    async def refund(order: str, amount: int) -> str:
        """Refund an order."""
        shop.paid.append(order)
        return "paid-back"

    shop.tools["refund"] = refund
    return refund


def _close_litellm() -> None:
    from litellm import in_memory_llm_clients_cache

    in_memory_llm_clients_cache.flush_cache()
    gc.collect()


RECIPES: dict[str, Callable[..., Function]] = {
    "PydanticAI": pydantic_ai,
    "OpenAI Agents SDK": openai_agents,
    "LangGraph": langgraph,
    "Strands Agents": strands,
    "Agno": agno,
    "CrewAI": crewai,
    "Google ADK": google_adk,
    "LiteLLM": litellm,
    "LlamaIndex": llama_index,
    "Microsoft Agent Framework": agent_framework,
    "smolagents": smolagents,
    "DSPy on LiteLLM": partial(dspy, engine="litellm"),
    "DSPy": dspy,
    "Claude Agent SDK": claude_agent_sdk,
}
