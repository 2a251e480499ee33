"""Deferred cancellation, so that step code is cancelled at the same point in every execution."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn


class DeferredCancellation:
    """A holder for a task's cancellation, which delays it until a call has an outcome.

    Args:
        may_pass: Returns True if a cancellation must propagate immediately, for example because the
            attempt has ended.
        error: A cancellation that has already been caught.
    """

    def __init__(
        self, may_pass: Callable[[], bool], error: asyncio.CancelledError | None = None
    ) -> None:
        self._may_pass = may_pass
        self._error = error

    @property
    def is_requested(self) -> bool:
        """Whether the task has been cancelled."""
        return self._error is not None

    @contextmanager
    def caught(self) -> Iterator[None]:
        """Suppress and store a cancellation that is raised inside the context."""
        try:
            yield
        except asyncio.CancelledError as error:
            if self._may_pass():
                raise
            self._error = error

    async def wait[T](self, future: asyncio.Future[T]) -> T:
        """Return the result of `future`, even if the task is cancelled meanwhile."""
        while not future.done():
            with self.caught():
                await asyncio.shield(future)
        return future.result()

    async def repeat[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work`, restarting it in a separate task if cancelled."""
        with self.caught():
            return await work()
        task = asyncio.create_task(work())
        try:
            return await self.wait(task)
        finally:
            task.cancel()

    def raise_now(self) -> NoReturn:
        """Raise the stored cancellation."""
        assert self._error is not None
        raise self._error

    def pass_on(self) -> None:
        """Cancel the current task again at its next `await`, if a cancellation was stored.

        If an `asyncio.timeout` block requested the cancellation and the task leaves that block
        first, the cancellation is dropped.
        """
        task = asyncio.current_task()
        if self._error is not None and task is not None:
            task.get_loop().call_soon(_cancel_again, task, task.cancelling(), self._error.args)


def _cancel_again(task: asyncio.Task[Any], requests: int, arguments: tuple[Any, ...]) -> None:
    if not task.done() and task.cancelling() >= requests:
        task.uncancel()
        task.cancel(*arguments[:1])
