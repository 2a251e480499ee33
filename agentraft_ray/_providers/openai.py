"""The client for OpenAI and compatible servers, built on the official SDK.

It uses Chat Completions instead of the Responses API, because vLLM, Ollama and gateways all support
it, with the same strict schema.
"""

import base64
from typing import Any, ClassVar

from agentraft_ray._files.media_types import PDF, Attachment
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import Completion, ProviderConfig
from agentraft_ray._providers.models import Mechanism, ModelTraits, Thinking
from agentraft_ray._providers.prompt_cache import marked_blocks
from agentraft_ray._providers.registry import VLLM
from agentraft_ray._providers.sdk_client import SdkClient
from agentraft_ray.taxonomy import VerifierFault

_EFFORTS = {Thinking.OFF: "none", Thinking.LEAST: "minimal", Thinking.LOW: "low"}
_MARK = {"prompt_cache_breakpoint": {"mode": "explicit"}}
_SAMPLED_TOKENS = 40  # At a high temperature, the unlikely tokens would spoil most samples.


async def open_client(config: ProviderConfig) -> OpenAIClient:
    """Create an OpenAI client for the server and key in `config`."""
    import openai  # noqa: PLC0415 - optional dependency

    return OpenAIClient(openai, openai.AsyncOpenAI, config)


class OpenAIClient(SdkClient):
    """A wrapper around one `AsyncOpenAI` client."""

    path = "/chat/completions"
    wire = "openai_chat"
    usage_fields: ClassVar = {"stream_options": {"include_usage": True}}

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: Content,
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one Chat Completions request. The SDK's errors propagate."""
        return await self._post(chat_request(config, traits, system, user), config, timeout_s)


def chat_request(
    config: ProviderConfig, traits: ModelTraits, system: str, user: Content
) -> dict[str, Any]:
    """Return the body of a Chat Completions request, without the user's own options."""
    options: dict[str, Any] = {
        "max_completion_tokens" if traits.new_limit else "max_tokens": config.output_token_limit(
            traits
        )
    }
    if traits.mechanism is Mechanism.SCHEMA:
        reply = config.reply
        schema = {"name": reply.name, "schema": reply.schema(traits), "strict": reply.is_strict}
        options["response_format"] = {"type": "json_schema", "json_schema": schema}
    elif traits.mechanism is Mechanism.JSON:
        options["response_format"] = {"type": "json_object"}
    if traits.thinking in _EFFORTS:
        options["reasoning_effort"] = _EFFORTS[traits.thinking]
    # llama.cpp ignores reasoning_effort.
    if traits.ran_out_thinking and traits.template_options:
        options["chat_template_kwargs"] = {"enable_thinking": False}
    if traits.temperature and config.temperature is not None:
        options["temperature"] = config.temperature
    if config.samples > 1 and not config.is_probe:
        options["n"] = config.samples
        options["logprobs"] = True
        if traits.top_k and (config.is_third_party or config.provider == VLLM):
            options["top_k"] = _SAMPLED_TOKENS
    if traits.accepts_marks:  # The default mode charges for writing every whole prompt.
        options["prompt_cache_options"] = {"mode": "explicit"}
    instructions = marked_blocks(system, traits.marks, _part, _MARK, is_system=True)
    messages = [{"role": "system", "content": instructions}] if system else []
    messages.append({"role": "user", "content": marked_blocks(user, traits.marks, _part, _MARK)})
    return {"model": config.model, "messages": messages, **options}


def _part(part: str | Attachment) -> dict[str, Any]:
    if isinstance(part, str):
        return {"type": "text", "text": part}
    url = f"data:{part.media_type};base64,{base64.b64encode(part.data).decode()}"
    if part.media_type == PDF:
        return {"type": "file", "file": {"filename": "file.pdf", "file_data": url}}
    return {"type": "image_url", "image_url": {"url": url}}
