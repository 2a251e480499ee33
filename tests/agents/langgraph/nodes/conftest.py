"""Fixtures for the tests of checked nodes."""

import pytest
from openai import AsyncOpenAI, DefaultAsyncHttpxClient

from agentraft_ray.testing.model_server import ModelServer
from tests.agents.langgraph.nodes.graphs import Model


@pytest.fixture
async def model():
    scripted = Model()
    async with ModelServer(scripted) as server, DefaultAsyncHttpxClient() as http:
        scripted.url = server.base_url("openai")
        scripted.http = http
        scripted.client = AsyncOpenAI(base_url=scripted.url, api_key="unused", http_client=http)
        yield scripted
