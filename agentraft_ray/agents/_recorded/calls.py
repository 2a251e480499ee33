"""Journaled calls on behalf of a framework, which must not catch the errors that end a step."""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import Any, NoReturn

from agentraft_ray._core.worker.journal.bridges import Bridge
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.call_specs import MAX_NAME_CHARS
from agentraft_ray._core.worker.journal.failures import explicit_causes
from agentraft_ray._core.worker.journal.hosts import Pause
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._util.blocking import maybe_await, run_blocking
from agentraft_ray._util.running_step import blocked_submitter, has_event_loop
from agentraft_ray.errors import CallFailed, NonRetryableError, PayloadTooLarge


async def invoke(journal: StepJournal, scope: Scope, spec: CallSpec) -> Any:
    """Run or replay a call, and raise its own exception instead of CallFailed.

    The call's function is async. Without an event loop, it must block instead of suspending.
    """
    if blocked_submitter() is not None:  # The journal needs the event loop.
        reject(
            journal,
            f"The call of {spec.name!r} must not block the event loop. In async code, await the "
            "agent's async method, or use asyncio.to_thread().",
        )
    try:
        return await maybe_await(journal.invoke(scope, replace(spec, fn=for_this_thread(spec.fn))))
    except (CallFailed, NonRetryableError) as failure:
        error = failure.__cause__ or failure if isinstance(failure, CallFailed) else failure
    if isinstance(error, PayloadTooLarge):  # A repeat would only pay for the call again.
        error = NonRetryableError(f"PayloadTooLarge: {error}")
    if any(isinstance(cause, NonRetryableError) for cause in explicit_causes(error)):
        await fail(journal, error)
    # Raise outside the `except` block, so that the error's own cause and context stay intact.
    raise error


def for_this_thread(function: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
    """Return an async function, or a sync form of it if this thread has no event loop."""
    return function if has_event_loop() else lambda **named: run_blocking(function(**named))


async def fail(journal: StepJournal, error: BaseException) -> NoReturn:
    """End the attempt with `error`, without raising it in the caller."""
    await journal.host.run(journal.execution.abort_with(error))


async def suspend_for(journal: StepJournal, failure: Exception) -> None:
    """End the attempt with an outage once the step's other calls have ended. Never returns."""
    await journal.host.run(journal.execution.wait_outside(journal.scope, Pause(failure)))


async def restart(journal: StepJournal, error: BaseException) -> NoReturn:
    """Run the step again, so that it receives a stream's recorded `error` without its events.

    This uses no retry, so only the SDK's own retries limit it. Those never run out if the request
    changes in each execution. The attempt therefore fails if it has skipped a recorded error.
    """
    execution = journal.execution
    entries = journal.replay.entries
    skipped = [entry.position for entry in entries if execution.has_result(entry.path)]
    records = await journal.records_at(skipped)
    if any(record.error is not None and record.is_generated for record in records):
        await fail(journal, error)
    scope = journal.scope.child(b"restart")

    async def suspend(bridge: Bridge) -> None:
        with execution.track_open_call(bridge, scope):
            await bridge.on_host(execution.wait_outside(scope, Pause()))

    await maybe_await(journal.host.enter(suspend))
    raise AssertionError("internal error: the step continued after its suspension")


def reject(journal: StepJournal, message: str) -> NoReturn:
    """Raise NonRetryableError and end the attempt. Unlike `fail`, this never waits."""
    journal.execution.reject(NonRetryableError(message))


def label(text: str) -> str:
    """Return `text` as a call name: valid UTF-8, truncated to `MAX_NAME_CHARS` characters."""
    name = text.encode("utf-8", "replace").decode()
    return name if len(name) <= MAX_NAME_CHARS else name[: MAX_NAME_CHARS - 3] + "..."
