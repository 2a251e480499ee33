"""From stored bytes to run states and back: admitting, claiming and reading runs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import msgspec

from agentraft_ray._identity import GENESIS, NO_OWNER, OwnerToken, chain
from agentraft_ray._protocol.messages import Ready
from agentraft_ray._protocol.plan import Plan, StepSpec, essence_of, plan_of
from agentraft_ray._protocol.records import (
    AttemptRejected,
    CallRecorded,
    OwnerClaimed,
    Payload,
    Record,
    RunAdmitted,
    TaskRecord,
    decode_record,
    encode_record,
)
from agentraft_ray._protocol.state import RunState, digest_of_task
from agentraft_ray._runtime.labels import encode_label
from agentraft_ray._runtime.outputs import TASK_INPUTS
from agentraft_ray.checkpoint._codec import as_first_written, decode_output, encode_output
from agentraft_ray.checkpoint._log_reader import MAX_READ_RECORDS, read_blob, read_records
from agentraft_ray.checkpoint.base import (
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    NewRun,
    RunMeta,
    RunStore,
)
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.errors import (
    ForeignKey,
    InvalidConfig,
    LogCorrupted,
    OutputNotEncodable,
    PayloadTooLarge,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    StoreError,
)
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Task
from agentraft_ray.telemetry._tracing import Tracing, current_trace, tracing

__all__ = [
    "Acknowledged",
    "AcknowledgedLogs",
    "PendingAdmission",
    "RunLogs",
    "append_entry",
    "blobs_of",
    "changed_between",
    "conflict",
    "is_partial",
    "is_same",
    "payloads_of",
    "run_id_of",
    "task_record",
]

MAX_REMEMBERED_RUNS = 10_000  # unfinished runs whose acknowledged log length a manager remembers


def is_same(task: TaskRecord, other: TaskRecord) -> bool:
    """Whether two tasks mean the same run; their ids do not count."""
    if task.goal != other.goal:
        return False
    return (
        task.inputs == other.inputs
        or task.inputs == as_first_written(other.inputs)
        or as_first_written(task.inputs) == other.inputs
    )


def run_id_of(task: Task, run_id: str | None) -> str:
    """The id of a run of `task`: `run_id`, else that of the task. Raises InvalidConfig for what is
    no task.
    """
    if not isinstance(task, Task):
        written = (
            f"Task({task!r:.60})" if isinstance(task, str) else 'Task("the goal", {"name": value})'
        )
        raise InvalidConfig(f"a run needs a Task, not {type(task).__name__}; write {written}")
    return run_id or task.id


def task_record(task: Task, limits: Limits) -> TaskRecord:
    """The task as its log holds it. Raises InvalidConfig, OutputNotEncodable or PayloadTooLarge for
    values that a log cannot hold.
    """
    if not isinstance(task.goal, str) or not isinstance(task.id, str):
        raise InvalidConfig(
            f"a task's goal and id are text, not {task.goal!r:.100} and {task.id!r:.100}"
        )
    goal, task_id = _text_of(task, "goal"), _text_of(task, "id")
    try:
        inputs = encode_output(task.inputs, TASK_INPUTS)
    except OutputNotEncodable as error:
        field = error.field.replace("output", "inputs", 1)
        raise OutputNotEncodable(
            f"task {task.id!r}: {str(error).replace(error.field, field, 1)}", field=field
        ) from None
    if len(inputs) > limits.max_payload_bytes:
        raise PayloadTooLarge(
            f"task {task.id!r}: its inputs are {len(inputs):,} bytes, over "
            f"{limits.max_payload_bytes:,}; pass a reference to them",
            step="",
            size_bytes=len(inputs),
            limit_bytes=limits.max_payload_bytes,
        )
    return TaskRecord(goal, inputs, task_id, task.parent)


def _text_of(task: Task, field: str) -> str:
    """A text of a task as a plain `str`, also where it is of a subclass."""
    try:
        return str.encode(getattr(task, field)).decode()
    except UnicodeEncodeError:
        raise OutputNotEncodable(
            f"task {task.id!r}: its {field} holds a lone surrogate, which is no text", field=field
        ) from None


def is_partial(forked_from: tuple[str, int] | None, meta: RunMeta) -> bool:
    """Whether a run, admitted as `forked_from` says, is a fork that has not been copied to its end.
    It cannot be resumed before.
    """
    return forked_from is not None and meta.index <= forked_from[1]


def payloads_of(record: Record) -> list[Payload]:
    """Return the outputs, arguments and views in a record."""
    if isinstance(record, CallRecorded):
        return record.payloads
    payload = getattr(record, "output", None)
    return [payload] if isinstance(payload, Payload) else []


def blobs_of(record: Record) -> list[bytes]:
    """Return the digests of the blobs that a record refers to. The blob of a rejected output exists
    only with `keep_rejected`.
    """
    if isinstance(record, AttemptRejected):
        return [record.certificate.output]
    return [payload.digest for payload in payloads_of(record) if payload.data is None]


def append_entry(run_id: str, ready: Ready, cipher: Cipher) -> AppendEntry:
    """The append that a machine asks for.

    After a change of keys, a blob may be stored under several names. Then only the head proves it:
    the blob was written in one append with a record under that head.
    """
    blobs: tuple[tuple[bytes, bytes], ...] = ()
    if ready.blobs:
        named = [(cipher.blob_name(digest), data) for digest, data in ready.blobs]
        blobs = tuple((name, cipher.encrypt_blob(run_id, name, data)) for name, data in named)
    return AppendEntry(
        run_id,
        ready.token,
        ready.new_head,
        ready.index,
        ready.head,
        ready.records,
        ready.new_head,
        None,
        blobs,
        tuple([names[0] for names in map(cipher.blob_names, ready.needs) if len(names) == 1])
        if ready.needs
        else (),
        ready.taken,
        ready.status,  # type: ignore[arg-type]
        ready.outcome,
        False,
        ready.committed,
    )


class RunLogs:
    """The logs of a store, with their cipher."""

    def __init__(self, store: RunStore, cipher: Cipher) -> None:
        self.store = store
        self.cipher = cipher

    async def admit(
        self, run_id: str, task: TaskRecord, plan: Plan, owner: str = ""
    ) -> PendingAdmission:
        """Make the run exist, claimed by `owner` if there is one; durable on return.

        Raises RunIdConflict if the id belongs to another task, or to a run of another pipeline that
        has not finished, RunExpired if only a tombstone is left.
        """
        admission = PendingAdmission(self, run_id, task, plan, owner, current_trace(), tracing())
        [answer] = await self.store.admit_many([admission.new])
        await admission.settle(answer)
        return admission

    def admission(
        self, run_id: str, task: TaskRecord, plan: Plan, trace: str = ""
    ) -> tuple[bytes, bytes, RunState]:
        """What admits a run: its digest, its first record as it is stored, and the state that it
        leads to.
        """
        record = RunAdmitted(run_id, task, plan.spec, plan.fingerprint, time.time(), trace=trace)
        stored = self._stored(run_id, 0, record, GENESIS)
        state = RunState(run_id)
        state.apply(record, stored)
        return self.admission_of(state), stored, state

    def admission_of(self, state: RunState) -> bytes:
        """Return the digest by which the store recognizes a run's task. With a key, it cannot be
        used to check a guess.
        """
        return self.cipher.blob_name(state.task_digest)

    def _stored(self, run_id: str, index: int, record: Record, head: bytes) -> bytes:
        return self.cipher.encrypt(run_id, index, encode_record(record), head)

    async def refuse_another(
        self, run_id: str, task: TaskRecord, plan: Plan, meta: RunMeta
    ) -> None:
        """Check that the stored run `meta` is the one that was to be admitted. A finished run is,
        whatever pipeline it had: its log answers. Raises RunIdConflict, RunExpired, StoreError,
        LogCorrupted for a log under another key.
        """
        is_same_task = meta.admission in self.cipher.blob_names(digest_of_task(task))
        if meta.expired:
            if is_same_task:
                raise RunExpired(
                    f"run {run_id!r} has {meta.outcome} and its log has expired; use a new run id "
                    "to run it again",
                    run_id=run_id,
                    outcome=meta.outcome,
                )
            raise conflict(run_id, None, task, plan)
        if is_same_task and meta.status == "finished":
            return
        try:
            stored = await self.first_record(run_id)
        except RunNotFound:
            raise conflict(run_id, None, task, plan) from None
        before = plan_of(stored.plan)
        if not is_same(stored.task, task) or (
            meta.status != "finished" and before.fingerprint != plan.fingerprint
        ):
            raise conflict(run_id, (stored.task, before), task, plan)

    async def claim(
        self, run_id: str, owner: str, meta: RunMeta, remembered: int, trace: str = ""
    ) -> Answer:
        """Take over the run with the store entry `meta`. The log may be read only after the claim
        is stored.

        `remembered` = the highest epoch that this process knows of.
        """
        answer = await self.store.append(
            self.claim_entry(run_id, owner, meta, remembered, trace)[0]
        )
        if (
            answer.kind is AnswerKind.APPENDED
            and meta.status == "parked"
            and meta.token.owner != owner
        ):
            # The previous owner may still hold the run; its next sweep would notice too.
            with contextlib.suppress(StoreError):
                await self.store.notify(meta.token.owner, run_id)
        return answer

    def claim_entry(
        self, run_id: str, owner: str, meta: RunMeta, remembered: int, trace: str = ""
    ) -> tuple[AppendEntry, OwnerClaimed]:
        """The append that takes over the run with the store entry `meta`, and the record in it."""
        token = OwnerToken(max(meta.token.epoch, remembered) + 1, owner)
        record = OwnerClaimed(token.epoch, token.owner, time.time(), trace)
        stored = self._stored(run_id, meta.index, record, meta.head)
        head = chain(meta.head, stored)
        return AppendEntry(
            run_id, token, head, meta.index, meta.head, (stored,), head, claim=meta.token
        ), record

    async def meta(self, run_id: str) -> RunMeta:
        """The run's store entry. Raises RunNotFound."""
        meta = await self.store.meta(run_id)
        if meta is None:
            raise RunNotFound(
                f"no run {run_id!r} in this store; `submit` or `run` creates one", run_id=run_id
            )
        return meta

    async def admitted(self, run_id: str) -> RunAdmitted:
        """The record that a run was admitted with. Raises RunNotFound, LogCorrupted; the latter
        also for a fork whose copy broke off.
        """
        record = await self.first_record(run_id)
        if record.forked_from is not None:
            (origin, _), meta = record.forked_from, await self.meta(run_id)
            if is_partial(record.forked_from, meta) and meta.status != "finished":
                raise LogCorrupted(
                    f"run {run_id!r} is a fork of run {origin!r} that was not copied to its end; "
                    "fork that one again at the same step under this id to complete it, or cancel "
                    "it",
                    run_id=run_id,
                    index=meta.index,
                )
        return record

    async def first_record(self, run_id: str) -> RunAdmitted:
        """The first record of a log, read-only. Raises RunNotFound, RunExpired, LogCorrupted."""
        record = await self.record(run_id, 0)
        if not isinstance(record, RunAdmitted):
            meta = await self.meta(run_id)
            if meta.expired:
                raise _expired(run_id, meta)
            raise RunNotFound(f"no log of run {run_id!r} in this store", run_id=run_id)
        return record

    async def record(self, run_id: str, position: int) -> Record | None:
        """One record of a log, read-only; None if there is none. Raises LogCorrupted."""
        stored = await self.store.read(run_id, position, 1)
        return decode_record(self.cipher.decrypt(run_id, position, stored[0])) if stored else None

    async def admitted_plan(self, run_id: str) -> Plan:
        """The plan that a run was admitted with. Raises RunNotFound, LogCorrupted."""
        return plan_of((await self.admitted(run_id)).plan)

    async def records(self, run_id: str) -> list[tuple[Record, bytes]]:
        """All records of a run with their stored bytes. Raises LogCorrupted for what cannot be
        opened.
        """
        return await read_records(self.store, self.cipher, run_id)

    async def blob(self, run_id: str, digest: bytes) -> bytes | None:
        """The content of a blob of a run, under any of its names; None if it is gone. Raises
        LogCorrupted.
        """
        return await read_blob(self.store, self.cipher, run_id, digest)

    async def replay(
        self, run_id: str, before: Callable[[RunState, Record], None] | None = None
    ) -> AsyncIterator[tuple[RunState, Record]]:
        """The log of a run from its beginning, checked on the way: every record, with the state
        after it.

        `before` receives every record with the state before it.

        Raises RunNotFound, RunExpired, LogCorrupted.
        """
        state = RunState(run_id)
        while True:
            batch = await self.store.read(run_id, state.index, MAX_READ_RECORDS)
            for stored in batch:
                record = decode_record(self.cipher.decrypt(run_id, state.index, stored, state.head))
                if before is not None:
                    before(state, record)
                state.apply(record, stored)
                yield state, record
            if len(batch) < MAX_READ_RECORDS:
                break
        meta = await self.meta(run_id)
        if meta.expired:
            raise _expired(run_id, meta)
        if not state.index or (meta.index == state.index and meta.head != state.head):
            raise LogCorrupted(
                f"run {run_id}: the hash chain over its {state.index} records does not end in the "
                "stored head",
                run_id=run_id,
                index=state.index,
            )

    async def fold(
        self, run_id: str, note: Callable[[RunState, Record], None] | None = None
    ) -> RunState:
        """The state of a run; `note` sees every record and the state that it led to. Raises as
        `replay` does.
        """
        state = RunState(run_id)
        async for state, record in self.replay(run_id):
            if note is not None:
                note(state, record)
        return state

    def refuse_foreign(self, run_id: str) -> ForeignKey:
        return ForeignKey(
            f"a key of run {run_id!r} holds a value of another program; use another run id or "
            "store prefix",
            key=run_id,
        )


class PendingAdmission:
    """A new run on its way to the store. Send `new`, and give the answer to `settle`.

    After that, `created` = this admission has made the run. `is_claimed` = `owner` has it too, by
    the same write: then `state` is the fold of its log, and `trace` has the spans of this epoch.
    `parent` = the trace context of the caller, `spans` = what `tracing` gave.
    """

    __slots__ = ("_claim", "_logs", "_span", "created", "is_claimed", "new", "state", "trace")

    def __init__(
        self,
        logs: RunLogs,
        run_id: str,
        task: TaskRecord,
        plan: Plan,
        owner: str,
        parent: str,
        spans: Tracing | None,
    ) -> None:
        self._logs = logs
        self.created = self.is_claimed = False
        self._span = None if spans is None else spans.admission(plan, run_id, parent)
        wanted, stored, self.state = logs.admission(
            run_id, task, plan, parent if self._span is None else self._span.context
        )
        self.trace = (
            spans.run(plan, run_id, self.state.trace) if owner and spans is not None else None
        )
        entry, head = None, self.state.head
        if owner:
            unowned = RunMeta(NO_OWNER, 1, head, "open", wanted)
            entry, self._claim = logs.claim_entry(
                run_id, owner, unowned, 0, "" if self.trace is None else self.trace.context
            )
        self.new = NewRun(
            run_id, wanted, stored, head, claim=entry, label=encode_label(logs.cipher, self.state)
        )

    async def settle(self, answer: Admission | StoreError) -> None:
        """Take the store's answer. Raises it if it is an error, and as `RunLogs.refuse_another`
        does.
        """
        if isinstance(answer, StoreError):
            raise answer
        state, claim = self.state, self.new.claim
        if not answer.created:
            await self._logs.refuse_another(state.run_id, state.task, state.plan, answer.meta)
            return
        self.created = True
        if self._span is not None:
            self._span.end()
        if claim is not None and answer.meta.head == claim.new_head:
            self.is_claimed = True
            state.apply(self._claim, claim.records[0])


def _expired(run_id: str, meta: RunMeta) -> RunExpired:
    return RunExpired(
        f"run {run_id!r} has expired; only its outcome is left: {meta.outcome}",
        run_id=run_id,
        outcome=meta.outcome,
    )


class Acknowledged(msgspec.Struct, frozen=True, gc=False):
    """A log as the store has acknowledged it: its owner, its number of records, and the head hash
    over them.
    """

    token: OwnerToken
    index: int
    head: bytes

    def lost(self, meta: RunMeta) -> str:
        """What is missing from the log that the store shows now, in words; "" where nothing is."""
        if meta.index < self.index:
            return f"the store shows {meta.index} records, {self.index} were acknowledged"
        if meta.index == self.index and meta.head != self.head:
            return self.other
        if meta.token.epoch < self.token.epoch or (
            meta.token.epoch == self.token.epoch and meta.token != self.token
        ):
            return (
                f"epoch {meta.token.epoch} of {meta.token.owner or 'no one'} owns it, "
                f"{self.token.epoch} of {self.token.owner} had it"
            )
        return ""

    @property
    def other(self) -> str:
        """What is to be said of a log whose first `index` records are not the acknowledged ones."""
        return f"its first {self.index} records are not those that were acknowledged"


class AcknowledgedLogs:
    """The newest `max_runs` unfinished runs; what is forgotten is taken as the store shows it."""

    def __init__(self, max_runs: int = MAX_REMEMBERED_RUNS) -> None:
        self._max_runs = max_runs
        self._logs: dict[str, Acknowledged] = {}

    def get(self, run_id: str) -> Acknowledged | None:
        return self._logs.get(run_id)

    def epoch(self, run_id: str) -> int:
        """The highest epoch of a run that is known of, 0 for none."""
        log = self._logs.get(run_id)
        return 0 if log is None else log.token.epoch

    def remember(self, run_id: str, log: Acknowledged) -> None:
        self._logs.pop(run_id, None)  # so that the newest comes last
        self._logs[run_id] = log
        if len(self._logs) > self._max_runs:
            del self._logs[next(iter(self._logs))]

    def forget(self, run_id: str) -> None:
        self._logs.pop(run_id, None)


_NAMED_MAX = 10
_NAME_CHARS_MAX = 100
# How users call what the plan names otherwise, and what follows from the rest.
_OPTIONS = {
    "parents": "after",
    "vote_margin": "vote",
    "max_samples": "vote",
    "output_schema": "the type of its output",
    "name": "",
}
_POLICIES = {
    "base_delay_s": "retry",
    "max_delay_s": "retry",
    "breaker": "failure_threshold",
    "keep_rejected": "",
    "step_verifiers": "",
    "host_times_steps": "where it runs",
}


def changed_between(stored: Plan, wanted: Plan) -> str:
    """What makes two plans differ: as pipelines, or, where they are the same one, in their
    settings.
    """
    if stored.fingerprint != wanted.fingerprint:
        stored, wanted = plan_of(essence_of(stored.spec)), plan_of(essence_of(wanted.spec))
    old = {step.name: step for step in stored.spec.block}
    new = {step.name: step for step in wanted.spec.block}
    changes = [f"step {name!r} is gone" for name in old if name not in new]
    changes += [f"step {name!r} is new" for name in new if name not in old]
    options = {
        name: _unlike(_by_name(stored, old[name]), _by_name(wanted, new[name]), _OPTIONS)
        for name in old
        if name in new
    }
    changes += [
        f"step {name!r} differs ({', '.join(unlike)})" for name, unlike in options.items() if unlike
    ]
    before, after = _own_verifiers(stored), _own_verifiers(wanted)
    changes += [
        f"step {name!r} has another `verifier`"
        for name in old
        if name in new and before[name] != after[name]
    ]
    policies = _unlike(stored.spec.policies, wanted.spec.policies, _POLICIES)
    if policies:
        changes.append(f"the run's policies differ ({', '.join(policies)})")
    if stored.spec.name != wanted.spec.name:
        changes.append(f"the pipeline is called {wanted.spec.name!r}, not {stored.spec.name!r}")
    if not changes:
        changes.append("the order or length of the pipeline differs")
    return _listed(changes)


def _own_verifiers(plan: Plan) -> dict[str, str]:
    own = plan.policies.step_verifiers or ("",) * plan.width
    return {step.name: verifier for step, verifier in zip(plan.spec.block, own, strict=True)}


def conflict(
    run_id: str, stored: tuple[TaskRecord, Plan] | None, task: TaskRecord, plan: Plan
) -> RunIdConflict:
    """The error for a run id that belongs to `stored`, and not to this task and pipeline. None: it
    is unknown what it belonged to.
    """
    changed = (
        ""
        if stored is None
        else _listed([*_changes(stored[0], task), *_plan_changes(stored[1], plan)])
    )
    what = f"with another {_subject(stored, task, plan)}{f' ({changed})' if changed else ''}"
    return RunIdConflict(
        f"run {run_id!r} was admitted before {what}; use another run id, or resume that run",
        run_id=run_id,
        changed=changed,
    )


def _subject(stored: tuple[TaskRecord, Plan] | None, task: TaskRecord, plan: Plan) -> str:
    if stored is None:
        return "task or pipeline"
    parts = [
        *["task"] * bool(list(_changes(stored[0], task))),
        *["pipeline"] * (stored[1].fingerprint != plan.fingerprint),
    ]
    return " and ".join(parts) or "task or pipeline"


def _plan_changes(stored: Plan, wanted: Plan) -> list[str]:
    return [] if stored.fingerprint == wanted.fingerprint else [changed_between(stored, wanted)]


def _changes(stored: TaskRecord, wanted: TaskRecord) -> Iterator[str]:
    """The fields of the task that differ: their names, never their values."""
    if stored.goal != wanted.goal:
        yield "its goal differs"
    if stored.inputs == wanted.inputs:
        return
    old, new = decode_output(stored.inputs), decode_output(wanted.inputs)
    if not isinstance(old, dict) or not isinstance(new, dict):
        yield "its inputs differ"
        return
    yield from (f"input {_short(name)} is gone" for name in old if name not in new)
    yield from (f"input {_short(name)} is new" for name in new if name not in old)
    # By their bytes, as the admission compares them: 1 and 1.0 are equal in Python.
    yield from (
        f"input {_short(name)} differs"
        for name in old
        if name in new and _bytes(old[name]) != _bytes(new[name])
    )


def _bytes(value: Any) -> bytes:
    return msgspec.msgpack.encode(value)


def _by_name(plan: Plan, step: StepSpec) -> dict[str, Any]:
    """A step with its parents by name: their places change with every step that is put before them."""
    return msgspec.structs.asdict(step) | {
        "parents": [plan.spec.block[parent].name for parent in step.parents]
    }


def _unlike(old: Any, new: Any, names: dict[str, str]) -> list[str]:
    """What users call the fields in which two values differ."""
    before, after = (
        one if isinstance(one, dict) else msgspec.structs.asdict(one) for one in (old, new)
    )
    return sorted(
        {names.get(field, field) for field in before if before[field] != after[field]} - {""}
    )


def _listed(changes: list[str]) -> str:
    more = len(changes) - _NAMED_MAX
    return ", ".join([*changes[:_NAMED_MAX], *[f"and {more} more"] * (more > 0)])


def _short(name: object) -> str:
    return repr(name)[:_NAME_CHARS_MAX]
