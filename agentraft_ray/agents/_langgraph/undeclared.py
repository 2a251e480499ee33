"""The question that keeps a `Node(acts=True)` from repeating an action that it has not declared.

The code of an existing graph often acts directly. The log then has no effect whose result could be
reused, so only a human can tell whether the node may run again. Each start of such a node is
therefore logged, and a further start of the same visit asks first, whatever has caused it.

These records are read from the logs of the run and its forks. They are not part of the journal,
because a rollback discards the journal but not the action.

If the check of such a node rejects its update, the run fails. After `agentraft retry RUN --fresh`,
a human is asked the same question.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Any, Literal, NamedTuple

from langgraph.errors import GraphBubbleUp

from agentraft_ray._core.log.lineage import list_lineage
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.sanitize import describe_for_log, plain_text
from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.messages import CallEvent
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import ErrorInfo
from agentraft_ray._core.worker.journal.asking import ask_about, wait_for_valid_answer
from agentraft_ray._core.worker.journal.experiments import reject_unconfirmed
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.tracebacks import CAUSE_SEPARATOR
from agentraft_ray.agents._langgraph.updates import as_node_result
from agentraft_ray.agents._recorded.calls import fail, label
from agentraft_ray.errors import RunExpired, RunNotFound

_MAX_ERROR_CHARS = 300
_CHOICE = (
    "An action that is not declared as an effect may have happened. If it has, answer 'skip' "
    "and then enter the node's update. 'continue' runs the node again, and 'fail' ends the run."
)


class ActingVisit(NamedTuple):
    """A visit of a node whose own code may act.

    Attributes:
        key: See `NodePlace`, also for `name`.
        read_update: Converts a human's text to the node's update, or raises ValueError.
    """

    key: str
    name: str
    read_update: Callable[[str], dict[str, Any]]


class DirectActions:
    """The starts of acting nodes, as one execution of a graph knows them."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal
        self._execution = journal.execution
        self._running: dict[Scope, ActingVisit] = {}
        self._marks: defaultdict[bytes, list[CallEvent | CallRecorded]] = defaultdict(list)
        self._has_read = False
        self._reading = asyncio.Lock()
        journal.execution.question_observers.append(self._note_question)

    async def run(
        self, visit: ActingVisit, scope: Scope, work: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Return the result of a node's function, which is about to run under `scope`."""
        # An experiment can imitate only effects, so it treats the node like an unknown tool.
        if error := reject_unconfirmed(self._journal.replay.experiment, visit.key):
            await fail(self._journal, error)
        on_host = self._journal.host.run
        if (update := await on_host(self._ask_if_started(visit, scope))) is not None:
            return as_node_result(update)
        await on_host(self._begin(visit, scope))
        try:
            result = await work()
        except Exception as error:
            await on_host(self._end(scope, None if isinstance(error, GraphBubbleUp) else error))
            raise
        await on_host(self._end(scope, None))
        return result

    async def _ask_if_started(self, visit: ActingVisit, scope: Scope) -> dict[str, Any] | None:
        """Return the update that a human has entered for a visit, or None if the visit may run."""
        async with self._reading:
            if not self._has_read:
                for record in await self._execution.use_logs(self._read_calls):
                    if record.stage in ("acting", "asking"):
                        self._marks[record.arguments].append(record)
                self._has_read = True
        event = self._describe_earlier_start(visit)
        if not event:
            return None
        identity = self._identify(visit)
        about = b"undeclared action", identity, b"%d" % len(self._marks[identity])
        choice = Question(
            f"The node {visit.name!r} {event}. {_CHOICE}",
            ("continue", "skip", "fail"),
            cause="unknown_effect",
        )
        if await ask_about(self._execution, scope, about, choice) == "continue":
            return None
        request = Question(
            f"What should the node {visit.name!r} add to the state? Enter a JSON object, such as "
            '{"field": "value"}, or {} for nothing.',
            cause="unknown_effect",
        )
        request_id = digest_of_parts(*about, b"update")[:16]
        return await wait_for_valid_answer(
            self._execution, scope, request_id, request, visit.read_update
        )

    async def _begin(self, visit: ActingVisit, scope: Scope) -> None:
        self._running[scope] = visit
        await self._execution.request(self._add_mark(visit, "acting"))

    async def _end(self, scope: Scope, error: Exception | None) -> None:
        visit = self._running.pop(scope)
        # The node may have continued after its question, as after a timeout of that wait.
        has_asked = self._marks[self._identify(visit)][-1].stage == "asking"
        if has_asked or error is not None:
            self._execution.write_later(self._add_mark(visit, "acting", error))

    def _note_question(self, scope: Scope, question: Question) -> None:
        """Let a node restart with the answer to its own question, as it does in LangGraph."""
        if question.cause in ("unknown_effect", "approval"):  # Its code expects no restart there.
            return
        for visit in filter(None, map(self._running.get, scope.with_ancestors())):
            self._execution.write_later(self._add_mark(visit, "asking"))

    def _describe_earlier_start(self, visit: ActingVisit) -> str:
        """Return how an earlier start of a visit has ended, or "" if it cannot have acted."""
        marks = self._marks[self._identify(visit)]
        if marks and marks[-1].stage == "asking":
            return ""
        if marks and marks[-1].error is not None:
            return f"has raised {marks[-1].error.message.rstrip('.')}"
        if self._journal.find_visit(label(visit.name)) is not None:
            return "has already run"
        return "was interrupted" if marks else ""

    async def _read_calls(self, logs: RunLogs) -> list[CallRecorded]:
        """Return the calls of all runs that share this run's effects, oldest first."""
        calls: list[CallRecorded] = []
        for run_id in await list_lineage(logs, self._journal.host.ctx.run_id):
            with contextlib.suppress(RunNotFound, RunExpired):
                records = await logs.records(run_id)
                calls += [record for record, _ in records if isinstance(record, CallRecorded)]
        return calls

    def _identify(self, visit: ActingVisit) -> bytes:
        step = self._journal.host.ctx.step_name
        return digest_of_parts(step.encode(), label(visit.name).encode())[:16]

    def _add_mark(
        self, visit: ActingVisit, stage: Literal["acting", "asking"], error: Exception | None = None
    ) -> CallEvent:
        """Remember a new event of a visit, and return it for the log."""
        info = None
        if error is not None:
            text = describe_for_log(error).partition(CAUSE_SEPARATOR)[0]
            info = ErrorInfo(type(error).__name__, plain_text(text, _MAX_ERROR_CHARS), {})
        identity = self._identify(visit)
        mark = CallEvent(b"", "call", stage, label(f"node {visit.name}"), identity, error=info)
        self._marks[identity].append(mark)
        return mark
