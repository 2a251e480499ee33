"""The difference that verification has made to a run, derived from its records.

The baseline is a run that accepts the first reply of each step, which in a vote is the first
voter's. No rule of the protocol reads these values.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from agentraft_ray._protocol.history import STEP_VERIFIER
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    Certificate,
    ChildCharged,
    CostReported,
    OutputProposed,
    Record,
    RolledBack,
    SampleRecorded,
    StepCommitted,
    SuspectCleared,
)
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

__all__ = [
    "AGREED",
    "AT_ONCE",
    "BY_HUMAN",
    "NO_REPLY",
    "REDRAWN",
    "RETRIED",
    "UNKNOWN_REPLY",
    "FirstReply",
    "Impact",
]

AT_ONCE, AGREED, RETRIED, BY_HUMAN = "at once", "agreed", "retried", "human"
REDRAWN = "redrawn"
# A run reports the strongest intervention in it or its children.
_REPAIR_RANK = 3
_RANKS = {AT_ONCE: 0, RETRIED: 1, AGREED: 2, REDRAWN: 4, BY_HUMAN: 5}


class FirstReply(NamedTuple):
    """The log position and the digest of a step's first output."""

    position: int
    digest: bytes = b""


NO_REPLY = FirstReply(0)
"""The baseline has no output, because a step has not returned or could not use a model's reply."""
UNKNOWN_REPLY = FirstReply(-1)
"""The run has left the path of the baseline, whose output is therefore unknown."""


class Impact(msgspec.Struct, gc=False):
    """The repairs, the extra cost and the baseline of one run.

    Attributes:
        baseline: The output of the baseline, or None while the run still follows its path.
        accepted: See `BatchRow.accepted`.
        extra: The cost of verdicts and of all replies but the first.
        replies: The first reply of each uncommitted step.
    """

    baseline: FirstReply | None = None
    accepted: str = AT_ONCE
    extra: Cost = FREE
    replies: dict[int, FirstReply] = {}

    def add(self, record: Record, position: int, plan: Plan, before: Cost, after: Cost) -> None:
        """Account for a record that has changed the run's cost from `before` to `after`."""
        match record:
            case StepCommitted() | AttemptRejected() | OutputProposed():
                is_extra = self._add_output(record, position, plan)
            case SampleRecorded():
                is_extra = self._add_sample(record, position, plan)
            case CallRecorded(details=details):
                sample = 0 if details is None else details.sample
                is_extra = sample > 0 or record.lineage > 0 or record.step in self.replies
                if not is_extra and record.check is not None and record.check.is_blocked:
                    self.baseline = self.baseline or UNKNOWN_REPLY
                # A fork also inherits the records of children that it may never use.
                if details is not None and details.accepted and record.path:
                    self._add_child(details.accepted)
            case CostReported():
                is_extra = record.sample > 0 or record.lineage > 0 or record.step in self.replies
            case AttemptFailed() | ChildCharged():
                is_extra = record.lineage > 0 or record.step in self.replies
                # The stage was lost before its first voter returned.
                cause = record.cause if isinstance(record, AttemptFailed) else ""
                if not is_extra and cause == FailureCause.NO_MAJORITY.value:
                    self._add_reply(record.step, UNKNOWN_REPLY, plan)
            case RolledBack():
                is_extra, self.baseline = True, self.baseline or UNKNOWN_REPLY
            case _:
                is_extra = isinstance(record, SuspectCleared) or bool(self.replies)
        if is_extra and after != before:
            self.extra = self.extra + after.less(before)

    def _add_sample(self, record: SampleRecorded, position: int, plan: Plan) -> bool:
        """Account for a sample, and return True unless it is its step's first reply."""
        if record.is_redrawn and self.accepted != BY_HUMAN:
            self.accepted = REDRAWN
        if record.sample or record.lineage or record.step in self.replies:
            return True
        reply = NO_REPLY if record.output is None else FirstReply(position, record.output.digest)
        self._add_reply(record.step, reply, plan)
        return False

    def _add_output(
        self, record: StepCommitted | AttemptRejected | OutputProposed, position: int, plan: Plan
    ) -> bool:
        """Account for an output, and return True if its step has replied before."""
        verdict = record.certificate
        if isinstance(record, OutputProposed):
            step, lineage, digest = record.step, record.lineage, record.output.digest
        else:
            own = record.certificate
            step, lineage, digest = own.step, own.lineage, own.output
        has_replied = lineage > 0 or step in self.replies
        if not has_replied:
            reply = UNKNOWN_REPLY if plan.step(step).votes else FirstReply(position, digest)
            is_unusable = verdict is not None and verdict.verifier == STEP_VERIFIER
            self._add_reply(step, NO_REPLY if is_unusable else reply, plan)
            if verdict is not None and verdict.cost is not None:
                self.extra = self.extra + verdict.cost
        if isinstance(record, StepCommitted):
            self._add_commit(record.certificate, plan)
        return has_replied

    def _add_child(self, accepted: str) -> None:
        if accepted not in (AT_ONCE, RETRIED, AGREED):
            self.baseline = self.baseline or UNKNOWN_REPLY
        self.accepted = max(accepted, self.accepted, key=lambda how: _RANKS.get(how, _REPAIR_RANK))

    def _add_reply(self, step: int, reply: FirstReply, plan: Plan) -> None:
        self.replies[step] = reply
        if step == plan.size - 1 or not reply.digest:
            self.baseline = self.baseline or reply

    def _add_commit(self, verdict: Certificate, plan: Plan) -> None:
        step, tally = verdict.step, verdict.tally
        is_replaced = self.replies.pop(step, UNKNOWN_REPLY).digest != verdict.output
        if is_replaced:
            self.baseline = self.baseline or UNKNOWN_REPLY
        if not verdict.passed or (tally is not None and tally.picked_by is not None):
            self.accepted = BY_HUMAN
        elif not is_replaced and not verdict.lineage:  # Verification has corrected nothing.
            if self.accepted in (AT_ONCE, RETRIED):
                if tally is not None and (len(tally.agreeing) > 1 or tally.fields):
                    self.accepted = AGREED
                elif verdict.attempt:
                    self.accepted = RETRIED
        elif self.accepted not in (BY_HUMAN, REDRAWN) and (is_replaced or verdict.attempt):
            if verdict.lineage:
                self.accepted = "rollback"
            elif tally is not None and tally.stage and plan.step(step).voters:
                self.accepted = f"{plan.step(step).name}: stage {tally.stage + 1}"
            else:
                repair = f"retry {verdict.attempt}" if verdict.attempt else "vote"
                self.accepted = f"{plan.step(step).name}: {repair}"

    @property
    def first_reply(self) -> FirstReply:
        """The output of the baseline so far. It is unknown if an earlier step was held back."""
        return self.baseline or (UNKNOWN_REPLY if self.replies else NO_REPLY)
