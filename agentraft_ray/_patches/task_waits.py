"""The wrappers through which a step learns that it has stopped waiting for some of its tasks."""

import asyncio.tasks
import functools
from collections.abc import Collection
from typing import Any

from agentraft_ray._util.running_step import running_step
from agentraft_ray.pipeline import StepContext


def hook() -> None:
    """Report the tasks that `asyncio.wait` or the timeout of `as_completed` leaves pending.

    The private functions are wrapped, because programs may have imported the public ones by name.
    """
    module: Any = asyncio.tasks
    wait = module._wait
    handle_timeout = module._AsCompletedIterator._handle_timeout

    @functools.wraps(wait)
    async def reporting_wait(tasks: Any, timeout_s: Any, return_when: str, loop: Any) -> Any:
        try:
            return await wait(tasks, timeout_s, return_when, loop)
        finally:
            _report(tasks, wants_first=return_when == asyncio.FIRST_COMPLETED)

    @functools.wraps(handle_timeout)
    def reporting_timeout(iterator: Any) -> None:
        _report(iterator._todo, wants_first=False)
        handle_timeout(iterator)

    module._wait = reporting_wait
    module._AsCompletedIterator._handle_timeout = reporting_timeout


def _report(tasks: Collection[asyncio.Future[Any]], *, wants_first: bool) -> None:
    ctx = running_step.get()
    if isinstance(ctx, StepContext) and ctx.host and not all(task.done() for task in tasks):
        ctx.host.note_partial_wait(tasks, wants_first=wants_first)
