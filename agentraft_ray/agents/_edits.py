"""`edits`, which gives a step function a working copy and returns its new state."""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

from agentraft_ray._core.worker.journal.asking import ask_to_continue
from agentraft_ray._core.worker.journal.files import FileJournal, describe_large_changes
from agentraft_ray._core.worker.step_journal import journal_of
from agentraft_ray._folders.running.access import Access, Words
from agentraft_ray._folders.running.commands import (
    CommandResult,
    checked_setup,
    find_problems,
    prepare,
)
from agentraft_ray._folders.value import Folder, changes_size, contains_edits, with_changes
from agentraft_ray._folders.working_copy import WorkingCopy
from agentraft_ray._util.blocking import is_async, runtime_threads
from agentraft_ray._util.signatures import declare_return_type
from agentraft_ray._values.content import folders_in, render
from agentraft_ray._values.instances import is_data_class
from agentraft_ray.errors import InvalidConfig, InvalidFile, NonRetryableError, OutputRejected
from agentraft_ray.pipeline import Pipeline, Step, StepContext

_MAX_DESCRIPTION_CHARS = 10_000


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

    After a kill, the next copy on that machine deletes the abandoned copy. If the disk is full, the
    run fails with `FileUnavailable` before the step starts, and can be retried.

    `source` selects the folder of exactly this input or step, without later edits. To give files to
    a child run, pass it a `Folder`, and return its result.

    With `edits(langgraph(graph, checks={...}))`, each attempt of a checked node has its own copy,
    at `current_step().workdir`. Paths in the graph's state point into that copy. The graph receives
    the node's edits when the node is committed, and a blame removes the edits from the blamed node
    on.

    If a node has changed files, the update that its check receives has the new `Folder` in
    `output["__folder__"]`. A `CommandVerifier` tests the files as the node has left them. Ignored
    files do not pass between a checked node and its graph, so install packages with `setup=`, which
    runs in every copy.

    Calls of one step that run in parallel take turns, so they must not wait for each other. A model
    call of an agent needs no turn, but a node of a graph does.

    A step that exceeds a limit of its folder, creates a link that leaves the folder or moves a file
    to an ignored path is rejected, with a hint that names the path. So is a step that changes
    nothing, unless it is a `Step(..., may_be_empty=True)`.

    Args:
        fn: A step function or an adapter's agent. If it returns text or a data class, that becomes
            the folder's `description`.
        source: The input or step whose folder is copied. By default, it is the latest one.
        setup: A command that creates ignored files, such as dependencies, in each new copy.
        env: The names of further variables that `setup` inherits.
        read: Further paths that `setup` can read.
        write: Further paths that `setup` can change.
        network: Whether `setup` can use the network.
        sandbox: Whether `setup` runs in the sandbox of `run_command`.
    """
    if isinstance(fn, Step) or not callable(fn):
        raise InvalidConfig(
            f"fn must be a step function, got {type(fn).__name__}. Write "
            "Step(name, edits(function))."
        )
    access = Access.checked(env=env, read=read, write=write, network=network, sandbox=sandbox)
    setup_words = checked_setup(setup, access)
    editor = Editor(setup_words, access)

    def sync_step(ctx: StepContext) -> Folder | Awaitable[Folder]:
        with ExitStack() as stack:
            copy = stack.enter_context(editor.open(ctx, _find_source(ctx, source)))
            if not inspect.isawaitable(result := fn(ctx)):
                return _finish(ctx, copy, result)
            stack.pop_all()
        return _await_and_finish(ctx, copy, lambda: result)

    async def async_step(ctx: StepContext) -> Folder:
        return await editor.run(ctx, lambda: _find_source(ctx, source), lambda: fn(ctx))

    step = async_step if is_async(fn) else sync_step
    # With `__wrapped__`, the output type would be that of `fn`.
    vars(step)["recorded_function"] = fn
    vars(step)["undeclared_tools"] = getattr(fn, "undeclared_tools", frozenset())
    if setup:  # See `CommandRequirements`.
        vars(step)["_find_command_problems"] = functools.partial(find_problems, setup_words, access)
    if nodes := getattr(fn, "checked_nodes", None):
        vars(step)["checked_nodes"] = nodes
        _share_with_nodes(editor, nodes.values())
    declare_return_type(step, Folder)
    step.__module__ = getattr(fn, "__module__", step.__module__)
    return step


@dataclass(frozen=True)
class Editor:
    """The way in which a step, and each of its checked nodes, prepares its working copy."""

    setup: tuple[str, ...]
    access: Access

    def open(self, ctx: StepContext, folder: Folder) -> WorkingCopy:
        """Return a new copy of a folder, which is now `ctx.workdir`. This blocks."""
        execution = journal_of(ctx).execution
        if execution.files is not None:
            raise NonRetryableError("A step must use edits() only once. Remove the inner one.")
        with ExitStack() as on_error:
            with execution.clock_stopped():
                copy = on_error.enter_context(WorkingCopy(folder, lambda: execution.is_closed))
            prepare(copy, self.setup, self.access)
            on_error.pop_all()
        execution.files = FileJournal(execution, copy, partial(ask_to_continue, execution))
        return copy

    async def run(
        self, ctx: StepContext, find: Callable[[], Folder], work: Callable[[], Awaitable[object]]
    ) -> Folder:
        """Run `work` on a copy of the folder that `find` returns, and return the new folder."""
        opening = runtime_threads.submit(copy_context().run, lambda: self.open(ctx, find()))
        try:
            copy = await asyncio.wrap_future(opening)
        except asyncio.CancelledError:  # The thread continues.
            opening.add_done_callback(_close_unused)
            raise
        return await _await_and_finish(ctx, copy, work)


def _share_with_nodes(editor: Editor, nodes: Iterable[Pipeline]) -> None:
    """Let checked nodes prepare their copies like their graph. Each runs in its own child run."""
    for node in nodes:
        if vars(node.block[0].fn).setdefault("editor", editor) != editor:
            raise InvalidConfig(
                "A graph with checks= must have the same setup in each edits(). Call langgraph() "
                "once for each step."
            )


async def _await_and_finish(
    ctx: StepContext, copy: WorkingCopy, work: Callable[[], Awaitable[object]]
) -> Folder:
    try:
        result = await work()
        output = await runtime_threads.run(_finish, ctx, copy, result)
    except BaseException:
        runtime_threads.submit(copy.close)  # A cancelled step must not wait for the disk.
        raise
    await runtime_threads.run(copy.close)
    return output


def _finish(ctx: StepContext, copy: WorkingCopy, result: object) -> Folder:
    try:
        changes = copy.finish()
    except InvalidFile as error:  # The agent can repair this, so it is not final.
        raise OutputRejected(str(error)) from None
    output = with_changes(copy.folder, changes, ctx.step_name, _as_description(result, copy))
    max_bytes = journal_of(ctx).execution.limits.max_payload_bytes
    if (size_bytes := changes_size(output)) > max_bytes:
        raise OutputRejected(describe_large_changes(changes, size_bytes, max_bytes))
    return output


def _as_description(result: object, copy: WorkingCopy) -> str:
    """Return an agent's answer as text, or "" for a result such as the count of `write_text`."""
    if isinstance(result, CommandResult):
        result = result.output
    if not (isinstance(result, str) or is_data_class(type(result))):
        return ""
    # The path of the copy differs in each execution, and is gone when someone reads the text.
    text = render(result, keeps_base64=True).replace(f"{copy.path}/", "")
    text = text.replace(str(copy.path), ".").strip()
    if len(text) > _MAX_DESCRIPTION_CHARS:
        return f"{text[:_MAX_DESCRIPTION_CHARS]} [...]"
    return text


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
    if source and source not in found:
        raise NonRetryableError(
            f"source must name an input or earlier step with a Folder, got {source!r}. Valid "
            f"names: {', '.join(found)}."
        )
    candidates = found[source] if source else [it for each in found.values() for it in each]
    for folder in reversed(candidates):
        if all(contains_edits(folder, other) for other in candidates):
            return folder
    raise NonRetryableError(
        f"step {ctx.step_name!r} needs one Folder that contains all earlier edits, got folders in "
        f"{list(found)}. Name one with edits(fn, source=...)."
    )
