"""Helpers that call blocking functions from an event loop.

User code and the runtime use separate thread pools, so neither can starve the other.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

from agentraft_ray._util.running_step import inheriting_step
from agentraft_ray._util.thread_pool import ThreadPool

_MAX_RUNTIME_THREADS = 256
_MAX_EXECUTOR_THREADS = 10_000  # Linux runs out of memory maps at about 30,000 threads in a process

runtime_threads = ThreadPool(
    "agentraft-runtime", _MAX_RUNTIME_THREADS, "The store or Ray may be slow to respond."
)
"""The threads for the runtime's blocking work, such as store reads, imports and Ray calls."""

user_threads = ThreadPool("agentraft-user")
"""The threads for steps, verifiers and other user code. Callers limit their own concurrency."""


class _DefaultExecutor(ThreadPool):
    submit = inheriting_step(ThreadPool.submit)


def default_executor() -> ThreadPool:
    """Return the default executor for an event loop that AgentRaft owns.

    The executor serves `asyncio.to_thread` calls in user code.
    """
    return _DefaultExecutor(
        "asyncio.to_thread", _MAX_EXECUTOR_THREADS, "Add workers, or use an async client."
    )


async def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a step's or verifier's function and return its result.

    An async function is awaited, and a sync function runs in one of `user_threads`.
    """
    if is_async(function):
        return await function(*arguments)
    return await maybe_await(await user_threads.run(function, *arguments))


async def maybe_await(result: Any) -> Any:
    """Return the result of a function that may be sync or async."""
    return await result if inspect.isawaitable(result) else result


def is_async(function: Callable[..., Any]) -> bool:
    """Return True if `function` is a coroutine function or has an async `__call__`."""
    # `inspect` does not look for an async `__call__` inside a partial.
    while isinstance(function, functools.partial):
        function = function.func
    # Checking the code flags also recognizes a proxy of an async function.
    if getattr(getattr(function, "__code__", None), "co_flags", 0) & inspect.CO_COROUTINE:
        return True
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004
    )


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    work.close()
    raise RuntimeError("internal error: a blocking call tried to suspend on an event loop")


def is_cancellation_or_exit(error: BaseException) -> bool:
    """Return True if an exception cancels this task or process, rather than being a failure."""
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return isinstance(error, KeyboardInterrupt)
