"""Calls blocking functions from an event loop. User code and the runtime have separate threads, so
neither can starve the other.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from agentraft_ray._thread_pool import ThreadPool

__all__ = ["default_executor", "in_thread", "is_async", "runtime_threads", "user_threads"]

_MAX_RUNTIME_THREADS = 256
_MAX_EXECUTOR_THREADS = 10_000  # Linux runs out of memory maps at about 30,000 threads in a process

runtime_threads = ThreadPool(
    "agentraft-runtime", _MAX_RUNTIME_THREADS, "The store or Ray may be slow to respond."
)
"""The threads for the runtime's own blocking work, such as store reads, imports and calls to Ray.
"""

user_threads = ThreadPool("agentraft-user")
"""The threads for steps, verifiers and other user code. Callers limit their own concurrency."""


def default_executor() -> ThreadPool:
    """Return a default executor for an event loop that AgentRaft owns. It serves
    `asyncio.to_thread` in user code.
    """
    return ThreadPool(
        "asyncio.to_thread", _MAX_EXECUTOR_THREADS, "Add workers, or use an async client."
    )


async def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a sync or async function of a step or verifier. A sync function runs in
    one of `user_threads`.
    """
    if is_async(function):
        return await function(*arguments)
    result = await user_threads.run(function, *arguments)
    return await result if inspect.isawaitable(result) else result


def is_async(function: Callable[..., Any]) -> bool:
    """Whether calling it gives an awaitable."""
    # `inspect` does not look for an async `__call__` inside a partial.
    while isinstance(function, functools.partial):
        function = function.func
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004
    )
