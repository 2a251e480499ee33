"""The failures of MCP requests in an agent's step, which its framework would tell the model."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any

from agentraft_ray._util.outages import is_reply_lost, outage_of
from agentraft_ray._util.running_step import assigned, running_step
from agentraft_ray._worker.effects.mcp_requests import (
    McpRequest,
    before_mcp_call,
    broken_failure,
    on_mcp_failure,
    unsent_failure,
)
from agentraft_ray._worker.journal.execution import Pause
from agentraft_ray._worker.step_journal import StepJournal


def ending_on_mcp_outage(journal: StepJournal) -> AbstractContextManager[None]:
    """End the attempt if an MCP request meets an outage that a model might be told.

    This covers handshakes, lists of tools, and the tools of agents that no adapter reaches. A
    recorded call without a model handles its own errors.
    """
    root = journal.scope

    def end_attempt(failure: Exception) -> None:
        scope = journal.scope
        is_agent = scope is root or (scope.is_generated and not scope.is_in_effect)
        is_own = running_step.get() is journal.host.ctx  # A child run inherits this callback.
        if is_own and is_agent and outage_of(failure) is not None:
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

    With `always_calls`, a `report` without an error from the server means that the session ended.
    """
    scope = journal.scope
    requests = _ToolRequests(journal)
    try:
        with (
            assigned(on_mcp_failure, requests.note_failure),
            assigned(before_mcp_call, requests.note_call),
        ):
            return await work()
    except Exception as error:
        failure = requests.find_cause(expects_call=always_calls and isinstance(error, report))
        if failure is None or isinstance(error, journal.pauses):
            raise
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


class _ToolRequests:
    """The MCP requests of one execution of the tool in the current scope."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal
        self._scope = journal.scope
        self._notify_step = on_mcp_failure.get()
        self._failures: list[Exception] = []
        self._last_call: McpRequest | None = None

    def note_failure(self, failure: Exception) -> None:
        """Note a failed request, unless a recorded call inside the tool has made it."""
        if self._journal.scope is self._scope:
            self._failures.append(failure)
        if self._notify_step is not None:
            self._notify_step(failure)

    def note_call(self, request: McpRequest) -> None:
        """Note a call of the server's tool. Raise if a framework's retry would repeat an effect."""
        if self._last_call and self._scope.is_effect and (lost := self._find_lost_reply()):
            raise lost
        self._last_call = request

    def find_cause(self, *, expects_call: bool) -> Exception | None:
        """Return the failure that explains the tool's error, or None."""
        if not self._failures:
            if not expects_call or (self._last_call and self._last_call.has_own_error):
                return None
            return broken_failure() if self._last_call else unsent_failure()
        failure = self._find_lost_reply() or self._failures[-1]
        if self._scope.is_effect and not self._last_call and outage_of(failure) is not None:
            return unsent_failure()  # Only the handshake has failed.
        return failure

    def _find_lost_reply(self) -> Exception | None:
        return next(filter(is_reply_lost, self._failures), None)
