"""A copy of the logs of a run and its child runs, with the sites where faults can be injected."""

import dataclasses
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.compiler.check_ids import TYPE_CHECK
from agentraft_ray._core.engine.forking import NOTHING
from agentraft_ray._core.log.folder_bases import RunKeeper
from agentraft_ray._core.log.run_log import RunLogs, payloads_of
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.log.traces import build_trace, traced_call
from agentraft_ray._core.protocol.data.calls import EFFECT_END_STAGES
from agentraft_ray._core.protocol.data.plan import Plan, plan_of
from agentraft_ray._core.protocol.data.records import (
    AttemptStarted,
    CallRecorded,
    FieldsCounted,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    SampleKept,
    SampleRecorded,
    StepCommitted,
    encode_record,
)
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.protocol.folding.apply import apply_record, fold
from agentraft_ray._core.protocol.state.journal import enclosing_paths
from agentraft_ray._core.protocol.state.nodes import node_key, node_name
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.trace import status_of
from agentraft_ray._core.worker.journal.call import CallOutcome
from agentraft_ray._core.worker.journal.interception import BUILT_IN_READS
from agentraft_ray._folders.bases import current_keeper
from agentraft_ray._util.identity import OwnerToken
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.checkpoint._run_store import AppendEntry, NewRun
from agentraft_ray.errors import FingerprintMismatch, LogCorrupted, RunNotFound
from agentraft_ray.evaluation._faults.fault import FaultSite
from agentraft_ray.evaluation._faults.replies import Callers, reply_of
from agentraft_ray.evaluation._faults.simulation import SimulatedCall
from agentraft_ray.evaluation._faults.updates import recorded_update
from agentraft_ray.pipeline import Task
from agentraft_ray.taxonomy import FREE
from agentraft_ray.trace import TracedCall

__all__ = ["BUILT_IN_READS", "Recording", "RunRecord", "Site", "is_same_effect", "read_recording"]

_OWNER = "evaluation"
_MAX_STATES = 64
_TASK_INDEX = re.compile(r"\[\d+\](?=$|/)")


class _Logs(msgspec.Struct, frozen=True, array_like=True):
    run_id: str
    records: dict[str, list[Record]]  # Keyed by run id.
    blobs: dict[bytes, bytes]
    is_simulated: bool
    reverified: tuple[int, ...] = ()


_decoder = msgspec.msgpack.Decoder(_Logs)


class RunRecord(NamedTuple):
    """A log record of a recorded run or of one of its child runs, at any depth.

    For a child run's record, `position` and `step` are those of the top-level run's record that
    started the child.
    """

    position: int
    step: str
    record: Record


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """A place in a recorded run at which a fault can be injected.

    Attributes:
        kind: The kind of place, which determines the faults that apply. Failures such as timeouts
            are injected at separate sites of the kind "infrastructure".
        step: The index of the step.
        label: Identifies the site in its run, and the same site in the runs of other tasks.
        cut: The number of log records that a trial copies from the recorded run.
        call: The call's outcome, including its blobs, or None for the step's output.
        began: For an effect, the position of the record of its start.
        child: For a site in a child run, that run and the site in it. `step` and `cut` then refer
            to the start of the outermost child.
        child_name: The name by which a check blames that outermost child.
        caller: The agent and prompt of a model call; see `Callers`.
        branch: The `node` with the index of each parallel task, such as "research/grade[0]".
        graph_step: The step of a child run that has that graph, or "" if `step` has it.
        is_listed: Whether ``checks=`` lists the node.
        has_check: Whether the node has a check or a vote.
        source: For an output that is the reply of a node's model, the name of that model.
        is_derived: Whether the output follows from calls or updates that have their own sites.
    """

    kind: FaultSite
    step: int
    label: str
    cut: int
    call: CallRecorded | None = None
    began: int = -1
    child: tuple[Recording, Site] | None = None
    child_name: str = ""
    caller: str = ""
    branch: str = ""
    graph_step: str = ""
    is_listed: bool = False
    has_check: bool = False
    source: str = ""
    is_derived: bool = False

    @property
    def node(self) -> str:
        """The node of a graph that contains the site, by its name in ``checks=``, or ""."""
        return _TASK_INDEX.sub("", self.branch)

    @property
    def is_update(self) -> bool:
        """Whether the site's value is the update of a node."""
        is_output = self.kind in ("step_output", "all_voters")
        return is_output and bool(self.node) and not self.source

    @property
    def reported_child(self) -> str:
        """The `Trial.child` of the site. A report shows a node's child run as that node."""
        return self.graph_step if self.node else self.child_step

    @property
    def child_step(self) -> str:
        """The name of the child run's step that contains the site, or an empty string."""
        return "" if self.child is None else self.child[0].plan.name(self.child[1].step)

    @property
    def name(self) -> str:
        """The name of the tool, effect or model, or "" for the step's output."""
        return "" if self.call is None or self.call.details is None else self.call.details.name


async def read_recording(logs: RunLogs, run_id: str, *, is_simulated: bool) -> Recording:
    """Copy a run and its descendants from a store, without modifying the store.

    Raises:
        RunNotFound: The run does not exist.
        RunExpired: The run's log has expired.
        LogCorrupted: A log is damaged.
    """
    records: dict[str, list[Record]] = {}
    blobs: dict[bytes, bytes] = {}
    pending = [run_id]
    while pending:
        current = pending.pop()
        try:
            own = records[current] = [record async for _, record in logs.replay(current)]
        except RunNotFound:
            if current == run_id:
                raise
            continue  # the parent ended before it created this child
        for record in own:
            for digest in (
                payload.digest
                for payload in payloads_of(record)
                if payload.data is None and payload.digest not in blobs
            ):
                if (data := await logs.blob(current, digest)) is None:
                    raise LogCorrupted(
                        f"run {current}: a blob of its log is missing from the store. Run "
                        "`agentraft doctor RUN` on this run.",
                        run_id=current,
                        index=-1,
                    )
                blobs[digest] = data
        pending += {
            entry.name for entry in own if isinstance(entry, CallRecorded) and entry.kind == "run"
        } - records.keys()
    first, *others = records[run_id]
    if isinstance(first, RunAdmitted) and first.copy_of is not None:
        # The keys of its effects and the ids of its children derive from the original's id.
        del records[run_id]
        run_id = first.copy_of[0]
        records[run_id] = [replace(first, run=run_id, copy_of=None), *others]
    return Recording(_Logs(run_id, records, blobs, is_simulated))


class Recording:
    """The logs of a run and its descendants.

    Attributes:
        records: The records of the run itself.
        is_simulated: Whether an evaluation executed the run, so that none of its effects really
            happened.
        reverified: The steps whose verifiers have changed since the run.
        simulated: The calls of simulators in a clean run of this process.
    """

    def __init__(self, logs: _Logs) -> None:
        self._logs = logs
        self.run_id = logs.run_id
        self.records = logs.records[logs.run_id]
        self.is_simulated = logs.is_simulated
        self.reverified = logs.reverified
        self.simulated: list[SimulatedCall] = []
        self._states: dict[int, RunState] = {}
        self._traces: dict[int, tuple[TracedCall, ...]] = {}

    @classmethod
    def decode(cls, data: bytes) -> Recording:
        """Return the recording that `encode` encoded."""
        return cls(_decoder.decode(data))

    def encode(self) -> bytes:
        """Return the recording as bytes."""
        return msgspec.msgpack.encode(self._logs)

    @cached_property
    def state(self) -> RunState:
        """The state after the last record."""
        return self.state_at(len(self.records))

    @cached_property
    def plan(self) -> Plan:
        """The run's latest plan, which is known without computing its state."""
        first = self.records[0]
        assert isinstance(first, RunAdmitted)
        own = self.records[first.forked_from[1] if first.forked_from else 0 :]
        releases = [it.plan for it in own if isinstance(it, OwnerClaimed) and it.plan is not None]
        return plan_of(releases[-1] if releases else first.plan)

    def state_at(self, cut: int) -> RunState:
        """Return the state after the first `cut` records."""
        if cut not in self._states:
            if len(self._states) == _MAX_STATES:
                self._states.popitem()
            self._states[cut] = fold(self.run_id, [(record, b"") for record in self.records[:cut]])
        return self._states[cut]

    def under(self, plan: Plan) -> Recording:
        """Return a copy of this successful run that uses `plan`, whose verifiers may differ.

        Raises:
            FingerprintMismatch: The steps differ, or the run's log is invalid under this plan.
        """
        old = self.plan
        admitted = self.records[0]
        if _shape(old) != _shape(plan):
            raise FingerprintMismatch(
                "the run was recorded with different steps than the evaluated pipeline has",
                run_id=self.run_id,
                changed="steps",
            )
        assert isinstance(admitted, RunAdmitted)
        first = replace(
            admitted,
            plan=plan.spec,
            fingerprint=plan.fingerprint,
            forked_from=(self.run_id, len(self.records)),
        )
        records = [first, *(_update_certificate(record, plan) for record in self.records[1:])]
        certificates = (self.commit(step).certificate for step in range(plan.size))
        reverified = tuple(
            certificate.step
            for certificate in certificates
            if (certificate.goal, certificate.policy)
            != plan.standards[certificate.step % plan.width]
            or certificate.checks != plan.checks(certificate.step)
        )
        changed = Recording(
            replace(
                self._logs,
                records={**self._logs.records, self.run_id: records},
                reverified=reverified,
            )
        )
        try:
            _ = changed.state
        except LogCorrupted as error:
            message = "the run's log violates the pipeline's current approval or retry settings"
            raise FingerprintMismatch(message, run_id=self.run_id, changed="policies") from error
        return changed

    async def restore(self, logs: RunLogs, cut: int, plan: Plan) -> RunState:
        """Write the first `cut` records to an empty, unencrypted store, and return the state.

        Unless it has ended, the run looks as if its owner had crashed, and continues under `plan`.
        """
        admitted = self.records[0]
        shared = self.records[1:cut]
        # Blame or a hint forks a child that has finished.
        for name in {it.name for it in shared if isinstance(it, CallRecorded) and it.kind == "run"}:
            if (child := self.children.get(name)) and await logs.store.meta(name) is None:
                await child.restore(logs, len(child.records), child.plan)
        # An open child would be cancelled by a rollback of its parent, and could not be forked.
        end = [shared.pop()] if shared and isinstance(shared[-1], RunFinished) else []
        cut -= len(end)
        assert isinstance(admitted, RunAdmitted)
        # The attempt at the cut starts again with all its samples, and must not be charged twice.
        at_cut = self.state_at(cut)

        def is_repeated(entry: Record) -> bool:
            if isinstance(entry, AttemptStarted):
                return (entry.step, entry.attempt, entry.sample) in at_cut.reservations
            return isinstance(entry, SampleKept) or (
                isinstance(entry, SampleRecorded | FieldsCounted)
                and at_cut.step_progress(entry.step).poll is not None
                and at_cut.step_progress(entry.step).proposal is None
                and entry.attempt == at_cut.history(entry.step).attempt
            )

        shared = [NOTHING if is_repeated(entry) else entry for entry in shared]
        state = RunState(self.run_id)
        now = time.time()
        first = replace(
            admitted,
            at=now,
            forked_from=(self.run_id, cut),
            trace="",
            decisions=(),
            plan=plan.spec,
            fingerprint=plan.fingerprint,
        )
        apply_record(state, first, stored := encode_record(first))
        head = state.head
        _, meta = await logs.store.admit(
            NewRun(self.run_id, logs.admission_of(state), stored, head)
        )
        token = OwnerToken(self.state.token.epoch + 1, _OWNER)
        rest = []
        for record in (*shared, OwnerClaimed(token.epoch, token.owner, now), *end):
            rest.append(encode_record(record))
            apply_record(state, record, rest[-1])
        blobs = tuple(self._logs.blobs.items())
        entry = AppendEntry(
            self.run_id, token, state.head, 1, head, tuple(rest), state.head, meta.token, blobs
        )
        if state.finished is not None:
            entry = replace(entry, status="finished", outcome=state.finished.outcome)
        await logs.store.append(entry)
        return state

    # --- reading ---

    @cached_property
    def children(self) -> dict[str, Recording]:
        """The run's own child runs, by id."""
        names = (
            it.name for it in self.records if isinstance(it, CallRecorded) and it.kind == "run"
        )
        return {
            name: Recording(replace(self._logs, run_id=name))
            for name in names
            if name in self._logs.records
        }

    @cached_property
    def child_calls(self) -> dict[tuple[str, str, bytes, bytes], CallRecorded]:
        """The first results of descendants' innermost calls, by run, step, path and arguments."""
        found: dict[tuple[str, str, bytes, bytes], CallRecorded] = {}
        for run_id, child in self.children.items():
            calls = [it for it in reversed(child.records) if isinstance(it, CallRecorded)]
            enclosing = {outer for call in calls for outer in enclosing_paths(call.path)}
            found |= child.child_calls | {
                (run_id, child.plan.name(it.step), it.path, it.arguments): self._with_blobs(it)
                for it in calls
                if (it.kind, it.stage, it.error) == ("call", "ended", None)
                and it.details is not None
                and it.path not in enclosing
            }
        return found

    def records_of(self, run_id: str) -> list[Record]:
        """Return the records of a descendant, or none if it has not started."""
        return self._logs.records.get(run_id, [])

    def simulated_before(self, cut: int) -> list[SimulatedCall]:
        """Return copies of the simulators' calls that have ended in the first `cut` records."""
        ended = [it for it in self.records[:cut] if isinstance(it, CallRecorded) and it.output]
        return [
            dataclasses.replace(call)
            for call in self.simulated
            if any(call.is_part_of(self.run_id, self.plan.name(it.step), it) for it in ended)
        ]

    def commit(self, step: int) -> StepCommitted:
        """Return the latest commit of a step."""
        return self._commits[step]

    @cached_property
    def _commits(self) -> dict[int, StepCommitted]:
        return {it.certificate.step: it for it in self.records if isinstance(it, StepCommitted)}

    def output(self, step: int) -> bytes:
        """Return the encoded output of a committed step."""
        return self.data(self.commit(step).output)

    def data(self, payload: Payload) -> bytes:
        """Return the content of a payload, which may be stored as a blob."""
        return self._logs.blobs[payload.digest] if payload.data is None else payload.data

    def task(self, reader: object) -> Task:
        """Return a private copy of the run's task. See `restore_task`."""
        return restore_task(self.state.task, reader, self._keeper())

    def reading_folders(self) -> AbstractContextManager[None]:
        """Return a block in which decoded folders find their captured files in this recording."""
        return assigned(current_keeper, self._keeper())

    def _keeper(self) -> RunKeeper:
        return RunKeeper(self.run_id, self._logs.blobs.get)

    def trace(self, step: int) -> tuple[TracedCall, ...]:
        """Return the calls of a committed step as its verifier saw them."""
        if step not in self._traces:
            self._traces[step] = build_trace([call for _, call in self._calls(step)])
        return self._traces[step]

    @cached_property
    def entries(self) -> list[RunRecord]:
        """The records and blobs of the run and its descendants, excluding work inside effects."""
        return [RunRecord(*entry) for entry in self._entries(self.run_id)]

    @cached_property
    def effects(self) -> list[tuple[int, CallRecorded]]:
        """The position and the latest record of each effect that has started."""
        latest: dict[tuple[int, bytes], tuple[int, CallRecorded]] = {}
        child_of: dict[int, bool] = {}
        for position, _, record in self.entries:
            if (
                isinstance(record, CallRecorded)
                and record.kind == "effect"
                and record.stage in ("began", *EFFECT_END_STAGES)
            ):
                is_in_child = child_of.setdefault(
                    position, getattr(self.records[position], "kind", "") == "run"
                )
                latest[position if is_in_child else -1, record.id] = (position, record)
        return [
            (position, record)
            for position, record in latest.values()
            if record.stage != "void" or record.output is not None
        ]

    @cached_property
    def answers(self) -> dict[str, str]:
        """The answers that humans gave, keyed by the text of the question."""
        calls = [
            record
            for _, _, record in self.entries
            if isinstance(record, CallRecorded) and record.kind == "question"
        ]
        texts = {call.id: call.question.text for call in calls if call.question is not None}
        return {
            texts[call.id]: decode_output(call.output.data)
            for call in calls
            if call.id in texts and call.output and call.output.data
        }

    @cached_property
    def tools(self) -> set[str]:
        """The names of the tools that the run called, excluding effects and reads by guards."""
        calls = (
            record
            for _, _, record in self.entries
            if isinstance(record, CallRecorded) and record.is_delivered
        )
        return {
            call.details.name
            for call in calls
            if call.details is not None and call.details.kind == "tool"
        } - BUILT_IN_READS

    @cached_property
    def model_calls(self) -> list[int]:
        """The number of model calls in each step. Tokens without a recorded call count as one."""
        calls = Counter(
            step
            for _, step, record in self.entries
            if isinstance(record, CallRecorded)
            and record.stage == "ended"
            and record.details is not None
            and record.details.kind == "model"
        )
        paid = {it.step for it in self.entries if getattr(it.record, "cost", FREE).tokens}
        names = map(self.plan.name, range(self.plan.size))
        return [calls[name] or int(name in paid) for name in names]

    @cached_property
    def resume_points(self) -> dict[str, int]:
        """The steps from which the rest of the run depends only on earlier outputs and effects.

        No step runs beside them. With a budget or a rollback, the retries so far matter too.
        """
        plan = self.plan
        if plan.policies.budget or any(isinstance(record, RolledBack) for record in self.records):
            return {}
        ancestors = [{*plan.ancestors(step)} for step in range(plan.size)]
        return {
            plan.name(step): step
            for step, own in enumerate(ancestors)
            if own == {*range(step)} and all(step in later for later in ancestors[step + 1 :])
        }

    def cut_before(self, step: str) -> int:
        """Return the number of records that precede one of the `resume_points`."""
        return 1 + max(map(self.state.position, range(self.resume_points[step])))

    def _entries(self, run_id: str) -> Iterator[tuple[int, str, Record]]:
        records = self._logs.records.get(run_id, [])
        seen = set()
        effects = {
            (entry.step, entry.path)
            for entry in records
            if isinstance(entry, CallRecorded) and entry.kind == "effect" and entry.stage == "began"
        }
        for position, record in enumerate(records):
            step = getattr(getattr(record, "certificate", None) or record, "step", -1)
            name = self.plan.name(step) if step >= 0 and run_id == self.run_id else ""
            if not isinstance(record, CallRecorded):
                yield position, name, record
            elif effects.isdisjoint((step, outer) for outer in enclosing_paths(record.path)):
                yield position, name, self._with_blobs(record)
                if record.kind == "run" and record.name not in seen:
                    seen.add(record.name)
                    yield from (
                        (position, name, inner) for _, _, inner in self._entries(record.name)
                    )

    def _calls(self, step: int) -> list[tuple[int, CallRecorded]]:
        records = (
            (position, self.records[position]) for position in self.state.trace_of(step).positions
        )
        return [
            (position, self._with_blobs(record))
            for position, record in records
            if isinstance(record, CallRecorded)
        ]

    def _with_blobs(self, record: CallRecorded) -> CallRecorded:
        return record.with_payloads(lambda payload: replace(payload, data=self.data(payload)))

    # --- sites ---

    @cached_property
    def sites(self) -> list[Site]:
        """The places in a successful run where faults can be injected, in step order."""
        return [site for step in range(self.plan.size) for site in self._sites_of(step)]

    def value(self, site: Site) -> bytes:
        """Return the encoded value that a fault changes at a site."""
        if site.child is not None:
            return site.child[0].value(site.child[1])
        if site.call is None:
            return self.output(site.step)
        if site.is_update:
            return encode_output(recorded_update(decode_output(CallOutcome.of(site.call).data)))
        call = traced_call(site.call, 0, is_repeat=False)
        if site.kind in ("effect_arguments", "effect"):
            return encode_output(dict(call.arguments))
        assert site.call.details is not None
        if site.call.details.view is None:
            assert site.call.output is not None
            return site.call.output.data or b""
        return encode_output(_reply_at(site) if site.kind == "model_response" else call.result)

    def may_have_rules(self, site: Site) -> bool:
        """Return True if a guard's rules may block the effect at a site.

        Rules may have been added since a stored run was recorded.
        """
        check = getattr(self.records[site.began], "check", None)
        return not self.is_simulated or (
            check is not None and bool(check.rules) and not check.is_shadow
        )

    def list_skipped_nodes(self, step: int) -> Iterator[tuple[str, str]]:
        """Yield the `Site.graph_step` and `Site.node` of each visit that has no sites."""
        for _, call in self._calls(step):
            if child := self._child_of(call):
                for inner in range(child.plan.size):
                    for graph_step, node in child.list_skipped_nodes(inner):
                        yield graph_step or child.plan.name(inner), node
            elif call.child is not None and call.child.is_node:
                yield "", node_key(call.child.name)

    def describe_uncovered(self, step: int, *, enters_children: bool) -> Iterator[str]:
        """Describe the parts of a step in which no fault can be injected."""
        calls = [call for _, call in self._calls(step)]
        commit = self.commit(step)
        enclosing = {outer for call in calls for outer in enclosing_paths(call.path)}
        for call in calls:
            assert call.details is not None
            if enters_children and (child := self._child_of(call)):
                for inner in range(child.plan.size):
                    yield from child.describe_uncovered(inner, enters_children=True)
            elif enters_children and call.child is not None and call.child.is_node:
                yield f"the node {call.child.name}, which has failed or run again in a clean run"
            elif call.details.kind == "child_run":
                yield f"the child run {call.details.name}"
            elif call.kind == "call" and call.path in enclosing:
                yield f"the results of {call.details.name}, which contains other calls"
        tested = {site.node for site in self.sites}
        if nodes := sorted({site.node for site in self._plain_nodes(step)} - tested):
            yield (
                f"the nodes {', '.join(nodes)}, which call no model or tool (to test their "
                "updates, list them in checks=)"
            )
        if not calls and commit.cost.less(commit.certificate.cost or FREE).tokens:
            yield f"the unrecorded calls of step {self.plan.name(step)}"

    def _child_of(self, call: CallRecorded) -> Recording | None:
        """Return the child run of a call, unless it has failed or continues an earlier child."""
        child = self.children.get(call.name) if call.kind == "run" and not call.error else None
        return None if child is None or getattr(child.records[0], "forked_from", None) else child

    def seen_before(self, site: Site) -> list[Any]:
        """Return the goal, the inputs and the tool results that precede a site."""
        if site.child is not None:
            return site.child[0].seen_before(site.child[1])
        results = (
            traced_call(record, 0, is_repeat=False).result
            for position, _, record in self.entries
            if position < site.cut
            and isinstance(record, CallRecorded)
            and record.details
            and record.details.kind == "tool"
            and record.details.name not in BUILT_IN_READS
        )
        return [self.state.task.goal, decode_output(self.state.task.inputs), *results]

    def earlier_results(self, site: Site) -> list[Any]:
        """Return the earlier results of a site's tool for the same arguments."""
        if site.call is None or site.kind != "tool_result":
            return []
        wanted = traced_call(site.call, 0, is_repeat=False)
        records = (entry.record for entry in self.entries if entry.position < site.cut)
        calls = (
            traced_call(record, 0, is_repeat=False)
            for record in records
            if isinstance(record, CallRecorded) and record.details is not None
        )
        return [
            call.result
            for call in calls
            if (call.name, call.arguments, call.status)
            == (wanted.name, wanted.arguments, "succeeded")
        ]

    def _sites_of(self, step: int, node: str = "") -> Iterator[Site]:
        """Yield the sites of a step. `node` is its branch if the run is a checked node's visit."""
        name = self.plan.name(step)
        sites = list(self._call_sites(step, node))
        # The graph's models may run inside the process, where no reply is recorded.
        if not node and not any(site.node and site.kind == "model_response" for site in sites):
            sites += self._plain_nodes(step)
        cut = self._cuts[self._first_record_of_output(step)]
        output = Site(kind="step_output", step=step, label=name, cut=cut, branch=node)
        answers = [] if node else [site for site in sites if self._is_output(site)]
        sites = [site for site in sites if site not in answers]
        if answers:  # A fault in this reply is injected at the output.
            last = answers[-1]
            output = dataclasses.replace(output, branch=last.branch, source=last.node and last.name)
        elif not node and any(site.is_listed and not site.graph_step for site in sites):
            # The output consists of the nodes' updates, and follows their checks.
            output = dataclasses.replace(output, is_derived=True)
        sites.append(output)
        if self.plan.step(step).votes:
            label = f"{name}/all voters"
            sites.append(Site(kind="all_voters", step=step, label=label, cut=cut, branch=node))
        if not self._calls(step):
            sites.append(Site(kind="infrastructure", step=step, label=name, cut=cut, branch=node))
        yield from sites if node else _group_by_node(name, sites)

    def _plain_nodes(self, step: int) -> list[Site]:
        """Return the updates of the unlisted nodes that have made no recorded call."""
        records = {
            record.path: (position, record)
            for position, record in enumerate(self.records)
            if isinstance(record, CallRecorded) and record.step == step
        }
        enclosing = {outer for path in records for outer in enclosing_paths(path)}
        listed = {node_name(it.child.name) for _, it in records.values() if it.child}
        return [
            Site(
                kind="step_output",
                step=step,
                label="",
                cut=self._cuts[position],
                call=self._with_blobs(record),
                branch=record.name,
            )
            for path, (position, record) in records.items()
            if record.is_node and record.stage == "ended" and record.error is None
            if path not in enclosing and record.name not in listed
            if records.keys().isdisjoint(enclosing_paths(path))  # Code has invoked its graph.
        ]

    def _call_sites(self, step: int, node: str) -> Iterator[Site]:
        name = self.plan.name(step)
        calls = self._calls(step)
        counts = Counter[str]()
        callers = Callers()
        effects = {call.path for _, call in calls if call.kind == "effect"}
        enclosing = {outer for _, call in calls for outer in enclosing_paths(call.path)}
        # Labels must not depend on which of several concurrent children or effects ends first.
        starts = {position: self._starts.get(call.id, position) for position, call in calls}
        for position, call in sorted(calls, key=lambda found: starts[found[0]]):
            assert call.details is not None
            if (child := self._child_of(call)) and effects.isdisjoint(enclosing_paths(call.path)):
                counts[call.details.name] += 1
                label = f"{name}/{call.details.name}.{counts[call.details.name]}"
                yield from child._as_child(call, step, label, self._cuts[starts[position]])
            kind = _SITE_KINDS.get(call.details.kind)
            if (
                kind is None
                or call.stage != "ended"
                or status_of(call) != "succeeded"
                or call.details.name in BUILT_IN_READS
            ):
                continue
            if not effects.isdisjoint(enclosing_paths(call.path)) or (
                call.path in enclosing and call.kind != "effect"
            ):
                # Faults are injected only into innermost calls, and never inside an effect.
                continue
            counts[call.details.name] += 1
            began = starts[position] if call.kind == "effect" else -1
            site = Site(
                kind=kind,
                step=step,
                label=f"{name}/{call.details.name}.{counts[call.details.name]}",
                cut=self._cuts[position if began < 0 else began],
                call=call,
                began=began,
                branch=node or call.details.node,
            )
            if kind != "model_response":
                yield site
            elif _reply_at(site) != "":
                yield dataclasses.replace(site, caller=callers.name(call, site.node))
            if call.kind == "effect":
                yield dataclasses.replace(site, kind="effect")
            yield dataclasses.replace(site, kind="infrastructure")

    def _as_child(self, call: CallRecorded, step: int, label: str, cut: int) -> Iterator[Site]:
        """Yield this run's sites as sites of the parent's step that has made `call`."""
        is_visit = call.child is not None and call.child.is_node
        child_name = call.child.name if call.child else ""
        spec = self.plan.step(0)
        has_check = bool(spec.votes) or any(not it.startswith(TYPE_CHECK) for it in spec.checks)
        for site in self._sites_of(0, node_name(child_name)) if is_visit else self.sites:
            graph_step = site.graph_step or self.plan.name(site.step)
            yield dataclasses.replace(
                site,
                step=step,
                label=f"{label}/{site.label}",
                cut=cut,
                began=-1,
                child=site.child or (self, site),
                child_name=child_name,
                graph_step=graph_step if site.node and not is_visit else "",
                is_listed=site.is_listed or is_visit,
                has_check=has_check if is_visit else site.has_check,
            )

    def _is_output(self, site: Site) -> bool:
        """Return True for a model's response in this run whose text is the step's output."""
        if site.kind != "model_response" or site.child is not None:
            return False
        return bool(_reply_at(site) == decode_output(self.output(site.step)))

    @cached_property
    def _starts(self) -> dict[bytes, int]:
        """The position of the first record of each effect, child run and question, by its id."""
        return {
            record.id: position
            for position, record in reversed(list(enumerate(self.records)))
            if isinstance(record, CallRecorded) and record.id
        }

    def _first_record_of_output(self, step: int) -> int:
        certificate = self.commit(step).certificate
        end = self.state.position(step)
        key = (step, certificate.lineage, certificate.attempt)
        proposals = (
            index
            for index, proposal in self._proposals
            if (proposal.step, proposal.lineage, proposal.attempt) == key
        )
        return next(proposals, end)

    @cached_property
    def _proposals(self) -> list[tuple[int, OutputProposed]]:
        return [
            (index, record)
            for index, record in enumerate(self.records)
            if isinstance(record, OutputProposed)
        ]

    @cached_property
    def _cuts(self) -> list[int]:
        """For each log position, the latest position up to it where the log can be truncated.

        The log can be truncated only where no effect or child run is in progress.
        """
        cuts: list[int] = []
        running: set[bytes] = set()
        for position, record in enumerate(self.records):
            cuts.append(cuts[-1] if running else position)
            if isinstance(record, CallRecorded) and record.kind in ("effect", "run"):
                if record.stage == "began":
                    running.add(record.id)
                elif record.stage in ("ended", "void"):
                    running.discard(record.id)
        return cuts


_SITE_KINDS: dict[str, FaultSite] = {
    "model": "model_response",
    "tool": "tool_result",
    "effect": "effect_arguments",
}


def _reply_at(site: Site) -> Any:
    assert site.call is not None
    call = traced_call(site.call, 0, is_repeat=False)
    return reply_of(call, prefers_arguments=bool(site.node))


def _group_by_node(step: str, sites: list[Site]) -> Iterator[Site]:
    """Give the sites of a graph's nodes labels that stay the same when a node gets a check."""
    own = [site for site in sites if site.node and not site.graph_step]
    listed = {site.node: site.has_check for site in own if site.is_listed}
    calling = {site.node for site in own if site.name}
    counts = Counter[tuple[str, str, str]]()
    for site in sites:
        if not site.node or site.graph_step:
            yield site
            continue
        kind = "model_response" if site.source else site.kind
        name = site.name or site.source or ("all voters" if kind == "all_voters" else "update")
        counts[site.branch, name, kind] += 1
        yield dataclasses.replace(
            site,
            label=f"{step}/{site.branch}/{name}.{counts[site.branch, name, kind]}",
            is_listed=site.node in listed,  # The calls of a node that acts are in the graph's run.
            has_check=listed.get(site.node, False),
            is_derived=site.is_update and site.node in calling,
        )


def is_same_effect(recorded: CallRecorded, name: str, digest: bytes) -> bool:
    """Return True if an effect has the name and the digest of arguments of a recorded one."""
    assert recorded.details is not None
    return (recorded.details.name, recorded.arguments) == (name, digest)


def _shape(plan: Plan) -> tuple[Any, ...]:
    return plan.spec.repeats, [(step.name, step.parents, step.version) for step in plan.spec.block]


def _update_certificate(record: Record, plan: Plan) -> Record:
    certificate = getattr(record, "certificate", None)
    if certificate is None:
        return record
    goal, policy = plan.standards[certificate.step % plan.width]
    return replace(record, certificate=replace(certificate, goal=goal, policy=policy))
