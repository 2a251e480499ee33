"""Reads the outputs that a step's models returned in a run, before any human decided."""

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallRecorded,
    CostReported,
    DecisionApplied,
    OutputProposed,
    OwnerClaimed,
    Record,
    RunReopened,
    SampleRecorded,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import Certificate, Payload
from agentraft_ray._core.protocol.state.impact import UNCOVERED
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import Trace, reused_entries, select
from agentraft_ray._values.codec import decode_output
from agentraft_ray.client._cases import logged_request
from agentraft_ray.client._client import Client
from agentraft_ray.client._outputs import payload_data
from agentraft_ray.errors import InvalidConfig, RunNotFound
from agentraft_ray.pipeline._prompt import may_abstain
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import VerifyInput
from agentraft_ray.verifier.calibration._cases import with_attributes


class StoredReply(NamedTuple):
    """A sample of a vote, or an output with a verdict.

    Attributes:
        data: The encoded output, or None if the sample raised or the output was not kept.
        version: The version of the pipeline that ran the step.
        sample_key: For a sample, its `StepSpec.sample_key`.
        source: For a sample, its `StepVersion.source`.
        key: For a usable sample, the digest of its key.
        verdict: The verdict, if it ended the step's automatic attempts.
        is_replaced: Whether an earlier decision has replaced the output before it was verified.
        is_from_stage: Whether the output is from a model that may abstain.
    """

    data: bytes | None
    attempt: int
    version: str
    trace: Trace
    sample_key: tuple[str, int] | None = None
    source: str = ""
    key: bytes | None = None
    verdict: Certificate | None = None
    cost: Cost = FREE
    calls: tuple[TracedCall, ...] = ()
    is_replaced: bool = False
    is_from_stage: bool = False

    @property
    def has_effects(self) -> bool:
        return any(call.kind == "effect" for call in self.calls)


@dataclass
class StepLog:
    """One step of a run.

    Attributes:
        index: The position of the step, or None if the run's pipeline lacks it.
        first_version: The version of the pipeline that started the run.
        last_version: The version that last continued it.
        earlier: The encoded outputs of the step's ancestors, or None unless all are committed.
        replies: The replies to these outputs, oldest first.
        committed: The encoded output that was committed, possibly by a human.
        versions: The version of the pipeline that committed each ancestor, by name.
    """

    state: RunState
    index: int | None
    first_version: str = ""
    last_version: str = ""
    earlier: dict[str, bytes] | None = None
    replies: list[StoredReply] = field(default_factory=list)
    committed: bytes | None = None
    versions: dict[str, str] = field(default_factory=dict)

    def request(self, data: bytes) -> VerifyInput:
        """Return the request of the step's verifier for an output. Instances are plain data."""
        assert self.index is not None
        reply = next((reply for reply in self.replies if reply.data == data), None)
        earlier = self.earlier or {}
        return logged_request(
            self.state,
            self.index,
            with_attributes(decode_output(data)),
            [(name, with_attributes(decode_output(output))) for name, output in earlier.items()],
            reply.attempt if reply else 0,
            reply.calls if reply else (),
        )


async def read_step(client: Client, run_id: str, name: str, *, first_pass: bool = False) -> StepLog:
    """Read a step, or the last step for "". Raises RunNotFound or RunExpired.

    With `first_pass`, `earlier` and `replies` end at the first rollback, operator's retry or
    human's choice, because an error bound covers no result after these.
    """
    logs = client.logs
    state = await logs.fold(run_id)
    log = StepLog(state, step := state.plan.index_of(name) if name else state.plan.size - 1)
    if step is None:
        return log
    ancestors = sorted(state.plan.ancestors(step))
    reader = _Reader(step, {*ancestors})
    traces = CallReader(logs.store, logs.cipher, run_id)
    async for after, record in logs.replay(run_id, reader.take):
        if first_pass:
            reader.stop_if_uncovered(after, record)
        log.first_version = log.first_version or reader.version
        log.last_version = reader.version
    log.versions = reader.versions
    if not all(at in reader.earlier if first_pass else state.is_committed(at) for at in ancestors):
        return log
    log.earlier = {}
    for at, payload in sorted(reader.earlier.items()):
        log.earlier[state.plan.name(at)] = await payload_data(logs, run_id, payload, -1)
    if state.is_committed(step):
        log.committed = (await client.outputs_of(state, None).fetch([step]))[step]
    for output, reply in reader.replies:
        data = None if output is None else output.data or await logs.blob(run_id, output.digest)
        calls = tuple(await traces.trace(reply.trace.positions))
        cost = sum((call.cost.to_cost() for call in calls), reply.cost)
        log.replies.append(reply._replace(data=data, calls=calls, cost=cost))
    return log


async def check_children(client: Client, state: RunState, steps: Collection[int]) -> None:
    """Raise InvalidConfig if these steps or their descendants have run an undeclared child."""
    for child in state.started_children.values():
        if child.step in steps:
            record = await client.logs.record(state.run_id, child.position)
            assert isinstance(record, CallRecorded)
            check_declared(record, state.plan.name(record.step))
            with suppress(RunNotFound):  # The child may not have been created yet.
                inner = await client.logs.fold(record.name)
                await check_children(client, inner, range(inner.plan.size))


def check_declared(record: CallRecorded, step: str) -> None:
    """Raise InvalidConfig unless the step has declared the child run of this record."""
    if not (record.child and record.child.is_declared):
        name = record.details.name if record.details else record.name
        raise InvalidConfig(
            f"For an error bound, step {step!r} must declare its children, got the undeclared "
            f"child {name!r}. Add it to Step(children=), and run a new batch."
        )


class _Reader:
    """A collector of a step's replies. `take` receives each record with the state before it."""

    def __init__(self, step: int, ancestors: set[int]) -> None:
        self.earlier: dict[int, Payload] = {}
        self.versions: dict[str, str] = {}
        self._is_uncovered = False
        self.version = ""
        self.replies: list[tuple[Payload | None, StoredReply]] = []
        self._has_ended = False
        self._step = step
        self._ancestors = ancestors
        self._reported: dict[int, Cost] = defaultdict(lambda: FREE)

    def take(self, state: RunState, record: Record) -> None:
        match record:
            case OwnerClaimed(code=code) if code is not None:
                self.version = code.version
            case _ if self._is_uncovered:
                pass
            case StepCommitted() if state.has_commit(record.certificate.step):
                pass  # A new check has passed the same output.
            case StepCommitted(certificate=Certificate(step=step)) if step in self._ancestors:
                self.earlier[step] = record.output
                self.versions[state.plan.name(step)] = self.version
                self.replies.clear()  # A rollback has replaced their input.
                self._has_ended = False
            case _ if self._has_ended:
                pass  # Later outputs may come from a human, or follow a human's hint.
            case DecisionApplied(step=self._step):
                self._has_ended = True
                if own := state.step_progress(self._step).proposal:
                    reply = self._reply(state, own)._replace(is_replaced=True)
                    self.replies.append((own.output, reply))
            case CostReported(step=self._step):
                self._reported[record.sample] += record.cost
            case SampleRecorded(step=self._step):
                self._sample(state, record)
            case AttemptRejected(certificate=Certificate(step=self._step) as verdict):
                self.replies.append((Payload(verdict.output, 0, None), self._reply(state, verdict)))
            case OutputProposed(certificate=last) | StepCommitted(certificate=last) if (
                last is not None and last.step == self._step
            ):
                self._has_ended = True
                self.replies.append(
                    (record.output, self._reply(state, last)._replace(verdict=last))
                )

    def stop_if_uncovered(self, state: RunState, record: Record) -> None:
        """Ignore later replies if `record`, which has led to `state`, ends the first pass."""
        if self._is_uncovered:
            return
        covered = {self._step, *self._ancestors}
        steps = {step for step, how in state.impact.steps.items() if how in UNCOVERED}
        steps.update(state.decisions.hinted)  # A reviewer has rejected their outputs.
        if state.forked_from is None or state.index > state.forked_from[1]:
            steps.update(filter(state.decisions.latest_note, state.ready))
        if isinstance(record, RunReopened):
            steps.update(filter(state.has_started, record.steps))
        self._is_uncovered = not covered.isdisjoint(steps)
        if self._is_uncovered and isinstance(record, StepCommitted):
            self.earlier.pop(record.certificate.step, None)

    def _reply(
        self, state: RunState, source: Certificate | SampleRecorded | OutputProposed
    ) -> StoredReply:
        trace = state.trace_of(self._step, source.sample)
        voters = state.stage(self._step).voters
        is_from_stage = any(map(may_abstain, voters))
        return StoredReply(None, source.attempt, self.version, trace, is_from_stage=is_from_stage)

    def _sample(self, state: RunState, record: SampleRecorded) -> None:
        reply = self._reply(state, record)._replace(
            sample_key=state.plan.step(self._step).sample_key(
                state.stage(self._step).number, record.sample
            ),
            source=record.source,
            key=record.key,
            cost=record.cost + self._reported.pop(record.sample, FREE),
        )
        if record.reused_calls is not None:
            reply = reply._replace(trace=select(reused_entries(record), (), None))
        self.replies.append((record.output, reply))
