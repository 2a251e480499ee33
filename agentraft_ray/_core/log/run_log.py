"""Access to run logs in a store: creating, claiming and reading runs."""

import asyncio
import contextlib
import copy
import functools
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from agentraft_ray._core.log.inherited_retention import InheritedRetention
from agentraft_ray._core.log.labels import encode_label
from agentraft_ray._core.log.node_inputs import NodeInputsReader
from agentraft_ray._core.log.tasks import WITHOUT_LOCATIONS, is_same
from agentraft_ray._core.log.wait_index import index_entries
from agentraft_ray._core.protocol.data.messages import Ready
from agentraft_ray._core.protocol.data.plan import UNNAMED, Plan, PlanSpec, plan_of
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallRecorded,
    OwnerClaimed,
    Record,
    RunAdmitted,
    decode_record,
    decode_task,
    encode_record,
)
from agentraft_ray._core.protocol.data.values import HumanDecision, OwnerCode, Payload, TaskRecord
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.releases import (
    ReleaseRefusal,
    changed_between,
    find_refusal,
    join_changes,
)
from agentraft_ray._core.protocol.state.run_state import RunState, digest_of_task, reject_copy
from agentraft_ray._util.identity import (
    CHILD_RUN_ID,
    GENESIS,
    NO_OWNER,
    OwnerToken,
    chain,
    is_batch_run,
)
from agentraft_ray._values.codec import decode_output
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._log_reader import MAX_READ_RECORDS, read_blob, read_records
from agentraft_ray.checkpoint._run_store import (
    ERASED,
    Admission,
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    NewRun,
    RunMeta,
    RunStore,
    in_round_trips,
)
from agentraft_ray.errors import (
    ForeignKey,
    LogCorrupted,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    StoreError,
)
from agentraft_ray.telemetry._tracing import Tracing, current_trace, trace_text, tracing

# The number of unfinished runs whose acknowledged log length a manager remembers.
MAX_REMEMBERED_RUNS = 10_000
_MAX_UPLOADS = 2


def is_partial(forked_from: tuple[str, int] | None, meta: RunMeta) -> bool:
    """Return True if a run is a fork whose copy is incomplete, so that it cannot be resumed."""
    return forked_from is not None and meta.index <= forked_from[1]


def payloads_of(record: Record) -> list[Payload]:
    """Return the payloads in a record: its output, call arguments, results or captured files."""
    if isinstance(record, RunAdmitted):
        return list(record.task.blobs)
    if isinstance(record, CallRecorded):
        return record.payloads
    payload = getattr(record, "output", None)
    return [payload] if isinstance(payload, Payload) else []


def blobs_of(record: Record) -> list[bytes]:
    """Return the digests of the blobs that a record refers to.

    The blob of a rejected output exists only with `keep_rejected` or for a graded task.
    """
    if isinstance(record, AttemptRejected):
        return [record.certificate.output]
    return [payload.digest for payload in payloads_of(record) if payload.data is None]


def task_blobs(run_id: str, task: TaskRecord, cipher: Cipher) -> tuple[tuple[bytes, bytes], ...]:
    """Return the `NewRun.blobs` for a task."""
    named = [(cipher.blob_name(blob.digest), blob.data) for blob in task.blobs if blob.data]
    return tuple((name, cipher.encrypt_blob(run_id, name, data)) for name, data in named)


def append_entry(run_id: str, ready: Ready, cipher: Cipher) -> AppendEntry:
    """Convert a state machine's pending records to a request to append them to the log.

    The request lists the blobs that must already be in the store. After an encryption key rotation,
    a blob may have several names and is not listed. The log's hash then guarantees that the blob
    exists, because a blob is written atomically with its record.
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
        index_entries(cipher, run_id, ready.listed) if ready.listed else (),
        index_entries(cipher, run_id, ready.unlisted, all_keys=True) if ready.unlisted else (),
        ready.has_acted,
    )


class FoldedLog(NamedTuple):
    """The state of a run, and the records from which it was computed."""

    state: RunState
    records: list[Record]


class RunLogs:
    """A reader and writer of the run logs in a store, which encrypts them if it has a key."""

    def __init__(self, store: RunStore, cipher: Cipher | None = None) -> None:
        self.store = store
        self.cipher = store.use_cipher(cipher)
        self.retentions = InheritedRetention(store)
        self._uploads = WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]()

    @functools.cached_property
    def node_inputs(self) -> NodeInputsReader:
        """The reader of the inputs that the logs of checked nodes omit."""
        return NodeInputsReader(self.blob)

    async def admit_many(
        self, pending: Sequence[PendingSubmission]
    ) -> list[Admission | StoreError]:
        """Create runs with the retention that each inherits, and return the store's replies."""
        try:
            found = await self.retentions.of(
                {one.new.run_id: one.state.task.parent for one in pending}
            )
        except StoreError as error:
            return [copy.copy(error) for _ in pending]
        runs = [
            msgspec.structs.replace(write.new, retention=found[write.new.run_id])
            for write in pending
        ]
        if not any(one.task.blobs for one in pending):
            return await self.store.admit_many(runs)
        answers = []
        for one, new in zip(pending, runs, strict=True):
            # The files of folders are large, so only a few runs have them in flight.
            async with self._uploads.setdefault(
                asyncio.get_running_loop(), asyncio.Semaphore(_MAX_UPLOADS)
            ):
                blobs = task_blobs(new.run_id, one.task, self.cipher)
                answers += await self.store.admit_many([msgspec.structs.replace(new, blobs=blobs)])
        return answers

    async def admit(
        self,
        run_id: str,
        task: TaskRecord,
        plan: Plan,
        owner: str = "",
        decisions: tuple[HumanDecision, ...] = (),
    ) -> PendingSubmission:
        """Durably create a run, and make `owner` its owner if one is given.

        Raises:
            RunIdConflict: The id belongs to another task, or to an unfinished run of another
                pipeline.
            RunExpired: The run existed, but its log has expired.
        """
        admission = PendingSubmission(
            self, run_id, task, plan, owner, current_trace(), tracing(), decisions=decisions
        )
        [answer] = await self.admit_many([admission])
        await admission.settle(answer)
        return admission

    def admission(
        self,
        run_id: str,
        task: TaskRecord,
        plan: Plan,
        trace: str = "",
        decisions: tuple[HumanDecision, ...] = (),
    ) -> tuple[bytes, bytes, RunState]:
        """Return a new run's task digest, its stored first record, and its initial state."""
        record = RunAdmitted(
            run_id,
            task.without_blob_data(),
            plan.spec,
            plan.fingerprint,
            time.time(),
            trace=trace,
            decisions=decisions,
        )
        stored = self._encode_for_store(run_id, 0, record, GENESIS)
        state = RunState(run_id)
        apply_record(state, record, stored)
        return self.admission_of(state), stored, state

    def admission_of(self, state: RunState) -> bytes:
        """Return the digest by which the store recognizes a run's task.

        With an encryption key, the digest is keyed and cannot be used to confirm a guessed task.
        """
        return self.cipher.blob_name(state.task_digest)

    def _encode_for_store(self, run_id: str, index: int, record: Record, head: bytes) -> bytes:
        return self.cipher.encrypt(run_id, index, encode_record(record), head)

    async def check_same_run(
        self, run_id: str, task: TaskRecord, plan: Plan, meta: RunMeta
    ) -> None:
        """Check that the existing run `meta` has the submitted task and pipeline.

        A finished run accepts any release of its pipeline, because its result is read from its log.

        Raises:
            RunIdConflict: The task or pipeline differs.
            RunExpired: The run's log has expired.
            LogCorrupted: The log is encrypted with another key.
            StoreError: The store cannot be read.
        """
        if meta.outcome == ERASED:
            message = f"run {run_id!r} was erased, and its id cannot be used again."
            raise RunExpired(message, run_id=run_id, outcome=ERASED)
        is_same_task = meta.admission in self.cipher.blob_names(digest_of_task(task))
        if meta.expired:
            if is_same_task:
                raise RunExpired(
                    f"run {run_id!r} has {meta.outcome} and its log has expired. Use a new run id "
                    "to run it again.",
                    run_id=run_id,
                    outcome=meta.outcome,
                )
            raise _unknown_conflict(run_id)
        try:
            if (
                is_same_task
                and meta.status == "finished"
                and _is_same_pipeline(run_id, (await self.first_record(run_id)).plan, plan.spec)
            ):
                return
            state = await self.fold(run_id)
        except RunNotFound:
            raise _unknown_conflict(run_id) from None
        if error := find_conflict(state, task, plan):
            raise error

    async def claim(
        self,
        run_id: str,
        owner: str,
        meta: RunMeta,
        remembered: int,
    ) -> AppendAnswer:
        """Try to make `owner` the run's owner, and return the store's reply.

        Read the run's log only after this succeeds. `meta` is the run's current store entry, and
        `remembered` is the highest epoch (ownership period) of the run that this process has seen.
        """
        entry, _ = self.claim_entry(run_id, owner, meta, remembered)
        return await self.append_claim(entry, meta)

    async def append_claim(self, entry: AppendEntry, meta: RunMeta) -> AppendAnswer:
        """Append the result of `claim_entry` for this `meta`, and return the store's reply."""
        answer = await self.store.append(entry)
        if (
            answer.kind is AnswerKind.APPENDED
            and meta.status == "parked"
            and meta.token.owner != entry.token.owner
        ):
            # Notify the previous owner, which may still hold the run. If that fails, its next sweep
            # notices the claim.
            with contextlib.suppress(StoreError):
                await self.store.notify(meta.token.owner, entry.run_id)
        return answer

    def claim_entry(
        self,
        run_id: str,
        owner: str,
        meta: RunMeta,
        remembered: int,
        trace: str = "",
        code: OwnerCode | None = None,
        plan: PlanSpec | None = None,
    ) -> tuple[AppendEntry, OwnerClaimed]:
        """Return the append request that makes `owner` the run's owner, and the record in it."""
        token = OwnerToken(max(meta.token.epoch, remembered) + 1, owner)
        record = OwnerClaimed(token.epoch, token.owner, time.time(), trace, code, plan)
        stored = self._encode_for_store(run_id, meta.index, record, meta.head)
        head = chain(meta.head, stored)
        return AppendEntry(
            run_id, token, head, meta.index, meta.head, (stored,), head, claim=meta.token
        ), record

    async def meta(self, run_id: str) -> RunMeta:
        """Return the run's store entry, or raise RunNotFound."""
        meta = await self.store.meta(run_id)
        if meta is None:
            raise RunNotFound(
                f"no run {run_id!r} in this store. Create it with `submit` or `run`.", run_id=run_id
            )
        return meta

    async def read_admission(self, run_id: str) -> RunAdmitted:
        """Return a run's first record like `first_record`, if the run may be continued.

        Raises:
            LogCorrupted: The run is a fork whose copy was interrupted.
            InvalidConfig: The run is a collected copy.
        """
        record = await self.first_record(run_id)
        reject_copy(run_id, record.copy_of)
        if record.forked_from is not None:
            origin, _ = record.forked_from
            meta = await self.meta(run_id)
            if is_partial(record.forked_from, meta) and meta.status != "finished":
                raise LogCorrupted(
                    f"run {run_id!r} is an incomplete fork of run {origin!r}. To complete it, "
                    "fork again at the same step with the same id. Otherwise cancel it.",
                    run_id=run_id,
                    index=meta.index,
                )
        return record

    async def first_record(self, run_id: str) -> RunAdmitted:
        """Return the first record of a log. May raise RunNotFound, RunExpired or LogCorrupted."""
        record = await self.record(run_id, 0)
        if not isinstance(record, RunAdmitted):
            meta = await self.meta(run_id)
            if meta.expired:
                raise _expired_error(run_id, meta)
            raise RunNotFound(f"run {run_id!r} has no log in this store.", run_id=run_id)
        return record

    async def tasks(self, run_ids: Sequence[str]) -> dict[str, TaskRecord]:
        """Return the tasks of the runs that have a log, by run id. May raise LogCorrupted."""
        tasks = {
            run_id: decode_task(self.cipher.decrypt(run_id, 0, stored))
            for run_id, [stored] in (await self.store.read_first(run_ids, 1)).items()
        }
        return {run_id: task for run_id, task in tasks.items() if task is not None}

    async def ancestors(self, parent: str) -> list[RunAdmitted]:
        """Return the first records of `parent` and its ancestors, until a log is missing."""
        found: dict[str, RunAdmitted] = {}
        with contextlib.suppress(RunNotFound, RunExpired):
            while parent and parent not in found:
                found[parent] = await self.first_record(parent)
                parent = found[parent].task.parent
        return list(found.values())

    async def record(self, run_id: str, position: int) -> Record | None:
        """Return the record at a log position, or None. May raise LogCorrupted."""
        stored = await self.store.read(run_id, position, 1)
        return decode_record(self.cipher.decrypt(run_id, position, stored[0])) if stored else None

    async def admitted_plan(self, run_id: str) -> Plan:
        """Return the plan that a run was submitted with. See `read_admission` for the errors."""
        return plan_of((await self.read_admission(run_id)).plan)

    async def records(self, run_id: str) -> list[tuple[Record, bytes]]:
        """Return all records of a run with their stored bytes. May raise LogCorrupted."""
        return await read_records(self.store, self.cipher, run_id)

    async def blob(self, run_id: str, digest: bytes) -> bytes | None:
        """Return the content of a run's blob, or None if it is missing. May raise LogCorrupted."""
        return await read_blob(self.store, self.cipher, run_id, digest)

    async def with_blob_data(self, run_id: str, task: TaskRecord) -> TaskRecord:
        """Return a run's task with the captured files of its folders, as a new run needs it.

        Raises:
            LogCorrupted: The files are missing.
        """
        blobs = []
        for blob in task.blobs:
            if (data := blob.data or await self.blob(run_id, blob.digest)) is None:
                raise LogCorrupted(
                    f"run {run_id}: the files of a Folder in its task are missing from the store.",
                    run_id=run_id,
                    index=0,
                )
            blobs.append(Payload(blob.digest, blob.size, data))
        return msgspec.structs.replace(task, blobs=tuple(blobs)) if blobs else task

    async def replay(
        self, run_id: str, before: Callable[[RunState, Record], None] | None = None
    ) -> AsyncIterator[tuple[RunState, Record]]:
        """Validate a run's log from the start, yielding the state after each record and the record.

        `before` is called with each record and the state before it.

        Raises:
            RunNotFound: The run does not exist.
            RunExpired: The run's log has expired.
            LogCorrupted: A record or the hash chain is invalid.
        """
        state = RunState(run_id)
        while True:
            batch = await self.store.read(run_id, state.index, MAX_READ_RECORDS)
            if not batch and not state.index:
                # An empty log is damaged only if the run existed before the read.
                await self.meta(run_id)
                batch = await self.store.read(run_id, 0, MAX_READ_RECORDS)
            for stored in batch:
                record = await self.with_node_inputs(self._next_record(state, stored))
                if before is not None:
                    before(state, record)
                apply_record(state, record, stored)
                yield state, record
            if len(batch) < MAX_READ_RECORDS:
                break
        meta = await self.meta(run_id)
        if meta.expired:
            raise _expired_error(run_id, meta)
        if not state.index or (meta.index == state.index and meta.head != state.head):
            raise LogCorrupted(
                f"run {run_id}: the hash chain of its {state.index} records does not match the "
                "stored head. Audit the log.",
                run_id=run_id,
                index=state.index,
            )

    async def fold(
        self,
        run_id: str,
        note: Callable[[RunState, Record], None] | None = None,
        *,
        before: Callable[[RunState, Record], None] | None = None,
    ) -> RunState:
        """Rebuild the state of a run from its log. See `replay` for the errors.

        `note` is called with each record and the state after it, `before` with the state before it.
        """
        state = RunState(run_id)
        async for state, record in self.replay(run_id, before):
            if note is not None:
                note(state, record)
        return state

    async def fold_many(self, run_ids: Sequence[str]) -> AsyncIterator[list[FoldedLog]]:
        """Yield runs in groups that are read in one round trip. See `replay` for the errors."""
        metas = {
            run_id: meta if isinstance(meta, RunMeta) else await self.meta(run_id)
            for run_id, meta in zip(run_ids, await self.store.metas(run_ids), strict=True)
        }
        for group in in_round_trips(run_ids, metas.__getitem__):
            logs = await self.store.read_first(group, MAX_READ_RECORDS)
            yield [
                await self._fold_log(run_id, logs.get(run_id, []), metas[run_id])
                for run_id in group
            ]

    async def _fold_log(self, run_id: str, log: Sequence[bytes], meta: RunMeta) -> FoldedLog:
        state = RunState(run_id)
        records = list[Record]()
        for stored in log:
            records.append(await self.with_node_inputs(self._next_record(state, stored)))
            apply_record(state, records[-1], stored)
        if not log or (state.index, state.head) != (meta.index, meta.head):
            # The log is longer than one read, is growing, has expired or is damaged.
            records.clear()
            state = await self.fold(run_id, lambda _, record: records.append(record))
        return FoldedLog(state, records)

    async def with_node_inputs(self, record: Record) -> Record:
        """Return a record, completed if it admits a checked node whose log omits its inputs."""
        if type(record) is not RunAdmitted or not record.task.inputs_blob:
            return record
        return msgspec.structs.replace(record, task=await self.node_inputs.complete(record.task))

    def _next_record(self, state: RunState, stored: bytes) -> Record:
        return decode_record(self.cipher.decrypt(state.run_id, state.index, stored, state.head))

    def foreign_key_error(self, run_id: str) -> ForeignKey:
        return ForeignKey(
            f"a store key of run {run_id!r} holds another program's data. Use a different run id "
            "or store prefix.",
            key=run_id,
        )


class PendingSubmission:
    """A request to create a run, with the state needed to process the store's reply.

    Pass it to `RunLogs.admit_many`, and pass the reply to `settle`.

    Args:
        parent: The caller's tracing context.
        spans: The span factory, or None if tracing is disabled.
        code: The owner's version; see `OwnerClaimed`.

    Attributes:
        created: Whether this submission created the run.
        is_claimed: Whether the same write also claimed the run for `owner`.
        state: The run's initial state, if the run was claimed.
        trace: The run's tracing spans, if the run was claimed.
    """

    __slots__ = (
        "_claim",
        "_logs",
        "_span",
        "created",
        "is_claimed",
        "new",
        "state",
        "task",
        "trace",
    )

    def __init__(
        self,
        logs: RunLogs,
        run_id: str,
        task: TaskRecord,
        plan: Plan,
        owner: str,
        parent: str,
        spans: Tracing | None,
        code: OwnerCode | None = None,
        decisions: tuple[HumanDecision, ...] = (),
    ) -> None:
        self._logs = logs
        self.task = task
        self.created = self.is_claimed = False
        self._span = None if spans is None else spans.admission(plan, run_id, parent)
        wanted, stored, self.state = logs.admission(
            run_id,
            task,
            plan,
            parent if self._span is None else trace_text(self._span.get_span_context()),
            decisions,
        )
        self.trace = (
            spans.run(plan, run_id, self.state.trace) if owner and spans is not None else None
        )
        entry = None
        head = self.state.head
        if owner:
            unowned = RunMeta(NO_OWNER, 1, head, "open", wanted)
            entry, self._claim = logs.claim_entry(
                run_id, owner, unowned, 0, "" if self.trace is None else self.trace.context, code
            )
        self.new = NewRun(
            run_id,
            wanted,
            stored,
            head,
            claim=entry,
            label=encode_label(logs.cipher, self.state),
        )

    async def settle(self, answer: Admission | StoreError) -> None:
        """Process the store's reply to the submission, and raise it if it is an error.

        See `RunLogs.check_same_run` for the errors about an existing run.
        """
        if isinstance(answer, StoreError):
            raise answer
        state = self.state
        claim = self.new.claim
        if not answer.created:
            await self._logs.check_same_run(state.run_id, state.task, state.plan, answer.meta)
            return
        self.created = True
        if self._span is not None:
            self._span.end()
        if claim is not None and answer.meta.head == claim.new_head:
            self.is_claimed = True
            apply_record(state, self._claim, claim.records[0])


def _expired_error(run_id: str, meta: RunMeta) -> RunExpired:
    return RunExpired(
        f"run {run_id!r} has expired. Only its outcome is still stored: {meta.outcome}",
        run_id=run_id,
        outcome=meta.outcome,
    )


class Acknowledged(msgspec.Struct, frozen=True, gc=False):
    """A log's owner, length and head hash, as last acknowledged by the store.

    `admitted_at`, the Unix time of the submission, distinguishes runs that have used the same id.
    """

    token: OwnerToken
    index: int
    head: bytes
    admitted_at: float | None = None

    def describe_lost_records(self, meta: RunMeta) -> str:
        """Describe the acknowledged records that the stored log has lost, or return ""."""
        if meta.index < self.index:
            return f"the store has {meta.index} records, but {self.index} were acknowledged"
        if meta.index == self.index and meta.head != self.head:
            return self.other
        if meta.token.epoch < self.token.epoch or (
            meta.token.epoch == self.token.epoch and meta.token != self.token
        ):
            return (
                f"the store has epoch {meta.token.epoch} of {meta.token.owner or 'no owner'}, but "
                f"epoch {self.token.epoch} of {self.token.owner} was acknowledged"
            )
        return ""

    @property
    def other(self) -> str:
        """The message for a log whose first `index` records differ from the acknowledged ones."""
        return f"its first {self.index} records differ from the acknowledged records"


class AcknowledgedLogs:
    """A cache of where each log ended at its last confirmed write, to detect lost records.

    It holds the `max_runs` most recent unfinished runs. For other runs, the store is trusted.
    """

    def __init__(self, max_runs: int = MAX_REMEMBERED_RUNS) -> None:
        self._max_runs = max_runs
        self._logs: dict[str, Acknowledged] = {}

    def get(self, run_id: str) -> Acknowledged | None:
        return self._logs.get(run_id)

    def epoch(self, run_id: str) -> int:
        """Return the highest epoch (ownership period) seen for a run, or 0."""
        log = self._logs.get(run_id)
        return 0 if log is None else log.token.epoch

    def remember(self, run_id: str, log: Acknowledged) -> None:
        self._logs.pop(run_id, None)  # Move the run to the end of the eviction order.
        self._logs[run_id] = log
        if len(self._logs) > self._max_runs:
            del self._logs[next(iter(self._logs))]

    def forget(self, run_id: str) -> None:
        self._logs.pop(run_id, None)


_MAX_NAME_CHARS = 100
_USE_ANOTHER_ID = "Use another run id, or resume that run."
_GIVE_OWN_ID = (
    "Give each pipeline's task an id of its own. If this is a later release of the same pipeline, "
    "read the stored result with result(run_id)."
)


def _is_same_pipeline(run_id: str, stored: PlanSpec, wanted: PlanSpec) -> bool:
    """Return True if the result of a finished run may stand for a pipeline."""
    if is_batch_run(run_id) or CHILD_RUN_ID.fullmatch(run_id):  # Their owners compare versions.
        return True
    if UNNAMED not in (stored.name, wanted.name):
        return stored.name == wanted.name
    # Without a name, only its steps identify a pipeline.
    return {step.name for step in stored.block} == {step.name for step in wanted.block}


def find_conflict(state: RunState, task: TaskRecord, plan: Plan) -> RunIdConflict | None:
    """Return the error for submitting a run's id again, or None if the submission is valid."""
    refusal = None
    if state.finished is None:
        refusal = find_refusal(state, plan, is_requested=False)
    elif not any(
        _is_same_pipeline(state.run_id, candidate.spec, plan.spec)
        for candidate in (state.submitted_plan, state.plan)
    ):
        refusal = ReleaseRefusal(changed_between(state.submitted_plan, plan), _GIVE_OWN_ID)
    if is_same(task, state.task):
        if refusal is None:
            return None
        return _conflict(state.run_id, "pipeline", refusal)
    changes = list(_changes(state.task, task))
    if refusal is None:
        return _conflict(
            state.run_id, "task", ReleaseRefusal(join_changes(changes), _USE_ANOTHER_ID)
        )
    both = ReleaseRefusal(join_changes([*changes, refusal.changed]), _USE_ANOTHER_ID)
    return _conflict(state.run_id, "task and pipeline", both)


def _unknown_conflict(run_id: str) -> RunIdConflict:
    return _conflict(run_id, "task or pipeline", ReleaseRefusal("", _USE_ANOTHER_ID))


def _conflict(run_id: str, subject: str, refusal: ReleaseRefusal) -> RunIdConflict:
    changed = f" ({refusal.changed})" if refusal.changed else ""
    return RunIdConflict(
        f"run {run_id!r} already exists with a different {subject}{changed}. {refusal.remedy}",
        run_id=run_id,
        changed=refusal.changed,
    )


def _changes(stored: TaskRecord, wanted: TaskRecord) -> Iterator[str]:
    """Yield the differences between two tasks, naming fields but never their values."""
    if stored.goal != wanted.goal:
        yield "its goal differs"
    if stored.inputs == wanted.inputs:
        return
    old = decode_output(stored.inputs)
    new = decode_output(wanted.inputs)
    if not isinstance(old, dict) or not isinstance(new, dict):
        yield "its inputs differ"
        return
    yield from (f"input {_short(name)} was removed" for name in old if name not in new)
    yield from (f"input {_short(name)} is new" for name in new if name not in old)
    # Compare the encoded bytes, as the store does, because 1 and 1.0 are equal in Python.
    yield from (
        f"input {_short(name)} differs"
        for name in old
        if name in new and _bytes(old[name]) != _bytes(new[name])
    )


def _bytes(value: Any) -> bytes:
    return WITHOUT_LOCATIONS.encode(value)


def _short(name: object) -> str:
    return repr(name)[:_MAX_NAME_CHARS]
