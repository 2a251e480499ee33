"""The step that the calling code belongs to, and its propagation to threads."""

import asyncio
import dis
import functools
import inspect
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import Context, ContextVar, copy_context
from types import CodeType
from typing import Any, NamedTuple, Protocol

from agentraft_ray._util.in_evaluation import in_evaluation


class _StepInfo(Protocol):
    @property
    def run_id(self) -> str: ...
    @property
    def step_name(self) -> str: ...
    @property
    def attempt(self) -> int: ...


running_step: ContextVar[_StepInfo | None] = ContextVar("agentraft_running_step", default=None)
"""The context of the step that is running in the current task or thread."""

starts_shared_threads: ContextVar[bool] = ContextVar("agentraft_shared_threads", default=False)
"""Whether new threads belong to a pool whose jobs have their own contexts."""


class ThreadJob:
    """A job that a step has submitted to a thread pool.

    A running job cannot be cancelled, so its future does not show that its result is unwanted.
    """

    def __init__(self) -> None:
        self._is_cancelled = self._has_timed_out = self._is_awaited = False
        self._outer = current_thread_job()
        task = asyncio.current_task() if has_event_loop() else None
        self._task = task and weakref.ref(task)  # The task's context may refer to this job.

    def list_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that have submitted the job or the jobs around it."""
        tasks = self._outer.list_tasks() if self._outer else []
        task = self._task() if self._task else None
        return [*tasks, task] if task else tasks

    def cancelled(self) -> bool:
        """Return True if the job, or the job that has submitted it, was cancelled."""
        return self._is_cancelled or (self._outer is not None and self._outer.cancelled())

    @property
    def has_failed(self) -> bool:
        """Whether the latest wait for this job or an enclosing job has timed out."""
        return self._has_timed_out or (self._outer is not None and self._outer.has_failed)

    def run(self, work: Callable[[], Any]) -> Any:
        """Call the job's function in the pool's thread."""
        # `asyncio.to_thread` enters its own context, which would hide a context variable.
        _thread.job = self
        try:
            return work()
        finally:
            _thread.job = None

    def watch(self, future: Future[Any], *, is_awaited: bool) -> None:
        """Observe the cancellation of the job's future, and the waits for its result."""
        self._is_awaited = is_awaited
        vars(future)["job"] = self
        future.__class__ = _WatchedFuture


class _WatchedFuture(Future[Any]):
    job: ThreadJob

    def cancel(self) -> bool:
        # `Executor.map` also cancels the futures that it has read.
        self.job._is_cancelled |= self.job._is_awaited or not self.done()
        return super().cancel()

    def result(self, timeout: float | None = None) -> Any:
        self.job._has_timed_out = False
        try:
            return super().result(timeout)
        except TimeoutError as error:
            self.job._has_timed_out = not self.done() or self.exception() is not error
            raise
        finally:
            del self  # The job's exception would keep its future in a reference cycle.


def current_thread_job() -> ThreadJob | None:
    """Return the job within which the calling code runs, or None."""
    return getattr(_thread, "job", None)


_thread = threading.local()


class assigned[T]:  # noqa: N801 - used like a function, on every model call
    """A context manager that sets a context variable for the duration of a block."""

    __slots__ = ("_token", "_value", "_variable")

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *_: object) -> None:
        try:
            self._variable.reset(self._token)
        except ValueError:  # An abandoned coroutine is closed in another context.
            return


def has_event_loop() -> bool:
    """Return True if this thread runs an event loop, where sync code must not block."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def blocked_submitter() -> Context | None:
    """Return the context of async code that may block its loop until this thread's job ends."""
    context: Context | None = getattr(_thread, "submitter", None)
    return None if context is None else context.copy()


class ThreadOrigin(NamedTuple):
    """The step code that started a thread, directly or through other threads.

    The thread does not run in `context`, because it may outlive the step and serve other runs.
    """

    context: Context
    may_block_loop: bool


# A pool such as anyio's runs each job in the context of its caller, which hides this variable.
thread_origin: ContextVar[ThreadOrigin | None] = ContextVar("agentraft_thread_origin", default=None)
"""The origin of this thread, or None unless step code started it."""


def run_evaluated[T](job: Callable[[], T]) -> T:
    """Run work for an evaluated step. The work may outlive the evaluation."""
    with assigned(in_evaluation, True):
        return job()


def inheriting_step(submit: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
    """Wrap the `submit` method of an executor class. Outside a step, the wrapper has no effect."""

    @functools.wraps(submit)
    def wrapper(pool: object, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if running_step.get() is None:
            return submit(pool, fn, *args, **kwargs)
        # Async code may call `Future.result`. A recorded call in the job would then deadlock,
        # because the journal needs the event loop.
        job = functools.partial(fn, *args, **kwargs)
        if blocked_submitter() is not None or (has_event_loop() and not _is_awaited()):
            job = functools.partial(_run_outside_step, copy_context(), job)
        else:
            job = functools.partial(copy_context().run, job)
        thread_job = ThreadJob()
        with assigned(starts_shared_threads, True):
            future = submit(pool, functools.partial(thread_job.run, job))
        thread_job.watch(future, is_awaited=has_event_loop())
        return future

    return wrapper


def _is_awaited() -> bool:
    """Return True if the running coroutine is submitting a job with `loop.run_in_executor`.

    Other frames may lie in between, because libraries such as OpenTelemetry also wrap `submit`.
    """
    # The method of uvloop is compiled, so only its caller has a frame.
    is_compiled = not isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop)
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        code = frame.f_code
        if code.co_name == "run_in_executor":
            return True
        if code is Executor.map.__code__:
            return False
        if is_compiled and "run_in_executor" in code.co_names:
            method = _find_called_method(code, frame.f_lasti)
            if method is None:  # The method was assigned to a variable.
                return "submit" not in code.co_names
            return method == "run_in_executor"
        if code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
            break
    return False


@functools.lru_cache(maxsize=256)
def _find_called_method(code: CodeType, offset: int) -> str | None:
    """Return the name of the method that the instruction at `offset` calls, or None if unknown.

    A call and the lookup of its method start at the same position in the source.
    """
    methods: dict[tuple[int | None, int], str] = {}
    start = None
    for instruction in dis.get_instructions(code):
        if instruction.offset > offset:
            break
        positions = instruction.positions
        if positions is None or positions.col_offset is None:
            start = None
            continue
        start = (positions.lineno, positions.col_offset)
        if instruction.opname in ("LOAD_METHOD", "LOAD_ATTR"):
            methods[start] = instruction.argval
    return None if start is None else methods.get(start)


def _run_outside_step(submitter: Context, job: Callable[[], Any]) -> Any:
    _thread.submitter = submitter
    try:
        return run_evaluated(job) if submitter.get(in_evaluation) else job()
    finally:
        _thread.submitter = None
