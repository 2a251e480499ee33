"""The state of an MCP session, which a replay has to build again.

A server may remember a call, such as the selection of a database, for the rest of its session. A
replay connects again and sends none of its recorded calls, so the new session lacks that state.

Each execution of the step connects, unless the user holds a connection. Once that connection has
ended, `openai_agents` and `pydantic_ai` open their own. With LangGraph and Strands, the user must
open it again.

After an interruption, the adapter repeats the agent's earlier reads in the new session. A human is
asked in these cases:

- A repeated read fails.
- An effect is about to run, and a repeated read since the latest effect on that server has another
  result.
- A tool that is both an effect and in `stateful=` has run in the old session.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from agentraft_ray._core.worker.journal.recording import ToolReport
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray.agents._mcp import McpTool, ToolRequests


class ReadOutcome(NamedTuple):
    """The result or error text that a model receives from a read."""

    shown: Any
    has_failed: bool = False


@dataclass(slots=True)
class SessionCall:
    """A model's call of an MCP tool, which can be sent again after it was replayed.

    Attributes:
        work: Runs the framework's tool.
        view: Converts a result to the plain data that the model sees.
        outcome: The present session's answer, or None if the call was not sent.
    """

    journal: StepJournal
    session: McpSession
    name: str
    tool: McpTool
    work: Callable[[ToolRequests], Awaitable[Any]]
    view: Callable[[Any], Any]
    outcome: ReadOutcome | None = None

    async def send(self) -> Any:
        """Run the tool in the present session, and return its result."""
        requests = ToolRequests(self.journal, self.tool, self.session.connection)
        try:
            result = await self.work(requests)
        except ToolReport as report:
            self.outcome = ReadOutcome(str(report), has_failed=True)
            raise
        finally:
            last = requests.last_call
            if last is not None and (last.error is None or last.has_own_error):
                self.session.connection = last.session
        self.outcome = ReadOutcome(self.show(result), requests.has_own_error)
        return result

    def show(self, result: Any) -> Any:
        """Return the part of a result by which two answers are compared."""
        shown = self.view(result)
        if not isinstance(shown, list):
            return shown
        # LangChain gives each block of content a random id.
        return [
            {**block, "id": None}
            if isinstance(block, dict) and str(block.get("id")).startswith("lc_")
            else block
            for block in shown
        ]

    async def repeat(self) -> ReadOutcome:
        """Send the call, and return the session's answer. Only an outage is raised."""
        try:
            await self.send()
        except ToolReport as report:
            if self.journal.execution.failures.outage_in(report) is not None:
                raise
        assert self.outcome is not None
        return self.outcome


@dataclass(slots=True)
class _Read:
    """A read and its outcome in the journal.

    Attributes:
        is_outdated: Whether an effect on the same server has followed, which may have changed the
            read's result.
    """

    call: SessionCall
    recorded: ReadOutcome
    is_outdated: bool = False


class McpSession:
    """The calls to one server that an execution has replayed, and their absence from its session.

    Attributes:
        client: The object that identifies the session. See `McpTool`.
        connection: The `ClientSession` that has answered this execution's calls, or None.
    """

    def __init__(self, client: object) -> None:
        self.client = client
        self.connection: object = None
        self._skipped: deque[_Read] = deque()
        self._restoring = asyncio.Lock()
        self._changed: set[str] = set()  # The reads that have returned another result.
        self._missing: set[str] = set()  # The tools whose state the session is known to lack.

    def note_read(self, call: SessionCall, recorded: ReadOutcome) -> None:
        """Note the outcome of a read. A replayed read is repeated before the next call."""
        read = _Read(call, recorded)
        if call.outcome is None:
            self._skipped.append(read)
        else:  # A stateful tool runs in a replay too, but returns its recorded result.
            self._compare(read, call.outcome)

    def note_replayed_effect(self, name: str, *, is_stateful: bool) -> None:
        """Note an effect that has happened in an earlier session."""
        for read in self._skipped:
            read.is_outdated = True
        self._changed.clear()
        if is_stateful:
            self._missing.add(name)

    async def restore(self) -> None:
        """Repeat the replayed reads in their order."""
        async with self._restoring:
            while self._skipped:
                # A read stays in the queue if it meets an outage.
                read = self._skipped[0]
                self._compare(read, await read.call.repeat())
                self._skipped.popleft()

    def _compare(self, read: _Read, repeated: ReadOutcome) -> None:
        """Note whether the present session has answered a read as the earlier session did."""
        if repeated.shown == read.recorded.shown:
            return
        if repeated.has_failed and not read.recorded.has_failed:
            self._missing.add(read.call.name)
        elif not read.is_outdated:
            self._changed.add(read.call.name)

    def describe_risk(self, name: str, *, is_effect: bool) -> str | None:
        """Return the reason why a human must allow a call in this session, or None."""
        start = f"The tool {name!r} is about to run in a new session of its MCP server"
        if self._missing:
            return (
                f"{start}, which lacks the state that {sorted(self._missing)} built in the old "
                "session. These calls have failed now, or are effects and cannot be repeated."
            )
        if self._changed and is_effect:
            return (
                f"{start}. The agent's earlier calls of {sorted(self._changed)} were repeated in "
                "that session, and have returned other results than the agent has seen."
            )
        return None

    def accept(self) -> None:
        """Continue in this session, because a human has allowed it."""
        self._changed.clear()
        self._missing.clear()
