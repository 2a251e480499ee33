"""Tests for the MCP endpoint, which offers a server's pipelines as tools."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from typing import Any

import pytest

from tests.serve.served import BOSS, HERE, READER, SENDER, TOKENS, Served, served

# The package is slow to import, so only check that it is installed.
pytestmark = pytest.mark.skipif(find_spec("mcp") is None, reason="mcp is an extra")


@asynccontextmanager
async def agent(server: Served, token: str) -> AsyncIterator[Any]:
    from mcp import Client
    from mcp.client.streamable_http import streamable_http_client
    from mcp.shared._httpx_utils import create_mcp_http_client

    http = create_mcp_http_client(headers={"Authorization": f"Bearer {token}"})
    async with (
        http,
        Client(streamable_http_client(f"{server.url}/v1/mcp", http_client=http)) as client,
    ):
        yield client


@pytest.mark.slow
async def test_tool_runs_pipeline_and_returns_output() -> None:
    async with served(tokens=TOKENS) as server, agent(server, BOSS) as client:
        names = {tool.name for tool in (await client.list_tools()).tools}
        assert {"quick", "memo", "get_run_status"} <= names
        task = {"goal": "a memo", "run_id": "mine"}
        for _ in range(2):  # The second call finds the existing run.
            result = await client.call_tool("quick", task)
            assert result.structured_content == {
                "run_id": "mine",
                "status": "succeeded",
                "output": "s2",
            }
            assert result.content[0].text == "s2"


async def test_tool_reports_waiting_run_and_later_its_result() -> None:
    async with served(tokens=TOKENS) as server, agent(server, BOSS) as client:
        waits = await client.call_tool("memo", {"goal": "a memo", "run_id": "m"})
        assert (waits.structured_content["status"], waits.structured_content["waiting_for"]) == (
            "waiting",
            ["approval:publish"],
        )
        headers = {"Authorization": f"Bearer {BOSS}"}
        assert (
            await server.client.post(
                "/v1/runs/m/approve", json={"step": "publish"}, headers=headers
            )
        ).status_code == 202
        done = await client.call_tool("get_run_status", {"run_id": "m"})
        assert done.structured_content["output"] == "published 0"


async def test_tools_are_limited_by_token_permissions() -> None:
    async with served(tokens=TOKENS) as server:
        async with agent(server, READER) as client:
            assert [tool.name for tool in (await client.list_tools()).tools] == ["get_run_status"]
            refused = await client.call_tool("quick", {"goal": "a memo"})
            assert refused.is_error
            assert "submit" in refused.content[0].text
        async with agent(server, SENDER) as client:
            assert "get_run_status" not in {tool.name for tool in (await client.list_tools()).tools}
        assert (
            await server.client.post("/v1/mcp", json={}, headers={"Authorization": "Bearer wrong"})
        ).status_code == 401


@pytest.mark.slow
async def test_large_output_is_returned_in_marked_parts() -> None:
    text = "".join(f"line {number}\n" for number in range(30_000))
    async with (
        served(tokens=TOKENS, pipelines={"echo": f"{HERE}:echo"}) as server,
        agent(server, BOSS) as client,
    ):
        results = [
            await client.call_tool(
                "echo", {"goal": "echo", "inputs": {"text": text}, "run_id": "large"}
            )
        ]
        while (start := results[-1].structured_content["next_start"]) is not None:
            assert f"start={start} for the next" in results[-1].content[0].text
            results.append(
                await client.call_tool("get_run_status", {"run_id": "large", "start": start})
            )
        assert (await client.call_tool("get_run_status", {"run_id": "large", "start": -1})).is_error
    assert "output" not in results[0].structured_content
    assert "".join(result.structured_content["output_part"] for result in results) == text


async def test_long_question_is_returned_in_full() -> None:
    async with (
        served(tokens=TOKENS, pipelines={"wordy": "tests.serve.served:wordy"}) as server,
        agent(server, BOSS) as client,
    ):
        result = await client.call_tool(
            "wordy", {"goal": "word\u202e ", "inputs": {"times": 2_000}}
        )
        assert result.structured_content["waiting_for"] == [
            "answer:ask: " + "word\u202e " * 2_000 + " The end?"
        ]
        assert "word[U+202E] " * 2_000 + " The end?" in result.content[0].text
