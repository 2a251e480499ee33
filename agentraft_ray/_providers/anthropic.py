"""The client for Anthropic's Messages API, built on the official SDK."""

import base64
from typing import Any

from agentraft_ray._files.media_types import PDF, Attachment
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import Completion, ProviderConfig
from agentraft_ray._providers.models import Mechanism, ModelTraits, Thinking
from agentraft_ray._providers.prompt_cache import marked_blocks
from agentraft_ray._providers.sdk_client import SdkClient
from agentraft_ray.taxonomy import VerifierFault

_MARK = {"cache_control": {"type": "ephemeral"}}


async def open_client(config: ProviderConfig) -> AnthropicClient:
    """Create an Anthropic client for the server and key in `config`."""
    import anthropic  # noqa: PLC0415 - optional dependency

    return AnthropicClient(anthropic, anthropic.AsyncAnthropic, config)


class AnthropicClient(SdkClient):
    """A wrapper around one `AsyncAnthropic` client."""

    path = "/v1/messages"
    wire = "anthropic"

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: Content,
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one Messages request. The SDK's errors propagate."""
        return await self._post(messages_request(config, traits, system, user), config, timeout_s)


def messages_request(
    config: ProviderConfig, traits: ModelTraits, system: str, user: Content
) -> dict[str, Any]:
    """Return the body of a Messages request, without the user's own options."""
    instructions = marked_blocks(system, traits.marks, _block, _MARK, is_system=True)
    content = marked_blocks(user, traits.marks, _block, _MARK)
    return {
        "model": config.model,
        "max_tokens": config.output_token_limit(traits),
        **({"system": instructions} if system else {}),
        "messages": [{"role": "user", "content": content}],
        **_options(config, traits),
    }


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
        options["temperature"] = config.temperature
    return options


def _block(part: str | Attachment) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    data = base64.b64encode(part.data).decode()
    return {
        "type": "document" if part.media_type == PDF else "image",
        "source": {"type": "base64", "media_type": part.media_type, "data": data},
    }
