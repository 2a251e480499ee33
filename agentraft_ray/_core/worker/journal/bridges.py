"""Adapters that let step code use the journal from any event loop or thread.

The journal runs on the event loop of the process that hosts the step. A *bridge* passes a caller's
work to that loop.
"""

import asyncio
import concurrent.futures
import inspect
import queue
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, Protocol

from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.protocol.rules.run import EFFECT_GRACE_S
from agentraft_ray._core.worker.journal.cancellation import DeferredCancellation
from agentraft_ray._core.worker.lending import lenders, waits_for_run
from agentraft_ray._util.blocking import is_async, maybe_await, run_blocking
from agentraft_ray._util.running_step import has_event_loop
from agentraft_ray.pipeline import StepContext


class AttemptOver(BaseException):
    """Raised in step code that makes a call after its attempt has ended.

    It is not an `Exception`, so agent frameworks do not catch it.
    """


class Threads(Protocol):
    """The thread pool that runs blocking functions. `StepThreads` implements it."""

    async def acquire_slot(self) -> None: ...

    def release_slot(self) -> None: ...

    def reclaim_slot(self) -> None: ...

    async def call(self, fn: Callable[[StepContext], Any], ctx: StepContext) -> Any: ...

    def beside[T](self, fn: Callable[[], T]) -> concurrent.futures.Future[T]: ...


class HostLoop:
    """The event loop and threads of the process that runs a step.

    Args:
        has_thread: Whether the step occupies a thread slot. Its calls then share that slot, because
            the step only waits for them.
        task: The task that runs the step's function.

    Attributes:
        is_closed: Whether the remaining work of the step has been cancelled.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: Threads,
        ctx: StepContext,
        *,
        has_thread: bool,
        task: asyncio.Task[Any] | None = None,
    ) -> None:
        self.loop = loop
        self.task = task
        self.threads = threads
        self.ctx = ctx
        self.has_thread = has_thread
        self.is_closed = False
        self._submitted: set[concurrent.futures.Future[Any]] = set()
        self._detached: set[asyncio.Task[Any]] = set()

    def enter(self, work: Callable[[Bridge], Coroutine[Any, Any, Any]]) -> Any:
        """Call `work` with the bridge that suits the calling thread.

        Return an awaitable if the thread has a running event loop. Otherwise, block and return the
        result.
        """
        if not has_event_loop():
            return run_blocking(work(_ThreadBridge(self)))
        running = asyncio.get_running_loop()
        return work(Bridge(self) if running is self.loop else _OtherLoopBridge(self, running))

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the host's event loop. In a thread without an event loop, this blocks."""
        result: T = await maybe_await(self.enter(lambda bridge: bridge.on_host(work)))
        return result

    def submit[T](self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule `work` on the host's event loop from another thread.

        Raises:
            AttemptOver: The host has stopped serving this step.
        """
        if self.is_closed or self.loop.is_closed():
            work.close()
            raise AttemptOver
        done = asyncio.run_coroutine_threadsafe(work, self.loop)
        self._submitted.add(done)
        done.add_done_callback(self._submitted.discard)
        if self.is_closed:  # `_cancel` may have run since the check above.
            done.cancel()
        return done

    def detach[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` in a task of the current event loop that outlives its caller."""
        task = asyncio.ensure_future(work)
        self._detached.add(task)
        task.add_done_callback(self._forget)
        return task

    @contextmanager
    def slots_lent(self) -> Iterator[None]:
        """Free the caller's slots while it waits for another run, which may need them to finish."""
        # On a worker, `waits_for_run` also frees the thread slot of a sync step.
        has_slot = _slot_holder.get() is self or (self.has_thread and not lenders)
        if has_slot:
            self.threads.release_slot()
        try:
            with waits_for_run():
                yield
        finally:
            if has_slot:
                self.threads.reclaim_slot()

    def close(self, *, has_effects: bool) -> None:
        """Cancel all remaining work, after a grace period if effects are still running."""
        if has_effects:
            self.loop.call_later(EFFECT_GRACE_S, self._cancel)
        else:
            self._cancel()

    def _cancel(self) -> None:
        self.is_closed = True
        for done in list(self._submitted):
            done.cancel()
        for task in list(self._detached):
            if not task.get_loop().is_closed():
                task.get_loop().call_soon_threadsafe(task.cancel)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._detached.discard(task)
        if not task.cancelled():
            # Mark the exception as retrieved, because the caller may have been cancelled.
            task.exception()


_slot_holder: ContextVar[HostLoop | None] = ContextVar("agentraft_slot_holder", default=None)
"""The host of the enclosing call that occupies a thread slot, if any.

Inner calls share that slot, because waiting for another slot could deadlock.
"""


class _ThreadResult(NamedTuple):
    """The result or exception of a function that ran in another thread.

    It is passed as a value, because futures convert or reject some exceptions.
    """

    output: Any
    error: BaseException | None = None

    @classmethod
    def of(cls, fn: Callable[[], Any]) -> _ThreadResult:
        try:
            return cls(fn())
        except BaseException as error:  # noqa: BLE001 - `unwrap` raises it
            return cls(None, error)

    def unwrap(self) -> Any:
        # These exceptions cannot pass through an event loop.
        if isinstance(self.error, SystemExit | KeyboardInterrupt | StopIteration):
            message = f"the function raised {describe_for_log(self.error)}"
            raise RuntimeError(message) from self.error  # noqa: TRY004 - not a type check
        if self.error is not None:
            raise self.error
        return self.output


class Bridge:
    """A caller's access to the host's event loop.

    This class serves callers that already run on that loop. Subclasses serve callers on other loops
    and threads.
    """

    def __init__(self, host: HostLoop) -> None:
        self._host = host

    async def on_host[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the host's event loop and return its result."""
        return await work

    async def in_caller[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `work` in the caller's thread. Only the work of `on_host` may await this."""
        return await work()

    def soon(self, callback: Callable[[], object]) -> None:
        """Call `callback` on the host's event loop, before any later work of this caller."""
        callback()

    async def run_shielded[T](
        self, work: Coroutine[Any, Any, T], may_leave: Callable[[], bool]
    ) -> T:
        """Return the result of `work`, which continues even if the caller is cancelled.

        A cancelled caller keeps waiting for the result unless `may_leave()` returns True. This must
        run on the host's event loop.
        """
        cancellation = DeferredCancellation(may_leave)
        result: T = await cancellation.wait(self._host.detach(work))
        cancellation.pass_on()
        return result

    async def call(self, fn: Callable[[], Any], timeout_s: float | None) -> Any:
        """Call a sync or async user function, or raise TimeoutError after `timeout_s` seconds."""
        async with asyncio.timeout(timeout_s):
            return await maybe_await(fn() if is_async(fn) else await self._in_thread(fn))

    async def _in_thread(self, fn: Callable[[], Any]) -> Any:
        host = self._host
        if (
            host.has_thread
            or _slot_holder.get() is host
            or asyncio.get_running_loop() is not host.loop
        ):
            return (await self._wait(host.threads.beside(partial(_ThreadResult.of, fn)))).unwrap()

        def in_slot(_: StepContext) -> _ThreadResult:
            _slot_holder.set(host)
            return _ThreadResult.of(fn)

        await host.threads.acquire_slot()
        return (await host.threads.call(in_slot, host.ctx)).unwrap()

    async def _wait[T](self, done: concurrent.futures.Future[T]) -> T:
        return await asyncio.wrap_future(done)


class _RemoteBridge(Bridge):
    """The base class of the bridges for callers outside the host's event loop."""

    def soon(self, callback: Callable[[], object]) -> None:
        if not self._host.loop.is_closed():
            self._host.loop.call_soon_threadsafe(callback)


class _OtherLoopBridge(_RemoteBridge):
    def __init__(self, host: HostLoop, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(host)
        self._loop = loop
        self._serving_task: asyncio.Task[Any] | None = None  # The task that serves `in_caller`.

    async def on_host[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Pass the caller's cancellation on to `work`, which decides when it takes effect."""
        cancelled: concurrent.futures.Future[None] = concurrent.futures.Future()

        async def cancellable() -> T:
            task = asyncio.current_task()
            assert task is not None
            asyncio.wrap_future(cancelled).add_done_callback(lambda _: task.cancel())
            return await work

        try:
            done = self._host.submit(cancellable())
        except AttemptOver:
            work.close()
            raise
        waited = asyncio.wrap_future(done)
        cancellation = DeferredCancellation(lambda: self._host.is_closed)
        with cancellation.caught():
            return await asyncio.shield(waited)
        cancelled.set_result(None)
        result = await cancellation.wait(waited)
        cancellation.pass_on()
        return result

    async def in_caller[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        async def serve() -> T:
            self._serving_task = asyncio.current_task()
            return await work()

        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(serve(), self._loop))

    async def _wait[T](self, done: concurrent.futures.Future[T]) -> T:
        """Wait for a thread's result, ignoring cancellation if called from `in_caller`.

        `asyncio.run` cancels all tasks when it ends, but it cannot stop the thread.
        """
        if asyncio.current_task() is not self._serving_task:
            return await super()._wait(done)
        return await DeferredCancellation(lambda: self._host.is_closed).wait(
            asyncio.wrap_future(done)
        )


class _ThreadBridge(_RemoteBridge):
    """The bridge for a thread without an event loop.

    It blocks the thread instead of awaiting, so its coroutines never suspend.
    """

    def __init__(self, host: HostLoop) -> None:
        super().__init__(host)
        self._jobs = queue.SimpleQueue[Callable[[], object]]()

    async def on_host[T](self, work: Coroutine[Any, Any, T]) -> T:
        done = self._host.submit(work)
        done.add_done_callback(lambda _: self._jobs.put(lambda: None))
        while not done.done():
            self._jobs.get()()
        return _result(done, None)

    async def in_caller[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        done: concurrent.futures.Future[_ThreadResult] = concurrent.futures.Future()
        done.set_running_or_notify_cancel()  # A thread cannot be cancelled.
        self._jobs.put(lambda: done.set_result(_ThreadResult.of(lambda: run_blocking(work()))))
        result: T = (await asyncio.wrap_future(done)).unwrap()
        return result

    async def call(self, fn: Callable[[], Any], timeout_s: float | None) -> Any:
        until = None if timeout_s is None else time.monotonic() + timeout_s
        if until is None or is_async(fn):
            output = fn()
        else:
            output = _result(
                self._host.threads.beside(partial(_ThreadResult.of, fn)), until
            ).unwrap()
        if not inspect.isawaitable(output):
            return output
        # A wrapper that is cancelled before it starts would not close a coroutine inside it.
        work = output if inspect.iscoroutine(output) else maybe_await(output)
        return _result(self._host.submit(work), until)


def _result[T](done: concurrent.futures.Future[T], until: float | None) -> T:
    try:
        return done.result(None if until is None else max(0.0, until - time.monotonic()))
    except concurrent.futures.CancelledError:
        raise AttemptOver from None
    except TimeoutError:
        done.cancel()
        raise
