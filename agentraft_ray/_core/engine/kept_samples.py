"""The samples that a fork copies from its origin, so that its votes need not draw them again."""

from msgspec.structs import replace

from agentraft_ray._core.log.inherited_decisions import replacement_steps
from agentraft_ray._core.protocol.data.records import (
    CallRecorded,
    Record,
    SampleKept,
    StepCommitted,
)
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.folding.samples import keep_samples
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import FREE


def copied_samples(origin: RunState, records: list[Record], fork: RunState) -> list[Record]:
    """Return the records to append to `fork` for the samples of the votes that it runs again.

    Each sample follows copies of its calls, which its verifier reads. They are not charged again.
    """
    plan = fork.plan
    copies = list[Record]()
    if not any(step.votes for step in plan.spec.block):
        return copies
    for kept in _all_samples(origin.run_id, records):
        for step in replacement_steps(origin.plan, kept.step, plan, plan.size - 1):
            # The samples of a removed step must not replace those of a remaining step.
            is_other = origin.plan.index_of(plan.name(step)) not in (None, kept.step)
            is_kept = fork.is_committed(step) or step in fork.checks
            if is_kept or is_other or not plan.step(step).votes:
                continue
            if step == plan.size - 1 and fork.task.hint not in ("", origin.task.hint):
                continue  # The hint of a child's parent changes the prompt.
            calls = []
            for position, *rest in kept.calls:
                calls.append((fork.index + len(copies), *rest))
                copies.append(_copied_call(records[position], step))
            copies.append(replace(kept, step=step, calls=tuple(calls)))
    return copies


def _all_samples(run_id: str, records: list[Record]) -> list[SampleKept]:
    """Return a run's reusable samples, including those of its committed steps."""
    state = RunState(run_id)
    for record in records:
        if isinstance(record, StepCommitted):
            keep_samples(state, record.certificate.step)
        apply_record(state, record, b"")
    for step in state.progress:
        keep_samples(state, step)
    return [kept for samples in state.kept_samples.values() for kept in samples.values()]


def _copied_call(record: Record, step: int) -> CallRecorded:
    assert isinstance(record, CallRecorded)
    return replace(
        record,
        step=step,
        cost=FREE,
        path=b"",
        is_delivered=False,
        check=record.check and replace(record.check, is_copy=True),
    )
