"""The passage of errors between the hook and step code, through the SDK or library in between.

SDKs retry an unknown exception as a connection error, so the hook's errors also derive from the
SDK's base exception. A `BaseException` could not be caught as `OutputRejected`, and would stall
frameworks.
"""

import functools
import re
import sys
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any

from agentraft_ray._providers.hooks.exchange import ModelRequest, decode_json_object
from agentraft_ray._providers.responses.values import error_in
from agentraft_ray._util.echoed_keys import mask_keys
from agentraft_ray._util.outages import causes_of, http_response_of, model_fault
from agentraft_ray.errors import AgentRaftError, NonRetryableError, OutputRejected
from agentraft_ray.taxonomy import FaultKind

_MAX_BODY_BYTES = 32 * 1024
_MAX_CAUSES = 32
_ORIGIN = "x-agentraft-error"
_AWS_CODE = "x-amzn-errortype"
_RATE_LIMIT = "rate_limit_exceeded"
_ENCODING_HEADERS = ("content-encoding", "content-length", "transfer-encoding")
# The modules that turn any exception of their HTTP client into a connection error, and retry it.
# The SDKs of OpenAI, Anthropic, Groq and others have one generator, which writes `_base_client`.
_WRAPPERS = re.compile(r"(litellm|aiobotocore)\..+|.+\._base_client")
# These SDKs do not do that with their own exceptions.
_SDK_ERRORS = {"openai": "OpenAIError", "anthropic": "AnthropicError"}


class ErrorResponse(AgentRaftError):
    """A response with an error status, as the journal classifies and records it.

    The hook turns it into a response again, so that the SDK raises its own exception. The
    keys of the request are masked in its text.
    """

    def __init__(
        self,
        request: ModelRequest,
        status: int,
        headers: Mapping[str, str],
        content: bytes,
    ) -> None:
        self.text = mask_keys(content[:_MAX_BODY_BYTES].decode(errors="replace"))
        # The journal records only plain attributes, so it omits this view.
        self.headers = MappingProxyType({name.lower(): value for name, value in headers.items()})
        body = decode_json_object(content)
        code = self.headers.get(_AWS_CODE, "").partition(":")[0] or body.get("__type")
        self.code = str(code or getattr(error_in(body), "code", ""))
        self.status_code = status
        self.url = request.base_url
        self.operation_name = request.operation
        super().__init__(f"{request.model}: HTTP {status} {self.code} {self.text}")

    def response(self) -> tuple[int, dict[str, str], bytes]:
        """Return the status, headers and body. After a replay, an SDK retries without a delay."""
        replayed = {"content-type": "application/json", "retry-after-ms": "1", _AWS_CODE: self.code}
        headers = without_encoding(getattr(self, "headers", replayed))
        if not self.code:
            headers.pop(_AWS_CODE, None)
        status = self.status_code
        text = self.text
        if (status == 429 or _RATE_LIMIT in text) and model_fault(self) is FaultKind.TOO_LONG:
            # SDKs and frameworks would wait and repeat a request that can never fit a rate limit.
            status = 400
            text = text.replace(_RATE_LIMIT, "context_length_exceeded")
        return status, {**headers, _ORIGIN: str(id(self))}, text.encode()


def without_encoding(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that still apply after the body has been decoded or replaced."""
    return {name: value for name, value in headers.items() if name.lower() not in _ENCODING_HEADERS}


def remove_query(error: BaseException, url: str) -> None:
    """Remove a URL's query, which may contain a key, from an error that quotes the URL."""

    def strip_query(value: object) -> object:
        return value.replace(f"?{query}", "") if isinstance(value, str) else value

    if query := url.partition("?")[2]:
        for cause in causes_of(error):
            cause.args = tuple(map(strip_query, cause.args))
            vars(cause).update({name: strip_query(value) for name, value in vars(cause).items()})


def origins_of(error: BaseException) -> Iterator[int]:
    """Yield the `id` of each `ErrorResponse` for which an SDK has raised `error`."""
    for cause in causes_of(error):
        if (response := http_response_of(cause)) and isinstance(response[1], Mapping):
            yield from map(int, filter(str.isdecimal, [response[1].get(_ORIGIN, "")]))


def mark_for_sdk(error: AgentRaftError, request: ModelRequest) -> None:
    """Make an error an instance of the SDK's base exception too, which the SDK does not wrap."""
    sdk = "anthropic" if request.wire in ("anthropic", "invoke_model") else "openai"
    base = getattr(sys.modules.get(sdk), _SDK_ERRORS[sdk], None)
    if base is not None and not isinstance(error, base):
        kind: type = type(error)
        error.__class__ = _with_base(kind, base)


@functools.cache
def _with_base(kind: type, base: type) -> type[AgentRaftError]:
    def reduce(error: AgentRaftError) -> tuple[Any, ...]:
        return functools.partial(kind, **error.fields), (str(error),)

    return type(kind.__name__, (kind, base), {"__module__": kind.__module__, "__reduce__": reduce})


def is_hidden(error: BaseException) -> bool:
    """Return True for a rejection or refusal that a library has caught before step code could."""
    catcher = error.__traceback__  # A traceback starts at the last frame that the error reached.
    return (
        isinstance(error, OutputRejected | NonRetryableError)
        and catcher is not None
        and _WRAPPERS.fullmatch(catcher.tb_frame.f_globals.get("__name__", "")) is not None
    )


def unwrap_hidden_error(error: Exception) -> Exception:
    """Return the hidden error that a library has replaced with `error`, or else `error`."""
    cause: BaseException | None = error
    for _ in range(_MAX_CAUSES):
        if isinstance(cause, AgentRaftError):
            return cause.with_traceback(error.__traceback__) if is_hidden(cause) else error
        cause = cause and (cause.__cause__ or cause.__context__)
    return error
