"""Running step functions: async ones on the loop, sync ones in their own threads. What happened comes back as an event."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Self, TypeVar

import msgspec

from agentraft_ray.checkpoint.codec import encode_output
from agentraft_ray.errors import AgentRaftError, OutputNotEncodable
from agentraft_ray.outages import outage_of
from agentraft_ray.pipeline import StepContext
from agentraft_ray.protocol.messages import StepAsked, StepRaised, StepReturned
from agentraft_ray.runtime.inner_calls import AttemptOver, Recorder, StepCalls
from agentraft_ray.runtime.sanitize import described, plain_text, traceback_of
from agentraft_ray.taxonomy import FREE, Cost, FailureCause
from agentraft_ray.telemetry.logs import running_step
from agentraft_ray.tracebacks import at_work

__all__ = ["RunningStep", "StepThreads", "ends_us"]

T = TypeVar("T")


_IDLE = "agentraft idle"
_IDLE_S_MAX = 5.0
_HANGING_S = 0.5  # an abandoned step may end by itself just then


class _Call:
    """One call of a step function. Its loop alone touches it."""

    __slots__ = ("done", "is_abandoned", "is_over", "step")

    def __init__(self, step: str, loop: asyncio.AbstractEventLoop) -> None:
        self.step = step
        self.done: asyncio.Future[Any] = loop.create_future()
        self.is_over = False
        self.is_abandoned = False

    def end(self, output: Any, error: BaseException | None) -> None:
        self.is_over = True
        if self.done.done():
            return
        if error is None:
            self.done.set_result(output)
        elif isinstance(error, Exception) and not isinstance(error, StopIteration):
            self.done.set_exception(error)
        else:  # what would end the event loop, were it raised there
            self.done.set_exception(RuntimeError(f"the step raised {described(error)}"))


class _Thread:
    """A thread that does one call after the other. It ends when it has had none for a while."""

    def __init__(self) -> None:
        self._work: SimpleQueue[Callable[[], None]] = SimpleQueue()
        threading.Thread(target=self._serve, name=_IDLE, daemon=True).start()

    def give(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def _serve(self) -> None:
        while True:
            try:
                work = self._work.get(timeout=_IDLE_S_MAX)
            except Empty:
                if _idle.retire(self):
                    return
                continue  # work is on its way
            work()
            del work  # or an idle thread would keep what its last step had


class _IdleThreads:
    """The threads of this process that have nothing to do, the one used last at the end."""

    def __init__(self) -> None:
        self._threads: list[_Thread] = []
        self._changing = threading.Lock()

    def take(self) -> _Thread:
        """One of them, or a new one. Raises RuntimeError where the system has no thread to give."""
        with self._changing:
            if self._threads:
                return self._threads.pop()
        return _Thread()

    def give_back(self, thread: _Thread) -> None:
        """It will have nothing to do in a moment."""
        with self._changing:
            self._threads.append(thread)

    def retire(self, thread: _Thread) -> bool:
        """Whether it may end: not if it was just taken."""
        with self._changing:
            if thread not in self._threads:
                return False
            self._threads.remove(thread)
            return True


_idle = _IdleThreads()
os.register_at_fork(after_in_child=_idle.__init__)  # type: ignore[misc]  # a child process has none of its parent's threads


class StepThreads:
    """Runs sync steps for one event loop, at most `threads_max` at a time.

    The threads are daemons: a step that never returns is abandoned at its time-out, and cannot keep the process from ending. Its
    thread cannot be stopped, so it keeps its room; when all room is held like that, sync steps wait until one of them returns.
    """

    def __init__(self, threads_max: int) -> None:
        self._threads_max = threads_max
        self._room = asyncio.Semaphore(threads_max)
        self._ended: deque[tuple[_Call, Any, BaseException | None]] = deque()
        self._is_notified = False  # the event loop will process what has ended
        self._abandoned: list[_Call] = []
        self._reclaiming: set[asyncio.Task[bool]] = set()

    @property
    def overdue(self) -> int:
        """How many threads hang in abandoned steps."""
        return len(self._abandoned)

    async def take_room(self) -> None:
        """Wait for room for one more call. `call` must follow at once; the room is free again when the function has returned."""
        await self._room.acquire()

    def lend_room(self) -> None:
        """A function only waits for now: another one may start."""
        self._room.release()

    def take_room_back(self) -> None:
        """It continues at once; the next free slot is not given away."""
        task = asyncio.get_running_loop().create_task(self._room.acquire())
        self._reclaiming.add(task)
        task.add_done_callback(self._reclaiming.discard)

    async def call(self, fn: Callable[[StepContext], Any], ctx: StepContext) -> Any:
        """`fn(ctx)` in a thread, in a copy of the caller's context. Cancelling it abandons the function, which runs to its end."""
        loop = asyncio.get_running_loop()
        call = _Call(ctx.step_name, loop)
        try:
            thread = _idle.take()
            thread.give(partial(self._run, thread, call, contextvars.copy_context(), fn, ctx, loop))
        except RuntimeError:  # the system has no thread to give
            self._room.release()
            raise
        try:
            return await call.done
        finally:
            if not call.is_over:
                self._abandon(call, loop)

    def beside(self, fn: Callable[[], T]) -> concurrent.futures.Future[T]:
        """`fn()` in a thread beside that of a step, which only waits for it and has the room for both."""
        done: concurrent.futures.Future[T] = concurrent.futures.Future()
        thread, context = _idle.take(), contextvars.copy_context()

        def work() -> None:
            try:
                found = context.run(fn)
            except BaseException as error:  # noqa: BLE001 - the boundary to the user's code; the awaiting caller gets it
                finish = partial(done.set_exception, error)
            else:
                finish = partial(done.set_result, found)
            _idle.give_back(thread)
            with contextlib.suppress(concurrent.futures.InvalidStateError):  # no longer awaited
                finish()

        thread.give(work)
        return done

    def _run(
        self,
        thread: _Thread,
        call: _Call,
        context: contextvars.Context,
        fn: Callable[[StepContext], Any],
        ctx: StepContext,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """In the thread."""
        output, failure = None, None
        here = threading.current_thread()
        here.name = f"agentraft-step {call.step}"
        try:
            output = context.run(fn, ctx)
        except BaseException as error:  # noqa: BLE001 - the boundary to the user's code; the result carries it
            failure = error
        here.name = _IDLE
        _idle.give_back(thread)  # before the end is reported: the next step takes this thread, not a new one
        self._ended.append((call, output, failure))
        if not self._is_notified:
            self._is_notified = True
            with contextlib.suppress(RuntimeError):  # the loop has closed: no one awaits an abandoned step
                loop.call_soon_threadsafe(self._settle)

    def _settle(self) -> None:
        self._is_notified = False  # before the check: whatever ends from here on reports again
        while self._ended:
            call, output, error = self._ended.popleft()
            self._room.release()
            call.end(output, error)
            if call.is_abandoned:
                self._abandoned.remove(call)

    def _abandon(self, call: _Call, loop: asyncio.AbstractEventLoop) -> None:
        call.is_abandoned = True
        self._abandoned.append(call)
        if len(self._abandoned) == self._threads_max:
            loop.call_later(_HANGING_S, self._warn, tuple(self._abandoned))

    def _warn(self, suspects: tuple[_Call, ...]) -> None:
        if any(call.is_over for call in suspects):
            return
        _log.warning(
            "all %d threads for sync steps hang in abandoned steps (%s); no sync step starts before one returns. "
            "Give what they wait for a time-out, or raise Limits(step_threads_max=)",
            self._threads_max,
            ", ".join(sorted({call.step for call in suspects})),
        )


_log = logging.getLogger("agentraft_ray")


class RunningStep:
    """One attempt at a step function, with its clock and its bill. `call` is its id at the host; it is in the event.

    The clock starts when the function does: waiting for a thread does not count. `pure` as in `Step`, `votes` = it is
    one of several samples. `recorder` makes the way to the owner of the run; it and `recorded` are
    for inner calls, see `StepCalls`.
    """

    __slots__ = (
        "_began",
        "_billed",
        "_calls",
        "_coroutine",
        "_ctx",
        "_fn",
        "_host",
        "_pure",
        "_recorded",
        "_recorder",
        "_thread",
        "_votes",
        "call",
        "is_async",
        "timeout_s",
    )

    def __init__(
        self,
        call: Any,
        fn: Callable[[StepContext], Any],
        ctx: StepContext,
        timeout_s: float | None,
        pure: bool = False,
        votes: bool = False,
        recorder: Callable[[], Recorder] | None = None,
        recorded: tuple[tuple[bytes, int], ...] = (),
    ) -> None:
        self.call = call
        self.timeout_s = timeout_s
        self.is_async = _is_async(fn)  # it runs on the event loop
        self._fn = fn
        self._ctx = ctx
        self._pure = pure
        self._began = 0.0
        self._billed = FREE
        self._coroutine: Any = None  # what runs, to report where a step hangs
        self._thread: int | None = None
        self._votes = votes
        self._recorder = recorder
        self._recorded = recorded
        self._calls: StepCalls | None = None
        self._host: Any = None

    def __deepcopy__(self, memo: object) -> Self:
        """What copies a step's context, as `dataclasses.asdict` does, gets the same host."""
        return self

    def __reduce__(self) -> Any:
        """A step may send its context to another process, which cannot record anything."""
        return _Elsewhere, ()

    async def run(
        self, threads: StepThreads, bytes_max: int, wanted: Any, ends: Callable[[RunningStep], None] | None, *, is_timed: bool = False
    ) -> StepReturned | StepRaised:
        """Run to its end. Whatever the function raises is a value here; only cancellation passes through.

        `wanted` = what the function declares that it returns (`checkpoint.output_types`). `ends` is called when the attempt is to be
        stopped, with `ended` as its event: it waits for people, or its time is over. Unless `is_timed`, the host checks the latter, by
        `left_s`.
        """
        fn, ctx, is_async = self._fn, self._ctx, self.is_async
        timer = None
        self._host = threads, bytes_max, asyncio.get_running_loop(), ends
        ctx.host = self
        labelled = running_step.set(ctx)
        try:
            if not is_async:
                await threads.take_room()
            self._began = time.perf_counter()
            if is_timed and self.timeout_s is not None and ends is not None:
                timer = asyncio.get_running_loop().call_later(self.timeout_s, ends, self)
            output = fn(ctx) if is_async else await threads.call(self._in_thread, ctx)
            self._thread = None
            if is_async or inspect.isawaitable(output):
                self._coroutine = output
                output = await output
        except BaseException as error:
            if ends_us(error):
                raise
            return self.raised(error)
        finally:
            ctx.host = _OVER
            if self._calls is not None:
                self._calls.close()
            running_step.reset(labelled)
            if timer is not None:
                timer.cancel()
        return self._returned(output, bytes_max, wanted)

    def _in_thread(self, ctx: StepContext) -> Any:
        self._thread = threading.get_ident()
        return self._fn(ctx)

    @property
    def calls(self) -> StepCalls:
        """What the function calls through its context; made at the first call, since most steps have none."""
        if self._calls is None:
            threads, bytes_max, loop, ends = self._host
            why = "votes" if self._votes else "is pure" if self._pure else ""
            suspend = None if ends is None else partial(ends, self)
            made = StepCalls(
                self._ctx,
                None if self._recorder is None else self._recorder(),
                self._recorded,
                threads,
                bytes_max,
                self.bill,
                loop,
                suspend,
                why,
                waits_in_thread=not self.is_async,
            )
            with _changing:  # the step may call from several threads
                self._calls = self._calls or made
        return self._calls

    @property
    def context(self) -> StepContext:
        """What the function was called with."""
        return self._ctx

    def left_s(self) -> float | None:
        """How much of its time a running step has left; None where it has no bound."""
        return None if self.timeout_s is None else self.timeout_s - (time.perf_counter() - self._began)

    def bill(self) -> Cost:
        """What the attempt has used since this was last asked."""
        used = self._ctx.cost
        seconds = time.perf_counter() - self._began if self._began else 0.0
        if used is FREE and self._billed is FREE:  # it has booked nothing, as most steps
            self._billed = Cost(0, 0.0, seconds)
            return self._billed
        try:
            total = Cost.of(used.tokens, used.usd, used.seconds + seconds, used.known_usd)
        except (TypeError, ValueError, AttributeError):  # the step has replaced `ctx.cost`
            total = Cost(0, None, seconds)
        part = total if self._billed is FREE else total.less(self._billed)
        self._billed = total
        return part

    def raised(self, error: BaseException) -> StepRaised:
        """The event for an attempt that ended in `error`."""
        return self._raised(FailureCause.RAISED, described(error), error=error)

    @property
    def is_asking(self) -> bool:
        """Whether it waits for people, and for nothing else."""
        return self._calls is not None and self._calls.is_asking

    def ended(self) -> StepRaised | StepAsked:
        """The event for an attempt that is stopped, with what it has booked so far: it waits for people, or its time is over."""
        if self.is_asking:
            return StepAsked(self.call, self.bill())
        place = at_work(self._coroutine, self._thread)
        where = f"; it was at {place}" if place else ""
        return self._raised(FailureCause.TIMED_OUT, f"it did not return within {self.timeout_s} s{where}")

    def called_off(self) -> StepRaised:
        """The event for an attempt that is no longer awaited: it only carries the bill."""
        return StepRaised(self.call, FailureCause.RAISED, "it was cancelled", self.bill())

    def _returned(self, output: Any, bytes_max: int, wanted: Any) -> StepReturned | StepRaised:
        try:
            data = encode_output(output, wanted)
        except OutputNotEncodable as error:
            return self._raised(FailureCause.NOT_ENCODABLE, plain_text(f"OutputNotEncodable: {error}"))
        except Exception as error:  # noqa: BLE001 - the boundary to the user's code: their types take part in encoding
            return self._raised(FailureCause.NOT_ENCODABLE, described(error), error=error)
        if len(data) > bytes_max:
            message = f"PayloadTooLarge: the output is {len(data):,} bytes, over {bytes_max:,}; store it elsewhere and return a reference"
            return self._raised(FailureCause.TOO_LARGE, message, final=True)
        return StepReturned(self.call, data, self.bill())

    def _raised(self, cause: FailureCause, message: str, *, final: bool = False, error: BaseException | None = None) -> StepRaised:
        """The event; it is also logged in this process, where the author of the step looks first."""
        ctx, traceback = self._ctx, "" if error is None else traceback_of(error)
        away = None if error is None else outage_of(error)
        about = {"run_id": ctx.run_id, "step": ctx.step_name, "attempt": ctx.attempt}
        if away is None:
            words = "run %s: step %r failed, attempt %d: %s" + ("\n%s" if traceback else "")
            _log.warning(words, ctx.run_id, ctx.step_name, ctx.attempt, message, *[traceback] * bool(traceback), extra=about)
        else:  # where that was raised is of no interest, and it may come again and again
            _log.warning(
                "run %s: step %r found a service unavailable, attempt %d: %s", ctx.run_id, ctx.step_name, ctx.attempt, message, extra=about
            )
        if away is not None and self._pure:
            away = msgspec.structs.replace(away, is_harmless=True)
        given = b"" if self._calls is None else self._calls.given
        return StepRaised(self.call, cause, message, self.bill(), final, traceback, away, given)


class _Elsewhere:
    """What the context of a step has in the place of its host in another process."""

    @property
    def calls(self) -> StepCalls:
        raise AgentRaftError("the context of a step was sent to another process, where it can call nothing: do that in the step itself")


class _Over:
    """What the context of a step has in the place of its host when the step is over."""

    @property
    def calls(self) -> StepCalls:
        raise AttemptOver


_OVER = _Over()
_changing = threading.Lock()


def ends_us(error: BaseException) -> bool:
    """Whether an exception from user code is meant for this task or this process, and is not a failure of that code."""
    if isinstance(error, asyncio.CancelledError):
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0
    return isinstance(error, KeyboardInterrupt)


def _is_async(fn: Callable[..., Any]) -> bool:
    code = getattr(fn, "__code__", None)
    if code is not None and code.co_flags & inspect.CO_COROUTINE:  # most are; it is asked for every attempt
        return True
    while isinstance(fn, partial):
        fn = fn.func
    return inspect.iscoroutinefunction(fn) or inspect.iscoroutinefunction(getattr(fn, "__call__", None))  # noqa: B004
