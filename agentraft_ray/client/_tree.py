"""The tree of a whole run: its steps, attempts, agents, calls and verdicts."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    ChildCharged,
    OutputProposed,
    Record,
    RolledBack,
    SampleRecorded,
    StepCommitted,
    certificate_with_remarks,
)
from agentraft_ray._core.protocol.data.values import Certificate
from agentraft_ray._core.protocol.state.effect_questions import unknown_effect_question_id
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.readable import as_json
from agentraft_ray.client._run_view import verdict_view
from agentraft_ray.client._summaries import live_metas, status_of
from agentraft_ray.client._transcripts import (
    AttemptStatus,
    StepRecords,
    find_call_status,
    order_calls,
)
from agentraft_ray.taxonomy import FREE, Cost, CostView
from agentraft_ray.trace import TraceKind

_MAX_STEPS = 100
_MAX_CALLS = 5_000
_MAX_SUMMARY_CHARS = 120
_MAX_SUMMARIZED_BYTES = 4_096
_OBJECTIONS = ("block", "error", "abstain", "refused")
_VERDICT_STATUSES = {"pass": "passed", "reject": "rejected"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TreeNode:
    """A step, an attempt, an agent, a call or a verdict.

    Attributes:
        name: The name of the step, agent, model, tool or verifier.
        status: The status of the attempt or call. That of a verdict is "passed", "rejected" or
            "undecided". A call that a guard would have blocked has the status "shadow". A node or
            child run whose output a later check has rejected has the status "blamed".
        summary: The start of a tool's arguments, of an attempt's error, or of a verdict's reason.
            For an effect, it also says if only a human has confirmed the outcome.
        attempt: The number of the attempt. For a step, it is that of the latest attempt.
        first_call: The index of the node's first call in the attempt's `Transcript`.
        calls: The number of calls from there on that belong to the node, including its own.
        started_at: The start in seconds since the epoch, or None if the node took no time of its
            own, or has left no record yet.
        seconds: The time from that start to the node's last record.
        cost: The tokens and money of the node and its children.
        is_replayed: Whether the call's result was reused from an earlier attempt, at no cost.
        child_run_id: The id of the run that a call of the kind "child_run" started, or that of
            a checked node.
    """

    kind: Literal["step", "attempt", "agent", "verdict"] | TraceKind
    name: str
    status: str
    summary: str = ""
    attempt: int
    first_call: int = 0
    calls: int = 0
    started_at: float | None = None
    seconds: float = 0.0
    cost: CostView = CostView()
    is_replayed: bool = False
    child_run_id: str | None = None
    children: list[TreeNode] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class RunTree:
    """The first 100 steps of a run, with at most 5,000 calls and 100 attempts of each step.

    Only the adapters of frameworks report agents' names, and PydanticAI's sub-agents must be in
    `sub_agents=`.

    Attributes:
        omitted_steps: The number of further steps.
        omitted_calls: The number of further calls of these steps.
    """

    steps: list[TreeNode]
    omitted_steps: int
    omitted_calls: int


@dataclass(slots=True)
class _AttemptLog:
    """The cost of an attempt, the times at which it was active, and its verdicts.

    Attributes:
        child_costs: The spending of each child run during this attempt, by run id.
        blames: The hint for each blamed node or child run, by name.
    """

    cost: Cost = FREE
    child_costs: dict[str, Cost] = field(default_factory=dict)
    blames: dict[str, str] = field(default_factory=dict)
    times: list[float] = field(default_factory=list)
    verdicts: list[TreeNode] = field(default_factory=list)


class _TreeBuilder:
    """A collector of a run's records that builds the run's tree."""

    def __init__(self) -> None:
        self._steps: list[StepRecords] = []
        self._attempts = defaultdict[tuple[int, int], _AttemptLog](_AttemptLog)
        self._summaries: dict[int, str] = {}
        # The `CallRecorded.execution` that a human may have settled, by effect id and by position.
        self._latest_executions: dict[bytes, bytes] = {}
        self._executions: dict[int, bytes] = {}
        self._outcomes: dict[tuple[bytes, bytes], str] = {}  # by effect id and execution
        self._calls = 0
        # The attempt of the latest record, the run's cost before it, and whether it has a price.
        self._latest: tuple[_AttemptLog, Cost, bool] | None = None

    def note(self, state: RunState, record: Record) -> None:
        """Process a record, given the state before it."""
        if not state.index:
            return
        self._catch_up(state)
        if isinstance(record, CallRecorded):
            self._summaries[state.index] = _summarize_arguments(record)
            if record.kind == "effect":
                self._note_effect(state, record)
            logs = self._steps[record.step : record.step + 1]
        else:
            logs = self._steps
        for log in logs:
            log.note(state, record)
        match record:
            case CallRecorded():
                self._open(state, record.step, record.cost)
            case ChildCharged():
                costs = self._open(state, record.step, record.added.cost).child_costs
                costs[record.child] = costs.get(record.child, FREE) + record.added.cost
            case SampleRecorded() | AttemptFailed():
                attempt = self._open(state, record.step, record.cost)
                attempt.times += (record.at - record.cost.seconds, record.at)
            case OutputProposed():
                self._note_output(state, record.step, record, record.certificate)
            case StepCommitted():
                self._note_output(state, record.certificate.step, record, record.certificate)
            case AttemptRejected():
                self._note_rejection(state, record)
            case RolledBack():
                attempt = self._open(state, record.suspect, FREE)
                attempt.verdicts.append(_describe_verdict(certificate_with_remarks(record), None))
                attempt.blames[record.child] = record.hint

    def _note_rejection(self, state: RunState, record: AttemptRejected) -> None:
        step = record.certificate.step
        self._note_output(state, step, record, certificate_with_remarks(record))
        if record.blame == step:
            self._open(state, step, record.cost).blames[record.child] = record.hint

    def _note_effect(self, state: RunState, record: CallRecorded) -> None:
        if record.stage != "reused" and not record.is_performed:
            self._latest_executions[record.id] = record.execution
        execution = self._executions[state.index] = self._latest_executions.get(record.id, b"")
        earlier = state.effects.get(record.id)
        journal = state.step_progress(record.step).journal
        if record.is_performed and earlier is not None and journal is not None:
            question_id = unknown_effect_question_id(record.id, earlier.position)
            if journal.answers.get(question_id) == "yes":
                self._outcomes[record.id, execution] = "happened"

    def _catch_up(self, state: RunState) -> None:
        """Charge the previous record to its attempt, and add the plan's new steps."""
        self._steps += map(StepRecords, range(len(self._steps), min(state.plan.size, _MAX_STEPS)))
        if self._latest is not None:
            attempt, before, is_priced = self._latest
            added = state.cost.less(before)
            usd = max(0.0, added.usd_at_least)
            attempt.cost += (
                Cost(added.tokens, usd) if is_priced else Cost(added.tokens, None, 0, usd)
            )
        self._latest = None

    def _open(self, state: RunState, step: int, cost: Cost) -> _AttemptLog:
        """Return the step's current attempt, to which the cost of the next record is charged."""
        attempt = self._attempts[step, state.history(step).attempt]
        self._latest = attempt, state.cost, cost.usd is not None
        return attempt

    def _note_output(
        self,
        state: RunState,
        step: int,
        record: OutputProposed | StepCommitted | AttemptRejected,
        certificate: Certificate | None,
    ) -> None:
        attempt = self._open(state, step, record.cost)
        is_proposed = step in state.proposed
        # The time until a human's decision is not the attempt's.
        is_decision = is_proposed and bool(attempt.verdicts)
        if not is_proposed:
            attempt.times += (record.at - record.cost.seconds, record.at)
        if certificate is not None:
            verdict = _describe_verdict(certificate, None if is_decision else record.at)
            if not any(
                (earlier.name, earlier.status) == (verdict.name, verdict.status)
                for earlier in attempt.verdicts[-1:]
            ):
                attempt.verdicts.append(verdict)

    def build(self, state: RunState) -> RunTree:
        """Return the tree, given the state after the last record."""
        self._catch_up(state)
        self._outcomes |= {
            (answer.effect.key, answer.content): answer.kind
            for answer in state.decisions.effect_answers
            if answer.is_outcome
        }
        steps = [self._build_step(state, log) for log in self._steps[: state.plan.size]]
        return RunTree(steps, state.plan.size - len(steps), max(0, self._calls - _MAX_CALLS))

    def _build_step(self, state: RunState, log: StepRecords) -> TreeNode:
        log.capture(state)
        attempts = [self._build_attempt(state, log, it) for it in log.list_attempts(state)]
        for at in range(1, len(attempts)):
            if attempts[at].attempt > attempts[at - 1].attempt + 1:
                name = f"{attempts[at].name} (going back has skipped a number)"
                attempts[at] = replace(attempts[at], name=name)
        name = state.plan.name(log.step)
        status = attempts[-1].status
        if state.finished is None:  # Another attempt may follow, or may run without a record yet.
            status = log.status(state, state.history(log.step).attempt)
            if status in ("rejected", "failed") and log.step in state.ready:
                status = "running"
        if len(attempts) == 1 and not attempts[0].attempt and status == attempts[0].status:
            return replace(attempts[0], kind="step", name=name)
        step = replace(attempts[-1], kind="step", name=name, summary="", status=status)
        return _enclose(replace(step, cost=_add_costs(attempts)), attempts)

    def _build_attempt(self, state: RunState, log: StepRecords, number: int) -> TreeNode:
        status = log.status(state, number)
        attempt = self._attempts[log.step, number]
        node = TreeNode(
            kind="attempt",
            name=f"Attempt {number}",
            status=status,
            summary=_shorten(log.outcome(number).error),
            attempt=number,
            calls=len(log.positions(number)),
            started_at=min(attempt.times, default=None),
            seconds=max(attempt.times, default=0) - min(attempt.times, default=0),
            cost=attempt.cost.view(),
        )
        calls = _nest(self._describe_calls(log, number, status))
        verdicts = [replace(verdict, attempt=number) for verdict in attempt.verdicts]
        return _enclose(node, [*calls, *verdicts])

    def _describe_calls(
        self, log: StepRecords, number: int, status: AttemptStatus
    ) -> Iterator[tuple[int, str, TreeNode]]:
        """Yield the depth, the agent and the node of each of an attempt's calls."""
        positions = log.positions(number)
        records = [log.calls[position] for position in positions]
        attempt = self._attempts[log.step, number]
        room = max(0, _MAX_CALLS - self._calls)
        self._calls += len(records)
        for index, entry in enumerate(order_calls(records)[:room]):
            record = records[entry.record]
            details = record.details
            assert details is not None
            is_replayed = record.attempt < number or record.stage == "reused"
            cost = (
                attempt.child_costs.get(record.name, FREE) if record.kind == "run" else details.cost
            )
            node = TreeNode(
                kind=details.kind,
                name=details.name if record.child is None else record.child.name,
                status=_find_status(record, status),
                summary=self._summaries[positions[entry.record]],
                attempt=number,
                first_call=index,
                calls=1,
                started_at=None if is_replayed else record.at - record.seconds,
                seconds=0.0 if is_replayed else record.seconds,
                cost=CostView() if is_replayed else cost.view(),
                is_replayed=is_replayed,
                child_run_id=record.name if record.kind == "run" else None,
            )
            execution = self._executions.get(positions[entry.record], b"")
            outcome = self._outcomes.get((record.id, execution))
            if outcome == "happened":
                summary = ": ".join(filter(None, ["Confirmed by a human", node.summary]))
                node = replace(node, status="succeeded", summary=summary)
            elif outcome is not None and node.status == "unknown":
                node = replace(node, status="failed")
            yield entry.depth, details.agent, _with_blame(node, record, attempt.blames)


async def read_tree(logs: RunLogs, run_id: str) -> RunTree:
    """Return the tree of a run. See `Client.tree`."""
    builder = _TreeBuilder()
    state = await logs.fold(run_id, before=builder.note)
    tree = builder.build(state)
    # A parent that was cancelled has no record of how its children have ended.
    unknown = [run_id for step in tree.steps for run_id in _unknown_children(step)]
    if not unknown:
        return tree
    statuses = {run_id: status_of(meta) for run_id, meta in await live_metas(logs.store, unknown)}
    return replace(tree, steps=[_with_statuses(step, statuses) for step in tree.steps])


def _with_blame(node: TreeNode, record: CallRecorded, blames: Mapping[str, str]) -> TreeNode:
    """Mark a node or child run that was blamed, or whose own check has blamed another."""
    if record.child is None:
        return node
    if node.name in blames:
        return replace(node, status="blamed", summary=_shorten(blames[node.name]))
    if node.status == "rolled_back" and record.error is not None:
        blamed = ", ".join(filter(None, blames)) or "an earlier step"
        return replace(node, status="rejected", summary=f"blames {blamed}")
    return node


def _unknown_children(node: TreeNode) -> Iterator[str]:
    if node.child_run_id and node.status == "unknown":
        yield node.child_run_id
    for child in node.children:
        yield from _unknown_children(child)


def _with_statuses(node: TreeNode, statuses: Mapping[str, str]) -> TreeNode:
    status = statuses.get(node.child_run_id or "") if node.status == "unknown" else None
    children = [_with_statuses(child, statuses) for child in node.children]
    return replace(node, status=status or node.status, children=children)


def _nest(calls: Iterable[tuple[int, str, TreeNode]]) -> list[TreeNode]:
    """Put each call under the call that made it, and consecutive calls under their agent."""
    remaining = list(calls)[::-1]

    def take(min_depth: int, graph_node: str) -> list[TreeNode]:
        groups: list[tuple[str, list[TreeNode]]] = []
        while remaining and remaining[-1][0] >= min_depth:
            depth, agent, node = remaining.pop()
            if agent == graph_node:  # The node has a row of its own.
                agent = ""
            inner = take(depth + 1, node.name if node.kind == "node" else "")
            calls = 1 + sum(child.calls for child in inner)
            node = replace(node, calls=calls, cost=node.cost + _add_costs(inner))
            # An effect or a question belongs to the agent whose model has requested it.
            is_same = bool(groups) and (
                agent == groups[-1][0] or (not agent and node.kind not in ("model", "node"))
            )
            if not is_same:
                groups.append((agent, []))
            groups[-1][1].append(_enclose(node, inner))
        return [node for agent, nodes in groups for node in _group(agent, nodes)]

    return take(0, "")


def _group(agent: str, calls: list[TreeNode]) -> list[TreeNode]:
    """Return the node of an agent that has made these calls, or the calls if it has no name."""
    if not agent:
        return calls
    node = TreeNode(
        kind="agent",
        name=agent,
        status="succeeded",
        attempt=calls[0].attempt,
        first_call=calls[0].first_call,
        calls=sum(call.calls for call in calls),
        cost=_add_costs(calls),
        is_replayed=all(call.is_replayed for call in calls),
    )
    return [_enclose(node, calls)]


def _enclose(node: TreeNode, children: list[TreeNode]) -> TreeNode:
    """Return a node with its children, and with a duration that includes theirs."""
    times = [
        time
        for part in (node, *children)
        if part.started_at is not None
        for time in (part.started_at, part.started_at + part.seconds)
    ]
    if times:
        node = replace(node, started_at=min(times), seconds=max(times) - min(times))
    return replace(node, children=children)


def _add_costs(nodes: Iterable[TreeNode]) -> CostView:
    return sum((node.cost for node in nodes), CostView())


def _describe_verdict(certificate: Certificate, at: float | None) -> TreeNode:
    """Return the node of a verdict. It has no time or cost unless it was given at the time `at`."""
    verdict = verdict_view(certificate)
    cost = FREE if at is None else certificate.cost or FREE
    return TreeNode(
        kind="verdict",
        name=verdict.verifier,
        status=_VERDICT_STATUSES.get(verdict.kind, "undecided"),
        summary=_shorten(verdict.hint or verdict.reasoning),
        attempt=certificate.attempt,
        started_at=at - cost.seconds if at and cost.seconds else None,
        seconds=cost.seconds,
        cost=cost.view(),
    )


def _find_status(record: CallRecorded, attempt: AttemptStatus) -> str:
    status = find_call_status(record, attempt)
    check = record.check
    is_shadowed = (
        check and check.is_shadow and any(it.outcome in _OBJECTIONS for it in check.verdicts)
    )
    return "shadow" if is_shadowed and status == "succeeded" else status


def _summarize_arguments(record: CallRecorded) -> str:
    """Return the start of a call's arguments, if the record itself contains them."""
    details = record.details
    if details is None or details.kind == "model" or details.arguments is None:
        return ""
    data = details.arguments.data
    if data is None or len(data) > _MAX_SUMMARIZED_BYTES:
        return ""
    values = json_value(decode_output(data)).values()
    shown = [value for value in values if value not in ({}, [], "", None)]
    return _shorten(", ".join(it if isinstance(it, str) else as_json(it) for it in shown))


def _shorten(text: str) -> str:
    line = " ".join(text[: 4 * _MAX_SUMMARY_CHARS].split())
    return line if len(line) <= _MAX_SUMMARY_CHARS else line[:_MAX_SUMMARY_CHARS] + "…"
