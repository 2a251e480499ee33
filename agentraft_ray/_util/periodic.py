"""The loop of a periodic background task."""

import asyncio
import contextlib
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
    max_share: float = 1.0,
    wake: asyncio.Event | None = None,
) -> None:
    """Call a function periodically until cancelled.

    Args:
        work: The function to call.
        every_s: The delay between the end of one call and the start of the next.
        name: A verb phrase for warnings, such as "scale the worker groups".
        retry_on: The errors to log as warnings. Other errors end the loop.
        wait_first: Whether to wait before the first call too.
        max_share: The share of the time that successful calls may take, from 0 to 1. A slow call
            lengthens the next delay.
        wake: An event that ends a delay early, and is then cleared.
    """
    if wait_first:
        await asyncio.sleep(every_s)
    loop = asyncio.get_running_loop()
    while True:
        started = loop.time()
        delay_s = every_s
        try:
            await work()
            delay_s = max(every_s, (loop.time() - started) * (1 / max_share - 1))
        except retry_on as error:
            _log.warning("Could not %s; retrying in %g s: %s", name, every_s, error)
        await (asyncio.sleep(delay_s) if wake is None else _wait(wake, delay_s))


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    event.clear()
