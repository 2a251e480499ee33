"""Tests of the event loop in a background thread."""

import asyncio
import contextlib
import inspect
import threading

from agentraft_ray._util.event_loop import EventLoopThread, run_sync_loop


async def test_cancellation_does_not_wait_for_work_that_never_starts() -> None:
    thread, may_run = EventLoopThread("test"), threading.Event()
    thread.call(may_run.wait)
    work = asyncio.sleep(600)
    waiting = asyncio.create_task(thread.wait(work, wait_s=600))
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.sleep(0)
    may_run.set()
    try:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait_for(asyncio.shield(waiting), 10)
    finally:
        thread.stop()
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED


def test_subprocess_of_a_synchronous_call_has_ordinary_pipes() -> None:
    async def echo() -> bytes:
        process = await asyncio.create_subprocess_shell(
            "echo hi > /dev/stdout", stdout=asyncio.subprocess.PIPE, process_group=0
        )
        return (await process.communicate())[0]

    assert run_sync_loop().run(echo()) == b"hi\n"
