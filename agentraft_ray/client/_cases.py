"""Extraction of labelled cases from the log of a run.

A case is an output that was committed, rejected, rolled back, approved, denied or edited. Bulk
decisions give no labels. A log holds a rejected output only if the run used
``wrap(..., keep_rejected=True)``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from agentraft_ray._protocol.plan import Plan, plan_of
from agentraft_ray._protocol.records import (
    HUMAN,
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
from agentraft_ray._values.codec import decode_output
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.checkpoint._log.traces import CallReader
from agentraft_ray.errors import ErrorType
from agentraft_ray.pipeline import Task
from agentraft_ray.verifier.base import VerifyInput
from agentraft_ray.verifier.calibration._cases import (
    LabelledCase,
    placeholder_step,
    with_attributes,
)

__all__ = ["UNCHECKED", "cases_of_runs"]

UNCHECKED = "log:unchecked"
"""The origin of an output that shipped because a bulk decision overruled its verifier."""

_ACCEPTED = ("log:approved", "log:corrected")


async def cases_of_runs(logs: RunLogs, run_ids: Iterable[str]) -> list[LabelledCase]:
    """Return the labelled cases of several runs.

    A case that a fork has copied is omitted if an older one of these runs in its family has it.
    """
    readers = {run_id: await _read(logs, run_id) for run_id in run_ids}
    families: dict[str, str] = {}
    seen: set[tuple[str, str, bytes]] = set()
    found: dict[str, list[LabelledCase]] = {run_id: [] for run_id in readers}
    for run_id, reader in sorted(readers.items(), key=lambda item: item[1].admitted.at):
        origin, _ = reader.admitted.forked_from or (run_id, 0)
        root = origin if origin in families else reader.admitted.keys_of or origin
        family = families[run_id] = families[origin] = families.get(root, root)
        for key, case in reader.cases().items():
            identity = (family, case.request.step.name, key[1])
            if identity not in seen or reader.copied.get(key) != (case.expected, case.origin):
                found[run_id].append(case)
            seen.add(identity)
    return [case for cases in found.values() for case in cases]


async def _read(logs: RunLogs, run_id: str) -> _Reader:
    reader = _Reader(logs, run_id)
    async for state, record in logs.replay(run_id, reader.note_trace):
        await reader.take(record, state.index - 1)
    return reader


class _Candidate(NamedTuple):
    """An output that may become a labelled case.

    `request` is its verifier input. `group` is an id shared by all outputs for the same request.
    """

    request: VerifyInput
    group: str


class _Reader:
    """A reader that collects cases in one pass over a log.

    A later label for an output replaces an earlier one, so a human's label replaces a verifier's.
    """

    admitted: RunAdmitted  # Every log starts with this record.

    def __init__(self, logs: RunLogs, run_id: str) -> None:
        self._logs = logs
        self._run_id = run_id
        self.copied: dict[tuple[int, bytes], tuple[ErrorType, str]] = {}  # The origin's labels.
        self._outputs: dict[int, tuple[Any, bytes]] = {}
        self._candidates: dict[tuple[int, bytes], _Candidate] = {}
        self._labels: dict[tuple[int, bytes], tuple[ErrorType, str]] = {}
        self._positions: dict[int, tuple[int, bytes]] = {}
        self._verdicts: dict[tuple[int, bytes], Certificate] = {}
        self._traces: dict[int, Trace] = {}  # The trace of each step's latest output.
        self._decisions: dict[int, CommandTaken] = {}  # The latest one of each open attempt.
        self._corrected: dict[int, tuple[int, bytes]] = {}  # The output that an edit has replaced.
        self._denied_in_bulk: set[tuple[int, bytes]] = set()

    def note_trace(self, state: RunState, record: Record) -> None:
        """Remember the calls that led to the output in `record`. `state` precedes the record."""
        if isinstance(record, CommandTaken) and record.applied and record.kind == "edit":
            if record.step not in state.edits:
                shown = state.proposed[record.step].output
                self._corrected[record.step] = self._key(record.step, shown.digest)
        elif isinstance(record, StepCommitted) and record.certificate.step not in state.edits:
            self._corrected.pop(record.certificate.step, None)
        if isinstance(record, OutputProposed | StepCommitted | AttemptRejected):
            about = record if isinstance(record, OutputProposed) else record.certificate
            if isinstance(record, OutputProposed) or about.step not in state.proposed:
                self._traces[about.step] = state.trace_of(about.step, about.sample)

    def _key(self, step: int, output: bytes) -> tuple[int, bytes]:
        """Return a case's key: the step, its output, and a digest of its non-model calls."""
        return step, output + self._traces.get(step, EMPTY_TRACE).evidence

    async def take(self, record: Any, position: int) -> None:
        """Process one record."""
        if isinstance(record, RunAdmitted):
            self.admitted = record
        elif self.admitted.forked_from and position == self.admitted.forked_from[1]:
            self.copied = dict(self._labels)
        if isinstance(record, OutputProposed):
            await self._keep(record.step, record.attempt, record.output)
            if (verdict := record.certificate) is not None:
                key = self._key(record.step, record.output.digest)
                self._verdicts[key] = verdict
                if verdict.kind == "reject":
                    self._labels.setdefault(key, (ErrorType(verdict.error_type), "log:rejected"))
        elif isinstance(record, StepCommitted):
            await self._commit(record, position)
        elif isinstance(record, AttemptRejected):
            await self._reject(record.certificate)
        elif isinstance(record, RolledBack):
            self._roll_back(record)
        elif isinstance(record, CommandTaken) and record.applied and record.output:
            self._command(record)

    async def _reject(self, certificate: Certificate) -> None:
        key = self._key(certificate.step, certificate.output)
        if key not in self._candidates:
            await self._keep(
                certificate.step, certificate.attempt, Payload(certificate.output, 0, None)
            )
        if (decision := self._decisions.pop(certificate.step, None)) and decision.is_bulk:
            self._denied_in_bulk.add(key)
            return
        if decision is None and key in self._denied_in_bulk:  # The denial is only repeated.
            return
        self._verdicts[key] = certificate
        if certificate.kind != "reject":
            return
        denied = self._origin(key) == "log:denied"
        self._labels[key] = (
            ErrorType(certificate.error_type),
            "log:denied" if denied else "log:rejected",
        )

    def _command(self, record: CommandTaken) -> None:
        key = self._key(record.step, record.output)
        if record.kind != "answer":
            self._decisions[record.step] = record
        if record.is_bulk:
            return
        if record.kind == "approve":
            self._labels[key] = (ErrorType.NONE, "log:approved")
        elif record.kind == "deny":
            # A denial has no error type, so use GOAL_DRIFT as the generic one.
            self._labels[key] = (ErrorType.GOAL_DRIFT, "log:denied")

    async def _commit(self, record: StepCommitted, position: int) -> None:
        step = record.certificate.step
        key = self._key(step, record.output.digest)
        previous = self._outputs.get(step, (None, b""))
        self._outputs[step] = (
            await self._keep(step, record.certificate.attempt, record.output),
            record.output.digest,
        )
        self._positions[position] = key
        self._verdicts[key] = record.certificate
        decision = self._decisions.pop(step, None)
        if decision and not decision.is_bulk and decision.output == record.output.digest:
            if (corrected := self._corrected.pop(step, None)) is not None:
                found = self._verdicts[corrected]
                error = (
                    ErrorType(found.error_type) if found.kind == "reject" else ErrorType.GOAL_DRIFT
                )
                self._labels[corrected] = (error, "log:denied")
            is_corrected = corrected is not None or decision.kind == "pick"
            self._labels[key] = (
                ErrorType.NONE,
                "log:corrected" if is_corrected else "log:approved",
            )
        elif record.certificate.verifier.startswith(HUMAN):  # A corrected result.
            self._labels[self._key(step, previous[1])] = (ErrorType.GOAL_DRIFT, "log:denied")
            self._labels[key] = (ErrorType.NONE, "log:corrected")
        elif self._origin(key) not in _ACCEPTED:
            self._labels[key] = (
                ErrorType.NONE,
                "log:committed" if record.certificate.passed else UNCHECKED,
            )
        self._labels[key] = self._labels.pop(key)  # The committed output is its step's last case.

    def _roll_back(self, record: RolledBack) -> None:
        for step, position in record.removed:
            key = self._positions.get(position)
            self._outputs.pop(step, None)
            if key is not None and step == record.suspect:
                self._verdicts[key] = record.certificate
            if key is not None and self._origin(key) in _ACCEPTED:
                continue
            if key is not None and step == record.suspect:
                self._labels[key] = (ErrorType(record.certificate.error_type), "log:rolled-back")
            elif key is not None:
                # The output was rolled back only because its inputs were, so its quality is
                # unknown.
                self._labels.pop(key, None)

    def _origin(self, key: tuple[int, bytes]) -> str:
        """Return the origin of an output's label, or "" if it has no label."""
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
        plan, stored = plan_of(self.admitted.plan), self.admitted.task
        spec = plan.step(step)
        before = [
            (plan.name(history_step), *self._outputs[history_step])
            for history_step in _history_steps(plan, step)
            if history_step in self._outputs
        ]
        task = Task(stored.goal, decode_output(stored.inputs), self._run_id)
        verified_step = placeholder_step(
            plan.name(step), spec.goal or None, spec.criticality, spec.may_be_empty, spec.is_typed
        )
        request_only = VerifyInput(task, verified_step, output, attempt=attempt)
        names = [
            plan.spec.name,
            spec.name,
            stored.goal,
            stored.inputs.hex(),
            *(digest.hex() for _, _, digest in before),
        ]
        group = hashlib.sha256("\0".join(names).encode()).hexdigest()[:16]
        calls = tuple(
            await CallReader(self._logs.store, self._logs.cipher, self._run_id).trace(
                self._traces[step].positions
            )
        )
        history = [(name, earlier) for name, earlier, _ in before]
        self._candidates[self._key(step, payload.digest)] = _Candidate(
            replace(request_only, history=history, calls=calls), group
        )
        return output

    def cases(self) -> dict[tuple[int, bytes], LabelledCase]:
        """Return the cases whose output and label are both known."""
        return {
            key: LabelledCase(
                candidate.request,
                label,
                candidate.group,
                self.admitted.plan.name,
                origin,
            )
            for key, (label, origin) in self._labels.items()
            if (candidate := self._candidates.get(key)) is not None
        }


def _history_steps(plan: Plan, step: int) -> Iterable[int]:
    """Return the steps whose outputs the verifier of `step` receives as history."""
    return range(step) if plan.is_chain else sorted(plan.ancestors(step))
