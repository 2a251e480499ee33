"""Recovery: taking ownership of a run, restoring it from its log, and checking its outputs."""

import time
from collections.abc import Callable, Iterable
from typing import Protocol

from msgspec.structs import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.engine.scheduler import ActiveRun
from agentraft_ray._core.log.inherited_decisions import lineage_decisions
from agentraft_ray._core.log.run_log import Acknowledged, AcknowledgedLogs, RunLogs, append_entry
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    DecisionDeferred,
    Record,
    RunParked,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.state.releases import find_refusal, has_fixed_plan, plan_for_claim
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.checkpoint._run_store import AnswerKind, AppendAnswer, RunMeta
from agentraft_ray.errors import FingerprintMismatch, OutputMismatch, OwnershipLost
from agentraft_ray.telemetry._tracing import RunTrace

_MAX_DETAIL_CHARS = 500


class _HasPlan(Protocol):
    @property
    def plan(self) -> Plan: ...


class Recovery:
    """A helper that takes ownership of runs and rebuilds their state from their logs.

    The attribute `known` remembers where each log ended when the store last acknowledged it.
    Comparing that with the stored log reveals lost records, for example after a failover.
    """

    def __init__(self, logs: RunLogs, owner: str, known: AcknowledgedLogs) -> None:
        self._logs = logs
        self._owner = owner
        self.known = known

    def describe_lost_records(self, run_id: str, meta: RunMeta) -> str:
        """Describe the records that a log has lost since this process last read it, if any."""
        known = self.known.get(run_id)
        return "" if known is None else known.describe_lost_records(meta)

    def forget_earlier_run(self, run_id: str, admitted_at: float) -> None:
        """Forget a log that belongs to another run with the same id."""
        known = self.known.get(run_id)
        if known is not None and known.admitted_at != admitted_at:
            self.known.forget(run_id)

    async def read(
        self, run_id: str, note: Callable[[RunState, Record], None] | None = None
    ) -> tuple[RunState, str]:
        """Rebuild a run from its log, calling `note` with each new state and record.

        Returns:
            The state, and a description of the records that have changed since this process last
            saw the log, or "". See `RunLogs.fold` for the errors.
        """
        known = self.known.get(run_id)
        other = ""

        def see(state: RunState, record: Record) -> None:
            nonlocal other
            if known is not None and state.index == known.index and state.head != known.head:
                other = known.other
            if note is not None:
                note(state, record)

        return await self._logs.fold(run_id, see), other

    async def claim(
        self, state: RunState, meta: RunMeta, hosted: HostedPipeline, trace: RunTrace | None
    ) -> AppendAnswer:
        """Try to take ownership of a run, and return the store's reply.

        The claim fails if the log has grown since `state` was read, so the plan that it records
        always fits the run. After the reply APPENDED, `state` includes the claim.

        Raises:
            OwnershipLost: Another owner has claimed the run since.
        """
        run_id = state.run_id
        meta = replace(meta, token=state.token, index=state.index, head=state.head)
        entry, record = self._logs.claim_entry(
            run_id,
            self._owner,
            meta,
            self.known.epoch(run_id),
            trace.context if trace is not None else "",
            hosted.owner_code(run_id),
            plan_for_claim(state, hosted.plan),
        )
        answer = await self._logs.append_claim(entry, meta)
        if answer.kind is not AnswerKind.APPENDED:
            return answer
        if answer.head != entry.new_head:
            message = f"run {run_id} was taken over by coordinator {answer.token.owner}"
            raise OwnershipLost(message, run_id=run_id, owner=answer.token.owner)
        apply_record(state, record, entry.records[0])
        if state.keys_of:
            await self._copy_later_decisions(state)
        return answer

    async def _copy_later_decisions(self, fork: RunState) -> None:
        """Append the decisions that other runs of a fork's lineage have received since it ran."""
        logs = self._logs
        run_id = fork.run_id
        known = {decision.id for decision in fork.decisions.all()}
        machine = RunMachine(fork, encrypt=logs.cipher.encrypt, listening=False)
        for made in await lineage_decisions(logs, fork, fork.plan, fork.plan.size - 1):
            if (
                made.id not in known
                and made.run != run_id
                and made.kind not in ("lost", "discarded")
            ):
                decision = replace(made, output=machine.store_payload(made.output))
                machine.persist(DecisionDeferred(made.step, decision, time.time()))
        if (ready := machine.take_ready()) is not None:
            answer = await logs.store.append(append_entry(run_id, ready, logs.cipher))
            if answer.kind is not AnswerKind.APPENDED:
                message = f"run {run_id} has changed while it was being restored"
                raise OwnershipLost(message, run_id=run_id, owner=answer.token.owner)

    def remember(self, run: ActiveRun) -> None:
        """Remember how much of a run's log the store has confirmed, to detect lost records."""
        last = run.acknowledged
        self.known.remember(
            run.run_id, Acknowledged(last.token, last.index, last.head, run.state.admitted_at)
        )


def rewound_record(why: str) -> RunParked:
    """Return the record that makes a run wait for an operator after its log lost records."""
    wait = Wait("rewound", message=f" {why}"[:_MAX_DETAIL_CHARS])
    return RunParked((wait,), time.time())


def choose_pipeline[P: _HasPlan](submitted: Plan, pipelines: Iterable[P]) -> P | None:
    """Return the pipeline that is closest to the one a run was submitted with, or None.

    Among equally close pipelines, the first is returned.
    """

    def distance(hosted: P) -> tuple[bool, bool]:
        plan = hosted.plan
        return (
            plan.definition_id != submitted.definition_id,
            plan.fingerprint != submitted.fingerprint,
        )

    return min(pipelines, key=distance, default=None)


def find_pipeline[P: _HasPlan](state: RunState, pipelines: Iterable[P]) -> P | None:
    """Return the closest pipeline that may continue a run without a request, or None."""
    able = (
        pipeline
        for pipeline in pipelines
        if not find_refusal(state, pipeline.plan, is_requested=False)
    )
    return choose_pipeline(state.submitted_plan, able)


async def check_outputs_readable(logs: RunLogs, run_id: str, compiled: CompiledPipeline) -> None:
    """Check that an unfinished run's outputs still match the types that its steps declare.

    Call this before claiming the run, so that nothing is written if the check fails.

    Raises:
        FingerprintMismatch: An output does not match its step's current type.
        StoreError: The store cannot be read.
        RunNotFound: The run does not exist.
        RunExpired: The run's log has expired.
    """
    for name, error in (await unreadable_outputs(logs, run_id, compiled)).items():
        raise FingerprintMismatch(
            f"run {run_id!r} was not resumed, because this version of the code cannot read "
            f"its committed outputs: {error}. Resume it with the version that started it, or "
            f"fork it at {name!r}.",
            run_id=run_id,
            changed=name,
        )


async def unreadable_outputs(
    logs: RunLogs, run_id: str, compiled: CompiledPipeline
) -> dict[str, str]:
    """Return the error for each step whose stored output does not match its current classes."""
    types = {output.step: output for output in compiled.output_types if output.has_classes}
    errors: dict[str, str] = {}
    if not types:
        return errors
    outputs: dict[int, Payload] = {}

    def note(_: RunState, record: Record) -> None:
        if isinstance(record, StepCommitted):
            outputs[record.certificate.step] = record.output

    state = await logs.fold(run_id, note)
    outputs = {step: output for step, output in outputs.items() if state.is_committed(step)}
    outputs |= {step: proposal.output for step, proposal in state.proposed.items()}
    # This includes steps that have not run, whose outputs would contradict the stored plan.
    if has_fixed_plan(state, compiled.plan):
        for step, spec in enumerate(state.plan.spec.block):
            if spec.name in types and spec.had_other_keys(types[spec.name].keys_digest):
                errors[state.plan.name(step)] = f"a TypedDict of step {spec.name!r} has other keys"
    for step, output in sorted(outputs.items()):
        if (declared := types.get(state.plan.step(step).name)) is None:
            continue
        try:
            if (data := output.data or await logs.blob(run_id, output.digest)) is not None:
                declared.decode(data)
        except OutputMismatch as error:
            errors[state.plan.name(step)] = str(error)
    return errors
