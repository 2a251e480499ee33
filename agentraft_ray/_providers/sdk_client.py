"""The transport and the responses of the OpenAI and Anthropic SDKs, which work alike."""

import importlib
import json
import os
import re
from functools import partial
from importlib.util import find_spec
from types import FunctionType, ModuleType
from typing import Any, ClassVar
from urllib.parse import parse_qsl
from urllib.request import getproxies

from agentraft_ray._providers.base import (
    Completion,
    ProviderConfig,
    completion_of,
    merge_options,
    read,
)
from agentraft_ray._providers.hooks.event_streams import ServerSentEvents
from agentraft_ray._providers.hooks.exchange import current_recorder, get_inherited
from agentraft_ray._providers.registry import HOSTED_PROVIDERS
from agentraft_ray._providers.reply_size import ReplyTooLarge, limit_httpx_response
from agentraft_ray._providers.responses import Wire
from agentraft_ray._providers.streams import streamed_completion
from agentraft_ray._util.open_files import raise_open_file_limit
from agentraft_ray._util.outages import model_fault
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_PLATFORM_HEADER = re.compile("x-stainless-(arch|async|os|package|runtime)", re.IGNORECASE)


class SdkClient:
    """The base class of the OpenAI and Anthropic clients."""

    path = ""  # The path of chat requests.
    wire: Wire
    usage_fields: ClassVar[dict[str, Any]] = {}  # They request the usage of a stream.

    def __init__(self, package: ModuleType, client_class: Any, config: ProviderConfig) -> None:
        provider = HOSTED_PROVIDERS[config.provider]
        url = config.base_url or provider.url_in(os.environ) or provider.url
        # The SDKs would append their path to the query.
        base_url, _, query = url.partition("?")
        parameters = dict(parse_qsl(query))
        key = config.key_for_sdk(os.environ)
        http_client = _http_client(package, config)
        self._sdk = client_class(
            api_key=key,
            base_url=base_url or None,
            default_query=parameters,
            max_retries=0,
            timeout=config.limits.call_timeout_s,
            http_client=http_client,
        )
        if provider.url or not config.is_default_server(os.environ):
            # The SDK has read these from the environment, where they are meant for another server.
            self._sdk.organization = None
            self._sdk.project = None
            self._sdk._custom_headers = {}
        self._usage_fields = self.usage_fields
        self._timeout_class = package.Timeout
        # This is httpx or httpx2, depending on the SDK's version.
        library = type(self._sdk.base_url).__module__.partition(".")[0]
        self._httpx = importlib.import_module(library)
        is_azure = "api-version" in parameters and self._sdk.api_key
        self._headers = {"api-key": self._sdk.api_key} if is_azure else {}
        # The platform headers are optional, and each header costs CPU in three libraries.
        self._omitted = {
            name: package.Omit()
            for name in self._sdk.default_headers
            if _PLATFORM_HEADER.match(name)
        }
        self._prepared = None
        # Other credentials can change between requests.
        has_fixed_key = bool(self._sdk.api_key) and not callable(key)
        if has_fixed_key and not self._sdk.base_url.userinfo and _may_prepare(config):
            from agentraft_ray._providers.prepared import PreparedPost  # noqa: PLC0415 - optional

            post = partial(self._post_with_sdk, self.path, {}, {})
            self._prepared = PreparedPost(package, self._httpx, http_client, post)

    async def _post(
        self, body: dict[str, Any], config: ProviderConfig, timeout_s: float
    ) -> Completion | VerifierFault:
        """Send a finished body. The SDK's typed methods would convert it and its response."""
        if config.is_streamed:
            content = await self._stream(body | {"stream": True}, config, timeout_s)
        else:
            body = merge_options(body, config.options)
            content = await self._post_bytes(self.path, body, config, timeout_s)
        if config.is_streamed and not content.lstrip().startswith(b"{"):  # A server may not stream.
            events = list(ServerSentEvents().decode(content + b"\n\n"))
            return streamed_completion(self.wire, events)
        return read(lambda it: completion_of(self.wire, json.loads(it)), content, config.endpoint)

    async def _stream(
        self, body: dict[str, Any], config: ProviderConfig, timeout_s: float
    ) -> bytes:
        """Return a whole stream, which has its usage unless the server rejects that option."""
        fields = self._usage_fields
        try:
            request = merge_options(body | fields, config.options)
            return await self._post_bytes(self.path, request, config, timeout_s)
        except Exception as error:
            is_named = any(name in str(error) for name in fields)
            if not is_named or model_fault(error) is not FaultKind.BAD_REQUEST:
                raise
        # An error may repeat the whole request, so the option is at fault only if this succeeds.
        content = await self._post_bytes(
            self.path, merge_options(body, config.options), config, timeout_s
        )
        self._usage_fields = {}
        warn_once(
            "%s rejects %s, so its streams may lack their usage. Their cost is then estimated.",
            config.endpoint,
            ", ".join(fields),
        )
        return content

    async def _post_bytes(
        self, path: str, body: dict[str, Any], config: ProviderConfig, timeout_s: float
    ) -> bytes:
        connect_s = min(timeout_s, config.limits.connect_timeout_s)
        headers = body.pop("extra_headers", {})
        is_plain = path == self.path and not headers and not body.get("stream")
        if self._prepared is not None and is_plain and not self._is_observed():
            return await self._prepared.send(body, timeout_s, connect_s)
        timeout = self._timeout_class(timeout_s, connect=connect_s)
        response = await self._post_with_sdk(path, body, headers, timeout=timeout)
        return bytes(response.content)

    async def _post_with_sdk(
        self, path: str, body: dict[str, Any], headers: dict[str, str], **options: Any
    ) -> Any:
        options["headers"] = self._omitted | self._headers | headers
        try:
            # The SDK returns its HTTP library's class unconverted. Tracers such as Logfire
            # recognize the call by its path and body.
            return await self._sdk.post(
                path, body=body, cast_to=self._httpx.Response, options=options
            )
        except Exception as error:
            if isinstance(error.__cause__, ReplyTooLarge):  # The SDK calls it a connection error.
                raise error.__cause__ from None
            raise

    def _is_observed(self) -> bool:
        """Return True if a recorder, tracer or mock must see the request pass through the SDK."""
        if get_inherited(current_recorder) is not None:
            return True
        sdk = type(self._sdk)
        library = sdk.__module__.partition(".")[0]
        return not (
            _is_from(sdk.post, library)
            and _is_from(sdk.request, library)
            and _is_from(self._httpx.AsyncClient.send, self._httpx.__name__)
        )

    def sdk(self) -> Any:
        """Return the SDK's client, for the provider's other APIs."""
        return self._sdk.with_options(default_headers=self._headers) if self._headers else self._sdk

    async def close(self) -> None:
        """Close the SDK's connections."""
        if self._prepared is not None:
            await self._prepared.close()
        await self._sdk.close()


def _is_from(method: object, library: str) -> bool:
    if type(method) is not FunctionType:
        return False
    module: str = method.__globals__["__name__"]  # A wrapper copies `__module__`, but not this.
    if module.startswith("agentraft_ray._patches."):  # The hook for MCP ignores model requests.
        return _is_from(vars(method)["__wrapped__"], library)
    return module.startswith(library)


def _may_prepare(config: ProviderConfig) -> bool:
    """Return True if aiohttp can reach the server directly, with its default socket options."""
    has_proxy = any(scheme != "no" for scheme in getproxies())
    return not has_proxy and not config.needs_keepalive and find_spec("aiohttp") is not None


def _http_client(package: ModuleType, config: ProviderConfig) -> object:
    """Return an HTTP client for the SDK that limits the size of each response."""
    client = _aiohttp_client(package, config) or package.DefaultAsyncHttpxClient()
    client.event_hooks["response"].append(_limit_response)
    return client


async def _limit_response(response: Any) -> None:
    # The results of a job are read as a stream, and `json_lines` limits each of them.
    is_download = response.request.headers.get("x-stainless-raw-response") == "stream"
    if not (is_download and response.is_success):
        limit_httpx_response(response)


def _aiohttp_client(package: ModuleType, config: ProviderConfig) -> Any:
    """Return the SDK's aiohttp client, or None if only its default client can serve `config`.

    The default client takes CPU time in proportion to its connections, for each request.
    """
    if config.needs_keepalive or any(url.startswith("socks") for url in getproxies().values()):
        return None
    # The batch's concurrency and the rate limits are the real limits.
    limits = type(package.DEFAULT_CONNECTION_LIMITS)(max_connections=raise_open_file_limit() // 2)
    try:
        return package.DefaultAioHttpClient(limits=limits)
    except RuntimeError:  # The SDK lacks its extra `aiohttp`.
        return None
