"""The records of a vote's samples."""

from agentraft_ray._core.protocol.data.records import FieldsCounted, SampleKept, SampleRecorded
from agentraft_ray._core.protocol.data.values import CandidateFinding, Certificate
from agentraft_ray._core.protocol.folding.costs import charge_part
from agentraft_ray._core.protocol.folding.progress import edit_progress, note_progress
from agentraft_ray._core.protocol.folding.validation import (
    check_attempt,
    check_payload,
    reject_record,
)
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.verdicts import plain_name


def keep_samples(state: RunState, step: int) -> None:
    """Keep the samples of a step's vote for its next vote."""
    if (poll := state.step_progress(step).poll) is not None:
        for kept in poll.reusable(state.plan.step(step), state.context_digest(step)):
            apply_sample_kept(state, kept)


def end_poll(state: RunState, step: int) -> None:
    """End a step's vote, and keep its samples for the next vote."""
    if not state.is_copied():  # A fork has a record for each sample that it keeps.
        keep_samples(state, step)
    edit_progress(state, step).poll = None


def apply_sample_kept(state: RunState, record: SampleKept) -> None:
    check_payload(state, record.output, record.output.digest)
    state.kept_samples.setdefault(record.step, {})[record.seat] = record


def apply_sample_recorded(state: RunState, record: SampleRecorded) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    if record.output is not None:
        check_payload(state, record.output, record.output.digest)
    poll = edit_progress(state, record.step).poll = state.poll(record.step)
    journal = state.step_progress(record.step).journal
    identity = (record.attempt, record.sample, record.voter)
    if any((other.attempt, other.sample, other.voter) == identity for other in poll.samples):
        reject_record(state, f"sample {record.sample} has already voted")
    calls = [] if journal is None else journal.trace_entries()
    stage = state.history(record.step).rejections
    if record.step in state.kept_samples and not state.is_copied():
        sample_key = state.plan.step(record.step).sample_key(
            state.stage(record.step).number, record.sample
        )
        state.kept_samples[record.step].pop(sample_key, None)
    poll.add(record, stage, [call for call in calls if call.sample == record.sample])
    charge_part(state, record.step, record.attempt, record.cost, record.sample)
    note_progress(state, record.at)


def apply_fields_counted(state: RunState, record: FieldsCounted) -> None:
    check_attempt(state, record.step, record.lineage, record.attempt)
    if state.step_progress(record.step).poll is None:
        reject_record(state, "the counted vote has no samples")
    if record.output is not None:
        check_payload(state, record.output, record.output.digest)
    state.poll(record.step).counts[record.attempt] = record


def note_finding(state: RunState, certificate: Certificate, finding: str) -> None:
    """Attach a rejection's finding to the vote's candidate, where a reviewer will see it."""
    poll = state.step_progress(certificate.step).poll
    candidate = poll and poll.outputs.get(certificate.output)
    if candidate and not certificate.passed and not certificate.is_disagreement:
        check = plain_name(certificate.verifier)
        text = f"{check}: {finding or certificate.kind}"
        candidate.finding = CandidateFinding(check, certificate.kind, text)
