"""`edits`, which gives a step function a working copy and returns its new state."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

from agentraft_ray._folders.access import Access, Words
from agentraft_ray._folders.commands import checked_setup, find_problems, prepare
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util.blocking import is_async, runtime_threads
from agentraft_ray._values.folders.value import Folder, changes_size, contains_edits, with_changes
from agentraft_ray._worker.journal.files import FileJournal, describe_large_changes
from agentraft_ray._worker.step_journal import journal_of
from agentraft_ray.errors import InvalidFile, NonRetryableError, OutputRejected
from agentraft_ray.pipeline import StepContext


def edits(
    fn: Callable[..., Any],
    *,
    source: str = "",
    setup: Words = (),
    env: Sequence[str] = (),
    read: Words = (),
    write: Words = (),
    network: bool = False,
    sandbox: bool = True,
) -> Callable[[StepContext], Any]:
    """Return a step function that runs `fn` on a working copy, and returns the new `Folder`.

    The copy is at `ctx.workdir`. It is not a sandbox: `fn` has all rights of its process.

    Args:
        fn: A step function or an adapter's agent. Its result is discarded.
        source: The input or step whose folder is copied. By default, it is the latest one.
        setup: A command that creates ignored files, such as dependencies, in each new copy.
        env: The names of further variables that `setup` inherits.
        read: Further paths that `setup` can read.
        write: Further paths that `setup` can change.
        network: Whether `setup` can use the network.
        sandbox: Whether `setup` runs in the sandbox of `run_command`.
    """
    access = Access.checked(env=env, read=read, write=write, network=network, sandbox=sandbox)
    setup_words = checked_setup(setup, access)

    def begin(ctx: StepContext, start: Folder) -> WorkingCopy:
        execution = journal_of(ctx).execution
        with execution.clock_stopped():
            copy = WorkingCopy(start, lambda: execution.is_closed)
        try:
            prepare(copy, setup_words, access)
        except BaseException:
            copy.close()
            raise
        execution.files = FileJournal(execution, copy)
        return copy

    def finish(ctx: StepContext, start: Folder, copy: WorkingCopy) -> Folder:
        try:
            changes = copy.finish()
        except InvalidFile as error:  # The agent can repair this, so it is not final.
            raise OutputRejected(str(error)) from None
        output = with_changes(start, changes, ctx.step_name)
        max_bytes = journal_of(ctx).execution.limits.max_payload_bytes
        if (size_bytes := changes_size(output)) > max_bytes:
            raise OutputRejected(describe_large_changes(changes, size_bytes, max_bytes))
        return output

    def sync_step(ctx: StepContext) -> Folder:
        copy = begin(ctx, start := _find_source(ctx, source))
        try:
            if inspect.isawaitable(fn(ctx)):
                raise NonRetryableError(
                    "edits() needs an `async def` function, got a wrapper of one."
                )
            return finish(ctx, start, copy)
        finally:
            copy.close()

    async def async_step(ctx: StepContext) -> Folder:
        start = await runtime_threads.run(_find_source, ctx, source)
        opening = asyncio.ensure_future(runtime_threads.run(begin, ctx, start))

        def close(_: object) -> None:
            if not opening.cancelled() and opening.exception() is None:
                runtime_threads.submit(opening.result().close)

        try:
            copy = await asyncio.shield(opening)
            await fn(ctx)
            output: Folder = await runtime_threads.run(finish, ctx, start, copy)
            await runtime_threads.run(copy.close)
            return output
        finally:
            opening.add_done_callback(close)

    step = async_step if is_async(fn) else sync_step
    # With `__wrapped__`, the output type would be that of `fn`.
    vars(step)["recorded_function"] = fn
    vars(step)["undeclared_tools"] = getattr(fn, "undeclared_tools", frozenset())
    if setup:  # See `CommandRequirements`.
        vars(step)["_find_command_problems"] = functools.partial(find_problems, setup_words, access)
    step.__annotations__["return"] = Folder
    step.__module__ = getattr(fn, "__module__", step.__module__)
    return step


def _find_source(ctx: StepContext, source: str) -> Folder:
    values = {**ctx.task.inputs, **ctx.outputs}
    folders = {name: it for name, it in values.items() if isinstance(it, Folder)}
    for name, it in folders.items():
        is_latest = all(contains_edits(it, other) for other in folders.values())
        if name == source or (is_latest and not source):
            return it
    raise NonRetryableError(
        f"step {ctx.step_name!r} needs one Folder that contains all earlier edits, got "
        f"{list(folders)}. Name it with edits(fn, source=...)."
    )
