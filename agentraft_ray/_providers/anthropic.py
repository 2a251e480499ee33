"""The client for Anthropic's Messages API, built on the official SDK."""

from __future__ import annotations

import os
from typing import Any

from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    SdkClient,
    read_sdk_response,
)
from agentraft_ray._providers.models import Mechanism, ModelTraits, Thinking
from agentraft_ray._providers.registry import api_key_for
from agentraft_ray.taxonomy import VerifierFault

__all__ = ["AnthropicClient", "open_client"]


async def open_client(config: ProviderConfig) -> AnthropicClient:
    """Create an Anthropic client for the server and key in `config`."""
    import anthropic  # noqa: PLC0415 - optional dependency

    key = api_key_for(config, os.environ)
    return AnthropicClient(anthropic.AsyncAnthropic, anthropic.Timeout, config, key)


class AnthropicClient(SdkClient):
    """A wrapper around one `AsyncAnthropic` client."""

    async def send(
        self, config: ProviderConfig, traits: ModelTraits, system: str, user: str, timeout_s: float
    ) -> Completion | VerifierFault:
        """Send one Messages request. The SDK's errors propagate."""
        message = await self._sdk.messages.create(
            model=config.model,
            messages=[{"role": "user", "content": user}],
            **({"system": system} if system else {}),
            max_tokens=config.output_token_limit(traits),
            timeout=self._timeout(timeout_s, config.limits),
            **_options(config, traits),
        )
        return read_sdk_response("anthropic", message, config.endpoint)


def _options(config: ProviderConfig, traits: ModelTraits) -> dict[str, Any]:
    options: dict[str, Any] = {}
    output: dict[str, Any] = {}
    reply = config.reply
    if traits.mechanism is Mechanism.SCHEMA:
        output["format"] = {"type": "json_schema", "schema": reply.schema(traits)}
    elif traits.mechanism in (Mechanism.STRICT_TOOL, Mechanism.TOOL):
        tool = {
            "name": reply.name,
            "description": reply.purpose,
            "input_schema": reply.schema(traits),
        }
        options["tools"] = [
            {**tool, "strict": True} if traits.mechanism is Mechanism.STRICT_TOOL else tool
        ]
        options["tool_choice"] = {
            "type": "tool",
            "name": reply.name,
            "disable_parallel_tool_use": True,
        }
    if traits.thinking is Thinking.OFF:
        options["thinking"] = {"type": "disabled"}
    elif traits.thinking is Thinking.LEAST:
        output["effort"] = "low"
    if output:
        options["output_config"] = output
    if traits.temperature and config.temperature is not None:
        # The SDK's signature no longer has a temperature parameter.
        options["extra_body"] = {"temperature": config.temperature}
    return options
