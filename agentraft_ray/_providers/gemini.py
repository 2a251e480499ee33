"""The client for Google Gemini, built on the google-genai SDK."""

import os
from contextlib import aclosing
from functools import partial
from typing import Any

from agentraft_ray._files.media_types import Attachment
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    read,
)
from agentraft_ray._providers.models import Mechanism, ModelTraits, Thinking, lacks_thinking_levels
from agentraft_ray._providers.reply_size import limits_replies
from agentraft_ray._providers.streams import streamed_completion
from agentraft_ray._util.running_step import assigned
from agentraft_ray.taxonomy import VerifierFault

_SDK_SLACK_S = 5.0
_MIN_THINKING_BUDGET = 128  # the fewest tokens that Gemini 2.5 Pro accepts


async def open_client(config: ProviderConfig) -> GeminiClient:
    """Create a Gemini client for the server and key in `config`."""
    from google import genai  # noqa: PLC0415 - optional dependency
    from google.genai import types  # noqa: PLC0415

    # The SDK reports its own timeout as a server error, so ours must expire first. The SDK's
    # timeout is in milliseconds. Without `retry_options`, it repeats a request whose connection
    # broke.
    http = types.HttpOptions(
        base_url=config.base_url,
        timeout=int((config.limits.call_timeout_s + _SDK_SLACK_S) * 1000),
        retry_options=types.HttpRetryOptions(attempts=1),
    )
    key = config.key_for_sdk(os.environ)
    return GeminiClient(genai.Client(api_key=key, http_options=http), types)


def _body_of(response: Any) -> dict[str, Any]:
    body: dict[str, Any] = response.model_dump(by_alias=True, warnings=False)
    if usage := body.get("usageMetadata"):  # The SDK's type lacks the tier that the body has.
        usage["serviceTier"] = response.sdk_http_response.headers.get("x-gemini-service-tier")
    return body


class GeminiClient:
    """A wrapper around one `genai.Client`."""

    def __init__(self, sdk: Any, types: Any) -> None:
        self._sdk = sdk
        self._types = types
        self._configs: dict[tuple[Any, ...], Any] = {}

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: Content,
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one request. The caller enforces `timeout_s`."""
        contents = user if isinstance(user, str) else list(map(self._part, user))
        settings = self._settings(config, traits).model_copy(
            update={"system_instruction": system or None}
        )
        request = {"model": config.model, "contents": contents, "config": settings}
        with assigned(limits_replies, True):
            if config.is_streamed:
                chunks = await self._sdk.aio.models.generate_content_stream(**request)
                async with aclosing(chunks):
                    events = [_body_of(chunk) async for chunk in chunks]
                return streamed_completion("gemini", events)
            body = _body_of(await self._sdk.aio.models.generate_content(**request))
        return read(partial(completion_of, "gemini"), body, config.endpoint)

    async def close(self) -> None:
        """Close the SDK's connections."""
        await self._sdk.aio.aclose()
        self._sdk.close()

    def _part(self, part: str | Attachment) -> Any:
        if isinstance(part, str):
            return self._types.Part.from_text(text=part)
        return self._types.Part.from_bytes(data=part.data, mime_type=part.media_type)

    def _settings(self, config: ProviderConfig, traits: ModelTraits) -> Any:
        """Return cached SDK settings, because validating them is slower than a request."""
        key = (traits, config)
        found = self._configs.get(key)
        if found is None:
            own = self._types.GenerateContentConfig(
                max_output_tokens=config.output_token_limit(traits),
                temperature=config.temperature if traits.temperature else None,
                response_mime_type=None
                if traits.mechanism is Mechanism.PROMPT
                else "application/json",
                response_json_schema=config.reply.schema(traits)
                if traits.mechanism is Mechanism.SCHEMA
                else None,
                thinking_config=self._thinking(traits, config.model),
                automatic_function_calling=self._types.AutomaticFunctionCallingConfig(disable=True),
            )
            given = self._types.GenerateContentConfig(**config.options)
            found = self._configs[key] = own.model_copy(
                update={name: getattr(given, name) for name in given.model_fields_set}
            )
        return found

    def _thinking(self, traits: ModelTraits, model: str) -> Any:
        match traits.thinking:
            case Thinking.OFF:
                return self._types.ThinkingConfig(thinking_budget=0)
            case Thinking.LEAST if lacks_thinking_levels(model):
                return self._types.ThinkingConfig(thinking_budget=_MIN_THINKING_BUDGET)
            case Thinking.LOW:
                return self._types.ThinkingConfig(thinking_level=self._types.ThinkingLevel.LOW)
            case Thinking.LEAST:
                return self._types.ThinkingConfig(thinking_level=self._types.ThinkingLevel.MINIMAL)
            case _:
                return None
