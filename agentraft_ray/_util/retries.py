"""Retries of an asynchronous call, based on tenacity."""

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Sequence


async def retry[T](
    call: Callable[[], Awaitable[T]],
    *,
    retry_on: type[Exception] | tuple[type[Exception], ...],
    delays_s: Sequence[float],
    max_attempts: int = sys.maxsize,
    timeout_s: float = math.inf,
    on_retry: Callable[[BaseException], object] = lambda _: None,
) -> T:
    """Return the result of the first successful call, or raise the last error at a limit.

    Args:
        call: The function to call.
        retry_on: The errors to retry. Other errors propagate immediately.
        delays_s: The delays between attempts. The last delay repeats.
        max_attempts: The maximum number of calls.
        timeout_s: The time from the start of the first call after which an error is final. A call
            in progress is not interrupted.
        on_retry: Called with the error before each delay.
    """
    import tenacity  # noqa: PLC0415 - would slow down the start of every process

    def report(state: tenacity.RetryCallState) -> None:
        if state.outcome is not None and (error := state.outcome.exception()) is not None:
            on_retry(error)

    # tenacity awaits only coroutine functions, and not a lambda that returns a coroutine.
    async def attempt() -> T:
        return await call()

    return await tenacity.AsyncRetrying(
        sleep=asyncio.sleep,
        retry=tenacity.retry_if_exception_type(retry_on),
        wait=tenacity.wait_chain(*map(tenacity.wait_fixed, delays_s)),
        stop=tenacity.stop_after_attempt(max_attempts) | tenacity.stop_after_delay(timeout_s),
        before_sleep=report,
        reraise=True,
    )(attempt)
