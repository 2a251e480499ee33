"""`edits`, which gives a step function a working copy and returns its new state."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from contextvars import copy_context
from typing import Any

from agentraft_ray._folders.commands import checked_command, prepare
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util.blocking import is_async, runtime_threads
from agentraft_ray._values.content import folders_in
from agentraft_ray._values.folders.value import Folder, changes_size, contains_edits, with_changes
from agentraft_ray._worker.journal.files import FileJournal, describe_large_changes
from agentraft_ray._worker.step_journal import journal_of
from agentraft_ray.errors import InvalidConfig, InvalidFile, NonRetryableError, OutputRejected
from agentraft_ray.pipeline import Step, StepContext


def edits(
    fn: Callable[..., Any], *, source: str = "", setup: Sequence[str] = (), env: Sequence[str] = ()
) -> Callable[[StepContext], Any]:
    """Return a step function that runs `fn` on a working copy, and returns the new `Folder`.

    The copy is at `ctx.workdir`. It is not a sandbox: `fn` has all rights of its process.

    Args:
        fn: A step function or an adapter's agent. Its result is discarded.
        source: The input or step whose folder is copied. By default, it is the latest one.
        setup: A command that creates ignored files, such as dependencies, in each new copy.
        env: The names of further variables that `setup` inherits.
    """
    if isinstance(fn, Step) or not callable(fn):
        raise InvalidConfig(
            f"fn must be a step function, got {type(fn).__name__}. Write "
            "Step(name, edits(function))."
        )
    setup, env = checked_command(setup) if setup else (), tuple(env)

    def begin(ctx: StepContext, start: Folder) -> WorkingCopy:
        execution = journal_of(ctx).execution
        with execution.clock_stopped():
            copy = WorkingCopy(start, lambda: execution.is_closed)
        try:
            prepare(copy, setup, env, copy.is_over)
        except BaseException:
            copy.close()
            raise
        execution.files = FileJournal(execution, copy)
        return copy

    def finish(ctx: StepContext, copy: WorkingCopy) -> Folder:
        try:
            changes = copy.finish()
        except InvalidFile as error:  # The agent can repair this, so it is not final.
            raise OutputRejected(str(error)) from None
        output = with_changes(copy.folder, changes, ctx.step_name)
        max_bytes = journal_of(ctx).execution.limits.max_payload_bytes
        if (size_bytes := changes_size(output)) > max_bytes:
            raise OutputRejected(describe_large_changes(changes, size_bytes, max_bytes))
        return output

    def sync_step(ctx: StepContext) -> Folder | Awaitable[Folder]:
        with ExitStack() as stack:
            copy = stack.enter_context(begin(ctx, _find_source(ctx, source)))
            if not inspect.isawaitable(pending := fn(ctx)):
                return finish(ctx, copy)
            stack.pop_all()
        return await_and_finish(ctx, copy, lambda: pending)

    async def async_step(ctx: StepContext) -> Folder:
        opening = runtime_threads.submit(
            copy_context().run, lambda: begin(ctx, _find_source(ctx, source))
        )
        try:
            copy = await asyncio.wrap_future(opening)
        except asyncio.CancelledError:  # The thread continues.
            opening.add_done_callback(_close_unused)
            raise
        return await await_and_finish(ctx, copy, lambda: fn(ctx))

    async def await_and_finish(
        ctx: StepContext, copy: WorkingCopy, start: Callable[[], Awaitable[object]]
    ) -> Folder:
        try:
            await start()
            output: Folder = await runtime_threads.run(finish, ctx, copy)
        except BaseException:
            runtime_threads.submit(copy.close)  # A cancelled step must not wait for the disk.
            raise
        await runtime_threads.run(copy.close)
        return output

    step = async_step if is_async(fn) else sync_step
    # With `__wrapped__`, the output type would be that of `fn`.
    vars(step)["recorded_function"] = fn
    vars(step)["undeclared_tools"] = getattr(fn, "undeclared_tools", frozenset())
    step.__annotations__["return"] = Folder
    step.__module__ = getattr(fn, "__module__", step.__module__)
    return step


def _close_unused(opening: Future[WorkingCopy]) -> None:
    if not opening.cancelled() and opening.exception() is None:
        runtime_threads.submit(opening.result().close)


def _find_source(ctx: StepContext, source: str) -> Folder:
    """Return the folder that a step starts from. This may block."""
    values = {**ctx.task.inputs, **ctx.outputs}
    found = {name: it for name, value in values.items() if (it := folders_in(value))}
    if not found:
        raise NonRetryableError(
            f"step {ctx.step_name!r} needs a Folder among its inputs or earlier outputs, got none. "
            'Write Task(goal, {"repo": Folder("path/to/it")}).'
        )
    candidates = found.get(source, []) if source else [it for each in found.values() for it in each]
    for folder in reversed(candidates):
        if all(contains_edits(folder, other) for other in candidates):
            return folder
    raise NonRetryableError(
        f"step {ctx.step_name!r} needs one Folder that contains all earlier edits, got folders in "
        f"{list(found)}. Name one with edits(fn, source=...)."
    )
