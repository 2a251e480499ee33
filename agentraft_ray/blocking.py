"""Functions that may block, or may be async: how an event loop calls them."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

__all__ = ["in_thread", "is_async"]


async def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """The result of a function that may block, run in its own thread, which ends with it; async ones are simply awaited.

    Cancelling stops the waiting, not the thread. The thread is a daemon: a call that hangs does not keep the program alive.
    """
    if is_async(function):
        return await function(*arguments)
    outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
    context = contextvars.copy_context()

    def work() -> None:
        if not outcome.set_running_or_notify_cancel():
            return
        try:
            result = context.run(function, *arguments)
        except BaseException as problem:  # noqa: BLE001 - carried to the waiting coroutine
            outcome.set_exception(problem)
        else:
            outcome.set_result(result)

    threading.Thread(target=work, name="agentraft-verifier", daemon=True).start()
    result = await asyncio.wrap_future(outcome)
    return await result if inspect.isawaitable(result) else result


def is_async(function: Callable[..., Any]) -> bool:
    """Whether calling it gives an awaitable."""
    while isinstance(function, functools.partial):  # `inspect` does not look for an async `__call__` inside a partial
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004
