"""A simple model of a run's log for the invariant checks, independent of the protocol's fold.

The model trusts every record. The checks are in `invariants`.
"""

import hashlib
from collections import Counter
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.command_types import (
    Answer,
    Approve,
    Cancel,
    Edit,
    LoggedCommand,
    OutputCommand,
    Pick,
    ReviewCommand,
)
from agentraft_ray._core.protocol.data.plan import PlanSpec, StepSpec
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsEstimated,
    CallsForgotten,
    CommandTaken,
    CostBooked,
    CostReported,
    DecisionApplied,
    DecisionDeferred,
    FieldsCounted,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunParked,
    RunReopened,
    RunResumed,
    SampleRecorded,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.state.journal import SEGMENT_BYTES
from agentraft_ray._util.identity import NO_OWNER, OwnerToken

__all__ = ["Commit", "LogModel", "digest_of"]


class Commit(NamedTuple):
    position: int
    output: bytes
    attempt: int
    verifier: str


def digest_of(*parts: bytes) -> bytes:
    """Return the SHA-256 digest of `parts`, each prefixed with its length in 8 bytes."""
    return hashlib.sha256(b"".join(len(part).to_bytes(8, "big") + part for part in parts)).digest()


class JournalModel:
    """The journal of one step. Paths have at most two segments."""

    def __init__(self) -> None:
        self.outcomes: dict[bytes, int] = {}  # path -> log position
        # Path -> log position, also for child runs and unfinished effects.
        self.effects: dict[bytes, int] = {}
        self.answers: dict[bytes, str] = {}  # not received by the step yet
        self.is_rewound = False

    def take(self, record: CallRecorded, position: int) -> None:
        if record.is_delivered:
            self.outcomes[record.path] = position
            self.answers.pop(record.id, None)
        if record.stage == "void":
            self.effects.pop(record.path, None)
        elif record.kind in ("effect", "run") and (record.is_delivered or record.stage == "began"):
            self.effects[record.path] = position

    def rewind(self) -> None:
        """Keep the outcomes up to the last effect, or up to the call that encloses it."""
        last = max(
            (
                max(position, self.outcomes.get(path[:SEGMENT_BYTES], -1))
                for path, position in self.effects.items()
            ),
            default=-1,
        )
        self.outcomes = {
            path: position for path, position in self.outcomes.items() if position <= last
        }
        self.answers, self.is_rewound = {}, True

    def outermost(self) -> list[tuple[bytes, int]]:
        """Return the paths and positions of the outcomes to replay, in log order."""
        found = [
            item
            for item in self.outcomes.items()
            if len(item[0]) == SEGMENT_BYTES or item[0][:SEGMENT_BYTES] not in self.outcomes
        ]
        return sorted(found, key=lambda item: item[1])


class LogModel:
    """The state of one run according to its log."""

    def __init__(self, run: str) -> None:
        self.run = run
        self.count = 0
        self.head = bytes(32)
        self.first_head = b""
        self.owner: OwnerToken = NO_OWNER
        self.tokens: list[OwnerToken] = []
        self.commits: dict[int, Commit] = {}
        self.claims = 0  # consecutive claims without progress
        self.has_resumed = False
        self.lineage: Counter[int] = Counter()
        self.closed: dict[int, list[int]] = {}  # step -> numbers of its attempts that ended
        self.rejections: Counter[tuple[int, int]] = Counter()  # (step, lineage)
        self.errors: Counter[tuple[int, int]] = Counter()
        # The verifier that rejected each (step, inputs, output).
        self.judges: dict[tuple[int, bytes, bytes], str] = {}
        # The rejected outputs whose rejection is objective.
        self.facts: set[tuple[int, bytes, bytes]] = set()
        self.accusers: dict[int, AttemptRejected] = {}  # the blame that is not resolved yet
        self.allowed: set[int] = set()  # the accusers whose rollback a human has allowed
        self.acted: dict[bytes, int] = {}  # the step of each effect that may have happened
        self.blamed: set[tuple[int, bytes]] = set()  # the outputs that were rolled back
        self.accused: set[int] = set()  # the steps whose check has ever blamed another step
        self.blames: Counter[int] = Counter()  # by accuser
        self.record_counts: Counter[type] = Counter()
        self.recalled: dict[tuple[int, int], bytes] = {}  # the output to review, by (step, lineage)
        self.by_human: set[int] = set()  # the positions of the commits that a human has chosen
        self.started = 0
        self.rollbacks = 0
        self.approvals: set[tuple[int, int, bytes]] = set()
        self.proposals: dict[int, OutputProposed] = {}
        self.samples: dict[tuple[int, int], dict[int, SampleRecorded]] = {}  # by (step, attempt)
        self.merged: dict[tuple[int, int], set[bytes]] = {}  # by (step, attempt)
        self.picks: dict[int, bytes] = {}
        self.edits: set[tuple[int, int, bytes]] = set()
        self.decided: set[str] = set()
        # The kinds of the decisions on each (step, inputs, output), which outlive rollbacks.
        self.rulings: dict[tuple[int, bytes, bytes], list[str]] = {}
        self.reapplied: set[tuple[int, int, bytes]] = set()  # by (step, lineage, output)
        self.hinted: set[int] = set()  # the steps whose retry a reviewer has requested
        self.commands: set[str] = set()
        self.journals: dict[int, JournalModel] = {}
        self.questions: dict[int, set[bytes]] = {}  # step -> ids of its unanswered questions
        # Question id -> its answer each time that it was asked.
        self.answers: dict[bytes, list[str]] = {}
        self.children: set[str] = set()  # child runs that have started and not returned a result
        # Ids of the effects whose latest record is their start.
        self.open_effects: set[bytes] = set()
        self.cancelled = False
        self.parked: tuple[Wait, ...] | None = None
        self.parked_at = 0.0
        self.parked_s = 0.0
        self.tries_since = 0.0
        self.admitted_at = 0.0
        self.finished: RunFinished | None = None
        self.rewinds = 0
        self.replies: set[bytes] = set()  # The digests of the calls' outcomes.
        # Owners that may not know yet that a failover has lost records.
        self.doubtful: set[OwnerToken] = set()
        self.executions_forgiven = 0  # executions whose records were lost in a failover
        self.plan: PlanSpec
        self.submitted: PlanSpec
        # Whether a release has added an approval to a step that had run. A fork must repeat it.
        self.has_late_approval = False
        self.parents: list[tuple[int, ...]] = []
        self.task = b""

    # --- queries ---

    def spec(self, step: int) -> StepSpec:
        return self.plan.block[step % len(self.plan.block)]

    def name(self, step: int) -> str:
        name = self.spec(step).name
        return name if self.plan.repeats == 1 else f"{name}[{step // len(self.plan.block)}]"

    def step_named(self, name: str) -> int:
        return next(step for step in range(len(self.parents)) if self.name(step) == name)

    def journal(self, step: int) -> JournalModel:
        return self.journals.setdefault(step, JournalModel())

    def inputs(self, step: int) -> bytes | None:
        """Return the digest of the step's current inputs, or None if a parent is uncommitted."""
        if any(parent not in self.commits for parent in self.parents[step]):
            return None
        return digest_of(self.task, *(self.commits[parent].output for parent in self.parents[step]))

    def dependents(self, step: int) -> set[int]:
        """Return all steps that depend on `step`, directly or indirectly."""
        found = {step}
        for other, parents in enumerate(self.parents):
            # One pass suffices unless the plan lists a child before its parent.
            if found & set(parents):
                found.add(other)
        again = {other for other, parents in enumerate(self.parents) if found & set(parents)}
        while not again <= found:
            found |= again
            again = {other for other, parents in enumerate(self.parents) if found & set(parents)}
        return found - {step}

    def is_ready(self, step: int) -> bool:
        return step not in self.commits and all(
            parent in self.commits for parent in self.parents[step]
        )

    def voters(self, step: int) -> tuple[str, ...]:
        """Return the voter of each possible sample of the open attempt."""
        spec, stage = self.spec(step), self.rejections[step, self.lineage[step]]
        return (
            spec.voters[min(stage, spec.max_retries)]
            if spec.voters
            else ("",) * max(1, spec.max_samples)
        )

    def margin(self, step: int) -> int:
        size = len(self.voters(step))
        return min(self.spec(step).vote_margin or size, size)

    def winners(self, step: int, attempt: int, further_votes: int = 0) -> set[bytes]:
        """Return the outputs that lead the open attempt's vote, or would with further votes."""
        if (step, attempt) in self.merged:
            return self.merged[step, attempt]
        margin, samples = self.margin(step), self.samples.get((step, attempt), {}).values()
        votes = Counter(item.key for item in samples if item.key is not None)
        return {
            item.output.digest
            for item in samples
            if item.output is not None
            and item.key is not None
            and votes[item.key] + further_votes
            >= margin + max((n for key, n in votes.items() if key != item.key), default=0)
        }

    def retries_left(self, step: int, after: int = 0) -> bool:
        key = (step, self.lineage[step])
        spec, rejections, errors = self.spec(step), self.rejections[key] + after, self.errors[key]
        if spec.max_errors is None:
            return rejections + errors <= spec.max_retries
        return rejections <= spec.max_retries and errors <= spec.max_errors

    def elapsed_s(self, now: float) -> float:
        until = self.parked_at if self.parked is not None else now
        return until - self.admitted_at - self.parked_s

    # --- reading ---

    def take(self, record: Record, stored: bytes) -> None:
        """Apply the next record to the model."""
        self._take(record)
        self.head = hashlib.sha256(self.head + stored).digest()
        self.first_head = self.first_head or self.head
        self.count += 1
        self.record_counts[type(record)] += 1

    def _track_waiting(self, record: Record) -> None:
        """Update the count of claims without progress, and the time spent waiting."""
        if isinstance(
            record,
            AttemptStarted
            | CallsEstimated
            | CostBooked
            | CostReported
            | FieldsCounted
            | DecisionDeferred
            | DecisionApplied,
        ) or (isinstance(record, CommandTaken) and not record.applied):
            return
        if isinstance(record, RunReopened) and self.finished is not None:
            self.parked, self.parked_at = (Wait("drained"),), self.finished.at
            return
        if isinstance(record, OwnerClaimed):
            is_spared = self.claims == self.plan.policies.max_claims and not self.has_resumed
            self.claims = 1 if self.parked is not None else self.claims + (not is_spared)
        elif not isinstance(record, RunParked | RunResumed):
            self.claims = 0
        self.has_resumed = isinstance(record, RunResumed)
        if self.parked is not None:
            self.parked_s += max(0.0, record.at - self.parked_at)
            self.parked = None
        elif isinstance(record, RunParked) and record.since and self.tries_since:
            # A failed probe of an unavailable service counts as waiting time.
            self.parked_s += record.at - self.tries_since
        self.tries_since = record.at if isinstance(record, RunResumed) else 0.0
        if isinstance(record, RunParked):
            self.parked, self.parked_at = record.waits, record.at

    def _track_decisions(self, record: Record) -> None:
        match record:
            case CommandTaken(command=Edit() as edit) if edit.problem:
                pass
            case CommandTaken(
                step=step, applied=True, command=OutputCommand(kind=kind, output=output)
            ) if output:
                self.rulings.setdefault((step, self.inputs(step), output), []).append(kind)
                self.hinted |= {step} if kind == "deny" else set()
            case DecisionDeferred(step=step, output=output) if not record.decision.is_refusal:
                kind = "deny" if record.decision.kind == "reject" else "approve"
                self.rulings.setdefault((step, self.inputs(step), output.digest), []).append(kind)
            case DecisionApplied(step=step, output=output):
                self.picks[step] = output.digest
                self.reapplied.add((step, self.lineage[step], output.digest))
            case RolledBack():
                self.hinted -= {record.suspect} | self.dependents(record.suspect)
            case RunReopened():
                self.hinted -= set(record.steps)

    def _take(self, record: Record) -> None:
        self._track_waiting(record)
        self._track_decisions(record)
        match record:
            case RunAdmitted():
                self.submitted, self.admitted_at = record.plan, record.at
                self.task = digest_of(record.task.goal.encode(), record.task.inputs)
                self._use_plan(record.plan)
            case OwnerClaimed():
                self.owner = OwnerToken(record.epoch, record.owner)
                self.tokens.append(self.owner)
                if record.plan is not None:
                    self.has_late_approval |= any(
                        step.needs_approval not in (False, self.spec(at).needs_approval)
                        for at, step in enumerate(record.plan.block)
                        if at in self.closed
                    )
                    self._use_plan(record.plan)
            case AttemptStarted():
                self.started += 1
            case CostBooked():
                self.started -= len(record.unmade)
            case SampleRecorded():
                self.samples.setdefault((record.step, record.attempt), {})[record.sample] = record
                self.merged.pop((record.step, record.attempt), None)
            case FieldsCounted(step=step, attempt=attempt, output=output):
                self.merged[step, attempt] = {output.digest} if output and record.key else set()
            case OutputProposed():
                self.proposals[record.step] = record
            case CallRecorded():
                self._called(record)
            case CallsForgotten():
                for path in record.paths:
                    self.journal(record.step).outcomes.pop(path, None)
                if record.rewinds:
                    self.journal(record.step).rewind()
            case StepCommitted(certificate=certificate):
                key = (certificate.step, certificate.lineage, certificate.output)
                if certificate.step in self.picks or key in self.approvals:
                    self.by_human.add(self.count)
                self._close(certificate.step, certificate.attempt)
                self.journals.pop(certificate.step, None)
                self.commits[certificate.step] = Commit(
                    self.count, certificate.output, certificate.attempt, certificate.verifier
                )
            case AttemptRejected(certificate=certificate, goes_back=True):
                self._close(certificate.step, certificate.attempt)
                self.accusers[certificate.step] = record
                self.accused.add(certificate.step)
                self.blames[certificate.step] += 1
                self.allowed.discard(certificate.step)
            case AttemptRejected(certificate=certificate):
                self._close(certificate.step, certificate.attempt)
                self.journal(certificate.step).rewind()
                self.rejections[certificate.step, certificate.lineage] += not record.is_free
                self._add_rejection(certificate.step, record)
            case AttemptFailed():
                self._close(record.step, record.attempt)
                counter = self.rejections if record.cause == "no_majority" else self.errors
                counter[record.step, record.lineage] += 1
            case RolledBack():
                self._roll_back(record)
            case CommandTaken():
                self.commands.add(record.command.id)
                if record.applied:
                    self._apply_command(record.command, record.step, record.lineage)
            case RunFinished():
                self.finished = record
            case RunReopened():
                self._reopen(record)

    def _use_plan(self, plan: PlanSpec) -> None:
        self.plan = plan
        if plan.repeats == 1:
            self.parents = [step.parents for step in plan.block]
        else:
            self.parents = [(k - 1,) if k else () for k in range(len(plan.block) * plan.repeats)]

    def _apply_command(self, command: LoggedCommand, step: int, lineage: int) -> None:
        if isinstance(command, ReviewCommand) and command.wait:
            self.decided.add(command.wait)
        match command:
            case Cancel():
                self.cancelled = True
            case Answer(question=question, text=text):
                self.questions.get(step, set()).discard(question)
                if text == "no":
                    self.accusers.pop(step, None)
                self.allowed.add(step)
                self.answers.setdefault(question, []).append(text)
                self.journal(step).answers[question] = text
            case Edit(output=output, problem=""):
                self.picks[step] = output
                self.edits.add((step, lineage, output))
            case Pick(output=output):
                self.picks[step] = output
            case Approve(output=output):
                self.approvals.add((step, lineage, output))

    def _roll_back(self, record: RolledBack) -> None:
        self.rollbacks += 1
        blamed, output = record.suspect, record.certificate.output
        affected = {blamed} | self.dependents(blamed)
        old, new = (blamed, self.lineage[blamed]), (blamed, self.lineage[blamed] + 1)
        self.rejections[new] = self.rejections[old] + (record.then == "retry")
        self.errors[new] = self.errors[old]
        self.blamed.add((blamed, output))
        if record.then == "review":
            self.recalled[new] = output
        for step in [step for step in affected if step in self.commits or self.is_ready(step)]:
            self.lineage[step] += 1
            for known in (
                self.journals,
                self.questions,
                self.commits,
                self.proposals,
                self.picks,
                self.accusers,
            ):
                known.pop(step, None)

    def _called(self, record: CallRecorded) -> None:
        if record.kind == "run":
            self.children = (
                self.children - {record.name}
                if record.stage in ("ended", "reused")
                else self.children | {record.name}
            )
        if record.kind == "effect":
            if record.stage == "began":
                self.acted[record.id] = record.step
            elif record.stage == "void":
                self.acted.pop(record.id, None)
            self.open_effects = (
                self.open_effects | {record.id}
                if record.stage == "began"
                else self.open_effects - {record.id}
            )
        if record.output is not None:
            self.replies.add(record.output.digest)
        if record.question is not None:
            self.questions.setdefault(record.step, set()).add(record.id)
        self.journal(record.step).take(record, self.count)

    def _reopen(self, record: RunReopened) -> None:
        self.finished, self.cancelled = None, False
        self.owner = OwnerToken(record.epoch, record.owner)
        self.tokens.append(self.owner)
        if record.budget is not None:
            self.plan = replace(
                self.plan, policies=replace(self.plan.policies, budget=record.budget)
            )
        if record.is_fresh:
            self.journals, self.questions = {}, {}
            self.samples = {
                key: item for key, item in self.samples.items() if key[0] in self.proposals
            }
        for step in record.steps:
            self.journal(step).rewind()
            self.questions.pop(step, None)
            self.proposals.pop(step, None)
            self.picks.pop(step, None)
            self.rejections[step, self.lineage[step]] = self.errors[step, self.lineage[step]] = 0
            self.judges = {key: judge for key, judge in self.judges.items() if key[0] != step}
            self.facts = {key for key in self.facts if key[0] != step}

    def _add_rejection(self, step: int, record: AttemptRejected) -> None:
        if record.certificate.kind != "reject":
            return
        key = (step, record.certificate.inputs, record.certificate.output)
        self.judges[key] = record.certificate.verifier
        if record.is_fact:
            self.facts.add(key)

    def _close(self, step: int, attempt: int) -> None:
        self.closed.setdefault(step, []).append(attempt)
        self.questions.pop(step, None)
        self.proposals.pop(step, None)
        self.picks.pop(step, None)
