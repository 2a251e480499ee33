"""The risks of a tool call that a human must confirm before the tool runs."""

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from agentraft_ray._core.log.lineage import list_forks
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.journal.asking import ask_to_continue
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray.errors import RunExpired, RunNotFound


@dataclass(frozen=True, slots=True)
class Risk:
    """A reason to ask before a call.

    Attributes:
        text: The description for the human.
        path: The call that the answer covers, or b"" for all calls of the step.
        on_confirmed: Runs when the human has answered "continue".
    """

    text: str
    path: bytes = b""
    on_confirmed: Callable[[], None] = lambda: None


class Confirmations:
    """The questions about risks in one execution of a step."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal
        self._before_effects: dict[Scope, Sequence[Risk]] = {}  # By the scope of the tool call.
        self._reads: set[str] | None = None
        journal.history.preconditions.append(self._check_effect)

    async def ask(self, risks: Sequence[Risk]) -> None:
        """Return once a human has confirmed the risks. Any other answer fails the step."""
        if risks:
            await self._journal.host.run(self._ask(self._journal.scope, risks))

    def ask_before_effect(self, risks: Sequence[Risk]) -> None:
        """Ask about risks if the current tool call starts its effect. A receipt asks nobody."""
        if risks:
            self._before_effects[self._journal.scope] = risks

    async def _check_effect(self, scope: Scope) -> None:
        if scope.ancestors:
            await self._ask(scope, self._before_effects.get(scope.ancestors[0], ()))

    async def _ask(self, scope: Scope, risks: Sequence[Risk]) -> None:
        step = self._journal.host.ctx.step_name.encode()
        for risk in risks:
            about = b"tool risk", step, risk.path, risk.text.encode()
            await ask_to_continue(self._journal.execution, scope, about, risk.text)
            risk.on_confirmed()

    async def find_earlier_read(self, name: str) -> list[Risk]:
        """Return a risk if this run or one of its forks has called an effect as an ordinary tool.

        Such a call has no receipt. It precedes the tool's declaration, or the server's annotation.
        """
        journal = self._journal
        if self._reads is None:
            self._reads = await journal.host.run(journal.execution.use_logs(self._list_reads))
        if name not in self._reads:
            return []
        text = (
            f"The tool {name!r} has already run for this task, before it was known as an effect. "
            "Its next call may repeat that action, which the run's transcript shows."
        )
        return [Risk(text)]

    async def _list_reads(self, logs: RunLogs) -> set[str]:
        ctx = self._journal.host.ctx
        root = ctx.keys_of or ctx.run_id
        names = set()
        for run_id in {ctx.run_id, root, *await list_forks(logs, root, 0.0)}:
            with contextlib.suppress(RunExpired, RunNotFound):
                for record, _ in await logs.records(run_id):
                    details = record.details if isinstance(record, CallRecorded) else None
                    if details is not None and details.kind == "tool":
                        names.add(details.name)
        return names
