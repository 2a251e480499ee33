"""Counts the HTTP requests inside a rate-limited call, including the retries that SDKs hide.

The clients of OpenAI, Anthropic and AWS retry a 429 by default, and frameworks create them where
no adapter can configure them. So the first limited call wraps the public methods below on their
classes. Outside a limited call, each wrapper only calls the original method.

httpx and httpx2: `HTTPTransport.handle_request` and `AsyncHTTPTransport.handle_async_request`.
urllib3, which boto3 and requests use: `HTTPConnectionPool.urlopen`.
"""

from __future__ import annotations

import functools
import importlib
import threading
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Protocol

__all__ = ["RequestCounter", "install_hooks", "request_counter"]

_installing = threading.Lock()
_installed = threading.Event()


class RequestCounter(Protocol):
    """The rate-limited call to which the current code's HTTP requests are charged."""

    def http_request(self, *, is_async: bool) -> AbstractContextManager[Awaitable[None] | None]:
        """Return a context manager around one request. Await its value, if any, before sending."""


request_counter: ContextVar[RequestCounter | None] = ContextVar(
    "agentraft_request_counter", default=None
)


def install_hooks() -> None:
    """Wrap the request methods of the installed HTTP libraries, once per process."""
    if _installed.is_set():
        return
    with _installing:
        if _installed.is_set():
            return
        for package in ("httpx", "httpx2"):
            _patch(package, "HTTPTransport", "handle_request", _counted)
            _patch(package, "AsyncHTTPTransport", "handle_async_request", _counted_async)
        _patch("urllib3", "HTTPConnectionPool", "urlopen", _counted)
        _installed.set()


def _patch(package: str, class_name: str, method: str, wrap: Callable[[Any], Any]) -> None:
    try:
        owner = getattr(importlib.import_module(package), class_name)
    except ImportError:
        return
    original = getattr(owner, method)
    setattr(owner, method, functools.wraps(original)(wrap(original)))


def _counted(send: Callable[..., Any]) -> Callable[..., Any]:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        counter = request_counter.get()
        if counter is None:
            return send(*args, **kwargs)
        with counter.http_request(is_async=False):
            return send(*args, **kwargs)

    return wrapper


def _counted_async(send: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        counter = request_counter.get()
        if counter is None:
            return await send(*args, **kwargs)
        with counter.http_request(is_async=True) as permit:
            if permit is not None:
                await permit
            return await send(*args, **kwargs)

    return wrapper
