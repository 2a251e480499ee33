"""Tests for MCP tools as steps and as calls: results, errors and unreachable servers."""

from __future__ import annotations

import asyncio
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Pipeline, RunResult, Step, StepContext, Task, wrap
from agentraft_ray.pipeline import StepFunction

# This import is slow, so it happens only when these tests run.
pytestmark = pytest.mark.skipif(find_spec("mcp") is None, reason="mcp is an extra")


def desk_tool(name: str) -> StepFunction:
    from agentraft_ray.agents import mcp_tool
    from tests.agents.mcp_desk import server

    return mcp_tool(server, name)


async def run(fn: StepFunction, **inputs: Any) -> RunResult:
    return await wrap(Pipeline([Step("tool", fn, max_errors=0)])).run(Task("Use the tool", inputs))


async def test_structured_content_becomes_step_output() -> None:
    assert (await run(desk_tool("add"), a=1, b=2)).output == {"sum": 3}


async def test_text_that_repeats_the_structured_content_is_dropped() -> None:
    assert (await run(desk_tool("names"))).output == {"result": ["Ada", "1"]}


async def test_text_that_adds_to_the_structured_content_is_kept() -> None:
    expected = {
        "content": [{"type": "text", "text": "The contract."}],
        "structured_content": {"hits": 1},
    }
    assert (await run(desk_tool("search"))).output == expected


async def test_every_type_of_content_is_kept() -> None:
    assert (await run(desk_tool("download"))).output["content"] == [
        {"type": "text", "text": "Done."},
        {"type": "image", "data": b"\0\1", "mime_type": "image/png"},
        {"type": "audio", "data": b"\0\2", "mime_type": "audio/wav"},
        {"type": "resource", "uri": "files://a", "text": "Three months."},
        {"type": "resource", "uri": "files://b", "data": b"\0\3", "mime_type": "application/pdf"},
        {"type": "resource_link", "uri": "files://c", "name": "c"},
    ]


async def test_tool_error_commits_nothing() -> None:
    result = await run(desk_tool("fail"))
    assert result.output is None
    assert "the desk is closed" in str(result.error)


@pytest.mark.slow
async def test_calls_to_stdio_server_are_recorded() -> None:
    from mcp import StdioServerParameters

    from agentraft_ray.agents.mcp_tools import call_tool

    program = StdioServerParameters(
        command=sys.executable, args=[str(Path(__file__).with_name("mcp_desk.py"))]
    )

    async def agent(ctx: StepContext) -> int:
        sums = await asyncio.gather(
            *(ctx.call(call_tool, program, "add", {"a": 1, "b": b}) for b in (2, 3))
        )
        return sum(item["sum"] for item in sums)

    assert (await run(agent)).output == 7


async def test_unreachable_server_raises_underlying_error() -> None:
    from agentraft_ray.agents.mcp_tools import call_tool

    with pytest.raises(Exception, match="(?i)connect") as caught:
        await call_tool("http://127.0.0.1:1/mcp", "add", {})
    assert not isinstance(caught.value, BaseExceptionGroup)


async def test_concurrent_runs_are_independent() -> None:
    coordinator = wrap(Pipeline([Step("tool", desk_tool("add"))]))
    results = await asyncio.gather(
        *(coordinator.run(Task("Add", {"a": a, "b": 1})) for a in range(20))
    )
    assert [result.output for result in results] == [{"sum": a + 1} for a in range(20)]


@pytest.mark.slow
async def test_step_timeout_stops_tool() -> None:
    from mcp.server.mcpserver import MCPServer

    from agentraft_ray.agents import mcp_tool

    slow, stopped = MCPServer("slow"), asyncio.Event()

    @slow.tool()
    async def hang() -> str:
        """Never answer."""
        try:
            return await asyncio.Future[str]()
        finally:
            stopped.set()

    result = await wrap(
        Pipeline([Step("tool", mcp_tool(slow, "hang"), timeout_s=1.0, max_errors=0)])
    ).run(Task("Wait"))
    assert result.status == "failed"
    await asyncio.wait_for(stopped.wait(), 20)
