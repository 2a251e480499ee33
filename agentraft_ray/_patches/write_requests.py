"""Counts the HTTP requests of an effect that may have changed something.

`hook` wraps public methods of httpx, httpx2, aiohttp, and `http.client`, which urllib, urllib3,
requests and boto3 use. Outside an effect, each wrapper only calls the original method.
"""

import functools
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from http import HTTPStatus
from types import ModuleType
from typing import Any

from agentraft_ray._util.outages import Outage, outage_of
from agentraft_ray._util.running_step import assigned, blocked_submitter
from agentraft_ray.taxonomy import FaultKind

_Method = Callable[..., Any]

_SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "CONNECT"})
_METHOD_PRESERVING_REDIRECTS = (307, 308)
# The standard statuses that reject a request before it takes effect. A timeout (408), a conflict
# (409), a failed dependency (424) and a gateway's own status (499) prove nothing.
_REFUSALS = frozenset(
    {*range(400, 408), *range(410, 418), 421, 422, 423, 425, 426, 428, 429, 431, 451}
)
_IS_WRITE = "_agentraft_is_write"

_lock = threading.Lock()
_hooked: set[str] = set()
_observers: ContextVar[tuple[WriteRequests, ...]] = ContextVar("agentraft_writes", default=())


def is_refusal(status: int) -> bool:
    """Return True if an HTTP status means that the service did not act on the request."""
    return status in _REFUSALS


class WriteRequests:
    """The write requests of one execution of an effect, including the effects inside it.

    Attributes:
        count: The number of requests that were started and not refused.
        own_count: The number of those requests that no effect inside it has made.
        was_refused: Whether its latest failed write was refused, and not by an outage.
        outage: The outage that has kept that write from being accepted, or None.
    """

    def __init__(self) -> None:
        self.count = self.own_count = 0
        self.was_refused = False
        self.outage: Outage | None = None

    @property
    def may_have_succeeded(self) -> bool:
        """Whether a write was not refused, or may not have been observed."""
        return self.count != 0 or self._is_incomplete

    @property
    def may_have_own_write(self) -> bool:
        """Whether `may_have_succeeded` holds even without the effects inside it."""
        return self.own_count != 0 or self._is_incomplete

    @property
    def _is_incomplete(self) -> bool:
        """Whether the process has loaded a library whose methods are not wrapped."""
        return any(name in sys.modules for name in LIBRARIES.keys() - _hooked)

    def observing(self) -> AbstractContextManager[None]:
        """Count the requests that the block makes."""
        return assigned(_observers, (*_observers.get(), self))


def _current_observers() -> tuple[WriteRequests, ...]:
    submitter = blocked_submitter()
    return _observers.get() or (() if submitter is None else submitter.get(_observers, ()))


def _is_write(method: object) -> bool:
    return bool(_current_observers()) and str(method).upper() not in _SAFE_METHODS


def suspend_counting() -> AbstractContextManager[None]:
    """Do not count the requests of a block, whose caller uses `count_writes` instead."""
    return assigned(_observers, ())


def count_writes(change: int) -> None:
    """Add to the number of write requests of the effects in progress."""
    with _lock:
        observers = _current_observers()
        for observer in observers:
            observer.count += change
        if observers:
            observers[-1].own_count += change


def count_inner_effect(*, has_happened: bool) -> None:
    """Count an effect's outcome as an accepted or refused write of the effects around it.

    It may have made no request, or have been replayed.
    """
    with _lock:
        for observer in _current_observers():
            observer.count += has_happened
            observer.was_refused |= not has_happened


def _uncount(outage: Outage | None) -> None:
    """Take back a write that was refused, or that `outage` has kept from being accepted."""
    count_writes(-1)
    for observer in _current_observers()[-1:]:
        observer.was_refused = outage is None
        observer.outage = outage


@contextmanager
def _sending() -> Iterator[None]:
    """Count a write request, unless the block fails to connect."""
    count_writes(1)
    try:
        yield
    except Exception as error:
        if (outage := outage_of(error)) is not None and outage.is_harmless:
            _uncount(outage)
        raise


def _uncount_if_refused(status: int) -> None:
    if status in _METHOD_PRESERVING_REDIRECTS:
        count_writes(-1)
    elif status == HTTPStatus.TOO_MANY_REQUESTS:
        _uncount(Outage(FaultKind.RATE_LIMITED, is_harmless=True))
    elif is_refusal(status):
        _uncount(None)


def _httpx_request(send: _Method) -> _Method:
    def wrapper(self: Any, request: Any) -> Any:
        if not _is_write(request.method):
            return send(self, request)
        with _sending():
            response = send(self, request)
        _uncount_if_refused(response.status_code)
        return response

    return wrapper


def _httpx_async_request(send: _Method) -> _Method:
    async def wrapper(self: Any, request: Any) -> Any:
        if not _is_write(request.method):
            return await send(self, request)
        with _sending():
            response = await send(self, request)
        _uncount_if_refused(response.status_code)
        return response

    return wrapper


def _putrequest(put: _Method) -> _Method:
    def wrapper(self: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        setattr(self, _IS_WRITE, _is_write(method))
        return put(self, method, *args, **kwargs)

    return wrapper


def _endheaders(send: _Method) -> _Method:
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not getattr(self, _IS_WRITE, False):
            return send(self, *args, **kwargs)
        with _sending():
            return send(self, *args, **kwargs)

    return wrapper


def _getresponse(receive: _Method) -> _Method:
    def wrapper(self: Any) -> Any:
        response = receive(self)
        if getattr(self, _IS_WRITE, False):
            _uncount_if_refused(response.status)
        return response

    return wrapper


def _aiohttp_start(receive: _Method) -> _Method:
    # aiohttp starts to read the response as soon as it is connected and begins to send.
    async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        if not _is_write(self.method):
            return await receive(self, *args, **kwargs)
        count_writes(1)
        result = await receive(self, *args, **kwargs)
        _uncount_if_refused(self.status)
        return result

    return wrapper


_Hooks = tuple[tuple[str, str, Callable[[_Method], _Method]], ...]
_HTTPX: _Hooks = (
    ("HTTPTransport", "handle_request", _httpx_request),
    ("AsyncHTTPTransport", "handle_async_request", _httpx_async_request),
    ("MockTransport", "handle_request", _httpx_request),
    ("MockTransport", "handle_async_request", _httpx_async_request),
)
LIBRARIES: dict[str, _Hooks] = {
    "httpx": _HTTPX,
    "httpx2": _HTTPX,
    "aiohttp": (("ClientResponse", "start", _aiohttp_start),),
    "http.client": (
        ("HTTPConnection", "putrequest", _putrequest),
        ("HTTPConnection", "endheaders", _endheaders),
        ("HTTPConnection", "getresponse", _getresponse),
    ),
}


def hook(module: ModuleType) -> None:
    """Wrap the methods through which one of `LIBRARIES` sends its requests."""
    hooks = LIBRARIES[module.__name__]
    if all(hasattr(getattr(module, name, None), method) for name, method, _ in hooks):
        for name, method, wrap in hooks:
            owner = getattr(module, name)
            original = getattr(owner, method)
            setattr(owner, method, functools.wraps(original)(wrap(original)))
        _hooked.add(module.__name__)
