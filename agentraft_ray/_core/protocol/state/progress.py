"""The state of a step that lasts until the step is committed or rolled back."""

import msgspec

from agentraft_ray._core.protocol.data.calls import Question
from agentraft_ray._core.protocol.data.command_types import Edit
from agentraft_ray._core.protocol.data.messages import Finding
from agentraft_ray._core.protocol.data.records import CheckRequested, OutputProposed
from agentraft_ray._core.protocol.data.values import HumanDecision, Payload
from agentraft_ray._core.protocol.state.journal import Journal
from agentraft_ray._core.protocol.state.votes import Poll
from agentraft_ray.taxonomy import FREE, Cost


class PendingCheck(msgspec.Struct, gc=False):
    """A stored output that its step's new verifiers have not passed yet.

    Attributes:
        attempt: The number of the step's attempt when the check was requested.
        chosen: The decision behind the output at that time, or None.
        is_kept: Whether a human has declined a rollback since.
    """

    request: CheckRequested
    attempt: int
    chosen: HumanDecision | None
    is_kept: bool = False


class StepProgress(msgspec.Struct, gc=False):
    """The unfinished work of a step. A commit or a rollback discards all of it.

    Attributes:
        booked: The recorded cost of the open attempt, up to its latest call.
        trace_edits: The position of each record that did more than extend the trace, with the
            first position that it affected.
        opened: The positions of the questions, by id. The key b"" has the position of the latest
            proposal or rollback.
        blocks: The number of calls that count toward the limit of blocked calls.
        questions: The open questions, by id.
        proposal: The output that waits for a verifier or a human.
        approved: The digest of the output that a human has approved.
        original: The output that a reviewer has edited.
        unfilled: The position at which the failed step began to wait for a human's value, or 0.
        blame: The earlier step that this step has blamed, until it is rolled back or kept.
        blamed_child: The blame of one of this step's child runs.
        is_recalled: Whether the waiting output has lost its commit, and keeps its calls.
        checks_children: See `CallsForgotten`.
    """

    journal: Journal | None = None
    booked: Cost = FREE
    trace_edits: list[tuple[int, int]] = []
    opened: dict[bytes, int] = {}
    blame: tuple[int, Finding] | None = None
    blamed_child: Finding | None = None
    is_recalled: bool = False
    blocks: int = 0
    questions: dict[bytes, Question] = {}
    poll: Poll | None = None
    proposal: OutputProposed | None = None
    approved: bytes = b""
    original: Payload | None = None
    invalid_edit: Edit | None = None
    unfilled: int = 0
    checks_children: bool = False

    def copy_for_retry(self) -> StepProgress:
        """Return the part that an operator's retry keeps: the calls, their cost and blame."""
        return StepProgress(
            self.journal,
            self.booked,
            self.trace_edits,
            self.opened,
            self.blame,
            self.blamed_child,
            checks_children=self.checks_children,
        )
