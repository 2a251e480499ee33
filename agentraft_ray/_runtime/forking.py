"""Forking a run: a new one that shares the beginning of its log, and may have another pipeline from
there on.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._identity import OwnerToken
from agentraft_ray._protocol.plan import Plan, plan_of
from agentraft_ray._protocol.records import (
    ORPHANED,
    AttemptFailed,
    AttemptRejected,
    AttemptStarted,
    CallRecorded,
    CallsForgotten,
    CommandTaken,
    CostBooked,
    OutputProposed,
    OwnerClaimed,
    Record,
    RolledBack,
    RunAdmitted,
    RunFinished,
    RunReopened,
    StepCommitted,
    SuspectCleared,
    encode_record,
)
from agentraft_ray._protocol.state import RunState, fold
from agentraft_ray._runtime.labels import encode_label
from agentraft_ray._runtime.run_log import RunLogs, blobs_of, changed_between, is_partial
from agentraft_ray.checkpoint.base import AnswerKind, AppendEntry, NewRun, RunMeta
from agentraft_ray.errors import FingerprintMismatch, LogCorrupted, RunIdConflict, StoreError
from agentraft_ray.taxonomy import FREE
from agentraft_ray.telemetry._tracing import current_trace, tracing

__all__ = ["first_step_to_run", "fork"]

NOTHING = CostBooked(FREE, 0.0)
"""The placeholder in a fork for an omitted record of its origin."""

_OF_A_STEP = (
    AttemptStarted
    | OutputProposed
    | StepCommitted
    | AttemptRejected
    | AttemptFailed
    | CommandTaken
    | CallRecorded
    | CallsForgotten
)


class Sharing:
    """What a fork at step `at` of `plan` shares with `origin`, whose log holds `records`.

    Steps go by their names: the plan of the fork may have more, fewer or changed ones. Raises
    FingerprintMismatch where a step before `at` is committed and has changed.
    """

    def __init__(self, origin: RunState, records: list[Record], plan: Plan, at: int) -> None:
        self._origin, self._records, self._plan = origin, records, plan
        old = origin.plan
        self._places = {step: plan.index_of(old.name(step)) for step in range(old.size)}
        self._behind = {at, *plan.descendants(at)}
        self._cut = self._first_record_of(at)
        committed = sorted(filter(origin.is_committed, range(old.size)), key=origin.position)
        self._refuse_changed(committed, {at, *plan.ancestors(at)}, at)
        accused = {step for record in records[self._cut :] for step in _accused_in(record)}
        self._later = self._unchanged(committed, accused)
        self._left_out = self._without_place()
        # Commits before the cut that a later rollback has removed.
        self._undone = {
            position
            for record in records[self._cut :]
            if isinstance(record, RolledBack)
            for _, position in record.removed
        }

    def most_first(self) -> Iterator[list[Record]]:
        """The records behind the admission that the fork may have: with those of other branches,
        and else without.
        """
        last = max(map(self._origin.position, self._later), default=-1)
        if last >= self._cut:
            yield [*self._before(), *self._of_other_branches(last + 1)]
        yield list(self._before())

    def _first_record_of(self, at: int) -> int:
        """The first record in the log about the step on its present inputs, or about one behind it
        if the run did not have it.
        """
        origin, plan = self._origin, self._plan
        present = origin.plan.index_of(plan.name(at))
        needed: Iterable[int | None]
        needed = (
            origin.plan.parents(present)
            if present is not None
            else (origin.plan.index_of(plan.name(one)) for one in plan.parents(at))
        )
        start = (
            max(
                (
                    origin.position(one)
                    for one in needed
                    if one is not None and origin.is_committed(one)
                ),
                default=0,
            )
            + 1
        )
        for position in range(start, len(self._records)):
            record = self._records[position]
            if (
                isinstance(record, RunFinished)
                or self._places.get(_step_of(record)) in self._behind
            ):
                return position
        return len(self._records)

    def _is_same(self, step: int) -> bool:
        place = self._places[step]
        return place is not None and _nature(self._plan, place) == _nature(self._origin.plan, step)

    def _refuse_changed(self, committed: list[int], needed: set[int], at: int) -> None:
        for step in committed:
            place = self._places[step]
            if place in needed and place != at and not self._is_same(step):
                name = self._origin.plan.name(step)
                raise FingerprintMismatch(
                    f"run {self._origin.run_id!r} cannot be forked there: step {name!r}, which "
                    f"the fork would keep, differs in this pipeline; fork at {name!r} or before it",
                    run_id=self._origin.run_id,
                    changed=name,
                )

    def _unchanged(self, committed: list[int], accused: set[int]) -> set[int]:
        """The steps of other branches that were committed behind the cut and are the same in the
        fork, with all that they need.
        """
        kept: set[int] = set()
        for step in committed:
            is_kept = (
                self._places[step] not in self._behind
                and step not in accused
                and self._is_same(step)
            )
            if is_kept and kept.issuperset(self._origin.plan.parents(step)):
                kept.add(step)
        return {step for step in kept if self._origin.position(step) >= self._cut}

    def _without_place(self) -> set[int]:
        """The steps whose records the fork cannot have: they are gone or have changed; and all that
        needs them.
        """
        found: set[int] = set()
        for step, place in self._places.items():
            if place is None or (place not in self._behind and not self._is_same(step)):
                found |= {
                    step,
                    *(
                        one
                        for one in self._origin.plan.descendants(step)
                        if self._places[one] not in self._behind
                    ),
                }
        return found

    def _before(self) -> Iterator[Record]:
        left_out = set(self._left_out)
        for position, record in enumerate(self._records[1 : self._cut], 1):
            if position in self._undone:  # nor can the fork have what was built on it
                left_out |= {_step_of(record), *self._origin.plan.descendants(_step_of(record))}
            yield self._placed(record) if left_out.isdisjoint(_steps_of(record)) else NOTHING

    def _of_other_branches(self, end: int) -> Iterator[Record]:
        for record in self._records[self._cut : end]:
            is_kept = isinstance(record, _OF_A_STEP) and _step_of(record) in self._later
            yield self._placed(record) if is_kept else NOTHING

    def _placed(self, record: Record) -> Record:
        """The record with the fork's step numbers, if the fork has its own limits."""
        places: dict[Any, Any] = self._places
        if isinstance(record, RunReopened):
            return replace(record, steps=tuple(places[step] for step in record.steps), budget=None)
        if all(places[step] == step for step in _steps_of(record)):
            return record
        changed: dict[str, Any] = {
            name: places[getattr(record, name)]
            for name in ("step", "suspect", "accuser")
            if hasattr(record, name)
        }
        if isinstance(record, AttemptRejected) and record.blame >= 0:
            changed["blame"] = places[record.blame]
        if isinstance(record, RolledBack):
            changed["removed"] = tuple(
                sorted((places[step], position) for step, position in record.removed)
            )
        if isinstance(record, CostBooked):
            for name in ("given_up", "unmade"):
                changed[name] = tuple(
                    (places[step], attempt, sample)
                    for step, attempt, sample in getattr(record, name)
                )
        certificate = getattr(record, "certificate", None)
        if certificate is not None:
            changed["certificate"] = replace(certificate, step=places[certificate.step])
        return replace(record, **changed)


def _step_of(record: Record) -> int:
    """The step that a record is about, -1 for none."""
    certificate = getattr(record, "certificate", None)
    found: int = certificate.step if certificate is not None else getattr(record, "step", -1)
    return found


def _steps_of(record: Record) -> Iterator[int]:
    """All steps that a record names."""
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
    """The steps of an accusation, whose outcome needs them all."""
    if isinstance(record, RolledBack | SuspectCleared) or (
        isinstance(record, AttemptRejected) and record.blame >= 0
    ):
        yield from _steps_of(record)


def _nature(plan: Plan, step: int) -> tuple[Any, ...]:
    """What a step is, but for its code. The pipeline's verifier is not part of it: its verdicts
    stay valid, and name their verifier.
    """
    return (
        tuple(map(plan.name, plan.parents(step))),
        plan.goal(step),
        plan.judged_by(step, ""),
        plan.step(step).version,
    )


def first_step_to_run(origin: RunState, plan: Plan) -> str:
    """Return the first step of `plan` that `origin` has not committed unchanged, or "" if there is
    none.
    """
    for step in range(plan.size):
        before = origin.plan.index_of(plan.name(step))
        if (
            before is None
            or not origin.is_committed(before)
            or _nature(plan, step) != _nature(origin.plan, before)
        ):
            return plan.name(step)
    return ""


_COPY_RECORDS_MAX = 500
_COPY_BYTES_MAX = 1024 * 1024


async def fork(
    logs: RunLogs,
    run_id: str,
    step: str,
    new_id: str,
    plan: Plan | None,
    owner: str,
    *,
    new_keys: bool = False,
) -> RunState:
    """A new run that shares the log of `run_id` up to before `step` first ran on its present
    inputs, and what other branches have committed; owned by `owner`. `plan` None: that of the run.

    Its steps have the idempotency keys of the run, unless it is to have `new_keys`. A fork that
    broke off is completed when it is asked for again. Raises RunNotFound, RunIdConflict for any
    other run of that id, and FingerprintMismatch if `plan` cannot continue from what is shared;
    then nothing was created.
    """
    await logs.admitted(run_id)
    origin, records = await _read(logs, run_id)
    plan = plan or origin.plan
    index = plan.index_of(step)
    if index is None:
        raise FingerprintMismatch(
            f"pipeline {plan.spec.name!r} has no step {step!r} to fork at",
            run_id=run_id,
            changed=step,
        )
    spans = tracing()
    span = (
        spans.admission(plan, new_id, current_trace(), forked_from=origin.trace)
        if spans is not None
        else None
    )
    admitted = RunAdmitted(
        new_id,
        origin.task,
        plan.spec,
        plan.fingerprint,
        time.time(),
        (run_id, 0),
        span.context if span is not None else "",
        _former_verifiers(origin, plan),
        "" if new_keys else origin.keys_of or run_id,
        step,
    )
    # In a thread, because to fold a long log takes seconds, in which no lease would be renewed.
    admitted, shared = await runtime_threads.run(_shared, origin, records, admitted, index)
    state = RunState(new_id)
    first = logs.cipher.encrypt(new_id, 0, encode_record(admitted))
    state.apply(admitted, first)
    [answer] = await logs.store.admit_many(
        [
            NewRun(
                new_id,
                logs.admission_of(origin),
                first,
                state.head,
                label=encode_label(logs.cipher, state),
            )
        ]
    )
    if isinstance(answer, StoreError):
        raise answer
    created, meta = answer
    if not created:
        state = await _begun(logs, state, meta)
    elif span is not None:
        span.end()
    await _copy(logs, origin, shared[state.index - 1 :], state, meta.token, owner)
    return state


async def _read(logs: RunLogs, run_id: str) -> tuple[RunState, list[Record]]:
    """A run and the records that led to it, from one reading: between two of them it may go back."""
    records: list[Record] = []
    state = await logs.fold(run_id, lambda _, record: records.append(record))
    return state, records


async def _begun(logs: RunLogs, wanted: RunState, meta: RunMeta) -> RunState:
    """The fork that is `wanted`, as far as it was copied before it broke off. Raises RunIdConflict
    for any other run.
    """
    run_id, forked_from = wanted.run_id, wanted.forked_from
    if is_partial(forked_from, meta) and meta.status != "finished":
        state = await logs.fold(run_id)
        if (state.forked_from, state.task, state.plan.fingerprint) == (
            forked_from,
            wanted.task,
            wanted.plan.fingerprint,
        ):
            return state
    raise RunIdConflict(f"run {run_id!r} exists; choose another id for the fork", run_id=run_id)


async def _copy(
    logs: RunLogs,
    origin: RunState,
    shared: Sequence[Record],
    state: RunState,
    present: OwnerToken,
    owner: str,
) -> None:
    """Append what is left of the `shared` records to a fork that `present` owns, and claim it for
    `owner`.

    Until it is complete it is parked without an owner, so any process may complete or cancel it.
    """
    token = OwnerToken(max(origin.token.epoch, present.epoch) + 1, owner)
    expected: OwnerToken | None = present
    todo: deque[Record] = deque([*shared, OwnerClaimed(token.epoch, token.owner, time.time())])
    while todo:
        index, head, size = state.index, state.head, 0
        stored: list[bytes] = []
        blobs: list[tuple[bytes, bytes]] = []
        while todo and len(stored) < _COPY_RECORDS_MAX and size < _COPY_BYTES_MAX:
            record = todo.popleft()
            data = logs.cipher.encrypt(state.run_id, state.index, encode_record(record), state.head)
            state.apply(record, data)
            stored.append(data)
            blobs += (copied := await _copied_blobs(logs, origin.run_id, state.run_id, record))
            size += len(data) + sum(len(blob) for _, blob in copied)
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
                status="parked" if todo else "open",
                committed=state.committed,
            )
        )
        if answer.kind is not AnswerKind.APPENDED:
            raise RunIdConflict(
                f"run {state.run_id!r} is being forked by another owner; ask again in a while",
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
        elif not isinstance(record, AttemptRejected):
            raise LogCorrupted(
                f"run {source}: a blob of its log is missing; it cannot be forked here",
                run_id=source,
                index=-1,
            )
    return copied


def _shared(
    origin: RunState, records: list[Record], admitted: RunAdmitted, at: int
) -> tuple[RunAdmitted, list[Record]]:
    """The admission of a fork, and the records that it shares: as many as can follow that
    admission.

    Work in progress where they end is charged to the origin alone. Raises FingerprintMismatch where
    none can: the limits of the fork would not have led there.
    """
    plan = plan_of(admitted.plan)
    problem: LogCorrupted | None = None
    for shared in Sharing(origin, records, plan, at).most_first():
        if admitted.keys_of:
            shared += _effects_behind(origin, records, shared, plan, at)  # noqa: PLW2901
        else:
            shared = _without_effects(shared, {at, *plan.descendants(at)})  # noqa: PLW2901
        begun = replace(admitted, forked_from=(origin.run_id, 1 + len(shared)))
        try:
            open_now = _folded(begun, shared).reservations
            if open_now:
                shared = [  # noqa: PLW2901
                    NOTHING if isinstance(one, AttemptStarted) and _key(one) in open_now else one
                    for one in shared
                ]
                _folded(begun, shared)
        except LogCorrupted as error:
            problem = error
        else:
            return begun, shared
    changed = changed_between(origin.plan, plan)
    raise FingerprintMismatch(
        f"run {origin.run_id!r} cannot be forked there: {changed}, and the steps that the fork "
        "would keep ran before that change; fork at a step before that, or change it back",
        run_id=origin.run_id,
        changed=changed,
    ) from problem


def _effects_behind(
    origin: RunState, records: list[Record], shared: list[Record], plan: Plan, at: int
) -> list[Record]:
    """The effects that have happened in the run of origin, and must not happen again because the
    step runs again. It cost the fork nothing.
    """
    calls = [
        record
        for record in shared
        if isinstance(record, CallRecorded) and record.stage not in ("reused", "waived")
    ]
    known = {record.id: record for record in calls if record.kind in ("effect", "run")}
    last = [
        record
        for position in origin.effect_positions
        if isinstance(record := records[position], CallRecorded)
    ]
    # The shared records can end while an effect of another branch is under way, or between two of
    # its tries.
    missing = [
        record
        for record in last
        if (one := known.get(record.id)) is None or not (_has_succeeded(one) or one == record)
    ]
    steps = [plan.index_of(origin.plan.name(record.step)) for record in missing]
    # Without a path, the effect stands but is not part of any journal.
    return [
        replace(
            _orphaned(record, at) if step is None else replace(record, step=step),
            cost=FREE,
            path=b"",
            is_delivered=False,
        )
        for record, step in zip(missing, steps, strict=True)
    ]


def _orphaned(record: CallRecorded, at: int) -> CallRecorded:
    """Return the record of an effect or child run whose step the fork does not have."""
    return replace(record, step=at, lineage=ORPHANED if record.kind == "run" else record.lineage)


def _without_effects(shared: list[Record], steps: set[int]) -> list[Record]:
    """Return the records without the effects that only `steps` have requested, so that these
    effects run again. Their cost stays.

    Such effects precede the point of the fork if a rollback or an earlier fork removed their step.
    """
    effects = [
        one for one in shared if isinstance(one, CallRecorded) and one.kind in ("effect", "run")
    ]
    repeated = {one.id for one in effects} - {one.id for one in effects if one.step not in steps}
    return [
        replace(one, id=b"", kind="call", path=b"", is_delivered=False)
        if isinstance(one, CallRecorded) and one.id in repeated
        else one
        for one in shared
    ]


def _has_succeeded(record: CallRecorded) -> bool:
    return record.stage == "ended" and record.error is None


def _folded(admitted: RunAdmitted, shared: list[Record]) -> RunState:
    """The state after the records of a fork, except for the head of their log."""
    return fold(admitted.run, [(record, b"") for record in (admitted, *shared)])


def _key(record: AttemptStarted) -> tuple[int, int, int]:
    return record.step, record.attempt, record.sample


def _former_verifiers(kept: RunState, plan: Plan) -> tuple[str, ...]:
    """The pipeline's verifiers that have judged what a fork keeps, other than the one of its
    `plan`.
    """
    judges = (kept.plan.policies.verifier, *kept.former_verifiers)
    return tuple(
        verifier for verifier in dict.fromkeys(judges) if verifier != plan.policies.verifier
    )
