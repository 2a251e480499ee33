"""Forks and collected copies: new runs that share the start of another run's log."""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.compiler.step_code import is_edited
from agentraft_ray._core.engine.kept_samples import copied_samples
from agentraft_ray._core.log.child_decisions import decisions_of_children
from agentraft_ray._core.log.commands import MAX_BY_CHARS
from agentraft_ray._core.log.inherited_decisions import (
    Discard,
    checked_discard,
    lineage_decisions,
    lost_decisions,
    mark_discarded,
)
from agentraft_ray._core.log.labels import encode_label
from agentraft_ray._core.log.lineage import add_fork, add_successor, inherit_record
from agentraft_ray._core.log.run_log import FoldedLog, RunLogs, blobs_of, is_partial, task_blobs
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.log.tasks import is_same
from agentraft_ray._core.protocol.data.plan import Plan, plan_of
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsForgotten,
    CheckRequested,
    ChildCharged,
    CommandTaken,
    CostBooked,
    CostReported,
    DecisionApplied,
    FieldsCounted,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunReopened,
    SampleKept,
    SampleRecorded,
    StepCommitted,
    encode_record,
)
from agentraft_ray._core.protocol.data.values import HumanDecision, Rerun, TaskRecord
from agentraft_ray._core.protocol.folding.apply import apply_record, fold
from agentraft_ray._core.protocol.state.kept_outputs import KeptOutputs
from agentraft_ray._core.protocol.state.releases import changed_between
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.identity import OwnerToken, is_experiment_run
from agentraft_ray.checkpoint._holds import join_lineage
from agentraft_ray.checkpoint._run_store import (
    ERASED,
    Admission,
    AnswerKind,
    AppendEntry,
    NewRun,
    RunMeta,
    RunStatus,
)
from agentraft_ray.errors import (
    FingerprintMismatch,
    InvalidConfig,
    LogCorrupted,
    RunExpired,
    RunIdConflict,
    RunNotFound,
)
from agentraft_ray.taxonomy import FREE
from agentraft_ray.telemetry._tracing import current_trace, trace_text, tracing

# Verdicts and rollbacks refer to log positions, so an omitted record must keep its place.
NOTHING = CostBooked(FREE, 0.0)
"""The record that a fork stores in place of a record that it omits from the original run."""

_Decisions = tuple[HumanDecision, ...]
_Recall = Callable[[RunState], list[Record]]

_OF_A_STEP = (
    AttemptStarted
    | SampleRecorded
    | FieldsCounted
    | DecisionApplied
    | OutputProposed
    | StepCommitted
    | AttemptRejected
    | AttemptFailed
    | CommandTaken
    | CallRecorded
    | CallsForgotten
    | CostReported
    | ChildCharged
)


class Sharing:
    """The selection of the records that a fork at step `at` of `plan` copies from `origin`.

    Steps are matched by name, because the fork's plan may add, remove or change steps.

    Raises:
        FingerprintMismatch: A committed step before `at` has changed.
    """

    def __init__(
        self,
        origin: RunState,
        records: list[Record],
        plan: Plan,
        at: int,
        changed: Collection[str],
        kept: KeptOutputs | None = None,
    ) -> None:
        self._changed = changed
        self._kept = kept
        self._origin = origin
        self._records = records
        self._plan = plan
        old = origin.plan
        self._new_indexes = {step: plan.index_of(old.name(step)) for step in range(old.size)}
        self._rerun_steps = {at, *plan.descendants(at)}
        self._cut = self._first_record_of(at)
        committed = sorted(filter(origin.has_commit, range(old.size)), key=origin.position)
        self._check_unchanged(committed, {at, *plan.ancestors(at)}, at)
        accused = {step for record in records[self._cut :] for step in _accused_in(record)}
        self._later = self._find_unaffected_steps(committed, accused)
        self._left_out = self._removed_or_changed()
        # The commits before the fork point that a later rollback has removed.
        self._undone = {
            position
            for record in records[self._cut :]
            if isinstance(record, RolledBack)
            for _, position in record.removed
        }

    def candidates(self) -> Iterator[list[Record]]:
        """Yield the lists of records that the fork could copy, in order of preference.

        The first list includes the commits of parallel branches, and the second omits them.
        """
        if self._kept or any(isinstance(record, CheckRequested) for record in self._records):
            yield self._of_kept_steps()
            return
        last = max(map(self._origin.position, self._later), default=-1)
        if last >= self._cut:
            yield [*self._before(), *self._of_other_branches(last + 1)]
        yield list(self._before())

    def everything(self) -> list[Record]:
        """Return all records, for a fork that continues where a successful run has ended."""
        self._cut = len(self._records)
        self._undone = set()
        return list(self._before())

    def _of_kept_steps(self) -> list[Record]:
        """Return all records of the steps that keep their outputs.

        The check of a stored output follows the records of its dependents, so no single position
        separates the kept work from the rest.
        """
        origin = self._origin
        if not self._kept:
            for step, new_index in self._new_indexes.items():
                if new_index in self._rerun_steps or not origin.has_commit(step):
                    self._left_out.add(step)
        for position, record in enumerate(records := [*self._records]):
            if isinstance(record, RunReopened):
                end = records[position - 1]
                error = end.error if isinstance(end, RunFinished) else None
                is_kept = error is None or error.fields.get("step_index") not in self._left_out
                records[position] = replace(
                    record,
                    steps=tuple(step for step in record.steps if step not in self._left_out),
                    is_completion=record.is_completion and is_kept,
                )
        if origin.finished is not None:
            records[-1] = NOTHING
        self._records = records
        return self.everything()

    def _first_record_of(self, at: int) -> int:
        """Return the log position where the step first ran on its current inputs.

        If the origin does not have the step, use the first record of a step that depends on it.
        """
        origin = self._origin
        plan = self._plan
        present = origin.plan.index_of(plan.name(at))
        names = (
            map(plan.name, plan.parents(at))
            if present is None
            else map(origin.plan.name, origin.plan.parents(present))
        )
        parents = [step for step in map(origin.plan.index_of, names) if step is not None]
        inputs = [origin.position(step) for step in parents if origin.is_committed(step)]
        # Without its parents' commits, the step's records may precede the repair of an ancestor.
        inputs += [
            position
            for position, record in enumerate(self._records)
            if isinstance(record, RolledBack)
            and any(
                parent == record.suspect or origin.plan.depends_on(parent, record.suspect)
                for parent in parents
            )
        ]
        start = max(inputs, default=0) + 1
        for position in range(start, len(self._records)):
            record = self._records[position]
            if (
                isinstance(record, RunFinished)
                or self._new_indexes.get(_step_of(record)) in self._rerun_steps
            ):
                return position
        return len(self._records)

    def _is_same(self, step: int) -> bool:
        if self._kept:
            return self._origin.plan.name(step) in self._kept.copied
        new_index = self._new_indexes[step]
        if new_index is None or self._plan.name(new_index) in self._changed:
            return False
        if self._origin.plan.step(step).had_other_keys(self._plan.step(new_index).output_keys):
            return False
        return step_identity(self._plan, new_index) == step_identity(self._origin.plan, step)

    def _check_unchanged(self, committed: list[int], needed: set[int], at: int) -> None:
        for step in committed:
            new_index = self._new_indexes[step]
            if new_index in needed and new_index != at and not self._is_same(step):
                name = self._origin.plan.name(step)
                raise FingerprintMismatch(
                    f"run {self._origin.run_id!r} cannot be forked at this step, because the "
                    f"earlier step {name!r} differs in this pipeline. Fork at {name!r} or before "
                    "it.",
                    run_id=self._origin.run_id,
                    changed=name,
                )

    def _find_unaffected_steps(self, committed: list[int], accused: set[int]) -> set[int]:
        """Return the parallel steps that committed after the fork point and can be kept.

        A step can be kept if it and all its ancestors are unchanged in the fork.
        """
        kept: set[int] = set()
        for step in committed:
            is_kept = (
                self._new_indexes[step] not in self._rerun_steps
                and step not in accused
                and self._is_same(step)
            )
            if is_kept and kept.issuperset(self._origin.plan.parents(step)):
                kept.add(step)
        return {step for step in kept if self._origin.position(step) >= self._cut}

    def _removed_or_changed(self) -> set[int]:
        """Return the steps that the fork removes or changes, and the steps that depend on them.

        The records of these steps are not copied to the fork.
        """
        found: set[int] = set()
        for step in self._new_indexes:
            if step not in found and not self._is_same(step):
                found |= {step, *self._origin.plan.descendants(step)}
        return found

    def _before(self) -> Iterator[Record]:
        left_out = set(self._left_out)
        for position, record in enumerate(self._records[1 : self._cut], 1):
            # The fork must also omit everything that depends on this commit.
            if position in self._undone:
                left_out |= {_step_of(record), *self._origin.plan.descendants(_step_of(record))}
            match self._records[position + 1 : position + 2]:
                case [RunReopened(is_correction=True)]:  # The amendment ends the run again.
                    yield NOTHING
                case _:
                    copy = _without(left_out, record) if isinstance(record, RolledBack) else record
                    is_kept = left_out.isdisjoint(_steps_of(copy))
                    yield self._renumber(copy) if is_kept else NOTHING

    def _of_other_branches(self, end: int) -> Iterator[Record]:
        for record in self._records[self._cut : end]:
            is_kept = isinstance(record, _OF_A_STEP) and _step_of(record) in self._later
            yield self._renumber(record) if is_kept else NOTHING

    def _renumber(self, record: Record) -> Record:
        """Return the record with the fork's step numbers and without the origin's budget."""
        new_indexes: dict[Any, Any] = self._new_indexes
        match record:
            # `copied_samples` adds the samples. A fork does not end before a copied correction.
            case SampleKept() | RunFinished(outcome="succeeded") | RunReopened(is_correction=True):
                return NOTHING
        if isinstance(record, RunReopened):
            steps = tuple(new_indexes[step] for step in record.steps)
            return replace(record, steps=steps, budget=None, decisions=None)
        if all(new_indexes[step] == step for step in _steps_of(record)):
            return record
        changed: dict[str, Any] = {
            name: new_indexes[getattr(record, name)]
            for name in ("step", "suspect", "accuser")
            if getattr(record, name, -1) >= 0
        }
        if isinstance(record, AttemptRejected | CommandTaken) and record.blame >= 0:
            changed["blame"] = new_indexes[record.blame]
        if isinstance(record, RolledBack):
            changed["removed"] = tuple(
                sorted((new_indexes[step], position) for step, position in record.removed)
            )
        if isinstance(record, CostBooked):
            for name in ("given_up", "unmade"):
                changed[name] = tuple(
                    (new_indexes[step], attempt, sample)
                    for step, attempt, sample in getattr(record, name)
                )
        certificate = getattr(record, "certificate", None)
        if certificate is not None:
            changed["certificate"] = replace(certificate, step=new_indexes[certificate.step])
        return replace(record, **changed)


def _without(steps: set[int], record: RolledBack) -> RolledBack:
    """Return a rollback without the dependents that a fork omits, so that it keeps the repair."""
    removed = tuple(commit for commit in record.removed if commit[0] not in steps)
    return replace(
        record, removed=removed, accuser=-1 if record.accuser in steps else record.accuser
    )


def _step_of(record: Record) -> int:
    """Return the step that a record belongs to, or -1."""
    certificate = getattr(record, "certificate", None)
    found: int = certificate.step if certificate is not None else getattr(record, "step", -1)
    return found


def _steps_of(record: Record) -> Iterator[int]:
    """Return all steps that a record refers to."""
    found = [
        _step_of(record),
        *(getattr(record, name, -1) for name in ("suspect", "accuser", "blame")),
    ]
    if isinstance(record, RolledBack):
        found += [step for step, _ in record.removed]
    if isinstance(record, CostBooked):
        found += [key[0] for key in (*record.given_up, *record.unmade)]
    return (step for step in found if step >= 0)


def _accused_in(record: Record) -> Iterator[int]:
    """Yield the steps involved if a record blames, clears or rolls back an earlier step.

    A fork must copy the records of these steps together.
    """
    if isinstance(record, RolledBack) or (
        isinstance(record, AttemptRejected | CommandTaken) and record.blame >= 0
    ):
        yield from _steps_of(record)


def step_identity(plan: Plan, step: int) -> tuple[Any, ...]:
    """Return the properties that identify a step across plans, excluding its code.

    The pipeline's verifier and all checks are excluded too, because earlier verdicts record theirs.
    """
    return (
        tuple(map(plan.name, plan.parents(step))),
        plan.goal(step),
        plan.policy_digest(step, ""),
        plan.step(step).version,
    )


_MAX_COPY_RECORDS = 500
_MAX_COPY_BYTES = 1024 * 1024


async def fork(
    logs: RunLogs,
    run_id: str,
    step: str,
    new_id: str,
    plan: Plan | None,
    owner: str,
    *,
    new_keys: bool = False,
    by: str = "",
    task: TaskRecord | None = None,
    changed: Collection[str] = (),
    code: Mapping[str, str] | None = None,
    may_skip_effects: bool = False,
    discard: Discard = (),
    amend: Callable[[_Decisions], Awaitable[_Decisions]] | None = None,
    recall: _Recall | None = None,
    reruns: Mapping[str, Rerun] | None = None,
    kept: KeptOutputs | None = None,
) -> RunState:
    """Create a run that copies the log of `run_id` up to the point where `step` started.

    The fork also keeps the commits of parallel branches. Repeating the call completes a fork whose
    copy was interrupted.

    Args:
        logs: The store and its cipher.
        run_id: The run to fork.
        step: The name of the first step to run again.
        new_id: The id of the fork.
        plan: The fork's plan, or None to keep the original plan.
        owner: The owner that claims the fork.
        new_keys: Whether the fork gets its own idempotency keys instead of the original run's.
        by: The name to record in the log.
        task: A corrected task. The fork then copies only the effects.
        changed: Steps whose outputs must not be kept, although `plan` shows no difference.
        code: The `CompiledPipeline.code_marks` with which the fork will run, if that is known.
        may_skip_effects: See `RunAdmitted`.
        discard: See `Coordinator.retry`.
        amend: A function that changes the decisions that the fork inherits.
        recall: If given, the fork copies the whole log of a successful run. This function then
            returns the records that remove the commit of `step`.
        reruns: The child runs that run again, by the name of their step.
        kept: If given, the fork keeps exactly these outputs, and runs their new verifiers.

    Raises:
        RunNotFound: The original run does not exist.
        RunIdConflict: A different run already has the id `new_id`.
        FingerprintMismatch: `plan` cannot continue from the copied records. Nothing is created.
    """
    if is_experiment_run(run_id) and not is_experiment_run(new_id):
        raise InvalidConfig(
            f"A fork must start from a real run, got {run_id} of an experiment, whose effects have "
            "not happened. Fork the run of the batch's own row."
        )
    # This raises an error for an incomplete fork or a collected copy.
    await logs.read_admission(run_id)
    origin, records = await _read(logs, run_id)
    plan = plan or origin.plan
    index = plan.index_of(step)
    if index is None:
        raise FingerprintMismatch(plan.unknown_step(step), run_id=run_id, changed=step)
    changed = {*changed, *_find_edited_actors(origin, records, code or {})}
    discards = checked_discard(discard)
    decisions = await lineage_decisions(logs, origin, plan, index)
    if new_keys:
        decisions = tuple(_for_new_keys(decisions, origin.lineage_root, new_id))
    # A refused action may move to the parent or to another child. With new keys, the fork's
    # children will not even know the children that they replace.
    inner = await decisions_of_children(logs, origin, plan)
    known = {decision.id for decision in decisions}
    decisions = (
        *(
            decision
            for decision in inner
            if (new_keys or decision.action) and decision.id not in known
        ),
        *decisions,
    )
    spans = tracing()
    span = (
        spans.admission(plan, new_id, current_trace(), forked_from=origin.trace)
        if spans is not None
        else None
    )
    admitted = RunAdmitted(
        new_id,
        task or origin.task,
        plan.spec,
        plan.fingerprint,
        time.time(),
        (run_id, 0),
        trace_text(span.get_span_context()) if span is not None else "",
        keys_of="" if new_keys else origin.keys_of or run_id,
        ids_of=origin.ids_of or origin.original_id,
        forked_at=step,
        forked_by=plain_text(by, MAX_BY_CHARS),
        may_skip_effects=may_skip_effects,
        decisions=await amend(decisions) if amend else decisions,
        discards=discards,
        reruns=_reruns(origin, plan, reruns or {}, discards),
    )
    if is_same(admitted.task, origin.task):
        restarted = () if recall else (index, *plan.descendants(index))
        admitted = _with_checks(admitted, origin, restarted, kept)
    # Use a thread, because replaying a long log takes seconds and would delay lease renewals.
    select = (
        partial(_copy_log_with_rollback, recall=recall)
        if recall
        else partial(_select_shared_records, at=index, edited=changed, kept=kept)
    )
    admitted, shared = await asyncio.get_running_loop().run_in_executor(
        runtime_threads, select, origin, records, admitted
    )
    state, (created, meta) = await _admit(logs, admitted, run_id)
    if not created:
        state = await _interrupted_fork(logs, state, meta)
    elif span is not None:
        span.end()
    # An erasure finds every fork that was created before the origin's tombstone.
    if (await logs.meta(run_id)).outcome == ERASED:
        await logs.store.erase_runs([new_id])
        await logs.store.erase_files([new_id], dry_run=False)
        raise RunExpired(f"run {run_id!r} was erased.", run_id=run_id, outcome=ERASED)
    if state.keys_of:
        await add_fork(logs, origin, new_id)
    # The epoch must exceed those of the copied claims, and that of an interrupted copy.
    token = OwnerToken(max(origin.token.epoch, meta.token.epoch) + 1, owner)
    claim = OwnerClaimed(token.epoch, token.owner, time.time())
    # An interrupted copy continues where it has stopped. `shared` lacks the first record.
    await _copy(logs, run_id, [*shared[state.index - 1 :], claim], state, meta.token, token)
    return state


def _find_edited_actors(
    origin: RunState, records: list[Record], code: Mapping[str, str]
) -> Iterator[str]:
    """Yield the committed steps that have effects, and whose code has been edited since.

    The edit may have moved an effect to a later step. If the fork kept the commit, that would
    account for the old effect, and the later step would act again without a question.
    """
    for step in filter(origin.has_commit, range(origin.plan.size)):
        commit = records[origin.position(step)]
        earlier = commit.code if isinstance(commit, StepCommitted) else ""
        if is_edited(earlier, code.get(origin.plan.step(step).name, earlier)):
            yield origin.plan.name(step)


async def copy_finished_run(logs: RunLogs, run_id: str, new_id: str) -> FoldedLog:
    """Copy a run's log up to its first success, or else its last end. This is safe to repeat.

    A later correction is omitted, because the wrong result has shipped.

    Raises:
        RunNotFound: The original run does not exist, or has never ended.
        RunExpired: The original run has expired, or either run was erased.
        RunIdConflict: Another process is writing the same copy.
    """
    meta = await logs.store.meta(new_id)
    if meta is not None and meta.status == "finished":
        return await _read(logs, new_id)
    _, records = await _read(logs, run_id)
    admitted = records[0]
    assert isinstance(admitted, RunAdmitted)
    copy_of = (run_id, _count_until_result(run_id, records))
    await _admit(logs, replace(admitted, run=new_id, copy_of=copy_of), run_id)
    meta = await logs.meta(new_id)
    state = await logs.fold(new_id)
    assert state.copy_of is not None
    records = records[: state.copy_of[1]]
    *_, last = (record for record in records if isinstance(record, OwnerClaimed | RunReopened))
    token = OwnerToken(last.epoch, last.owner)
    await _copy(logs, run_id, records[state.index :], state, meta.token, token)
    return FoldedLog(state, records)


def _count_until_result(run_id: str, records: Sequence[Record]) -> int:
    """Return the length of a log at its first success, or else at its last end."""
    length = 0
    for count, record in enumerate(records, 1):
        if isinstance(record, RunFinished):
            length = count
            if record.outcome == "succeeded":
                break
    if not length:  # The id has been used again, or the store has lost the end.
        raise RunNotFound(f"run {run_id!r} has no result in this store.", run_id=run_id)
    return length


def _with_checks(
    admitted: RunAdmitted, origin: RunState, restarted: Iterable[int], kept: KeptOutputs | None
) -> RunAdmitted:
    """Note in a fork's first record which of its stored outputs have received other verifiers."""
    if not (kept or origin.rechecked):
        return admitted
    plan = plan_of(admitted.plan)
    # A vote that runs again reuses its samples.
    renewed = {plan.name(step) for step in restarted if not plan.step(step).votes}
    names = origin.rechecked - (renewed - kept.steps if kept else renewed)
    return replace(
        admitted,
        rechecked=tuple(sorted(names | kept.checked if kept else names)),
        on_reject=kept.on_reject if kept else origin.on_reject,
    )


def _for_new_keys(decisions: _Decisions, old_root: str, new_root: str) -> Iterator[HumanDecision]:
    """Yield the decisions that hold in a fork which starts its own lineage."""
    for decision in decisions:
        if (answer := decision.effect) is None:
            # An approval does not cover a repetition of the effects that follow it.
            seen = () if decision.effects else decision.seen_outputs
            yield replace(decision, is_approved=False, seen_outputs=seen)
        elif answer.kind != "same":  # The fork's copies of the effects belong to its lineage.
            lineage = new_root if answer.effect.lineage == old_root else answer.effect.lineage
            moved = replace(answer, effect=replace(answer.effect, lineage=lineage))
            yield replace(decision, effect=moved)


def _reruns(
    origin: RunState, plan: Plan, requested: Mapping[str, Rerun], discards: Collection[str]
) -> dict[str, Rerun]:
    """Return the `RunAdmitted.reruns` of a fork."""
    found = [
        (plan.step(index).name, rerun)
        for name, rerun in requested.items()
        if (index := plan.index_of(name)) is not None
    ]
    versions = {step.name: step.version for step in origin.plan.spec.block}
    for step in plan.spec.block:
        is_new = versions.get(step.name, step.version) != step.version
        if rerun := Rerun.from_arguments(discards, is_fresh=is_new):
            found.append((step.name, rerun))
    for key, rerun in origin.reruns.items():  # The origin has ended before it could run them.
        index = origin.started_children[key].step
        if rerun >= Rerun.ALL and index is not None and not origin.is_committed(index):
            found.append((origin.plan.step(index).name, rerun))
    return dict(sorted(found))  # The highest level of each step remains.


async def replace_expired(
    logs: RunLogs,
    root: str,
    origin: str,
    new_id: str,
    task: TaskRecord,
    plan: Plan,
    *,
    is_read: bool,
    decided: Iterable[str],
) -> bool:
    """Continue the lineage of an expired run with a new run. See `add_successor`.

    The outputs of the `decided` steps wait for a human, because the decisions are lost.
    Return False if `new_id` belongs to a run with another task, or to an expired run.
    """
    await add_successor(logs, root, origin, new_id, is_read=is_read)
    admitted = RunAdmitted(
        new_id,
        task,
        plan.spec,
        plan.fingerprint,
        time.time(),
        keys_of=root,
        decisions=lost_decisions(decided, plan, origin),
    )
    state, (_, meta) = await _admit(logs, admitted, origin)
    return not meta.expired and meta.admission == logs.admission_of(state)


async def _admit(logs: RunLogs, admitted: RunAdmitted, source: str) -> tuple[RunState, Admission]:
    """Create a run. If its task lacks the files of its folders, they come from the run `source`."""
    task = await logs.with_blob_data(source, admitted.task)
    admitted = replace(admitted, task=task.without_blob_data())
    state = RunState(admitted.run)
    first = logs.cipher.encrypt(admitted.run, 0, encode_record(admitted))
    apply_record(state, admitted, first)
    label = encode_label(logs.cipher, state)
    origin = admitted.forked_from[0] if admitted.forked_from else admitted.keys_of
    retention = (await logs.retentions.of({admitted.run: origin}))[admitted.run]
    # A fork with new keys starts its own lineage, but may still share its origin's child runs.
    # So does a collected copy, whose retention is that of its batch.
    await join_lineage(logs.store, admitted.keys_of or origin or state.original_id, admitted.run)
    answer = await logs.store.admit(
        NewRun(
            admitted.run,
            logs.admission_of(state),
            first,
            state.head,
            task_blobs(admitted.run, task, logs.cipher),
            label=label,
            retention=retention,
        )
    )
    return state, answer


async def _read(logs: RunLogs, run_id: str) -> FoldedLog:
    """Return a run's state and records from a single read, so that they are consistent."""
    records: list[Record] = []
    state = await logs.fold(run_id, lambda _, record: records.append(record))
    return FoldedLog(state, records)


async def _interrupted_fork(logs: RunLogs, wanted: RunState, meta: RunMeta) -> RunState:
    """Return the state of an existing run if it is an incomplete copy of the fork `wanted`.

    Otherwise raise RunIdConflict, because the id belongs to a different run.
    """
    run_id = wanted.run_id
    forked_from = wanted.forked_from
    if is_partial(forked_from, meta) and meta.status != "finished":
        state = await logs.fold(run_id)
        # Each execution of a graph may store the inputs of a node in another way.
        task = replace(wanted.task, visit=state.task.visit, inputs_blob=state.task.inputs_blob)
        if (state.forked_from, state.task, state.plan.definition_id) == (
            forked_from,
            task,
            wanted.plan.definition_id,
        ):
            return state
    raise RunIdConflict(
        f"run {run_id!r} already exists. Choose another id for the fork.", run_id=run_id
    )


async def _copy(
    logs: RunLogs,
    origin_id: str,
    records: Sequence[Record],
    state: RunState,
    present: OwnerToken,
    token: OwnerToken,
) -> None:
    """Append the remaining records to a fork or a collected copy, and claim it with `token`.

    An incomplete run is marked as waiting, so any process may complete it.
    """
    expected = None if present == token else present
    todo = deque(records)
    while todo:
        index = state.index
        head = state.head
        size = 0
        stored: list[bytes] = []
        blobs: list[tuple[bytes, bytes]] = []
        while todo and len(stored) < _MAX_COPY_RECORDS and size < _MAX_COPY_BYTES:
            record = todo.popleft()
            data = logs.cipher.encrypt(state.run_id, state.index, encode_record(record), state.head)
            apply_record(state, record, data)
            stored.append(data)
            blobs += (copied := await _copied_blobs(logs, origin_id, state.run_id, record))
            size += len(data) + sum(len(blob) for _, blob in copied)
        status: RunStatus = "open"
        outcome = ""
        if todo:
            status = "parked"
        elif state.finished is not None:
            status = "finished"
            outcome = state.finished.outcome
        answer = await logs.store.append(
            AppendEntry(
                state.run_id,
                token,
                state.head,
                index,
                head,
                tuple(stored),
                state.head,
                claim=expected,
                blobs=tuple(blobs),
                status=status,
                outcome=outcome,
                has_acted=status == "finished" and state.has_started_effect,
                committed=state.committed,
            )
        )
        if answer.kind is not AnswerKind.APPENDED:
            raise RunIdConflict(
                f"run {state.run_id!r} is being copied by another process. Try again later.",
                run_id=state.run_id,
            )
        expected = None


async def _copied_blobs(
    logs: RunLogs, source: str, target: str, record: Record
) -> list[tuple[bytes, bytes]]:
    copied = []
    for digest in blobs_of(record):
        data = await logs.blob(source, digest)
        if data is not None:
            name = logs.cipher.blob_name(digest)
            copied.append((name, logs.cipher.encrypt_blob(target, name, data)))
        # A rejected output need not have a blob; see `blobs_of`.
        elif not isinstance(record, AttemptRejected):
            raise LogCorrupted(
                f"run {source} cannot be copied, because a blob of its log is missing.",
                run_id=source,
                index=-1,
            )
    return copied


def _select_shared_records(
    origin: RunState,
    records: list[Record],
    admitted: RunAdmitted,
    at: int,
    edited: Collection[str],
    kept: KeptOutputs | None,
) -> tuple[RunAdmitted, list[Record]]:
    """Return a fork's first record and the longest valid list of records to copy after it.

    Work that is in progress at the end of those records is charged only to the origin.

    Raises:
        FingerprintMismatch: No candidate list is valid under the fork's plan.
    """
    plan = plan_of(admitted.plan)
    problem: LogCorrupted | None = None
    candidates: Iterable[list[Record]] = [[]]
    if is_same(admitted.task, origin.task):
        candidates = Sharing(origin, records, plan, at, edited, kept).candidates()
    for shared in candidates:
        if admitted.keys_of:
            shared += _later_effects(origin, records, shared, plan, at)  # noqa: PLW2901
        else:
            shared = _without_effects(shared, {at, *plan.descendants(at)})  # noqa: PLW2901
        if kept:
            shared.extend(kept.requests(origin, records, plan, admitted.at))
        begun = replace(admitted, forked_from=(origin.run_id, 1 + len(shared)))
        try:
            state = _fold_fork(begun, shared)
            if open_now := state.reservations:
                shared = [  # noqa: PLW2901
                    NOTHING
                    if isinstance(record, AttemptStarted) and _key(record) in open_now
                    else record
                    for record in shared
                ]
                _fold_fork(begun, shared)
        except LogCorrupted as error:
            problem = error
        else:
            if "samples" not in begun.discards and is_same(begun.task, origin.task):
                shared += copied_samples(origin, records, state)  # noqa: PLW2901
            begun = replace(
                begun,
                forked_from=(origin.run_id, 1 + len(shared)),
                repeated=_find_repeated_steps(origin, state),
            )
            return _with_decisions(begun, state, origin.run_id, keeps_labels=bool(kept)), shared
    # A release may have added an approval to a step that the origin had already committed.
    before = origin.submitted_plan if plan.continues(origin.plan) else origin.plan
    changed = changed_between(before, plan)
    raise FingerprintMismatch(
        f"run {origin.run_id!r} cannot be forked at this step: {changed}, and the steps that the "
        "fork would keep ran before that change. Fork at an earlier step, or undo the change.",
        run_id=origin.run_id,
        changed=changed,
    ) from problem


def _find_repeated_steps(origin: RunState, fork: RunState) -> tuple[int, ...]:
    """Return the steps under an error bound that a fork or its origins have started again."""
    return tuple(
        step
        for step in sorted(fork.plan.covered)
        if is_same(fork.task, origin.task)
        and (old := origin.plan.index_of(fork.plan.name(step))) is not None
        and (
            old in origin.impact.repeated
            or (origin.has_started(old) and not fork.is_committed(step) and step not in fork.checks)
        )
    )


def _copy_log_with_rollback(
    origin: RunState, records: list[Record], admitted: RunAdmitted, recall: _Recall
) -> tuple[RunAdmitted, list[Record]]:
    """Return a fork's first record, and the whole log of its origin followed by a rollback."""
    shared = Sharing(origin, records, origin.plan, origin.plan.size - 1, ()).everything()
    admitted = replace(admitted, repeated=tuple(sorted(origin.impact.repeated)))
    shared += recall(
        _fold_fork(replace(admitted, forked_from=(origin.run_id, len(records))), shared)
    )
    return replace(admitted, forked_from=(origin.run_id, 1 + len(shared))), shared


def _with_decisions(
    admitted: RunAdmitted, fork: RunState, origin: str, *, keeps_labels: bool
) -> RunAdmitted:
    """Apply `discard` to a fork's decisions, and check that its copied commits obey them."""
    kept = set(filter(fork.has_commit, fork.decisions.by_step))
    if "decisions" in admitted.discards:
        return replace(admitted, decisions=mark_discarded(admitted.decisions, kept))
    if objections := [
        objection
        for objection in fork.objections()
        if objection.about != "label" or not keeps_labels
    ]:
        other = objections[0]
        raise FingerprintMismatch(
            f"run {origin!r} cannot be forked at this step, because a reviewer has "
            f"replaced or rejected the output of step {other.name!r} in run {other.run!r}. "
            f"Fork at {other.name!r}.",
            run_id=origin,
            changed=other.name,
        )
    return admitted


def _later_effects(
    origin: RunState, records: list[Record], shared: list[Record], plan: Plan, at: int
) -> list[Record]:
    """Return records for the effects that the original run performed after the fork point.

    These records keep the fork from repeating the effects. They carry no cost.
    """
    calls = [
        record for record in shared if isinstance(record, CallRecorded) and record.stage != "reused"
    ]
    known = {record.id: record for record in calls if record.is_in_ledger}
    # A child is forked automatically, which must not repeat its refused effects.
    refusals = origin.refused_effects.values() if origin.task.parent else ()
    last = [
        record
        for position in sorted([*origin.effect_positions, *refusals])
        if isinstance(record := records[position], CallRecorded)
    ]
    # The shared records can end while a parallel branch's effect is in flight or between retries.
    missing = [
        record
        for record in last
        if (one := known.get(record.id)) is None
        or record.generation > one.generation
        or not (_has_succeeded(one) or one == record)
    ]
    return [inherit_record(record, origin, plan, at) for record in missing]


def _without_effects(shared: list[Record], steps: set[int]) -> list[Record]:
    """Turn the effects that only `steps` requested into plain calls, so that they run again.

    Their cost is kept. Such effects precede the point of the fork if a rollback or an earlier fork
    removed their step.
    """
    effects = [
        record for record in shared if isinstance(record, CallRecorded) and record.is_in_ledger
    ]
    repeated = {effect.id for effect in effects} - {
        effect.id for effect in effects if effect.step not in steps
    }
    return [
        replace(record, id=b"", kind="call", path=b"", is_delivered=False)
        if isinstance(record, CallRecorded) and record.id in repeated
        else record
        for record in shared
    ]


def _has_succeeded(record: CallRecorded) -> bool:
    return record.stage == "ended" and record.error is None


def _fold_fork(admitted: RunAdmitted, shared: list[Record]) -> RunState:
    """Return the run state that results from a fork's records. Do not use its log hash."""
    return fold(admitted.run, [(record, b"") for record in (admitted, *shared)])


def _key(record: AttemptStarted) -> tuple[int, int, int]:
    return record.step, record.attempt, record.sample
