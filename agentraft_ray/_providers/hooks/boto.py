"""Hooks for the Bedrock clients of boto3, above signing and retries."""

from __future__ import annotations

import functools
import importlib
import io
import json
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import ModuleType
from typing import Any

from agentraft_ray._providers.hooks.exchange import (
    Exchange,
    ModelRequest,
    WireData,
    decoded,
    is_observed,
    perform,
)
from agentraft_ray._providers.responses import ModelUsage, Wire
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.running_step import assigned

_PAID: dict[str, Wire | None] = {
    "Converse": "converse",
    "ConverseStream": "converse",
    "InvokeModel": "invoke_model",
    "InvokeModelWithResponseStream": "invoke_model",
    "InvokeAgent": None,
    "InvokeFlow": None,
    "InvokeInlineAgent": None,
    "RetrieveAndGenerate": None,
    "RetrieveAndGenerateStream": None,
    "StartAsyncInvoke": None,
}
_STREAM_KEYS = {"ConverseStream": "stream", "InvokeModelWithResponseStream": "body"}
_METADATA = "ResponseMetadata"

_exchange: ContextVar[Exchange | None] = ContextVar("agentraft_boto", default=None)


def hook_client(module: ModuleType) -> None:
    """Wrap the method of `botocore.client` through which all operations pass."""
    original = module.BaseClient._make_api_call

    @functools.wraps(original)
    def call(client: Any, operation_name: str, api_params: Json) -> Any:
        send = functools.partial(original, client, operation_name)
        if not (
            operation_name in _PAID
            and is_observed()
            and client.meta.service_model.service_name.startswith("bedrock")
        ):
            return send(api_params)
        request = ModelRequest(
            "bedrock",
            operation_name,
            _PAID[operation_name],
            str(api_params.get("modelId", "")),
            client.meta.endpoint_url,
            api_params,
            is_streamed=operation_name in _STREAM_KEYS,
            is_async=False,
        )
        return run_blocking(perform(request, _Call(operation_name, send)))

    module.BaseClient._make_api_call = call


def hook_endpoint(module: ModuleType) -> None:
    """Wrap the method of `botocore.endpoint` that makes one attempt, to see lost responses."""
    original = module.Endpoint._do_get_response

    @functools.wraps(original)
    def attempt(endpoint: Any, request: Any, operation_model: Any, context: Any) -> Any:
        response, error = original(endpoint, request, operation_model, context)
        if operation_model.name in _PAID and (exchange := _exchange.get()):
            if error is None:
                exchange.responded(response[0].status_code)
            else:
                exchange.failed(error)
        return response, error

    module.Endpoint._do_get_response = attempt


class _Call:
    def __init__(self, operation: str, original: Callable[[Json], dict[str, Any]]) -> None:
        self._operation, self._original = operation, original

    async def send(self, exchange: Exchange) -> Any:
        with assigned(_exchange, exchange):
            result = self._original(dict(exchange.request.body))
        if key := _STREAM_KEYS.get(self._operation):
            exchange.open_stream()
            result[key] = _TappedStream(result[key], exchange)
        elif self._operation == "InvokeModel":
            try:
                content = result["body"].read()
            except Exception as error:
                exchange.failed(error)
                raise
            result["body"] = _streaming_body(content)
            exchange.received(decoded(content), _usage_in_headers(result))
        else:
            exchange.received({key: value for key, value in result.items() if key != _METADATA})
        return result

    async def drain(self, result: Any) -> None:
        for _ in result[_STREAM_KEYS[self._operation]]:
            pass

    async def supply(self, data: WireData) -> Any:
        if isinstance(data, list):
            data = {_STREAM_KEYS[self._operation]: (event for event in data)}
        elif self._operation == "InvokeModel":
            body = _streaming_body(json.dumps(data).encode())
            data = {"body": body, "contentType": "application/json"}
        metadata = {"RequestId": "", "HTTPStatusCode": 200, "HTTPHeaders": {}, "RetryAttempts": 0}
        return {_METADATA: metadata, **data}


class _TappedStream:
    """A proxy of an `EventStream` that reports its events."""

    def __init__(self, stream: Any, exchange: Exchange) -> None:
        self._stream, self._exchange, self._events = stream, exchange, exchange.tapped(stream)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._stream)  # Instrumentation checks for an `EventStream`.

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_stream"), name)

    def __iter__(self) -> Iterator[Json]:
        return self._events

    def close(self) -> None:
        self._exchange.abandon()
        self._stream.close()


def _streaming_body(content: bytes) -> Any:
    module = importlib.import_module("botocore.response")
    return module.StreamingBody(io.BytesIO(content), len(content))


def _usage_in_headers(result: Json) -> ModelUsage | None:
    headers = result.get(_METADATA, {}).get("HTTPHeaders", {})
    read, written = (
        int(headers.get(f"x-amzn-bedrock-{kind}-token-count", 0)) for kind in ("input", "output")
    )
    return ModelUsage("bedrock", "", read, written) if read + written else None
