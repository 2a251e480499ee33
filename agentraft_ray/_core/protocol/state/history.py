"""The history of a step's failed attempts."""

from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._core.protocol.data.messages import Finding, LastRejection, RejectedDraft
from agentraft_ray._core.protocol.data.records import AttemptRejected, RolledBack
from agentraft_ray._core.protocol.data.values import BLAME, HUMAN, Certificate
from agentraft_ray._core.protocol.state.trace import Trace
from agentraft_ray._util.outages import Outage
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.taxonomy import MAX_SCORE, FailureCause

STEP_VERIFIER = "step"
"""The verifier name for a model's reply that the step itself could not use."""
MEMORY = "memory"
"""The verifier name for a repeated output whose finding still holds."""
REPEAT_NOTICE = "The same output was rejected before; return another one."
"""The start of the hint for a repeated output. The earlier hint follows."""

_MAX_FINDINGS = 3


def culprit_of(verifier: str) -> str:
    """Return the `Wait.culprit` for the verifier of a verdict."""
    if verifier == STEP_VERIFIER:
        return "unusable reply"
    if verifier.startswith(HUMAN):
        return "a reviewer"
    if verifier.startswith(BLAME):
        return f"blamed by {plain_name(verifier)}"
    return plain_name(verifier)


class BlamedOutput(NamedTuple):
    """The finding on an output that was rolled back, its `Trace.evidence` and its accuser."""

    finding: Finding
    evidence: bytes
    accuser: int


@dataclass(slots=True)
class StepHistory:
    """The history of a step that did not commit on its first attempt.

    Attributes:
        attempt: The number of the open or next attempt. It never decreases.
        first_attempt: The value of `attempt` after the last rollback or manual retry.
        attempts_ended: The number of attempts that have ended, including those before a rollback.
        rejections: The number of rejections, abstentions, lost votes and blames since the last
            manual retry, or the last rollback of an earlier step.
        errors: The number of errors in the same period.
        blamed: The finding on each output that was rolled back, by `RunState.context_digest` and
            output digest.
        accusations: The checks that have blamed an output; see `has_kept`.
        open_accusations: Those that are tested again if the output is repeated.
        rejected: The records that rejected an output, keyed by (context digest, output digest,
            `Trace.evidence`). The evidence is None for a human's rejection.
        rejected_by: The verifier of the latest rejection.
        culprit: The `Wait.culprit` of the last attempt.
        score: The score of the latest rejection.
        was_doubted: Whether a verdict that is not retryable has rejected an output.
        rejected_calls: The log positions of the traced calls behind the latest rejection.
        all_rejected_calls: The same for all samples of all rejections since the last manual retry,
            by `RunState.context_digest`.
        draft: The latest output with a reviewer's note, or else the latest rejected output.
        may_quote: False if a model has copied the draft, or has failed for good when it was quoted.
        has_revised: Whether a retry has repeated only an agent's last model call.
        only_child: The id of the only child run behind that rejection, or b"".
        child_blames: The number of times that the step has blamed its own child runs, in the same
            period as `rejections`.
        max_child_blames: The limit of `child_blames`, which the first of them sets.
        hints_nodes: Whether `feedback` is meant for the step's checked nodes too.
        outage: The service that was unavailable when the last attempt failed.
        entries: The number of decisions on the step while it had failed without an output.
        free_since: The time of the first rejection that used no retry, or 0. A rollback or
            manual retry resets it.
        hint: The hint of the latest rejection or error. See `hint_for` for the step's whole hint.
        findings: The latest distinct hints of checks, oldest first, each with the voters of the
            stages that it is about.
        feedback: The attempt number and hint of the latest rejection.
        cause: The `FailureCause` of the last attempt, or "".
        message: The reason why the last attempt failed.
        evidence: The verifier's evidence for the last failure. Cleared when the step commits.
        traceback: The traceback of the last failure. Cleared when the step commits.
    """

    rollback_count: int = 0
    attempt: int = 0
    first_attempt: int = 0
    attempts_ended: int = 0
    rejections: int = 0
    errors: int = 0
    final: bool = False
    hint: str | None = None
    feedback: tuple[int, str] | None = None
    findings: dict[str, tuple[str, ...]] = field(default_factory=dict)
    cause: str = ""
    rejected_by: str = ""
    culprit: str = ""
    score: float = MAX_SCORE
    was_doubted: bool = False
    rejected_calls: tuple[int, ...] = ()
    all_rejected_calls: dict[bytes, tuple[int, ...]] = field(default_factory=dict)
    draft: RejectedDraft | None = None
    may_quote: bool = True
    has_revised: bool = False
    only_child: bytes = b""
    child_blames: int = 0
    max_child_blames: int = 0
    hints_nodes: bool = True
    last_rejection: LastRejection | None = None
    message: str = ""
    evidence: tuple[str, ...] = ()
    traceback: str = ""
    error_type: str = ""
    failed_at: float = 0.0
    outage: Outage | None = None
    free_since: float = 0.0
    entries: int = 0
    rejected: dict[tuple[bytes, bytes, bytes | None], tuple[AttemptRejected, ...]] = field(
        default_factory=dict
    )
    blamed: dict[tuple[bytes, bytes], BlamedOutput] = field(default_factory=dict)
    accusations: frozenset[tuple[str, bytes]] = frozenset()
    open_accusations: frozenset[tuple[str, bytes]] = frozenset()

    @property
    def has_abstained(self) -> bool:
        """Whether the last attempt was a stage that has abstained, which is no failure."""
        return self.cause == FailureCause.ABSTAINED.value

    def count_rollback(self) -> None:
        """Increment `rollback_count`, and begin a new attempt."""
        self.rollback_count += 1
        self.attempt += 1
        self.first_attempt = self.attempt
        self.final = False
        self.cause = ""
        self.outage = None
        self.free_since = 0.0

    def forget_failures(self) -> None:
        """Reset the retries and the feedback of a step whose inputs are rolled back."""
        self.rejections = self.errors = self.child_blames = 0
        self.hint = self.feedback = self.last_rejection = None
        self.findings = {}

    def add_finding(self, record: AttemptRejected | RolledBack, voters: tuple[str, ...]) -> None:
        """Keep a check's hint for the later attempts. A reviewer's note is kept as a decision."""
        hint = record.hint
        is_human = record.certificate.verifier.startswith(HUMAN)
        if hint and not is_human and not hint.startswith(REPEAT_NOTICE):
            self.findings[hint] = tuple(dict.fromkeys((*self.findings.pop(hint, ()), *voters)))
            self.findings = dict(list(self.findings.items())[-_MAX_FINDINGS:])

    def add_rejection(
        self,
        record: AttemptRejected | RolledBack,
        trace: Trace,
        children: list[bytes],
        context: bytes,
    ) -> None:
        """Remember a rejected output, so that it is recognized if the step returns it again.

        A verifier's rejection applies only if the evidence from the step's calls (`trace`) is the
        same too. A human's rejection applies regardless of the calls.
        """
        certificate = record.certificate
        self.only_child = children[0] if len(children) == 1 else b""
        self.hints_nodes = True
        self.rejected_calls = trace.positions
        self.hint = record.hint
        self.feedback = (certificate.attempt, record.hint) if record.hint else None
        self.rejected_by = certificate.verifier
        self.culprit = culprit_of(self._first_verifier(certificate, context))
        self.error_type = certificate.error_type
        self.score = MAX_SCORE if certificate.score is None else certificate.score
        self.was_doubted |= not certificate.is_retryable
        self.last_rejection = LastRejection(
            certificate.output,
            dict(record.removed)[record.suspect] if isinstance(record, RolledBack) else -1,
            certificate.error_type,
            record.hint,
            certificate.verifier,
            1 if self.last_rejection is None else self.last_rejection.count + 1,
        )
        # The step did not return a reply that it rejected itself, and an abstention is no finding.
        is_finding = certificate.verifier != STEP_VERIFIER and certificate.kind == "reject"
        if not is_finding or isinstance(record, RolledBack):
            return
        key = (
            context,
            certificate.output,
            None if certificate.verifier.startswith(HUMAN) else trace.evidence,
        )
        self.rejected[key] = (*self.rejected.get(key, ()), record)

    def _first_verifier(self, certificate: Certificate, context: bytes) -> str:
        """Return a verdict's verifier, or for a remembered rejection the verifier that gave it."""
        if certificate.verifier == MEMORY:
            for (earlier_context, output, *_), records in self.rejected.items():
                if (earlier_context, output) == (context, certificate.output):
                    return records[0].certificate.verifier
        return certificate.verifier

    def add_draft(self, draft: RejectedDraft | None, context: bytes) -> None:
        """Replace the draft, unless a note is about it: "the second paragraph" needs that text."""
        known = self.draft
        copied = known.digest if known else b""
        has_note = known is not None and known.is_noted and known.context == context
        if not has_note or (draft is not None and draft.is_noted):
            self.draft = draft
            self.may_quote = draft is None or draft.is_noted or draft.digest != copied

    def add_rejected_calls(self, positions: tuple[int, ...], context: bytes) -> None:
        """Remember the calls of a rejected attempt, so that a prompt can avoid their replies."""
        if positions:
            known = self.all_rejected_calls.get(context, ())
            self.all_rejected_calls[context] = tuple(sorted({*known, *positions}))

    def reset_retries(self) -> None:
        """Reset the retry counters when a failed run is retried.

        Earlier rejections are discarded too, because the verifier may have been fixed.
        """
        self.first_attempt = self.attempt
        self.rejections = self.errors = self.child_blames = 0
        self.final = False
        self.outage = None
        self.free_since = 0.0
        self.rejected = {}
        self.all_rejected_calls = {}
        self.blamed = {}
        self.accusations = frozenset()
        self.cause = ""
        self.open_accusations = frozenset()
