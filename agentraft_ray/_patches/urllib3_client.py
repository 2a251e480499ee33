"""The hook in urllib3, which requests uses, and in botocore, which returns urllib3's responses."""

import copy
import functools
import io
import sys
from collections.abc import Callable, Mapping
from types import ModuleType, SimpleNamespace
from typing import Any

from agentraft_ray._patches.signatures import build_headers
from agentraft_ray._providers.hooks.errors import without_encoding
from agentraft_ray._providers.hooks.event_streams import StreamTap
from agentraft_ray._providers.hooks.exchange import ModelRequest, is_observed
from agentraft_ray._providers.hooks.interception import HttpCall, intercept, is_of_interest
from agentraft_ray._providers.hooks.live_streams import LiveStream
from agentraft_ray._providers.reply_size import limit_urllib3_response, limits_replies
from agentraft_ray._util.blocking import run_blocking

# The paid operations of Bedrock that report no usage. Their paths resemble those of free ones.
_UNPRICED = (
    "InvokeAgent",
    "InvokeFlow",
    "InvokeInlineAgent",
    "RetrieveAndGenerate",
    "RetrieveAndGenerateStream",
    "StartAsyncInvoke",
)


def hook(urllib3: ModuleType) -> None:
    """Wrap the method of urllib3 that sends one request."""
    original = urllib3.HTTPConnectionPool.urlopen

    @functools.wraps(original)
    def urlopen(
        pool: Any,
        method: str,
        url: str,
        body: Any = None,
        headers: Any = None,
        *args: Any,
        **options: Any,
    ) -> Any:
        if not is_of_interest(method, url):
            return _limited(original(pool, method, url, body, headers, *args, **options))
        call = _Call(
            method,
            f"{pool.scheme}://{_host_of(pool)}{url}" if url.startswith("/") else url,
            (url, body, headers),
            lambda *request: original(pool, method, *request, *args, **options),
        )
        return run_blocking(intercept(call))

    urllib3.HTTPConnectionPool.urlopen = urlopen


def _limited(response: Any) -> Any:
    if limits_replies.get():
        limit_urllib3_response(response)
    return response


def _host_of(pool: Any) -> str:
    host = f"[{pool.host}]" if ":" in pool.host else pool.host
    return host if pool.port in (None, 80, 443) else f"{host}:{pool.port}"


def hook_botocore(module: ModuleType) -> None:
    """Wrap the method of `botocore.endpoint` that makes one attempt and parses its response."""
    original = module.Endpoint._do_get_response

    @functools.wraps(original)
    def attempt(endpoint: Any, request: Any, operation: Any, context: Any) -> Any:
        if not (is_of_interest(request.method, request.url) or operation.name in _UNPRICED):
            return original(endpoint, request, operation, context)

        def emit(event: str, **arguments: Any) -> Any:
            if not event.startswith("before-send."):
                return endpoint._event_emitter.emit(event, **arguments)
            call = _BotocoreCall(endpoint, request, operation, context, event)
            return [(None, run_blocking(intercept(call)))]

        # For this attempt, the hook is the only `before-send` handler, and calls the others.
        hooked = copy.copy(endpoint)
        hooked._event_emitter = SimpleNamespace(emit=emit)
        return original(hooked, request, operation, context)

    module.Endpoint._do_get_response = attempt


class _Call(HttpCall):
    def __init__(
        self, method: str, url: str, request: tuple[str, Any, Any], original: Callable[..., Any]
    ) -> None:
        _, body, headers = request
        super().__init__(method, url, _as_text(headers or {}), body)
        self._request = request
        self._original = original

    def change(self, url: str, content: bytes) -> None:
        # The target is an absolute URL only if a proxy receives it.
        target = "/" + url.split("/", 3)[3] if self._request[0].startswith("/") else url
        self._request = target, content, build_headers(url, self.headers, content)

    async def send(self) -> tuple[int, Mapping[str, str]]:
        self.response = _limited(self._original(*self._request))
        return self.response.status, self.response.headers

    async def read(self) -> bytes:
        old = self.response
        content: bytes = b"".join(old.stream(decode_content=True)) or old.data or b""
        self.response = self.supply(old.status, without_encoding(old.headers), content)
        return content

    def tap(self, tap: StreamTap) -> None:
        if self.response.closed:  # urllib3 reads the body at once by default.
            tap.feed(self.response.data, is_last=True)
        else:
            _tap(self.response, tap)

    def supply(self, status: int, headers: dict[str, str], content: bytes) -> Any:
        return _unread(status, headers, content)

    def supply_live(self, headers: dict[str, str], stream: LiveStream) -> Any:
        return _make_live_response(headers, stream)


class _BotocoreCall(HttpCall):
    def __init__(
        self, endpoint: Any, request: Any, operation: Any, context: Any, event: str
    ) -> None:
        super().__init__(request.method, request.url, _as_text(request.headers), request.body)
        self._endpoint = endpoint
        self._request = request
        self._operation = operation
        self._context = context
        self._event = event

    def model_request(self) -> ModelRequest | None:
        name = self._operation.name
        if not self._operation.service_model.service_name.startswith("bedrock"):
            return None
        if name in _UNPRICED and is_observed():
            return ModelRequest("bedrock", name, None, "", self._endpoint.host, {}, False, False)
        return super().model_request()

    def change(self, url: str, content: bytes) -> None:
        headers = without_encoding(self.headers)
        request = {"method": self.method, "url": url, "headers": headers, "body": content}
        signed = self._endpoint.create_request
        self._request = signed({**request, "context": self._context}, self._operation)

    async def send(self) -> tuple[int, Mapping[str, str]]:
        answers = self._endpoint._event_emitter.emit(self._event, request=self._request)
        given = next((answer for _, answer in answers if answer is not None), None)
        self.response = self._endpoint._send(self._request) if given is None else given
        return self.response.status_code, self.response.headers

    async def read(self) -> bytes:
        old = self.response
        content: bytes = old.content
        if self._operation.has_streaming_output:  # The caller reads `raw`.
            self.response = self.supply(old.status_code, dict(old.headers), content)
        return content

    def tap(self, tap: StreamTap) -> None:
        _tap(self.response.raw, tap)

    def supply(self, status: int, headers: dict[str, str], content: bytes) -> Any:
        raw = _unread(status, {}, content)
        return sys.modules["botocore.awsrequest"].AWSResponse(self.url, status, headers, raw)

    def supply_live(self, headers: dict[str, str], stream: LiveStream) -> Any:
        raw = _make_live_response({}, stream)
        return sys.modules["botocore.awsrequest"].AWSResponse(self.url, 200, headers, raw)


class _LiveFile(io.RawIOBase):
    def __init__(self, stream: LiveStream) -> None:
        self._chunks = iter(stream)
        self._rest = b""

    def readinto(self, buffer: Any) -> int:
        data = self._rest or next(self._chunks, b"")
        size = min(len(buffer), len(data))
        buffer[:size] = data[:size]
        self._rest = data[size:]
        return size


def _make_live_response(headers: dict[str, str], stream: LiveStream) -> Any:
    kind = sys.modules["urllib3"].HTTPResponse
    response = kind(_LiveFile(stream), headers, 200, preload_content=False)
    response.stream = lambda *_, **__: iter(stream)  # The original waits for a full buffer.
    response.close = stream.close
    return response


def _as_text(headers: Mapping[Any, Any]) -> dict[str, str]:
    """Return headers with names in lower case. Both libraries also accept bytes."""
    return {_text(name).lower(): _text(value) for name, value in headers.items()}


def _text(value: object) -> str:
    return value.decode("latin-1") if type(value) is bytes else str(value)


def _tap(response: Any, tap: StreamTap) -> None:
    response.stream = functools.partial(tap.chunks, response.stream)
    response.close = functools.partial(tap.close, response.close)


def _unread(status: int, headers: dict[str, str], content: bytes) -> Any:
    kind = sys.modules["urllib3"].HTTPResponse
    return kind(io.BytesIO(content), headers, status, preload_content=False)
