"""The loop of a periodic background task."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

_log = logging.getLogger("agentraft_ray")


async def repeat(
    work: Callable[[], Awaitable[object]],
    *,
    every_s: float,
    name: str,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
    wait_first: bool = False,
) -> None:
    """Call a function periodically until cancelled.

    Args:
        work: The function to call.
        every_s: The delay between the end of one call and the start of the next.
        name: A verb phrase for warnings, such as "scale the worker groups".
        retry_on: The errors to log as warnings. Other errors end the loop.
        wait_first: Whether to wait before the first call too.
    """
    if wait_first:
        await asyncio.sleep(every_s)
    while True:
        try:
            await work()
        except retry_on as error:
            _log.warning("Could not %s; retrying in %g s: %s", name, every_s, error)
        await asyncio.sleep(every_s)
