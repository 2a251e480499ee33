"""The client for Amazon Bedrock, which uses boto3's Converse API for all models.

boto3 is synchronous, so calls run in a bounded thread pool.
"""

import json
import os
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import cache, partial
from typing import Any

from agentraft_ray._files.media_types import EXTENSIONS, PDF, Attachment
from agentraft_ray._providers.attachments import Content, text_in
from agentraft_ray._providers.aws_regions import region_in
from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    merge_options,
    read,
)
from agentraft_ray._providers.deadline import ReplyTimeout, pause_deadline, restart_deadline
from agentraft_ray._providers.models import Mechanism, ModelTraits, Thinking
from agentraft_ray._providers.prompt_cache import split_at
from agentraft_ray._providers.registry import BEDROCK_REGION
from agentraft_ray._providers.reply_size import ReplyTooLarge, limits_replies
from agentraft_ray._providers.streams import streamed_completion
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.thread_pool import ThreadPool
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_THREAD_IDLE_S = 1.0  # The idle timeout is short, so that a run leaves no thread behind.


async def open_client(config: ProviderConfig) -> BedrockClient:
    """Create a Bedrock client for the region or endpoint in `config`."""
    limits = config.limits
    advice = (
        "Cancelled requests keep their threads until Bedrock responds. Raise "
        "ProviderLimits(max_connections=)."
    )
    threads = ThreadPool(
        "agentraft-bedrock", limits.max_connections, advice, idle_timeout_s=_THREAD_IDLE_S
    )
    return BedrockClient(await threads.run(_create_client, config), threads)


def _create_client(config: ProviderConfig) -> Any:
    import boto3  # noqa: PLC0415 - optional dependency
    from botocore.config import Config  # noqa: PLC0415
    from botocore.session import get_session  # noqa: PLC0415

    core = get_session()
    limits = config.limits
    core.register_component("data_loader", _descriptions())
    # boto3 would send the environment's bearer token to any server. A signature reveals no secret.
    signature = None if config.is_default_server(os.environ) else "v4"
    if isinstance(config.api_key, str):
        signature = "bearer"
        core.register_component("token_provider", _ApiKey(config.api_key))
    region = config.region or region_in(os.environ)
    session = boto3.session.Session(region_name=region, botocore_session=core)
    return session.client(
        "bedrock-runtime",
        region_name=session.region_name or BEDROCK_REGION,
        endpoint_url=config.base_url,
        config=Config(
            retries={"total_max_attempts": 1, "mode": "standard"},
            read_timeout=limits.call_timeout_s,
            connect_timeout=limits.connect_timeout_s,
            max_pool_connections=limits.max_connections,
            signature_version=signature,
        ),
    )


class _ApiKey:
    """A boto3 token provider for a Bedrock API key. boto3 sends it only over HTTPS."""

    def __init__(self, key: str) -> None:
        self._key = key

    def load_token(self, **_: object) -> Any:
        """Return the API key as a bearer token. Called by boto3."""
        from botocore.tokens import FrozenAuthToken  # noqa: PLC0415

        return FrozenAuthToken(self._key)


@cache
def _descriptions() -> Any:
    """Return a shared loader of service descriptions, the slowest part of client creation."""
    from botocore.loaders import create_loader  # noqa: PLC0415

    return create_loader()


class BedrockClient:
    """A thread-safe wrapper around one boto3 client."""

    def __init__(self, sdk: Any, threads: ThreadPool) -> None:
        self._sdk = sdk
        self._threads = threads

    async def send(
        self,
        config: ProviderConfig,
        traits: ModelTraits,
        system: str,
        user: Content,
        timeout_s: float,
    ) -> Completion | VerifierFault:
        """Send one Converse request. The caller enforces `timeout_s`."""
        request = _request(config, traits, system, user)
        if config.is_streamed:
            events = await self._run(partial(self._read_stream, request))
            return streamed_completion("converse", events)
        response = await self.invoke("converse", request, "stopReason", config.endpoint)
        return (
            response
            if isinstance(response, VerifierFault)
            else read(partial(completion_of, "converse"), response, config.endpoint)
        )

    def _read_stream(self, request: dict[str, Any]) -> list[dict[str, Any]]:
        with closing(self._sdk.converse_stream(**request)["stream"]) as stream:
            return list(stream)

    async def _run[T](self, call: Callable[[], T]) -> T:
        """Make a call in a thread, which stops reading at the deadline or the size limit."""

        def call_limited() -> T:
            restart_deadline()
            try:
                with assigned(limits_replies, True):
                    return call()
            except Exception as error:
                # botocore wraps the exceptions that it does not know in an HTTPClientError.
                if isinstance(error.__context__, ReplyTooLarge | ReplyTimeout):
                    raise error.__context__ from None
                if type(error).__name__ == "ParamValidationError":
                    error.args = (f"Correct the request's options, or upgrade boto3. {error}",)
                raise

        pause_deadline()  # The wait for a thread is not the server's time.
        return await self._threads.run(call_limited)

    async def invoke(
        self, operation: str, parameters: dict[str, Any], required_key: str, endpoint: str
    ) -> dict[str, Any] | VerifierFault:
        """Call a method of the boto3 client in a thread.

        After a cancellation, the thread keeps running until the call returns. A response without
        `required_key` counts as truncated.
        """
        call = partial(getattr(self._sdk, operation), **parameters)
        response: dict[str, Any] = await self._run(call)
        return (
            response
            if required_key in response
            else VerifierFault(FaultKind.CONNECTION, "the response was truncated", endpoint)
        )

    async def close(self) -> None:
        """Close the client. Calls in flight run to completion."""
        self._threads.shutdown()
        self._sdk.close()


def _request(
    config: ProviderConfig, traits: ModelTraits, system: str, user: Content
) -> dict[str, Any]:
    # Bedrock reserves maxTokens from the quota when a call starts. If it is omitted, Bedrock
    # reserves the model's maximum.
    inference: dict[str, Any] = {"maxTokens": config.output_token_limit(traits)}
    if traits.temperature and config.temperature is not None:
        inference["temperature"] = config.temperature
    request: dict[str, Any] = {"modelId": config.model, "inferenceConfig": inference}
    if system:
        request["system"] = _blocks([system], 0, traits, config.model)
    content = _blocks([user] if isinstance(user, str) else user, 1, traits, config.model)
    if user and not text_in(user):  # Bedrock requires text beside a document.
        content.insert(0, {"text": "File:"})
    request["messages"] = [{"role": "user", "content": content}]
    reply = config.reply
    if any("citations" in block.get("document", ()) for block in content):
        # Bedrock rejects citations with a schema, and leaves their markup in a tool's arguments.
        traits = traits._replace(mechanism=Mechanism.PROMPT)
    if traits.mechanism is Mechanism.SCHEMA:
        structure = {"jsonSchema": {"schema": json.dumps(reply.schema(traits)), "name": reply.name}}
        request["outputConfig"] = {"textFormat": {"type": "json_schema", "structure": structure}}
    elif traits.mechanism in (Mechanism.STRICT_TOOL, Mechanism.TOOL):
        tool: dict[str, Any] = {
            "name": reply.name,
            "description": reply.purpose,
            "inputSchema": {"json": reply.schema(traits)},
        }
        tool = {**tool, "strict": True} if traits.mechanism is Mechanism.STRICT_TOOL else tool
        request["toolConfig"] = {
            "tools": [{"toolSpec": tool}],
            "toolChoice": _tool_choice(config.model, reply.name),
        }
    if traits.thinking is Thinking.OFF:
        request["additionalModelRequestFields"] = {"thinking": {"type": "disabled"}}
    elif traits.thinking is Thinking.LEAST:
        request.setdefault("outputConfig", {})["effort"] = "low"
    whole = merge_options(request, config.options)
    if system and "system" in config.options:  # A cache point follows the system prompt.
        whole["system"] = [*request["system"], *whole["system"]]
    return whole


def _blocks(
    parts: Sequence[str | Attachment], first: int, traits: ModelTraits, model: str
) -> list[dict[str, Any]]:
    """Return the blocks of a message whose first part has the number `first`."""
    blocks = []
    for number, part in enumerate(parts, first):
        for piece, is_marked in split_at(traits.marks, number, part):
            blocks.append(_block(piece, number, model))
            if is_marked:
                blocks.append({"cachePoint": {"type": "default"}})
    return blocks


def _block(part: str | Attachment, number: int, model: str) -> dict[str, Any]:
    if isinstance(part, str):
        return {"text": part}
    block = {"format": EXTENSIONS[part.media_type], "source": {"bytes": part.data}}
    if part.media_type != PDF:
        return {"image": block}
    # Without citations, Claude receives only the extracted text, in which a scan is blank.
    citations = {"citations": {"enabled": True}} if "claude" in model else {}
    return {"document": {**block, "name": f"file {number}", **citations}}


def _tool_choice(model: str, tool: str) -> dict[str, Any]:
    """Return the setting that forces a tool call. Only Claude and Nova accept a tool name."""
    return {"tool": {"name": tool}} if "claude" in model or "nova" in model else {"any": {}}
