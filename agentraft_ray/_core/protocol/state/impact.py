"""The difference that verification has made to a run, derived from its records.

The baseline is a run that accepts the first reply of each step, which in a vote is the first
voter's, unless it abstains. No rule of the protocol reads these values.
"""

from typing import NamedTuple

import msgspec

from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    CheckRequested,
    ChildCharged,
    CommitBlamed,
    CostReported,
    OutputProposed,
    Record,
    RolledBack,
    SampleRecorded,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.values import Certificate
from agentraft_ray._core.protocol.state.history import STEP_VERIFIER
from agentraft_ray.taxonomy import FREE, Cost, FailureCause

AT_ONCE = "at once"
AGREED = "agreed"
RETRIED = "retried"
BY_HUMAN = "human"
REDRAWN = "redrawn"
ROLLBACK = "rollback"
STOPPED = "stopped"
UNCOVERED = (ROLLBACK, REDRAWN, BY_HUMAN)
"""The interventions whose results no error bound covers."""
# A run reports the strongest intervention in it or its children.
_REPAIR_RANK = 3
_RANKS = {AT_ONCE: 0, RETRIED: 1, AGREED: 2, ROLLBACK: 4, REDRAWN: 5, BY_HUMAN: 6}


def _rank(how: str) -> int:
    return _RANKS.get(how, _REPAIR_RANK)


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
        steps: The strongest intervention in each step or its children, by position in the block.
        repeated: The steps under an error bound that an operator or reviewer has started again.
        abstentions: The number of stages of each uncommitted step that have abstained.
        verdicts: The score and finding of each step's latest verdict, by position in the block.
    """

    baseline: FirstReply | None = None
    accepted: str = AT_ONCE
    extra: Cost = FREE
    replies: dict[int, FirstReply] = {}
    steps: dict[int, str] = {}
    repeated: frozenset[int] = frozenset()
    abstentions: dict[int, int] = {}
    verdicts: dict[int, tuple[float | None, str]] = {}

    def add(self, record: Record, position: int, plan: Plan, before: Cost, after: Cost) -> None:
        """Account for a record that has changed the run's cost from `before` to `after`."""
        match record:
            case StepCommitted() | AttemptRejected() | OutputProposed():
                is_extra = self._add_output(record, position, plan)
            case SampleRecorded():
                is_extra = self._add_sample(record, position, plan)
            case CallRecorded():
                is_extra = self._add_call(record, plan)
            case CostReported():
                is_extra = record.sample > 0 or record.lineage > 0 or record.step in self.replies
            case AttemptFailed() | ChildCharged():
                is_extra = record.lineage > 0 or record.step in self.replies
                # The stage was lost before its first voter returned.
                cause = record.cause if isinstance(record, AttemptFailed) else ""
                if not is_extra and cause == FailureCause.NO_MAJORITY.value:
                    self._add_reply(record.step, UNKNOWN_REPLY, plan)
            case CheckRequested():
                is_extra = True
                self.replies.setdefault(record.step, FirstReply(position, record.output.digest))
            case CommitBlamed():
                is_extra = True
                self._add_blame(record, plan)
            case RolledBack():
                is_extra = True
                self._add_rollback(record, plan)
            case _:
                is_extra = bool(self.replies)
        if is_extra and after != before:
            self.extra = self.extra + after.less(before)

    def score(self, step: int, plan: Plan) -> float | None:
        """Return the score of a step's latest verdict, or None if it has no verdict."""
        return self.verdicts.get(step % plan.width, (None, ""))[0]

    def _add_blame(self, record: CommitBlamed, plan: Plan) -> None:
        # A reviewer's correction has no score, and leaves the output as suspect as it was.
        score = self.score(record.accuser, plan) if record.score is None else record.score
        self.verdicts[record.accuser % plan.width] = score, record.reasoning or record.hint

    def _add_rollback(self, record: RolledBack, plan: Plan) -> None:
        self.baseline = self.baseline or UNKNOWN_REPLY
        for step, _ in record.removed:
            self.verdicts.pop(step % plan.width, None)
        # A child's revision is part of its parent's retry, which the parent's bound covers.
        if record.then != "revise" or record.suspect in plan.covered:
            self.note(record.suspect, ROLLBACK, plan)

    def _add_call(self, record: CallRecorded, plan: Plan) -> bool:
        """Account for a call, and return True unless it is part of its step's first reply."""
        details = record.details
        sample = 0 if details is None else details.sample
        is_extra = sample > 0 or record.lineage > 0 or record.step in self.replies
        if not is_extra and record.check is not None and record.check.is_blocked:
            self.baseline = self.baseline or UNKNOWN_REPLY
        # A fork also inherits the records of children that it may never use.
        if details is not None and details.accepted and record.path:
            self._add_child(record.step, details.accepted, plan)
            if details.extra and not is_extra and record.stage == "ended":
                self.extra = self.extra + details.extra
        return is_extra

    def _add_sample(self, record: SampleRecorded, position: int, plan: Plan) -> bool:
        """Account for a sample, and return True unless it is its step's first reply."""
        if record.is_redrawn:
            self.note(record.step, REDRAWN, plan)
        if record.sample or record.lineage or record.step in self.replies:
            return True
        if record.has_abstained:
            self.abstentions[record.step] = self.abstentions.get(record.step, 0) + 1
            return False
        reply = NO_REPLY if record.output is None else FirstReply(position, record.output.digest)
        self._add_reply(record.step, reply, plan)
        return False

    def _add_output(
        self, record: StepCommitted | AttemptRejected | OutputProposed, position: int, plan: Plan
    ) -> bool:
        """Account for an output, and return True if its step has replied before."""
        verdict = (
            certificate_with_remarks(record)
            if isinstance(record, AttemptRejected)
            else record.certificate
        )
        if verdict is not None:
            self.verdicts[verdict.step % plan.width] = verdict.score, verdict.finding
        if isinstance(record, OutputProposed):
            step = record.step
            rollback_count = record.lineage
            digest = record.output.digest
        else:
            own = record.certificate
            step = own.step
            rollback_count = own.lineage
            digest = own.output
        has_replied = rollback_count > 0 or step in self.replies
        if not has_replied:
            # A fork may have copied a model's reply from before its step had a vote.
            is_single = verdict is not None and bool(verdict.model) and verdict.tally is None
            is_known = is_single or not plan.step(step).votes
            reply = FirstReply(position, digest) if is_known else UNKNOWN_REPLY
            is_unusable = verdict is not None and verdict.verifier == STEP_VERIFIER
            self._add_reply(step, NO_REPLY if is_unusable else reply, plan)
            if verdict is not None and verdict.cost is not None:
                self.extra = self.extra + verdict.cost
        if isinstance(record, StepCommitted):
            self._add_commit(record.certificate, plan)
        return has_replied

    def _add_child(self, step: int, accepted: str, plan: Plan) -> None:
        if accepted not in (AT_ONCE, RETRIED, AGREED):
            self.baseline = self.baseline or UNKNOWN_REPLY
        self.note(step, accepted, plan)

    def note(self, step: int, how: str, plan: Plan) -> None:
        """Record an intervention. Among repairs, the latest is reported."""
        at = step % plan.width
        self.steps[at] = max(how, self.steps.get(at, AT_ONCE), key=_rank)
        is_redrawn = how == ROLLBACK and step in plan.covered
        self.accepted = max(REDRAWN if is_redrawn else how, self.accepted, key=_rank)

    def _add_reply(self, step: int, reply: FirstReply, plan: Plan) -> None:
        self.replies[step] = reply
        if step == plan.size - 1 or not reply.digest:
            self.baseline = self.baseline or reply

    def _add_commit(self, verdict: Certificate, plan: Plan) -> None:
        step = verdict.step
        tally = verdict.tally
        is_replaced = self.replies.pop(step, UNKNOWN_REPLY).digest != verdict.output
        retries = verdict.attempt - self.abstentions.pop(step, 0)
        if is_replaced:
            self.baseline = self.baseline or UNKNOWN_REPLY
        if step in self.repeated and tally is None:  # A vote may have reused its samples.
            self.note(step, REDRAWN, plan)
        if not verdict.passed or (tally is not None and tally.picked_by is not None):
            self.note(step, BY_HUMAN, plan)
        elif verdict.lineage:
            self.note(step, ROLLBACK, plan)
        elif is_replaced:
            repair = f"retry {retries}" if retries else "vote"
            if tally is not None and tally.stage and plan.step(step).voters and retries:
                repair = f"stage {tally.stage + 1}"
            self.note(step, f"{plan.step(step).name}: {repair}", plan)
        elif tally is not None and (len(tally.agreeing) > 1 or tally.fields):
            self.note(step, AGREED, plan)
        elif retries:
            self.note(step, RETRIED, plan)

    @property
    def first_reply(self) -> FirstReply:
        """The output of the baseline so far. It is unknown if an earlier step was held back."""
        return self.baseline or (UNKNOWN_REPLY if self.replies else NO_REPLY)
