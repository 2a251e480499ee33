"""The commands on a file of labelled cases: create it from the logs of runs, review it, correct its labels. No log is changed."""

from __future__ import annotations

import asyncio
import hashlib
import sys
from argparse import Namespace
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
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
from agentraft_ray.checkpoint._codec import decode_output, json_value
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher, NoCipher
from agentraft_ray.errors import ErrorType, InvalidConfig
from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.verifier._prompt import compact, request_text
from agentraft_ray.verifier.base import GIVEN, VerifyInput
from agentraft_ray.verifier.calibration._cases import PERSON, LabelledCase, is_in_doubt, keep_cases, keep_label, label_named, read_cases
from agentraft_ray.verifier.calibration._measurement import Proportion, verdicts_about, verifier_at
from agentraft_ray.verifier.tiered import BORDERLINE_BELOW

__all__ = ["finished_cases", "label_case", "replay", "review", "show_cases", "write_logged_cases"]

# Labelled cases from the logs of runs: outputs that were committed, rolled back, approved or denied. Changes nothing.
#
# A log keeps the text of what was committed or proposed. An output that was rejected at once is there if its run keeps such outputs
# (``wrap(..., keep_rejected=True)``), else only its digest.


async def finished_cases(store: RunStore, cipher: Cipher | None = None, runs: Iterable[str] | None = None) -> AsyncIterator[LabelledCase]:
    """The cases of all finished runs in a store, or of `runs`."""
    for run_id in runs if runs is not None else await store.finished_runs():
        for case in await cases_of_run(RunLogs(store, cipher or NoCipher()), run_id):
            yield case


async def cases_of_run(logs: RunLogs, run_id: str) -> list[LabelledCase]:
    """The cases of one run. Raises RunNotFound, LogCorrupted."""
    reader = _Reader(logs, run_id)
    async for state, record in logs.replay(run_id, reader.note_trace):
        await reader.take(record, state.index - 1)
    return reader.cases()


class _Made(NamedTuple):
    """An output with what a verifier is given beside it, and what names the request: the same for all outputs to it."""

    request: VerifyInput
    group: str


class _Reader:
    """One pass over a log. A later label of an output replaces an earlier one: a person's one replaces a verifier's."""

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
        """Note the trace of the output that `record` is about. `state` is the state before the record."""
        if isinstance(record, OutputProposed | StepCommitted | AttemptRejected):
            about = record if isinstance(record, OutputProposed) else record.certificate
            if isinstance(record, OutputProposed) or about.step not in state.proposed:
                self._traces[about.step] = state.trace_of(about.step, about.sample)

    def _key(self, step: int, output: bytes) -> tuple[int, bytes]:
        """Return the identity of a case. The same output is another case if the step's calls provide other evidence."""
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
                await self._keep(certificate.step, certificate.attempt, Payload(certificate.output, 0, None))
            self._judge(key, certificate)
            denied = self._said(key) == "log:denied"
            self._labels[key] = (ErrorType(certificate.error_type), "log:denied" if denied else "log:rejected")
        elif isinstance(record, RolledBack):
            self._roll_back(record)
        elif isinstance(record, CommandTaken) and record.applied and record.output:
            self._command(record)

    def _judge(self, key: tuple[int, bytes], verdict: Certificate) -> None:
        """Record where a verifier was unsure, or another one judged the same output differently."""
        earlier = self._verdicts.get(key, verdict)
        self._verdicts[key] = verdict
        if earlier.kind != verdict.kind and earlier.inputs == verdict.inputs:
            self._doubts[key] = f"{earlier.verifier} said {earlier.kind}, {verdict.verifier} {verdict.kind}"
        elif verdict.confidence < BORDERLINE_BELOW:
            self._doubts[key] = f"{verdict.verifier} said {verdict.kind}, and was {verdict.confidence:.0%} sure"

    def _command(self, record: CommandTaken) -> None:
        key = self._key(record.step, record.output)
        if record.kind == "approve":
            if (verdict := self._verdicts.get(key)) and not verdict.passed:
                self._doubts[key] = f"{verdict.verifier} said {verdict.kind}, a person approved it"
            self._labels[key] = (ErrorType.NONE, "log:approved")
        elif record.kind == "deny":
            self._labels[key] = (ErrorType.GOAL_DRIFT, "log:denied")  # a person says that it is wrong, not of which class

    async def _commit(self, record: StepCommitted, position: int) -> None:
        step = record.certificate.step
        key = self._key(step, record.output.digest)
        self._outputs[step] = (await self._keep(step, record.certificate.attempt, record.output), record.output.digest)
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
                self._labels.pop(key, None)  # it was rolled back with its inputs, and its quality is unknown

    def _said(self, key: tuple[int, bytes]) -> str:
        """The source of an output's label, "" if it has none."""
        return self._labels[key][1] if key in self._labels else ""

    async def _keep(self, step: int, attempt: int, payload: Payload) -> Any:
        data = payload.data if payload.data is not None else await self._logs.blob(self._run_id, payload.digest)
        if data is None:
            return None
        output = _as_json(data)
        assert self._admitted is not None  # the first record of every log
        plan, stored = plan_of(self._admitted.plan), self._admitted.task
        spec = plan.step(step)
        before = [(plan.name(one), *self._outputs[one]) for one in _seen_by(plan, step) if one in self._outputs]
        task = Task(stored.goal, _as_json(stored.inputs), self._run_id)
        judged = Step(plan.name(step), _never_run, spec.goal or None, Criticality(spec.criticality))
        alone = VerifyInput(task, judged, output, attempt=attempt)
        names = [plan.spec.name, spec.name, request_text(alone), *(digest.hex() for _, _, digest in before)]
        group = hashlib.sha256("\0".join(names).encode()).hexdigest()[:16]
        traced = await CallReader(self._logs.store, self._logs.cipher, self._run_id).trace(self._traces[step].positions)
        calls = tuple(replace(call, arguments=_plain(call.arguments), result=_plain(call.result)) for call in traced)
        history = [(name, earlier) for name, earlier, _ in before]
        self._made[self._key(step, payload.digest)] = _Made(replace(alone, history=history, calls=calls), group)
        return output

    def cases(self) -> list[LabelledCase]:
        """All outputs that are known together with a label."""
        assert self._admitted is not None  # the first record of every log
        return [
            LabelledCase(made.request, label, made.group, self._admitted.plan.name, origin, self._doubts.get(key, ""))
            for key, (label, origin) in self._labels.items()
            if (made := self._made.get(key)) is not None
        ]


def _as_json(encoded: bytes) -> Any:
    """An encoded output or input as it is in a line of JSON: decimals as numbers, which verifiers compare, dates and the like as texts."""
    return _plain(decode_output(encoded))


def _plain(value: Any) -> Any:
    return json_value(_with_numbers(value))


def _with_numbers(value: Any) -> Any:
    match value:
        case dict():
            return {key: _with_numbers(one) for key, one in value.items()}
        case list() | tuple():
            return [_with_numbers(one) for one in value]
        case Decimal():
            return float(value)
        case _:
            return value


def _seen_by(plan: Plan, step: int) -> Iterable[int]:
    """The steps whose outputs a verifier of `step` is shown."""
    return range(step) if plan.is_chain else sorted(plan.ancestors(step))


def _never_run(_: object) -> None:
    raise AssertionError("the step of a case is judged, never run")


_LINE_CHARS_MAX = 160
_READ_CHARS_MAX = 4_000  # of an output, and of what was given, where a person judges
_ANSWERS = {"r": ErrorType.NONE, **{kind.value[0].lower(): kind for kind in ErrorType if kind is not ErrorType.NONE}}


def write_logged_cases(asked: Namespace) -> None:
    """``logs``: cases from the logs of a store. Labels that people have given in that file before are kept."""
    count = keep_cases(asked.out, asyncio.run(_logged(asked)))
    print(f"{count} labelled cases written to {asked.out}")


async def _logged(asked: Namespace) -> list[LabelledCase]:
    """The cases in the logs of all finished runs of a store, or of the named ones."""
    from agentraft_ray.cluster._stores import LOOK_S, cipher_of, settings_here, store_of  # noqa: PLC0415 - for this command alone

    options = {name: getattr(asked, name) for name in ("store", "directory", "prefix", "durability")}
    place = settings_here(**{name: value for name, value in options.items() if value is not None})
    runs = asked.runs.split(",") if asked.runs else None
    store = store_of(place, wait_s=LOOK_S)
    try:
        await store.open()
        return [case async for case in finished_cases(store, cipher_of(place), runs)]
    finally:
        await store.close()


def show_cases(asked: Namespace) -> None:
    """``cases``: all cases, or those that a verifier sees otherwise than their label says. One of the two is wrong there."""
    cases = read_cases(asked.cases)
    if not asked.verifier:
        for case in cases:
            _show(case)
        return
    differing = _seen_otherwise(cases, asked.verifier)
    print(f"{len(differing)} of {len(cases)} cases are labelled otherwise than {asked.verifier} judges them")


def replay(asked: Namespace) -> None:
    """``replay``: what another verifier would have decided about the outputs in the logs of runs."""
    cases = asyncio.run(_logged(asked))
    differing = _seen_otherwise(cases, asked.verifier)
    for is_right, would, were in ((True, "rejected", "committed"), (False, "let pass", "rejected")):
        judged, others = ([case for case in some if case.is_right is is_right] for some in (cases, differing))
        if judged:
            share = Proportion(len(others), len(judged), len({case.group for case in judged}))
            print(f"would have {would:8} {share} of what was {were}")
        else:
            print(f"nothing that was {were} is in these logs{'' if is_right else '; `agentraft run --keep-rejected` keeps it'}")


def _seen_otherwise(cases: Sequence[LabelledCase], path: str) -> list[LabelledCase]:
    """The cases about which the verifier at `path` says something else than their label, printed with its reasons."""
    sys.path.insert(0, str(Path.cwd()))  # a console script does not have it on its path
    verdicts = asyncio.run(verdicts_about(verifier_at(path), cases))
    found = []
    for case, verdict in zip(cases, verdicts, strict=True):
        if verdict.kind in GIVEN and verdict.passed is not case.is_right:
            found.append(case)
            _show(case)
            said = "right" if verdict.passed else str(verdict.error_type)
            why = _start("; ".join(verdict.evidence) or verdict.reasoning)
            print(f"    {verdict.verifier}: {', '.join(filter(None, [said, why]))}")
    silent = [verdict for verdict in verdicts if verdict.kind not in GIVEN]
    if silent:
        print(f"{len(silent)} got no verdict: {_start(silent[0].reasoning)}")
    return found


def _show(case: LabelledCase) -> None:
    print(f"{_headline(case)}\n    {_start(compact(case.request.output))}")


def _headline(case: LabelledCase) -> str:
    run, step, attempt = case.place
    label = "right" if case.is_right else case.expected
    doubt = f"; {_start(case.doubt)}" if case.doubt else ""
    return f"{run}  {step}  attempt {attempt}: {label} ({case.origin or 'no origin'}{doubt})"


def _start(text: str) -> str:
    line = "".join(one if one.isprintable() else " " for one in text[: _LINE_CHARS_MAX + 1])
    return line if len(line) <= _LINE_CHARS_MAX else f"{line[:_LINE_CHARS_MAX]} ..."


def label_case(asked: Namespace) -> None:
    """``label``: a person's label for one output."""
    try:
        label = label_named(asked.label)
    except ValueError as problem:
        raise InvalidConfig(str(problem)) from None
    keep_label(asked.cases, asked.run, asked.step, label, asked.attempt)
    print(f"{asked.run}: what {asked.step} made is {'right' if label is ErrorType.NONE else label}")


def review(asked: Namespace) -> None:
    """``review``: outputs whose verdict is in doubt, one after the other, and what a person says of each. Labels are kept at once."""
    cases = read_cases(asked.cases)
    doubtful = [case for case in cases if is_in_doubt(case) or (asked.all and case.origin != PERSON)]
    print(f"{len(doubtful)} of {len(cases)} cases need a review")
    keys = ", ".join(f"{key} {str(kind).lower().replace('_', ' ')}" for key, kind in _ANSWERS.items() if key != "r")
    for case in doubtful:
        print(f"\n--- given:\n{_readable(request_text(case.request))}\n--- made:\n{_readable(compact(case.request.output))}\n---")
        print(_headline(case))
        answer = ""
        while answer not in (*_ANSWERS, "q"):
            try:
                answer = input(f"r right, or wrong: {keys}; Enter for the next, q to stop: ").strip().lower()[:1]
            except EOFError:
                answer = "q"
            if not answer:
                break
        if answer == "q":
            return
        if answer:
            run, step, attempt = case.place
            keep_label(asked.cases, run, step, _ANSWERS[answer], attempt)


def _readable(text: str) -> str:
    """A text for a terminal, without what would move its cursor."""
    clean = "".join(one if one.isprintable() or one == "\n" else " " for one in text[:_READ_CHARS_MAX])
    return clean + f"\n... and {len(text) - _READ_CHARS_MAX} more characters" * (len(text) > _READ_CHARS_MAX)
