"""Classification of exceptions as service outages.

This module decides whether an exception means that a service is unavailable, whether the request
may have reached the service, and when to retry. It uses the exception's base classes, its HTTP
status and headers, and its causes. Third-party exception classes are recognized by name, so that
their packages are never imported.
"""

import contextlib
import errno
import math
import re
import ssl
import time
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from email.utils import parsedate_to_datetime
from traceback import walk_tb
from typing import Any, TypeGuard
from urllib.parse import urlsplit

import msgspec

from agentraft_ray._util.model_errors import (
    CLIENT_ERRORS,
    is_provider_filter,
    kind_of_response,
    status_of_code,
)
from agentraft_ray._util.open_files import is_exhaustion
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import FaultKind

SCOPE = "outage:"
"""The prefix of breaker scopes that let one run probe a service for all waiting runs."""
EFFECT = "effect "
"""The prefix of the `Outage.endpoint` of an effect that is paused after unknown outcomes."""

OVERLOADS = frozenset(
    {FaultKind.RATE_LIMITED, FaultKind.OVERLOADED, FaultKind.TIMEOUT, FaultKind.BUSY}
)
"""The faults that fewer concurrent requests can prevent."""
CREDENTIAL_FAULTS = frozenset({FaultKind.AUTH, FaultKind.UNAVAILABLE})
"""The faults that other credentials can prevent."""
FINAL_FAULTS = frozenset({FaultKind.TOO_LONG, FaultKind.FILTERED})
"""The faults that recur whenever a model receives the same input."""


class Outage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unavailability of a service that a step needs.

    Attributes:
        kind: The kind of fault.
        is_harmless: Whether a retry is safe, because nothing was sent or the service rejected the
            request.
        endpoint: The service's host and port, or "" if the exception does not include them.
        retry_after_s: The retry delay that the service requested, in seconds.
        has_answered: Whether the step has succeeded before in this process, which makes a mistyped
            address unlikely. The step's host sets this field.
    """

    kind: FaultKind
    is_harmless: bool = False
    endpoint: str = ""
    retry_after_s: float | None = None
    has_answered: bool = False

    @property
    def needs_operator(self) -> bool:
        """Whether waiting cannot help, because the credentials or the model name are wrong."""
        return self.kind in {*CREDENTIAL_FAULTS, FaultKind.UNKNOWN_MODEL, FaultKind.BAD_REQUEST}

    @property
    def is_paused_effect(self) -> bool:
        """Whether the step has not started an effect, because its breaker may be open."""
        return self.endpoint.startswith(EFFECT)


class Disconnected(Exception):
    """The end of a session that only a new execution of the step opens again.

    Its cause shows whether the request was sent.
    """


class KnownOutage(AgentRaftError):
    """An outage that AgentRaft has detected itself. The field `outage` describes it."""

    outage: Outage


# The kind of fault that an exception class indicates, and whether the request may have been sent.
# None means that the exception's cause decides.
_Classification = tuple[FaultKind, bool | None]
_UNSENT: _Classification = (FaultKind.CONNECTION, False)
_BROKEN: _Classification = (FaultKind.CONNECTION, True)
_READ_TIMEOUT: _Classification = (FaultKind.TIMEOUT, True)
_CONNECTION: _Classification = (FaultKind.CONNECTION, None)
_TIMEOUT: _Classification = (FaultKind.TIMEOUT, None)

_BY_NAME: dict[str, _Classification] = {
    # The standard library. Many packages use the same names.
    "ConnectionRefusedError": _UNSENT,
    "gaierror": _UNSENT,
    "ConnectionResetError": _BROKEN,
    "ConnectionAbortedError": _BROKEN,
    "BrokenPipeError": _BROKEN,
    "IncompleteRead": _BROKEN,
    "ConnectionError": _CONNECTION,
    "TimeoutError": _TIMEOUT,
    # requests, urllib3, httpx, aiohttp, botocore
    "ConnectTimeout": _UNSENT,
    "ConnectTimeoutError": _UNSENT,
    "ConnectError": _UNSENT,
    "PoolTimeout": _UNSENT,
    "NewConnectionError": _UNSENT,
    "EndpointConnectionError": _UNSENT,
    "ProxyConnectionError": _UNSENT,
    "ClientConnectorError": _UNSENT,
    "ConnectionTimeoutError": _UNSENT,
    "ChunkedEncodingError": _BROKEN,
    "ConnectionClosedError": _BROKEN,
    "ClientPayloadError": _BROKEN,
    "ServerDisconnectedError": _BROKEN,
    "ReadError": _BROKEN,
    "WriteError": _BROKEN,
    "RemoteProtocolError": _BROKEN,
    "ReadTimeout": _READ_TIMEOUT,
    "ReadTimeoutError": _READ_TIMEOUT,
    "WriteTimeout": _READ_TIMEOUT,
    "SocketTimeoutError": _READ_TIMEOUT,
    "Timeout": _TIMEOUT,
    "TimeoutException": _TIMEOUT,
    "MaxRetryError": _CONNECTION,
    "NetworkError": _CONNECTION,
    "ClientConnectionError": _CONNECTION,
    # model providers
    "APITimeoutError": _TIMEOUT,
    "APIConnectionError": _CONNECTION,
    # databases and queues
    "BusyLoadingError": _UNSENT,
    "MaxConnectionsError": _UNSENT,
    "ServerSelectionTimeoutError": _UNSENT,
    "NoBrokersAvailable": _UNSENT,
    "CannotConnectNowError": _UNSENT,
    "TooManyConnectionsError": _UNSENT,
    "AutoReconnect": _BROKEN,
    "ConnectionDoesNotExistError": _BROKEN,
}
_MCP_CLOSED = ("mcp.shared.exceptions", "ConnectionClosedError")  # since mcp 2.4
_UNSENT_ERRNOS = frozenset(
    {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN}
)
# Database drivers use one class for all operational errors, so the message decides. The patterns
# match the messages of the operating system and of libpq.
_DRIVERS = frozenset({"OperationalError", "InterfaceError", "ServiceUnavailable"})
_UNSENT_MESSAGE = re.compile(
    r"connection refused|no route to host|network is unreachable|host is (?:down|unreachable)|"
    r"name or service not known|temporary failure in name resolution|nodename nor servname|could "
    r"not translate host name|can't connect to|failed to connect to all addresses|the database "
    r"system is (?:starting up|shutting down)|too many (?:clients|connections)",
    re.IGNORECASE,
)
_BROKEN_MESSAGE = re.compile(
    r"server closed the connection|connection (?:was )?(?:lost|reset|closed|timed out)|lost "
    r"connection|gone away|terminating connection",
    re.IGNORECASE,
)
_GRPC = {
    "UNAVAILABLE": _BROKEN,
    "DEADLINE_EXCEEDED": _READ_TIMEOUT,
    "RESOURCE_EXHAUSTED": (FaultKind.RATE_LIMITED, False),
}

_REFUSED = {429: FaultKind.RATE_LIMITED, 503: FaultKind.OVERLOADED}
_MAY_HAVE_ACTED = (FaultKind.TIMEOUT, FaultKind.SERVER_ERROR)
_NO_OUTAGES = FINAL_FAULTS | {FaultKind.BAD_REQUEST, FaultKind.MALFORMED, FaultKind.REFUSED}
_MODEL_CLIENTS = (
    "agentraft_ray._providers",
    "anthropic",
    "cohere",
    "google.genai",
    "groq",
    "litellm",
    "mistralai",
    "ollama",
    "openai",
    "pydantic_ai",
    "strands.models",
)
# The SDKs report missing credentials with general exceptions, such as TypeError and ValueError.
_NO_CREDENTIALS = re.compile(
    r"missing credentials|api_key client option must be set|no api key was provided|"
    r"could not resolve (?:authentication|(?:aws )?credentials)|missing key inputs argument|"
    r"set the `\w+_api_key` environment variable",
    re.IGNORECASE,
)
_BEDROCK_OPERATIONS = ("Converse", "InvokeModel")
_TIMEOUT_STATUSES = frozenset({408, 504})
_PERMANENT_STATUSES = frozenset({501, 505, 511})  # Retrying never helps with these statuses.
_QUOTA = re.compile(r"quota|billing|spend_limit", re.IGNORECASE)
_RETRY_DELAY = re.compile(r"""retryDelay['"]: ?['"]([\d.]+s)""")  # in the body of Gemini's errors
_THROTTLED = re.compile(
    r"throttl|too ?many ?requests|slow ?down|request ?limit ?exceeded|"
    r"provisionedthroughputexceeded",
    re.IGNORECASE,
)

# These exceptions indicate a bug, even if they were raised while an outage was being handled.
_PROGRAMMING_ERRORS = (
    TypeError,
    AttributeError,
    NameError,
    LookupError,
    AssertionError,
    ArithmeticError,
    ImportError,
    SyntaxError,
    NotImplementedError,
)
_MAX_CAUSES = 10
MAX_RETRY_AFTER_S = 24 * 3600.0  # the longest Retry-After that is honored


def is_model_error(error: BaseException) -> bool:
    """Return True if the client of a model provider raised the exception."""
    if _lacks_credentials(error):
        return True
    operations = [_read(error, "operation_name")]
    if type(error).__name__ in CLIENT_ERRORS:  # These errors of botocore name no operation.
        operations += (
            frame.f_locals.get("operation_name") for frame, _ in walk_tb(error.__traceback__)
        )
    return any(str(name).startswith(_BEDROCK_OPERATIONS) for name in operations) or any(
        kind.__module__.startswith(_MODEL_CLIENTS) for kind in type(error).__mro__
    )


def _lacks_credentials(error: BaseException) -> bool:
    """Return True if the client of a model provider has found no credentials to send."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)]
    if type(error).__name__ == "DefaultCredentialsError":  # Google's other services raise it too.
        return any(name.startswith(("google.genai", "anthropic")) for name in modules)
    origins = [type(error).__module__, *modules[-1:]]
    is_from_client = any(name.startswith(_MODEL_CLIENTS) for name in origins)
    return is_from_client and bool(_NO_CREDENTIALS.search(str(error)))


def model_fault(error: BaseException) -> FaultKind | None:
    """Classify the exception of a model call, or return None unless the provider reported it."""
    code = _code_of(error)
    response = http_response_of(error)
    if response is None and not (code and is_model_error(error)):
        is_anthropic = isinstance(error, TypeError) and "resolve authentication" in str(error)
        if is_anthropic or _lacks_credentials(error):
            return FaultKind.UNAVAILABLE
        return CLIENT_ERRORS.get(type(error).__name__)
    return kind_of_response(*_describe_response(error))


def is_model_limit_error(error: BaseException) -> bool:
    """Return True if a prompt is too long for a model, or its provider's default filter refuses it.

    Any other filter may be the user's guardrail, which another model must not bypass.
    """
    if (kind := model_fault(error)) is FaultKind.FILTERED:
        return is_provider_filter(*_describe_response(error))
    return kind is FaultKind.TOO_LONG


def _describe_response(error: BaseException) -> tuple[int, str, str, str]:
    """Return the status, code, message and body of a provider's error."""
    code = _code_of(error)
    status, _ = http_response_of(error) or (status_of_code(code), None)
    body = _read(error, "body") or _read(_read(error, "response"), "text")
    return status, code, str(error), str(body) if isinstance(body, str | Mapping) else ""


def outage_of(
    error: BaseException, *, is_model_call: bool = False, ignored: Collection[int] = ()
) -> Outage | None:
    """Return the outage that caused `error`, or None if `error` has another cause.

    Bugs in the code and permanently rejected requests are not outages. Neither are the exceptions
    whose `id` is in `ignored`. `model_fault` decides if `is_model_call` is set or a provider's
    client raised the error. An invalid key or unknown model is an outage, because the input is
    not at fault.

    >>> outage_of(ConnectionRefusedError(111, "Connection refused")).is_harmless
    True
    >>> outage_of(KeyError("total")) is None
    True
    """
    found: tuple[BaseException, _Classification] | None = None
    endpoint = ""
    for cause in causes_of(error, ignored):
        if isinstance(cause, BaseExceptionGroup):
            visited = {*ignored, id(cause)}  # A member may have been raised from its own group.
            return _most_severe(
                [
                    outage_of(part, is_model_call=is_model_call, ignored=visited)
                    for part in cause.exceptions
                ]
            )
        if isinstance(cause, KnownOutage):
            return cause.outage
        if isinstance(cause, ssl.SSLCertVerificationError):
            is_for_model = is_model_call or is_model_error(error)
            return Outage(FaultKind.UNAVAILABLE, True, endpoint) if is_for_model else None
        endpoint = endpoint or _endpoint_of(cause)
        classify = model_fault if is_model_call or is_model_error(cause) else _service_fault
        if reported := classify(cause):
            is_harmless = reported not in _MAY_HAVE_ACTED
            outage = Outage(reported, is_harmless, endpoint, requested_delay_s(cause))
            return None if reported in _NO_OUTAGES else outage
        classification = _classify(cause)
        if classification is not None and (found is None or classification[1] is not None):
            found = cause, classification
            if classification[1] is not None:
                break
    if found is None:
        return None
    kind, was_sent = found[1]
    if found[1] == _UNSENT and any(map(is_exhaustion, causes_of(error, ignored))):
        kind = FaultKind.OVERLOADED  # Unlike BUSY, this proves that an effect has sent nothing.
    return Outage(kind, was_sent is False, endpoint or _endpoint_of(found[0]))


def _most_severe(parts: list[Outage | None]) -> Outage | None:
    """Return the most severe outage in an exception group, or None unless all are outages."""
    found = [part for part in parts if part is not None]
    if len(found) < len(parts):
        return None
    worst = next((outage for outage in found if not outage.is_harmless), found[0])
    waits = [outage.retry_after_s for outage in found if outage.retry_after_s is not None]
    return msgspec.structs.replace(worst, retry_after_s=max(waits, default=None))


def causes_of(error: BaseException, ignored: Collection[int] = ()) -> Iterator[BaseException]:
    """Yield an exception and then its causes, up to the first whose `id` is in `ignored`."""
    seen: set[int] = set()
    current: Any = error
    while (
        isinstance(current, BaseException)
        and id(current) not in seen
        and id(current) not in ignored
        and len(seen) < _MAX_CAUSES
    ):
        seen.add(id(current))
        yield current
        # urllib and urllib3 store the cause as `reason`, and requests as the first argument.
        inner = [current.__cause__, getattr(current, "reason", None), *current.args[:1]]
        cause = next(
            (candidate for candidate in inner if isinstance(candidate, BaseException)), None
        )
        if (
            cause is None
            and not current.__suppress_context__
            and not isinstance(current, _PROGRAMMING_ERRORS)
        ):
            cause = current.__context__
        current = cause


def _code_of(error: BaseException) -> str:
    """Return the service's code for an error, or ""."""
    response = _read(error, "response")
    if isinstance(response, Mapping) and isinstance(details := response.get("Error"), Mapping):
        return str(details.get("Code", ""))  # botocore
    return str(_read(error, "code") or _read(error, "type") or "")


def _classify(error: BaseException) -> _Classification | None:
    if isinstance(error, OSError) and error.errno in _UNSENT_ERRNOS:
        return _UNSENT
    # Too many runs are in progress here, so a batch lowers its concurrency.
    if type(error) in (OSError, RuntimeError) and is_exhaustion(error):
        return FaultKind.BUSY, False
    # The aiohttp transport of httpx raises these even after it has sent the request.
    is_from_aiohttp = type(error.__cause__).__module__.startswith("aiohttp")
    if is_from_aiohttp and type(error).__name__ in ("ConnectError", "ConnectTimeout"):
        return _CONNECTION
    # The MCP SDK also raises this for a request that it has never sent.
    if (type(error).__module__, type(error).__name__) == _MCP_CLOSED:
        return _CONNECTION
    name = _grpc_status(error)
    if name:
        return _classify_by_message(error, _GRPC.get(name))
    for kind in type(error).__mro__:
        classification = _BY_NAME.get(kind.__name__)
        if classification is not None:
            return (
                classification
                if classification[1] is not None
                else _classify_by_message(error, classification)
            )
        # Other packages use this name for errors that are not outages.
        if (kind.__module__, kind.__name__) == ("urllib3.exceptions", "ProtocolError"):
            return _CONNECTION
        if kind.__name__ in _DRIVERS:
            return _classify_by_message(error, None)
    return None


def _classify_by_message(
    error: BaseException, otherwise: _Classification | None
) -> _Classification | None:
    text = str(error)
    if _UNSENT_MESSAGE.search(text):
        return _UNSENT
    return _BROKEN if otherwise is None and _BROKEN_MESSAGE.search(text) else otherwise


def _grpc_status(error: BaseException) -> str:
    code = getattr(error, "code", None)
    if not callable(code) or not hasattr(error, "details"):
        return ""
    try:
        return str(getattr(code(), "name", ""))
    except Exception:  # noqa: BLE001 - third-party code may raise anything
        return ""


def http_response_of(error: BaseException) -> tuple[int, Any] | None:
    """Return the HTTP status and headers that an exception carries, or None."""
    response = _read(error, "response")
    if isinstance(response, Mapping):  # botocore
        about = response.get("ResponseMetadata") or {}
        status = about.get("HTTPStatusCode")
        return (int(status), about.get("HTTPHeaders")) if _is_status(status) else None
    for holder, name in (
        (error, "status_code"),
        (response, "status_code"),
        (response, "status"),
        (error, "status"),
        (error, "code"),
    ):
        status = _read(holder, name)
        headers = _read(response, "headers") or _read(error, "headers")
        if _is_status(status) and (
            headers is not None or response is not None or name == "status_code"
        ):
            return int(status), headers
    return None


def _service_fault(error: BaseException) -> FaultKind | None:
    """Classify the error response of a service other than a model, or return None if it has none.

    Such services use statuses differently. For example, 402 is a declined card.
    """
    if (response := http_response_of(error)) is None:
        return None
    status = response[0]
    code = _code_of(error)
    if _THROTTLED.search(code):
        return FaultKind.RATE_LIMITED
    if status in _REFUSED:
        return FaultKind.QUOTA if _QUOTA.search(code) else _REFUSED[status]
    if status in _TIMEOUT_STATUSES:
        return FaultKind.TIMEOUT
    is_permanent = status < 500 or status in _PERMANENT_STATUSES
    return FaultKind.BAD_REQUEST if is_permanent else FaultKind.SERVER_ERROR


def requested_delay_s(error: BaseException) -> float | None:
    """Return the retry delay in seconds that an error's headers or body request, or None."""
    wait_s = None
    response = http_response_of(error)
    headers: Any = response and response[1]
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        wait_s = retry_after_s({str(name).lower(): str(value) for name, value in headers.items()})
    if not wait_s and is_model_error(error) and (delay := _RETRY_DELAY.search(str(error))):
        wait_s = duration_s(delay[1])
    return min(wait_s, MAX_RETRY_AFTER_S) if wait_s else None


def _is_status(value: Any) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool) and 400 <= value < 600


def _endpoint_of(error: BaseException) -> str:
    """Return the host and port of the failed request, or "" if they are unknown."""
    holders = (
        _read(error, "request"),
        error,
        _read(error, "response"),
        _read(error, "request_info"),
    )
    url = next(filter(None, (_read(candidate, "url") for candidate in holders)), None)
    if url is None and isinstance(_read(error, "kwargs"), Mapping):
        url = error.kwargs.get("endpoint_url")  # type: ignore[attr-defined]
    if url:
        try:
            parts = urlsplit(str(url))
            return (parts.hostname or "") + (f":{parts.port}" if parts.port else "")
        except ValueError:
            return ""
    holder = _read(error, "conn") or _read(error, "pool") or error
    host = _read(holder, "host")
    port = _read(holder, "port")
    if not isinstance(host, str):
        return ""
    return f"{host}:{port}" if port else host


def _read(holder: Any, name: str) -> Any:
    """Return an attribute of any object, or None if it is missing or reading it raises."""
    try:
        return getattr(holder, name, None)
    except Exception:  # noqa: BLE001 - httpx raises RuntimeError for a request that was never set
        return None


_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")
_UNIT_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
# Anthropic and OpenAI report the remaining quota and the reset time of each limit. Only an
# exhausted limit delays a request.
_ANTHROPIC_LIMITS = ("requests", "tokens", "input-tokens", "output-tokens")
_OPENAI_LIMITS = ("requests", "tokens")


def retry_after_s(headers: Mapping[str, str]) -> float | None:
    """Return the retry delay in seconds that response headers request, or None.

    Header names must be in lower case. The delay is never negative.
    """
    for name, unit_s in (("retry-after-ms", 0.001), ("retry-after", 1.0)):
        number = _number(headers.get(name))
        if number is not None:
            return max(0.0, number * unit_s)
    date = _date(headers.get("retry-after"))
    if date is not None:
        # Use the server's clock if the response has a Date header.
        return max(0.0, date - (_date(headers.get("date")) or time.time()))
    resets = [*_anthropic_resets(headers), *_openai_resets(headers)]
    return max(0.0, *resets) if resets else None


def duration_s(text: str) -> float | None:
    """Parse a duration such as "1.5s", "6m0s" or "12ms" into seconds, or return None."""
    parts = _DURATION.findall(text)
    if not parts or "".join(number + unit for number, unit in parts) != text.strip():
        return None
    return sum(float(number) * _UNIT_S[unit] for number, unit in parts)


def _anthropic_resets(headers: Mapping[str, str]) -> list[float]:
    found = []
    for limit in _ANTHROPIC_LIMITS:
        prefix = f"anthropic-ratelimit-{limit}"
        reset = headers.get(f"{prefix}-reset")
        if headers.get(f"{prefix}-remaining") == "0" and reset:
            try:
                found.append(
                    datetime.fromisoformat(reset).timestamp()
                    - (_date(headers.get("date")) or time.time())
                )
            except ValueError:
                continue
    return found


def _openai_resets(headers: Mapping[str, str]) -> list[float]:
    found = []
    for limit in _OPENAI_LIMITS:
        if headers.get(f"x-ratelimit-remaining-{limit}") == "0":
            seconds = duration_s(headers.get(f"x-ratelimit-reset-{limit}", ""))
            if seconds is not None:
                found.append(seconds)
    return found


def _number(text: str | None) -> float | None:
    try:
        number = float(text) if text else None
    except ValueError:
        return None
    return number if number is not None and not math.isnan(number) else None


def _date(text: str | None) -> float | None:
    if not text:
        return None
    try:
        return parsedate_to_datetime(text).timestamp()
    except TypeError, ValueError, OverflowError:
        return None
