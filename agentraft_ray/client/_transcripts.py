"""Transcripts: an attempt's calls as JSON data, with guard verdicts, timing and the outcome."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

import msgspec

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.traces import CallReader, TracePosition, trace_order, traced_call
from agentraft_ray._core.protocol.data.calls import CallDetails, GuardCheck
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    OutputProposed,
    Record,
    RolledBack,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.values import Certificate
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.nodes import visit_status
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import status_of
from agentraft_ray._result import status_result_of
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray.client._run_view import verdict_view
from agentraft_ray.client._traces import Attempts, read_attempts
from agentraft_ray.client._views import VerdictView
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FREE, CostView
from agentraft_ray.trace import CallStatus, TracedCall

AttemptStatus = Literal[
    "pending", "running", "waiting", "committed", "rejected", "failed", "rolled_back", "stopped"
]

_MAX_LISTED_ATTEMPTS = 100
_MAX_IDLE_SHARE = 0.1
_MIN_STRING_CHARS = 16
_CHARS_PER_ITEM = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleView:
    """The verdict of one rule of a guard.

    `rule` is "" for an approval that the agent's framework requested.
    """

    rule: str
    outcome: str
    hint: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class TranscriptCall(TracedCall):
    """A `TracedCall` whose values are JSON data, with its place in a transcript.

    Attributes:
        index: The number of the call in the transcript, starting at 0.
        position: The log position of the call's record.
        attempt: The attempt that recorded the call. If this is an earlier attempt, the recorded
            result was reused and the call did not run again.
        is_truncated: Whether `arguments` or `result` was shortened. Arguments that lost their
            structure are text under the key "...".
        span: The start and end on the transcript's time axis, from 0 to 1. Long idle periods are
            shortened on that axis.
        rules: The verdicts of the call's guard.
        is_shadow: Whether the guard was in shadow mode, so that its verdicts did not stop the call.
        child_run_id: The id of the run that a call of the kind "child_run" started, or that of
            a checked node.
        agent: The name of the agent that made the call, or "" if its adapter does not know it.
    """

    index: int
    position: int
    attempt: int
    is_truncated: bool
    span: tuple[float, float]
    rules: tuple[RuleView, ...]
    is_shadow: bool
    child_run_id: str | None
    agent: str


@dataclass(frozen=True, slots=True)
class AttemptView:
    """The number and status of an attempt.

    The status is "stopped" if the attempt was ended externally, for example by a cancellation.
    """

    attempt: int
    status: AttemptStatus


@dataclass(frozen=True, slots=True, kw_only=True)
class Transcript:
    """One page of the calls of an attempt, and the attempt's outcome.

    Attributes:
        attempts: The step's latest 100 attempts.
        total: The number of calls in all pages.
        next: The `start` of the next page, or None if this is the last page.
        cost: The total tokens and money of the calls in all pages.
        questions: The questions that the attempt is waiting on.
        verdict: The verdict on the attempt's output, if there is one.
        judge_prompt: The prompt of the judge that did not pass the output, without that output. It
            is "" for other verifiers, and in a batch.
        error: The reason why the attempt failed, or "".
        output_position: The `position` at which `Client.output` returns the attempt's output. It is
            None if there is no output, or if a rejected output was not kept.
    """

    run_id: str
    step: str
    attempt: int
    status: AttemptStatus
    attempts: tuple[AttemptView, ...]
    calls: tuple[TranscriptCall, ...]
    total: int
    next: int | None
    cost: CostView
    questions: tuple[str, ...]
    verdict: VerdictView | None
    judge_prompt: str
    error: str
    traceback: str
    output_position: int | None


@dataclass(slots=True)
class _Outcome:
    status: AttemptStatus | None = None
    certificate: Certificate | None = None
    error: str = ""
    traceback: str = ""
    output_position: int | None = None
    # The position of the rejection and the digest of its output.
    rejected: tuple[int, bytes] | None = None


class StepRecords(Attempts):
    """A collector of one step's traces, attempt outcomes and call records (without values)."""

    def __init__(self, step: int) -> None:
        super().__init__(step)
        self.outcomes: dict[int, _Outcome] = {}
        self.calls: dict[int, CallRecorded] = {}
        self._checks: dict[bytes, GuardCheck | None] = {}
        # The log positions of each attempt's unlisted nodes, which its trace omits.
        self._nodes: dict[int, list[int]] = {}

    def note(self, state: RunState, record: Record) -> None:
        super().note(state, record)
        if isinstance(record, StepCommitted) and record.certificate.step == self.step:
            self._capture_nodes(state)
        match record:
            case CallRecorded() if record.step == self.step:
                self._note_call(state.index, record)
            case OutputProposed() if record.step == self.step:
                self.outcomes[record.attempt] = _Outcome(
                    certificate=record.certificate, output_position=state.index
                )
            case StepCommitted(certificate=certificate) if certificate.step == self.step:
                self.outcomes[certificate.attempt] = _Outcome(
                    "committed", certificate, output_position=state.index
                )
            case AttemptRejected(certificate=certificate) if certificate.step == self.step:
                outcome = self.outcome(certificate.attempt)
                outcome.status = "rejected"
                outcome.certificate = certificate_with_remarks(record)
                outcome.rejected = (state.index, certificate.output)
            case AttemptFailed() if record.step == self.step:
                self.outcomes[record.attempt] = _Outcome(
                    "failed", error=record.message, traceback=record.traceback
                )
            case RolledBack() if self.step in dict(record.removed):
                outcome = self.outcome(state.history(self.step).attempt)
                outcome.status = "rolled_back"
                if record.suspect == self.step:
                    outcome.certificate = certificate_with_remarks(record)

    def capture(self, state: RunState, sample: int | None = None) -> None:
        super().capture(state, sample)
        self._capture_nodes(state)

    def positions(self, attempt: int) -> tuple[int, ...]:
        return tuple(sorted([*super().positions(attempt), *self._nodes.get(attempt, ())]))

    def _capture_nodes(self, state: RunState) -> None:
        progress = state.step_progress(self.step)
        if progress.journal is None or progress.poll is not None:  # Nodes have no sample number.
            return
        records = (
            (it.position, self.calls.get(it.position)) for it in progress.journal.outcomes.values()
        )
        found = [position for position, record in records if record and record.is_node]
        self._nodes[state.history(self.step).attempt] = found

    def list_attempts(self, state: RunState, *others: int) -> list[int]:
        """Return the numbers of the latest attempts. A rollback can skip a number."""
        return sorted({*self.started, self.latest(state), *others})[-_MAX_LISTED_ATTEMPTS:]

    def outcome(self, attempt: int) -> _Outcome:
        return self.outcomes.setdefault(attempt, _Outcome())

    def status(self, state: RunState, attempt: int) -> AttemptStatus:
        if status := self.outcome(attempt).status:
            return status
        is_past = attempt < state.history(self.step).attempt
        # A rejected output that was kept for a reviewer has no record of its rejection.
        certificate = self.outcome(attempt).certificate
        if (
            (is_past or state.finished)
            and certificate
            and verdict_view(certificate).kind == "reject"
        ):
            return "rejected"
        if is_past:
            return "stopped"
        if state.finished is not None:
            return "stopped" if self.has_started(state) else "pending"
        if self.step not in state.ready:
            return "pending"
        is_waiting = (
            state.step_progress(self.step).questions
            or self.step in state.proposed
            or status_result_of(state).status == "waiting"
        )
        return "waiting" if is_waiting else "running"

    def _note_call(self, position: int, record: CallRecorded) -> None:
        check = record.check
        if record.kind == "effect":  # Only the start record of an effect has its verdicts.
            if record.stage == "began":
                self._checks[record.id] = check
            check = check or self._checks.get(record.id)
        if (details := _find_details(record)) is not None:
            details = msgspec.structs.replace(
                details, arguments=None, view=None, actions=None, node_calls=None
            )
            self.calls[position] = msgspec.structs.replace(
                record, output=None, details=details, check=check
            )


def _find_details(record: CallRecorded) -> CallDetails | None:
    """Return the description of a call in a transcript, which shows the nodes of a graph too."""
    if record.is_node:
        return CallDetails("node", record.name)
    if record.details is not None and record.child is not None and record.child.is_node:
        return msgspec.structs.replace(record.details, kind="node", name=record.child.name)
    return record.details


async def transcript(
    logs: RunLogs,
    run_id: str,
    step: int,
    attempt: int | None,
    *,
    start: int,
    count: int | None,
    max_chars: int | None,
) -> Transcript:
    """Return a page of one attempt's transcript. See `Client.transcript`."""
    if start < 0 or (count is not None and count < 1):
        raise InvalidConfig(
            f"start must be at least 0 and count at least 1, got {start} and {count}"
        )
    log = StepRecords(step)
    state, attempt = await read_attempts(logs, run_id, log, attempt)
    status = log.status(state, attempt)
    outcome = log.outcome(attempt)
    positions = log.positions(attempt)
    records = [log.calls[position] for position in positions]
    spans = _spans(records)
    order = order_calls(records)
    page = order[start : None if count is None else start + count]
    wanted = sorted(positions[entry.record] for entry in page)
    loaded = dict(
        zip(wanted, await CallReader(logs.store, logs.cipher, run_id).records(wanted), strict=True)
    )
    calls = []
    for index, entry in enumerate(page, start):
        position = positions[entry.record]
        where = {"index": index, "position": position, "span": spans[entry.record]}
        calls.append(
            _call_view(
                loaded[position], records[entry.record].check, entry, status, max_chars, where
            )
        )
    if outcome.rejected is not None and await logs.blob(run_id, outcome.rejected[1]) is not None:
        outcome.output_position = outcome.rejected[0]
    return Transcript(
        run_id=run_id,
        step=state.plan.name(step),
        attempt=attempt,
        status=status,
        attempts=tuple(
            AttemptView(item, log.status(state, item)) for item in log.list_attempts(state, attempt)
        ),
        calls=tuple(calls),
        total=len(order),
        next=start + len(page) if start + len(page) < len(order) else None,
        cost=sum((record.details.cost for record in records if record.details), FREE).view(),
        questions=tuple(question.text for question in state.step_progress(step).questions.values())
        if status == "waiting"
        else (),
        verdict=None if outcome.certificate is None else verdict_view(outcome.certificate),
        judge_prompt="" if outcome.certificate is None else outcome.certificate.judge_prompt,
        error=outcome.error,
        traceback=outcome.traceback,
        output_position=outcome.output_position,
    )


def _call_view(
    record: CallRecorded,
    check: GuardCheck | None,
    entry: TracePosition,
    status: AttemptStatus,
    max_chars: int | None,
    where: dict[str, Any],
) -> TranscriptCall:
    record = msgspec.structs.replace(record, details=_find_details(record))
    call = traced_call(record, entry.depth, is_repeat=entry.is_repeat)
    returned = decode_output(call.result[0]) if record.is_node and call.result else call.result
    values = [json_value(dict(call.arguments)), json_value(returned)]
    arguments, result = shown = (
        values if max_chars is None else [_shorten(value, max_chars) for value in values]
    )
    return TranscriptCall(
        **where,
        attempt=record.attempt,
        kind=call.kind,
        name=call.name,
        status=find_call_status(record, status),
        arguments=arguments if isinstance(arguments, dict) else {"...": arguments},
        result=result,
        error=call.error,
        is_truncated=shown != values,
        is_generated=call.is_generated,
        is_repeat=call.is_repeat,
        depth=call.depth,
        started_at=call.started_at,
        seconds=call.seconds,
        cost=call.cost,
        rules=()
        if check is None
        else tuple(
            RuleView(rule=verdict.rule, outcome=verdict.outcome, hint=verdict.hint)
            for verdict in check.verdicts
        ),
        is_shadow=check is not None and check.is_shadow,
        child_run_id=record.name if record.kind == "run" else None,
        agent="" if record.details is None else record.details.agent,
    )


def find_call_status(record: CallRecorded, attempt: AttemptStatus) -> CallStatus:
    """Return the status of a call, which may be unfinished if its attempt is."""
    if record.stage == "began" and attempt == "running":
        return "running"
    if record.stage == "began" and attempt == "waiting" and record.kind == "run":
        return "waiting"
    if record.child is not None and record.child.is_node and record.error is not None:
        return "rolled_back" if visit_status(record) == "rolled_back" else "failed"
    return status_of(record)


def order_calls(records: Sequence[CallRecorded]) -> list[TracePosition]:
    """Return the `trace_order` of calls, with the calls of a sub-agent inside its tool's call."""
    tools = {it.details.body: it.path for it in records if it.details and it.details.body}

    def move_into_tool(record: CallRecorded) -> CallRecorded:
        path = record.path
        for body in reversed([*enclosing_paths(path)]):
            if body in tools:  # Both paths have the same length.
                path = tools[body] + path[len(body) :]
        return msgspec.structs.replace(record, path=path)

    return trace_order([*map(move_into_tool, records)] if tools else records)


def _spans(records: Sequence[CallRecorded]) -> list[tuple[float, float]]:
    """Return the start and end of each call on a time axis from 0 to 1.

    Idle periods are shortened, because a wait for a human would otherwise fill the axis.
    """
    max_idle = _MAX_IDLE_SHARE * sum(record.seconds for record in records)
    spans = [(0.0, 0.0)] * len(records)
    starts = sorted((record.at - record.seconds, index) for index, record in enumerate(records))
    origin = busy_until = starts[0][0] if starts else 0.0
    for started, index in starts:
        origin += max(0.0, started - busy_until - max_idle)
        busy_until = max(busy_until, records[index].at)
        spans[index] = (started - origin, records[index].at - origin)
    length = busy_until - origin or 1.0
    return [(round(begin / length, 4), round(end / length, 4)) for begin, end in spans]


def _shorten(value: Any, max_chars: int) -> Any:
    """Shorten JSON data to about `max_chars` characters.

    Long strings and lists are truncated first, so that a prompt keeps its structure.
    """
    shown = value
    limit = max_chars
    while len(text := msgspec.json.encode(shown).decode()) > max_chars:
        limit //= 2
        if limit < _MIN_STRING_CHARS:
            return abbreviate(text, max_chars)
        shown = _truncate(value, limit)
    return shown


def _truncate(value: Any, limit: int) -> Any:
    match value:
        case str():
            return abbreviate(value, limit)
        case list():
            return [_truncate(item, limit) for item in value[: limit // _CHARS_PER_ITEM]]
        case dict():
            return {
                key: _truncate(item, limit)
                for key, item in itertools.islice(value.items(), limit // _CHARS_PER_ITEM)
            }
        case _:
            return value
