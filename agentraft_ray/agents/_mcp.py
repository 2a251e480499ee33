"""The failures of MCP requests in an agent's step, which its framework would tell the model."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any

from agentraft_ray._util.outages import is_reply_lost, outage_of
from agentraft_ray._util.running_step import assigned
from agentraft_ray._worker.effects.mcp_requests import (
    before_mcp_call,
    on_mcp_failure,
    unsent_failure,
)
from agentraft_ray._worker.journal.execution import Pause
from agentraft_ray._worker.step_journal import StepJournal


def ending_on_mcp_outage(journal: StepJournal) -> AbstractContextManager[None]:
    """End the attempt if an MCP request outside any recorded call meets an outage.

    This covers handshakes, lists of tools, and the tools of a framework without an adapter.
    """
    root = journal.scope

    def end_attempt(failure: Exception) -> None:
        if journal.scope is root and outage_of(failure) is not None:
            journal.execution.abort_soon(failure)

    return assigned(on_mcp_failure, end_attempt)


async def suspend_for(journal: StepJournal, failure: Exception) -> None:
    """End the attempt with an outage once the step's other calls have ended. Never returns."""
    await journal.host.run(journal.execution.wait_outside(journal.scope, Pause(failure)))


async def run_with_mcp_rules(
    journal: StepJournal,
    work: Callable[[], Awaitable[Any]],
    report: type[Exception],
    *,
    always_calls: bool,
) -> Any:
    """Run a tool. If it fails after an MCP request has failed, raise `report` with that cause.

    The enclosing call waits if the request was refused. After any other outage, a read ends the
    attempt, and an effect has an unknown outcome. A tool that handles the failure and returns a
    result is not affected.

    With `always_calls`, a tool that raises `report` without a request has found its session closed.
    """
    scope = journal.scope
    failures: list[Exception] = []
    has_called = False

    def note_failure(failure: Exception) -> None:
        if journal.scope is scope:  # A recorded call inside the tool has its own outcome.
            failures.append(failure)

    def note_call() -> None:
        nonlocal has_called
        has_called = True
        # A framework's own retry must not send an effect again.
        if scope.is_effect and (lost := next(filter(is_reply_lost, failures), None)):
            raise lost

    try:
        with assigned(on_mcp_failure, note_failure), assigned(before_mcp_call, note_call):
            return await work()
    except Exception as error:
        if always_calls and isinstance(error, report) and not (has_called or failures):
            failures.append(unsent_failure())
        if not failures or isinstance(error, journal.pauses):
            raise
        failure = next(filter(is_reply_lost, failures), failures[-1])
        outage = outage_of(failure)
        if outage is None and not scope.is_effect:
            raise
        # The server's own refusal, such as invalid arguments, keeps the framework's text.
        text = str(error if outage is None else failure)
    if scope.is_effect and is_reply_lost(failure):
        text = f"The action may or may not have happened: {text}"
    elif outage is not None and not outage.is_harmless and not scope.is_in_effect:
        await suspend_for(journal, failure)
    raise report(text) from failure
