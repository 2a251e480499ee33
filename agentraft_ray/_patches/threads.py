"""The wrappers through which the threads of a step inherit its context.

A subinterpreter cannot load AgentRaft, so the functions of an `InterpreterPoolExecutor` must be
defined in a module that does not import it.
"""

import asyncio
import functools
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from types import MethodType
from typing import Any

from agentraft_ray._util.blocking import default_executor
from agentraft_ray._util.in_evaluation import in_evaluation
from agentraft_ray._util.running_step import (
    ThreadOrigin,
    assigned,
    blocked_submitter,
    has_event_loop,
    inheriting_step,
    run_evaluated,
    running_step,
    starts_shared_threads,
    thread_origin,
)


def hook() -> None:
    """Make the jobs that a step submits to any `ThreadPoolExecutor` inherit its context.

    A step's jobs for a loop's default executor run in a separate pool. Otherwise, effects that wait
    for their turn could occupy all threads while a rule needs a thread. Other threads that a step
    starts get a `thread_origin`.
    """
    original = ThreadPoolExecutor.submit
    submit = inheriting_step(original)
    executor = default_executor()

    @functools.wraps(submit)
    def wrapper(pool: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        if _has_interpreters(pool):
            # A context cannot be sent to another interpreter. No effect can run there either,
            # because msgspec cannot be imported there.
            with assigned(starts_shared_threads, True):
                return original(pool, *args, **kwargs)
        if running_step.get() is not None and has_event_loop() and _is_default(pool):
            return executor.submit(*args, **kwargs)
        return submit(pool, *args, **kwargs)

    ThreadPoolExecutor.submit = wrapper  # type: ignore[method-assign]
    threading.Thread.start = _noting_origin(threading.Thread.start)  # type: ignore[method-assign]


def _has_interpreters(pool: object) -> bool:
    """Return True for an `InterpreterPoolExecutor`, without importing its module."""
    module = sys.modules.get("concurrent.futures.interpreter")
    return isinstance(pool, getattr(module, "InterpreterPoolExecutor", ()))


def _is_default(pool: object) -> bool:
    """Return True if a job is being submitted to the default executor of the running loop."""
    loop = asyncio.get_running_loop()
    if hasattr(loop, "_default_executor"):
        return pool is loop._default_executor
    # uvloop hides its executor.
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_code is asyncio.to_thread.__code__ for frame, _ in frames)


def _noting_origin(start: Callable[[threading.Thread], None]) -> Callable[..., None]:
    @functools.wraps(start)
    def wrapper(thread: threading.Thread) -> None:
        if (submitter := blocked_submitter()) is not None:
            origin: ThreadOrigin | None = ThreadOrigin(submitter, True)
        elif running_step.get() is not None:
            origin = ThreadOrigin(copy_context(), has_event_loop())
        else:
            origin = thread_origin.get()
        if origin is not None and not starts_shared_threads.get():
            run = (
                functools.partial(run_evaluated, thread.run) if in_evaluation.get() else thread.run
            )
            # This must be a method, because Sentry calls its function with the thread.
            vars(thread)["run"] = MethodType(
                functools.partial(_run_with_origin, run, origin), thread
            )
        start(thread)

    return wrapper


def _run_with_origin(
    run: Callable[[], None], origin: ThreadOrigin, thread: threading.Thread
) -> None:
    del vars(thread)["run"]  # The reference cycle would keep the step's context alive.
    with assigned(thread_origin, origin):
        run()
