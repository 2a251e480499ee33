"""The values inside log records: payloads, certificates, decisions and tasks."""

from collections.abc import Collection
from enum import IntEnum
from typing import Literal

import msgspec
from msgspec.structs import astuple, replace

from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.verdicts import DOUBT, plain_name
from agentraft_ray.taxonomy import FREE, Cost


class LogValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of values that are nested in records."""


class Payload(LogValue, frozen=True):
    """An encoded value with its digest and size. `data` is None if it is stored as a blob."""

    digest: bytes
    size: int
    data: bytes | None

    @property
    def id(self) -> str:
        """The short name under which a reviewer selects the value."""
        return self.digest.hex()[:12]


class Remarks(LogValue, frozen=True):
    """A verifier's human-readable explanation of its verdict."""

    hint: str = ""
    reasoning: str = ""
    evidence: tuple[str, ...] = ()


class FieldTally(LogValue, frozen=True):
    """The votes on a field. See `FieldTallyView`."""

    field: str
    voters: tuple[tuple[str, ...], ...]
    is_agreed: bool


class StageTally(LogValue, frozen=True):
    """The votes of a stage on one output. See `TallyView` for the fields."""

    stage: int
    agreeing: tuple[str, ...]
    opposing: tuple[str, ...]
    unusable: tuple[str, ...]
    has_won: bool
    picked_by: str | None = None
    fields: tuple[FieldTally, ...] = ()


DOUBT_SCALE = 1_000


class StageCounts(LogValue, frozen=True):
    """The numbers of rows in a stage. See `StageReport` for most fields.

    Attributes:
        doubt: The sum of ``1 - probability`` over the predictions, in units of 1 / `DOUBT_SCALE`.
        squared_doubt: The sum of the squares of those terms.
    """

    rows: int = 0
    answered: int = 0
    abstained: int = 0
    spot_checks: int = 0
    differing: int = 0
    doubt: int = 0
    squared_doubt: int = 0

    @classmethod
    def of_prediction(cls, probability: float | None, *, has_abstained: bool) -> StageCounts:
        """Return the counts of one prediction. A missing probability counts as 0."""
        doubt = round(DOUBT_SCALE * (1 - (probability or 0)))
        return cls(abstained=int(has_abstained), doubt=doubt, squared_doubt=doubt**2)

    def __add__(self, other: StageCounts) -> StageCounts:
        return StageCounts(*map(int.__add__, astuple(self), astuple(other), strict=False))

    def __sub__(self, other: StageCounts) -> StageCounts:
        return StageCounts(*map(int.__sub__, astuple(self), astuple(other), strict=False))


class Watch(LogValue, frozen=True):
    """The baseline with which a batch compares a stage that may abstain.

    Attributes:
        id: A digest of the model and its threshold.
        training: The counts of the model's training rows, or None if it has none.
    """

    id: str
    training: StageCounts | None = None


class Prediction(LogValue, frozen=True):
    """The decision of a model that may abstain.

    Attributes:
        action: In a "spot_check", the model is sure, but leaves the answer to the next stage.
        probability: The probability of its best output, or None if it has no output.
        reason: Why the model does not answer, or "".
    """

    action: Literal["answer", "abstain", "spot_check"]
    probability: float | None
    watch: Watch
    reason: str = ""


class StageUse(LogValue, frozen=True):
    """The rows of a stage, and the cost of its replies and of their verdicts."""

    counts: StageCounts = StageCounts()
    cost: Cost = FREE
    watch: Watch | None = None

    def __add__(self, other: StageUse) -> StageUse:
        return StageUse(
            self.counts + other.counts, self.cost + other.cost, other.watch or self.watch
        )


class Answers(LogValue, frozen=True):
    """The origin of the committed outputs of a run and its children.

    Attributes:
        models: The distinct values of `Certificate.model`.
        probability: The lowest `Certificate.probability`.
        stages: The use of the stages of votes, by names such as "sort: openai:NAME".
    """

    models: tuple[str, ...] = ()
    probability: float | None = None
    stages: dict[str, StageUse] = {}


class Certificate(LogValue, frozen=True):
    """A verdict, bound to the exact output, inputs and calls that it covers.

    Attributes:
        inputs: The digest of the task and the parents' outputs.
        parents: The log positions of the parents' commits.
        goal: The digest of the step's goal, from the plan.
        policy: The digest of the step's verification policy, from the plan.
        verifier: The verifier that gave the verdict.
        prompt: The version of the verifier's prompt.
        calibration: The version of the verifier's calibration.
        checks: The `Plan.checks` of the process that verified the output. They may differ from
            those of the run's plan.
        cached: Whether the verdict was reused from an identical earlier request.
        cost: The cost of the verdict, or None if it was free. The record's cost includes it.
        approval: The result of the `Step(needs_approval=)` function, or "" if none was called.
        remarks: The verifier's explanation. None if there is none or the enclosing record holds it;
            see `certificate_with_remarks`.
        trace: The digest of the step's trace, or b"" if the step made no calls.
        sample: If the step votes, the first sample that returned the output. The trace holds the
            calls of that sample. For a merged output, it is the closest sample. It is -1 if the
            voters did not agree.
        tally: The votes on the output, if the step votes.
        is_held: Whether the output needs a human because of an earlier decision.
        findings: See `VerificationResult`, also for `is_retryable`, `fleet` and `member_scores`.
        score: The result of `score_of`.
        model: See `StepRun`, also for `probability`. It is "" if no known model gave the output.
        judge_prompt: See `VerificationResult`. It is "" for a pass.
    """

    run: str
    step: int
    lineage: int
    attempt: int
    inputs: bytes
    parents: tuple[int, ...]
    output: bytes
    goal: bytes
    policy: bytes
    verifier: str
    prompt: str
    calibration: str
    kind: str
    error_type: str
    confidence: float
    cached: bool = False
    cost: Cost | None = None
    approval: str = ""
    remarks: Remarks | None = None
    trace: bytes = b""
    sample: int = 0
    tally: StageTally | None = None
    is_held: bool = False
    findings: tuple[str, ...] = ()
    score: float | None = None
    is_retryable: bool = True
    fleet: tuple[str, ...] = ()
    member_scores: tuple[tuple[str, float], ...] = ()
    checks: tuple[str, ...] = ()
    model: str = ""
    probability: float | None = None
    judge_prompt: str = ""

    @property
    def firm_findings(self) -> tuple[str, ...]:
        """The findings that can stop a human's value, unlike the doubts of classifiers."""
        return tuple(item for item in self.findings if not item.startswith(f"{DOUBT}:"))

    @property
    def is_doubt(self) -> bool:
        """Whether the output has findings, and none of them is among the `firm_findings`."""
        return bool(self.findings) and not self.firm_findings

    @property
    def finding(self) -> str:
        """The verifier and its reason for not passing the output, or "" for a pass."""
        if self.passed:
            return ""
        remarks = self.remarks or Remarks()
        return f"{plain_name(self.verifier)}: {remarks.reasoning or remarks.hint or self.kind}"

    @property
    def has_fault(self) -> bool:
        """Whether one of the output's verifiers could not run."""
        return not self.passed and any(item.startswith("fault:") for item in self.findings)

    @property
    def is_disagreement(self) -> bool:
        """Whether the output is an unverified candidate of a vote that has no winner."""
        return self.tally is not None and not self.tally.has_won and self.tally.picked_by is None

    @property
    def is_blame(self) -> bool:
        """True if a later step or its verifier issued this verdict."""
        return self.verifier.startswith(BLAME)

    @property
    def passed(self) -> bool:
        return self.kind == "pass"

    @property
    def cause(self) -> Literal["approval", "rejected", "disagreement"]:
        """The reason why the output needs a human, if it waits for one."""
        if self.is_disagreement:
            return "disagreement"
        if self.passed:
            return "approval"
        return "rejected"


HUMAN = "human:"
"""The prefix of `Certificate.verifier` if a human rejected the output."""
BLAME = "blame:"
"""The prefix of `Certificate.verifier` if a later step or its check rejected the output."""


class ActionKey(LogValue, frozen=True):
    """The call of an effect or tool that a human is asked to approve.

    Attributes:
        entities: The digests of the call's entities. Without any, it stands for all entities.
        call: The digest that equal calls share, or b"" if it is unknown.
        is_tool: Whether an agent's framework has requested the approval.
        rule: The rule that could not decide, or "".
    """

    name: str
    entities: tuple[bytes, ...] = ()
    call: bytes = b""
    is_tool: bool = False
    rule: str = ""


class EffectRef(LogValue, frozen=True):
    """The identity and the place of an effect among a run, its forks and their descendants.

    Attributes:
        lineage: The first run in the lineage that has started the effect.
        key: The `CallRecorded.id` of the effect in that lineage.
        step: The name of its step.
        run_id: A run whose log has the effect's latest record, at `position`.
        via: The `CallRecorded.id` of each child run on the way to the effect, outermost first.
    """

    lineage: str
    key: bytes
    step: str
    run_id: str
    position: int
    via: tuple[bytes, ...] = ()

    @property
    def id(self) -> str:
        """The short name under which a reviewer selects the effect."""
        return digest_of_parts(self.lineage.encode(), self.key).hex()[:12]


OutcomeAnswer = Literal["happened", "absent", "failed"]
"""An answer about an unknown outcome.

An "absent" effect has not happened, and may run again. A "failed" effect has not happened either,
but its step receives the error.
"""


class EffectAnswer(LogValue, frozen=True):
    """A human's answer about an earlier effect.

    Attributes:
        kind: An `OutcomeAnswer`, or one of the answers in docs/how-to/going-back.md.
        call: The id of the new effect or child run, or b"" if the step has requested none.
        content: The digest of that call's name and arguments, or of the step's output. For an
            unknown outcome, it is the `CallRecorded.execution`.
        is_compared: Whether the question has shown the effect as the counterpart of that call.
        differing: Unused. Logs of 0.9 have it.
        is_lapsed: For "continue", whether a step has used the effect beside that call. The answer
            then does not keep the effect after the step has given it up.
        sources: For "undone", the digests of the outputs that have led to the effect. See
            `source_digest` and `child_source`.
        undone_call: For "undone", the digest of the effect's own name and arguments.
        is_doubted: For "undone" in a child run, whether its parent has called a model or has
            other outputs than those which led to the effect.
    """

    kind: Literal["same", "continue", "undone", OutcomeAnswer]
    effect: EffectRef
    call: bytes = b""
    content: bytes = b""
    is_compared: bool = False
    differing: tuple[str, ...] = ()
    is_lapsed: bool = False
    sources: tuple[bytes, ...] = ()
    undone_call: bytes = b""
    is_doubted: bool = False

    @property
    def is_outcome(self) -> bool:
        """Whether the answer settles an unknown outcome."""
        return self.kind in ("happened", "absent", "failed")


DecisionSubject = Literal["output", "failure", "label", "running", "action", "effect", "question"]
"""An output, a failed step's output, an audited output, a start, a call or a question."""


class HumanDecision(LogValue, frozen=True):
    """A human's judgment, which outlives its run.

    Attributes:
        id: The id of the decided wait, or of the audited item.
        kind: "lost" and "discarded" are placeholders without a value. An "answer" has its text
            in `note`.
        step: The step that the decision applies to in this run.
        name: The name of the decided step.
        inputs: The `RunState.context_digest` of that step.
        run: The run in which the decision was made.
        edited_by: The author of the value, or None if the step has returned it.
        needs_approval: Whether the value is an edit that still lacks a second approval.
        is_settled: Whether the accepted value was committed, or has replaced a later output.
        is_approved: Whether the acceptance includes an approval that the step required.
        overruled: A digest of the finding that the human has overruled, or b"".
        action: The refused call.
        attempt: The number of the step's attempt in `run`.
        overruled_blame: The `Finding.check` whose blame the human has overruled, or "".
        effect: The answer about an earlier effect.
        question: The text of the answered question.
        only_child: The name of the only child run behind a rejected output, which receives the
            note, or "".
        seen_outputs: The digests of the step's outputs that the human saw.
        seen_findings: The overruled `Certificate.findings`.
        effects: The `RunState.effects_digest` of the step.
        remove_notes: For a rejection, the step's earlier notes that no longer apply.
    """

    id: str
    kind: Literal["accept", "reject", "lost", "discarded", "answer"]
    step: int
    name: str
    inputs: bytes
    output: Payload
    by: str = ""
    note: str = ""
    at: float = 0.0
    run: str = ""
    is_bulk: bool = False
    edited_by: str | None = None
    needs_approval: bool = False
    is_settled: bool = False
    is_approved: bool = False
    overruled: bytes = b""
    about: DecisionSubject = "output"
    action: ActionKey | None = None
    attempt: int = 0
    overruled_blame: str = ""
    effect: EffectAnswer | None = None
    question: str = ""
    only_child: str = ""
    seen_outputs: tuple[bytes, ...] = ()
    seen_findings: tuple[str, ...] = ()
    effects: bytes = b""
    remove_notes: tuple[str, ...] = ()

    @property
    def is_refusal(self) -> bool:
        """True if the decision rejects an action or the start of a step."""
        return self.kind == "reject" and self.about in ("running", "action")

    def accepts(self, output: bytes) -> bool:
        """Return True if the decision accepts or confirms the output with this digest."""
        return self.kind == "accept" and self.output.digest == output

    def confirms(self, output: bytes) -> bool:
        """Return True if an auditor has labelled the output with this digest as right."""
        is_confirmation = (self.kind, self.about, self.edited_by) == ("accept", "label", None)
        return is_confirmation and self.output.digest == output


class Note(LogValue, frozen=True):
    """The note of a reviewer's rejection, and its Unix time."""

    text: str
    at: float


class Receipt(LogValue, frozen=True):
    """The encoded result of an effect, with the effect's name and the digest of its arguments.

    `rules` are the guard's rules that have passed the call, or for which a human has approved it.
    """

    name: str
    arguments: bytes
    data: bytes
    rules: tuple[str, ...] = ()


class RecordedResult(LogValue, frozen=True):
    """The outcome of a tool's call in a batch, which an equal call in an experiment receives.

    Attributes:
        key: The `call_key` of the call.
        place: The `child_place` of the child run that made the call, or b"" for the row's own run.
        data: The encoded result or, if `is_error` is set, the encoded exception.
        view: The data of `CallDetails.view`.
    """

    name: str
    key: bytes
    place: bytes
    step: str
    data: bytes
    view: bytes | None
    is_error: bool


class Probe(LogValue, frozen=True):
    """One execution of one step on given outputs, for a diagnosis.

    Attributes:
        step: The position of the step in the diagnosed pipeline.
        voter: The model to use, or "" for the step's own model.
        outputs: The position and the encoded output of each of the step's ancestors, and of the
            step itself if its output is judged.
        node: The checked node of the step that runs in its place, or "".
        visit: The stored task of one visit of that node.
        updates: For the step of a graph, the name and the encoded update of each visit that does
            not run. The first update is a replacement, so the visits after that one run again.
    """

    step: int
    voter: str
    outputs: tuple[tuple[int, bytes], ...]
    node: str = ""
    visit: TaskRecord | None = None
    updates: tuple[tuple[str, bytes], ...] = ()


class ExperimentScope(LogValue, frozen=True):
    """The rules for the calls of a run in an experiment.

    Attributes:
        read_only: The tools that may run, or None for all.
        receipts: The results of the effects of the batch's row.
        results: The outcomes of its other tools, in the order of their calls.
        place: The `RecordedResult.place` of this run.
        probe: The work of a diagnosis's run, or None.
    """

    read_only: tuple[str, ...] | None = ()
    receipts: tuple[Receipt, ...] = ()
    results: tuple[RecordedResult, ...] = ()
    place: bytes = b""
    probe: Probe | None = None


NO_INPUTS = msgspec.msgpack.encode({})

BLAME_OF_NODE = "OutputRejected"
"""The kind of error with which the run of a checked node ends when it blames an earlier node."""


class TaskRecord(LogValue, frozen=True, omit_defaults=True):
    """A task's goal, encoded inputs and id, and the id of its parent run ("" for none).

    If `is_graded` is set, the first reply of the last step is stored even if it is rejected.
    If the inputs refer to files, `identity` is a digest of the inputs without their `locations`.
    `hint` is a parent's feedback for the last step, and `notes` are the reviewers' part of it.
    `follows_dropped` is set for a child run whose ancestors may have given up earlier effects.
    `experiment` is set for the runs and child runs of an experiment.
    `blobs` are the captured files of the folders in the inputs. They have data until the run is
    created, and are blobs of the run from then on.
    `enums` repeats the inputs that contain enum members, with their classes. `inputs` has only the
    members' values, so classes do not affect the task's identity.

    The child run of a checked node has the name of its visit in `node`, as "step/a#1", the name of
    its parent's pipeline in `node_of`, and an encoded `Visit` in `visit`. If `inputs_blob` is set,
    the log omits `inputs` and `visit`, and the parent's blob with that digest describes them.
    """

    goal: str
    inputs: bytes
    id: str
    parent: str = ""
    is_graded: bool = False
    locations: tuple[str, ...] = ()
    identity: bytes = b""
    hint: str = ""
    follows_dropped: bool = False
    notes: tuple[Note, ...] = ()
    experiment: ExperimentScope | None = None
    node: str = ""
    node_of: str = ""
    visit: bytes = b""
    inputs_blob: bytes = b""
    blobs: tuple[Payload, ...] = ()
    enums: bytes = b""

    @property
    def size_bytes(self) -> int:
        """The bytes that a run stores for this task."""
        blob_bytes = sum(blob.size for blob in self.blobs)
        return len(self.goal) + len(self.inputs) + len(self.enums) + blob_bytes

    def without_blob_data(self) -> TaskRecord:
        """Return the form of this task that a log contains."""
        if not self.blobs:
            return self
        return replace(self, blobs=tuple(replace(blob, data=None) for blob in self.blobs))


class ErrorInfo(LogValue, frozen=True):
    """A stored error: the name of its class, its message and its fields as plain data."""

    kind: str
    message: str
    fields: dict[str, str | int | float | bool | None] = {}


class Rerun(IntEnum):
    """The child runs that run again with their step. Each level includes the levels below it.

    Attributes:
        NONE: No child, as after a crash.
        PLAIN_CODE: The children of `CODE` that have called no model.
        CODE: The children that run the user's code, and have no effect or human's value.
        ALL: Every child.
        REDRAW: Every child, and its votes draw new samples.
    """

    NONE = 0
    PLAIN_CODE = 1
    CODE = 2
    ALL = 3
    REDRAW = 4

    @classmethod
    def from_arguments(cls, discards: Collection[str], *, is_fresh: bool = False) -> Rerun:
        """Return the level for the `discard` and `fresh` arguments of a retry or fork."""
        if "samples" in discards:
            return cls.REDRAW
        return cls.ALL if discards or is_fresh else cls.NONE


OnReject = Literal["retry", "review"]
"""The action after a new verifier rejects a stored output: run its step again, or ask a human."""


class OwnerCode(LogValue, frozen=True):
    """The `CompiledPipeline.version` of a run's owner, and whether the owner is on a cluster."""

    version: str
    is_remote: bool


class CandidateFinding(LogValue, frozen=True):
    """The reason why a candidate of a vote did not pass.

    Attributes:
        check: The `plain_name` of the verifier.
        kind: The kind of its verdict.
        text: The findings, each with the name of its verifier.
    """

    check: str
    kind: str
    text: str

    def about(self, voter: str) -> str:
        """Describe the finding on the answer of a voter."""
        verb = "rejected" if self.kind == "reject" else "could not verify"
        reason = self.text.removeprefix(f"{self.check}: ")
        return f"the check {self.check} {verb} the answer of {voter}: {reason}"


class RunCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cost of a run and its descendants.

    Attributes:
        cost: The reported total.
        charged: The total that counts against budgets, in which reserves replace unknown amounts.
        estimated: The part of `cost` that estimates calls which a crash has lost.
    """

    cost: Cost = FREE
    charged: Cost = FREE
    estimated: Cost = FREE

    def __add__(self, other: RunCost) -> RunCost:
        return RunCost(
            self.cost + other.cost, self.charged + other.charged, self.estimated + other.estimated
        )

    def since(self, earlier: RunCost) -> RunCost:
        """Return the tokens and dollars that were added to an earlier total."""
        pairs = zip(msgspec.structs.astuple(self), msgspec.structs.astuple(earlier), strict=True)
        added = (FREE if new == old else new.less(old) for new, old in pairs)
        return RunCost(*(msgspec.structs.replace(part, seconds=0.0) for part in added))


NO_COST = RunCost()
