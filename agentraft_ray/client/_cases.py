"""Reads labelled cases from the log of a run: outputs that were committed, rolled back, approved or
denied.

A log holds a rejected output only if the run kept it (``wrap(..., keep_rejected=True)``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from agentraft_ray._protocol.plan import Plan, plan_of
from agentraft_ray._protocol.records import (
    AttemptRejected,
    Certificate,
    CommandTaken,
    OutputProposed,
    Payload,
    Record,
    RolledBack,
    RunAdmitted,
    StepCommitted,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._protocol.trace import EMPTY_TRACE, Trace
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._runtime.traces import CallReader
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.errors import ErrorType
from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.verifier._prompt import request_text
from agentraft_ray.verifier.base import VerifyInput
from agentraft_ray.verifier.calibration._cases import LabelledCase, with_attributes
from agentraft_ray.verifier.tiered import BORDERLINE_BELOW

__all__ = ["cases_of_run"]


async def cases_of_run(logs: RunLogs, run_id: str) -> list[LabelledCase]:
    """The cases of one run. Raises RunNotFound, LogCorrupted."""
    reader = _Reader(logs, run_id)
    async for state, record in logs.replay(run_id, reader.note_trace):
        await reader.take(record, state.index - 1)
    return reader.cases()


class _Made(NamedTuple):
    """An output with what a verifier is given beside it, and what names the request: the same for
    all outputs to it.
    """

    request: VerifyInput
    group: str


class _Reader:
    """One pass over a log. A later label of an output replaces an earlier one: a person's one
    replaces a verifier's.
    """

    def __init__(self, logs: RunLogs, run_id: str) -> None:
        self._logs = logs
        self._run_id = run_id
        self._admitted: RunAdmitted | None = None
        self._outputs: dict[int, tuple[Any, bytes]] = {}
        self._made: dict[tuple[int, bytes], _Made] = {}
        self._labels: dict[tuple[int, bytes], tuple[ErrorType, str]] = {}
        self._positions: dict[int, tuple[int, bytes]] = {}
        self._verdicts: dict[tuple[int, bytes], Certificate] = {}
        self._doubts: dict[tuple[int, bytes], str] = {}
        self._traces: dict[int, Trace] = {}  # of the latest output of each step

    def note_trace(self, state: RunState, record: Record) -> None:
        """Note the trace of the output that `record` is about. `state` is the state before the
        record.
        """
        if isinstance(record, OutputProposed | StepCommitted | AttemptRejected):
            about = record if isinstance(record, OutputProposed) else record.certificate
            if isinstance(record, OutputProposed) or about.step not in state.proposed:
                self._traces[about.step] = state.trace_of(about.step, about.sample)

    def _key(self, step: int, output: bytes) -> tuple[int, bytes]:
        """Return the identity of a case. The same output is another case if the step's calls
        provide other evidence.
        """
        return step, output + self._traces.get(step, EMPTY_TRACE).evidence

    async def take(self, record: Any, position: int) -> None:
        """Process one record."""
        if isinstance(record, RunAdmitted):
            self._admitted = record
        elif isinstance(record, OutputProposed):
            await self._keep(record.step, record.attempt, record.output)
            if record.certificate is not None:
                self._judge(self._key(record.step, record.output.digest), record.certificate)
        elif isinstance(record, StepCommitted):
            await self._commit(record, position)
        elif isinstance(record, AttemptRejected):
            certificate = record.certificate
            key = self._key(certificate.step, certificate.output)
            if key not in self._made:
                await self._keep(
                    certificate.step, certificate.attempt, Payload(certificate.output, 0, None)
                )
            self._judge(key, certificate)
            denied = self._said(key) == "log:denied"
            self._labels[key] = (
                ErrorType(certificate.error_type),
                "log:denied" if denied else "log:rejected",
            )
        elif isinstance(record, RolledBack):
            self._roll_back(record)
        elif isinstance(record, CommandTaken) and record.applied and record.output:
            self._command(record)

    def _judge(self, key: tuple[int, bytes], verdict: Certificate) -> None:
        """Record where a verifier was unsure, or another one judged the same output differently."""
        earlier = self._verdicts.get(key, verdict)
        self._verdicts[key] = verdict
        if earlier.kind != verdict.kind and earlier.inputs == verdict.inputs:
            self._doubts[key] = (
                f"{earlier.verifier} said {earlier.kind}, {verdict.verifier} {verdict.kind}"
            )
        elif verdict.confidence < BORDERLINE_BELOW:
            self._doubts[key] = (
                f"{verdict.verifier} said {verdict.kind}, and was {verdict.confidence:.0%} sure"
            )

    def _command(self, record: CommandTaken) -> None:
        key = self._key(record.step, record.output)
        if record.kind == "approve":
            if (verdict := self._verdicts.get(key)) and not verdict.passed:
                self._doubts[key] = f"{verdict.verifier} said {verdict.kind}, a person approved it"
            self._labels[key] = (ErrorType.NONE, "log:approved")
        elif record.kind == "deny":
            # A person says that it is wrong, not of which class.
            self._labels[key] = (ErrorType.GOAL_DRIFT, "log:denied")

    async def _commit(self, record: StepCommitted, position: int) -> None:
        step = record.certificate.step
        key = self._key(step, record.output.digest)
        self._outputs[step] = (
            await self._keep(step, record.certificate.attempt, record.output),
            record.output.digest,
        )
        self._positions[position] = key
        self._judge(key, record.certificate)
        if self._said(key) != "log:approved":
            self._labels[key] = (ErrorType.NONE, "log:committed")

    def _roll_back(self, record: RolledBack) -> None:
        for step, position in record.removed:
            key = self._positions.get(position)
            self._outputs.pop(step, None)
            if key is not None and step == record.suspect:
                self._judge(key, record.certificate)
            if key is not None and self._said(key) == "log:approved":
                continue
            if key is not None and step == record.suspect:
                self._labels[key] = (ErrorType(record.certificate.error_type), "log:rolled-back")
            elif key is not None:
                # It was rolled back with its inputs, and its quality is unknown.
                self._labels.pop(key, None)

    def _said(self, key: tuple[int, bytes]) -> str:
        """The source of an output's label, "" if it has none."""
        return self._labels[key][1] if key in self._labels else ""

    async def _keep(self, step: int, attempt: int, payload: Payload) -> Any:
        data = (
            payload.data
            if payload.data is not None
            else await self._logs.blob(self._run_id, payload.digest)
        )
        if data is None:
            return None
        output = with_attributes(decode_output(data))
        assert self._admitted is not None  # the first record of every log
        plan, stored = plan_of(self._admitted.plan), self._admitted.task
        spec = plan.step(step)
        before = [
            (plan.name(one), *self._outputs[one])
            for one in _seen_by(plan, step)
            if one in self._outputs
        ]
        task = Task(stored.goal, decode_output(stored.inputs), self._run_id)
        judged = Step(
            plan.name(step),
            _never_run,
            spec.goal or None,
            Criticality(spec.criticality),
            may_be_empty=spec.may_be_empty,
        )
        alone = VerifyInput(task, judged, output, attempt=attempt)
        names = [
            plan.spec.name,
            spec.name,
            request_text(alone),
            *(digest.hex() for _, _, digest in before),
        ]
        group = hashlib.sha256("\0".join(names).encode()).hexdigest()[:16]
        calls = tuple(
            await CallReader(self._logs.store, self._logs.cipher, self._run_id).trace(
                self._traces[step].positions
            )
        )
        history = [(name, earlier) for name, earlier, _ in before]
        self._made[self._key(step, payload.digest)] = _Made(
            replace(alone, history=history, calls=calls), group
        )
        return output

    def cases(self) -> list[LabelledCase]:
        """All outputs that are known together with a label."""
        assert self._admitted is not None  # the first record of every log
        return [
            LabelledCase(
                made.request,
                label,
                made.group,
                self._admitted.plan.name,
                origin,
                self._doubts.get(key, ""),
            )
            for key, (label, origin) in self._labels.items()
            if (made := self._made.get(key)) is not None
        ]


def _seen_by(plan: Plan, step: int) -> Iterable[int]:
    """The steps whose outputs a verifier of `step` is shown."""
    return range(step) if plan.is_chain else sorted(plan.ancestors(step))


def _never_run(_: object) -> None:
    raise AssertionError("the step of a case is judged, never run")
