"""The interface through which a recorder sees, changes and answers SDK calls."""

from __future__ import annotations

import json
from typing import Any

import anthropic
import openai
import pytest
from pydantic import BaseModel

from agentraft_ray._providers.hooks import (
    ModelRequest,
    Send,
    WireData,
    current_recorder,
    install_hooks,
)
from agentraft_ray._util.running_step import assigned
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.providers.sdk_calls import MESSAGES, SDKS, Sdk, each


class Tape:
    """A recorder that changes and sends the first request, and then repeats its response."""

    def __init__(self) -> None:
        install_hooks()
        self.stored = ""

    async def __call__(self, request: ModelRequest, send: Send) -> WireData:
        if not self.stored:
            changed = json.loads(json.dumps(request.body).replace("When?", "Why?"))
            self.stored = json.dumps(await send(changed))
        data: WireData = json.loads(self.stored)
        return data

    def bypassed(self, path: str) -> None:
        pass


@each(SDKS)
async def test_recorder_changes_a_request_and_replays_it(sdk: Sdk, server: ModelServer) -> None:
    server.script = lambda _: Reply(text="At noon.")
    with assigned(current_recorder, Tape()):
        assert [await sdk.ask(server), await sdk.ask(server)] == ["At noon."] * 2
    [request] = server.requests
    assert "Why?" in str(request.body)


async def test_supplied_response_is_parsed(server: ModelServer) -> None:
    class Tide(BaseModel):
        hour: int

    server.script = lambda _: Reply(text='{"hour": 12}')
    async with openai.AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client:
        with assigned(current_recorder, Tape()):
            raw = await client.chat.completions.with_raw_response.parse(
                model="m", messages=MESSAGES, response_format=Tide
            )
    assert raw.parse().choices[0].message.parsed == Tide(hour=12)


async def test_stream_is_supplied_to_anthropic_on_bedrock(server: ModelServer) -> None:
    server.script = lambda _: Reply(text="At noon.")
    block = anthropic.types.TextBlock(type="text", text="At")
    messages = [*MESSAGES, {"role": "assistant", "content": [block]}]
    clients: list[Any] = [
        anthropic.AsyncAnthropic(base_url=server.address, api_key="key"),
        anthropic.AsyncAnthropicBedrock(base_url=server.address, aws_region="us-east-1"),
    ]
    with assigned(current_recorder, Tape()):
        for client in clients:
            async with (
                client,
                client.messages.stream(model="m", messages=messages, max_tokens=9) as stream,
            ):
                assert await stream.get_final_text() == "At noon."


async def test_recorder_receives_the_error_of_the_sdk(server: ModelServer) -> None:
    server.script = lambda _: Reply(status=400)
    with assigned(current_recorder, tape := Tape()), pytest.raises(openai.BadRequestError):
        await SDKS[0].ask(server)
    assert not tape.stored
