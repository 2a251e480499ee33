"""Outages: which exceptions mean that a service is unavailable, whether a request may have reached
it, and when to ask again.

A failed request is known by the class of the standard library that it derives from, by the status
and headers of its answer, and by what caused it. Packages are never imported for that: the classes
of theirs that say more are known by name.
"""

from __future__ import annotations

import errno
import math
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from datetime import datetime
from email.utils import parsedate_to_datetime
from typing import Any, TypeGuard
from urllib.parse import urlsplit

import msgspec

from agentraft_ray.taxonomy import FaultKind

__all__ = [
    "SCOPE",
    "Outage",
    "causes_of",
    "duration_s",
    "endpoint_of",
    "http_response_of",
    "outage_of",
    "retry_after_s",
]

SCOPE = "outage:"
"""What the scope begins with by which breakers let one run try a service for all that wait for it.
"""


class Outage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A service that a step needs is unavailable.

    `is_harmless`: to repeat the step does no harm, because nothing was sent, or the service refused
    it. `endpoint` = its host and port, "" where the exception does not say. `retry_after_s` = when
    it wants to be asked again. `has_answered` = the step has worked before in this process, so that
    a mistyped address is unlikely; its host sets that.
    """

    kind: FaultKind
    is_harmless: bool = False
    endpoint: str = ""
    retry_after_s: float | None = None
    has_answered: bool = False

    @property
    def needs_operator(self) -> bool:
        """Whether waiting cannot help, because the key is invalid or the model is unknown."""
        return self.kind in (FaultKind.AUTH, FaultKind.BAD_REQUEST)


# What an exception says by its class: the kind of fault, and whether the request may have been
# sent. None: what caused it says more.
_Meaning = tuple[FaultKind, bool | None]
_UNSENT: _Meaning = (FaultKind.CONNECTION, False)
_BROKEN: _Meaning = (FaultKind.CONNECTION, True)
_LATE: _Meaning = (FaultKind.TIMEOUT, True)
_CONNECTION: _Meaning = (FaultKind.CONNECTION, None)
_TIMEOUT: _Meaning = (FaultKind.TIMEOUT, None)

_BY_NAME: dict[str, _Meaning] = {
    # the standard library; many packages name theirs alike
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
    "ReadTimeout": _LATE,
    "ReadTimeoutError": _LATE,
    "WriteTimeout": _LATE,
    "SocketTimeoutError": _LATE,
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
_UNSENT_ERRNOS = frozenset(
    {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.ENETDOWN}
)
# Drivers of databases have one class for all that goes wrong at work; the words are those of the
# system and of libpq.
_DRIVERS = frozenset({"OperationalError", "InterfaceError", "ServiceUnavailable"})
_UNSENT_WORDS = re.compile(
    r"connection refused|no route to host|network is unreachable|host is (?:down|unreachable)|"
    r"name or service not known|temporary failure in name resolution|nodename nor servname|could "
    r"not translate host name|can't connect to|failed to connect to all addresses|the database "
    r"system is (?:starting up|shutting down)|too many (?:clients|connections)",
    re.IGNORECASE,
)
_BROKEN_WORDS = re.compile(
    r"server closed the connection|connection (?:was )?(?:lost|reset|closed|timed out)|lost "
    r"connection|gone away|terminating connection",
    re.IGNORECASE,
)
_GRPC = {
    "UNAVAILABLE": _BROKEN,
    "DEADLINE_EXCEEDED": _LATE,
    "RESOURCE_EXHAUSTED": (FaultKind.RATE_LIMITED, False),
}

_REFUSED = {
    402: FaultKind.QUOTA,
    429: FaultKind.RATE_LIMITED,
    503: FaultKind.OVERLOADED,
    529: FaultKind.OVERLOADED,
}
_LATE_STATUSES = frozenset({408, 504})
_FOR_GOOD = frozenset({501, 505, 511})  # the server will never do it
_QUOTA = re.compile(r"quota|billing|spend_limit", re.IGNORECASE)
_THROTTLED = re.compile(
    r"throttl|too ?many ?requests|slow ?down|request ?limit ?exceeded|"
    r"provisionedthroughputexceeded",
    re.IGNORECASE,
)

# While one of these was raised, something else was handled; but the mistake is in the code.
_MISTAKES = (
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
_CAUSES_MAX = 10
_RETRY_AFTER_S_MAX = 24 * 3600.0


def outage_of(error: BaseException) -> Outage | None:
    """The unavailable service, if that is why `error` was raised; None for everything else: a
    mistake in the code, a request that was refused for good.

    >>> outage_of(ConnectionRefusedError(111, "Connection refused")).is_harmless
    True
    >>> outage_of(KeyError("total")) is None
    True
    """
    if isinstance(error, BaseExceptionGroup):
        return _outage_of_group(error)
    found: tuple[BaseException, _Meaning] | None = None
    endpoint = ""
    for one in causes_of(error):
        if isinstance(one, BaseExceptionGroup):
            return _outage_of_group(one)
        if isinstance(one, ssl.SSLCertVerificationError):
            return None
        endpoint = endpoint or endpoint_of(one)
        answer = http_response_of(one)
        if answer is not None:
            return _refusal(one, *answer, endpoint)
        meaning = _meaning(one)
        if meaning is not None and (found is None or meaning[1] is not None):
            found = one, meaning
            if meaning[1] is not None:
                break
    if found is None:
        return None
    kind, was_sent = found[1]
    return Outage(kind, was_sent is False, endpoint or endpoint_of(found[0]))


def _outage_of_group(group: BaseExceptionGroup[BaseException]) -> Outage | None:
    """All parts must be outages, and the worst of them counts."""
    parts = [outage_of(one) for one in group.exceptions]
    found = [one for one in parts if one is not None]
    if len(found) < len(parts):
        return None
    worst = next((one for one in found if not one.is_harmless), found[0])
    waits = [one.retry_after_s for one in found if one.retry_after_s is not None]
    return msgspec.structs.replace(worst, retry_after_s=max(waits, default=None))


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """The exception and what led to it, the last one first."""
    seen: set[int] = set()
    following: Any = error
    while (
        isinstance(following, BaseException)
        and id(following) not in seen
        and len(seen) < _CAUSES_MAX
    ):
        seen.add(id(following))
        yield following
        # urllib and urllib3 keep it as `reason`, requests as the argument.
        inner = [following.__cause__, getattr(following, "reason", None), *following.args[:1]]
        cause = next((one for one in inner if isinstance(one, BaseException)), None)
        if (
            cause is None
            and not following.__suppress_context__
            and not isinstance(following, _MISTAKES)
        ):
            cause = following.__context__
        following = cause


def _meaning(error: BaseException) -> _Meaning | None:
    if isinstance(error, OSError) and error.errno in _UNSENT_ERRNOS:
        return _UNSENT
    name = _grpc_status(error)
    if name:
        return _by_words(error, _GRPC.get(name))
    for kind in type(error).__mro__:
        meaning = _BY_NAME.get(kind.__name__)
        if meaning is not None:
            return meaning if meaning[1] is not None else _by_words(error, meaning)
        if kind.__name__ in _DRIVERS:
            return _by_words(error, None)
    return None


def _by_words(error: BaseException, otherwise: _Meaning | None) -> _Meaning | None:
    text = str(error)
    if _UNSENT_WORDS.search(text):
        return _UNSENT
    return _BROKEN if otherwise is None and _BROKEN_WORDS.search(text) else otherwise


def _grpc_status(error: BaseException) -> str:
    code = getattr(error, "code", None)
    if not callable(code) or not hasattr(error, "details"):
        return ""
    try:
        return str(getattr(code(), "name", ""))
    except Exception:  # noqa: BLE001 - the boundary to the package's code
        return ""


def http_response_of(error: BaseException) -> tuple[int, Any] | None:
    """The HTTP status in an exception, and the object that has its headers."""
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


def _refusal(error: BaseException, status: int, headers: Any, endpoint: str) -> Outage | None:
    """The meaning of a server's answer."""
    response = _read(error, "response")
    said = response.get("Error") if isinstance(response, Mapping) else None
    code = str(said.get("Code", "") if isinstance(said, Mapping) else _read(error, "code") or "")
    kind = _REFUSED.get(status)
    if _THROTTLED.search(code):
        kind = FaultKind.RATE_LIMITED
    elif kind is not None and _QUOTA.search(code):
        kind = FaultKind.QUOTA
    if kind is None:
        if (status < 500 and status not in _LATE_STATUSES) or status in _FOR_GOOD:
            return None
        kind = FaultKind.TIMEOUT if status in _LATE_STATUSES else FaultKind.SERVER_ERROR
    wait_s = None
    if headers is not None:
        try:
            wait_s = retry_after_s(
                {str(name).lower(): str(value) for name, value in headers.items()}
            )
        except (AttributeError, TypeError, ValueError):
            wait_s = None
    named_s = min(wait_s, _RETRY_AFTER_S_MAX) if wait_s else None
    return Outage(kind, status in _REFUSED or kind is FaultKind.RATE_LIMITED, endpoint, named_s)


def _is_status(value: Any) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool) and 400 <= value < 600


def endpoint_of(error: BaseException) -> str:
    """Host and port that the request was for."""
    holders = (
        _read(error, "request"),
        error,
        _read(error, "response"),
        _read(error, "request_info"),
    )
    url = next(filter(None, (_read(one, "url") for one in holders)), None)
    if url is None and isinstance(_read(error, "kwargs"), Mapping):
        url = error.kwargs.get("endpoint_url")  # type: ignore[attr-defined]
    if url:
        try:
            parts = urlsplit(str(url))
            return (parts.hostname or "") + (f":{parts.port}" if parts.port else "")
        except ValueError:
            return ""
    holder = _read(error, "conn") or _read(error, "pool") or error
    host, port = _read(holder, "host"), _read(holder, "port")
    return (f"{host}:{port}" if port else host) if isinstance(host, str) else ""


def _read(holder: Any, name: str) -> Any:
    """An attribute of an unknown object; None if it has none, or raises."""
    try:
        return getattr(holder, name, None)
    except Exception:  # noqa: BLE001 - httpx raises RuntimeError for a request that was never set
        return None


_DURATION = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")
_UNIT_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
# Anthropic and OpenAI say per kind of limit what is left and when it is full again. A limit with
# something left stops no request.
_ANTHROPIC_LIMITS = ("requests", "tokens", "input-tokens", "output-tokens")
_OPENAI_LIMITS = ("requests", "tokens")


def retry_after_s(headers: Mapping[str, str]) -> float | None:
    """What an answer's headers (names in lower case) say; None where they say nothing. Never
    negative.
    """
    for name, unit_s in (("retry-after-ms", 0.001), ("retry-after", 1.0)):
        number = _number(headers.get(name))
        if number is not None:
            return max(0.0, number * unit_s)
    date = _date(headers.get("retry-after"))
    if date is not None:
        # By the server's own clock where it shows it.
        return max(0.0, date - (_date(headers.get("date")) or time.time()))
    resets = [*_anthropic_resets(headers), *_openai_resets(headers)]
    return max(0.0, *resets) if resets else None


def duration_s(text: str) -> float | None:
    """``"53s"``, ``"1.5s"``, ``"6m0s"`` or ``"12ms"`` in seconds; None for anything else."""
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
    except (TypeError, ValueError, OverflowError):
        return None
