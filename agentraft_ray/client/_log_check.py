"""Auditing of a run's log, without the pipeline's code or a cluster.

An audit checks that the hash chain is intact, that each record is valid after the records before
it, and that all outputs and arguments match their digests. Every committed output must have a
passing verdict for exactly that output and the calls that its step made. Every guarded effect (a
call with side effects) must have passed all rules of its guard, with exactly the same arguments,
before it started.

An audit cannot tell whether a verdict was correct, or whether someone with write access to the
store has forged the whole log.
"""

import asyncio
import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, replace

from agentraft_ray._core.log.run_log import RunLogs, blobs_of, payloads_of
from agentraft_ray._core.protocol.data.command_types import Approve
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CallRecorded,
    CommandTaken,
    OutputProposed,
    Record,
    RunAdmitted,
    StepCommitted,
    decode_record,
)
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import digest
from agentraft_ray._util.stored_format import FORMAT, other_format
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.checkpoint._encryption import Cipher, NoCipher
from agentraft_ray.checkpoint._run_store import RunMeta
from agentraft_ray.client._subscriptions import FIRST_READ_RECORDS, next_read_size, require_run
from agentraft_ray.errors import AgentRaftError, InvalidConfig, LogCorrupted

_MAX_PROBLEMS = 100

Blob = Callable[[Payload], Awaitable[bytes | None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditReport:
    """The result of auditing a run's log.

    Attributes:
        run_id: The id of the run.
        pipeline: The name of the run's pipeline.
        records: The number of records that were checked.
        head: The hash of the whole log, in hex. Compare it with a hash that you recorded earlier.
        outcome: The final status of the run, or "" if it has not finished.
        owners: The number of times that a coordinator claimed the run.
        commits: The number of commits, including those that were rolled back.
        rejections: The number of rejected attempts.
        rollbacks: The number of rollbacks, counted as in `RunResult.rollbacks`.
        approvals: The number of approvals by humans.
        outputs_checked: The number of outputs that matched their digests.
        guarded_effects: The number of effects whose guard verdicts were checked.
        blocked: The number of blocked calls.
        verdicts: The number of commits that each verifier passed.
        problems: Descriptions of the problems found, up to 100.
    """

    run_id: str
    pipeline: str
    records: int
    head: str
    outcome: str
    owners: int
    commits: int
    rejections: int
    rollbacks: int
    approvals: int
    outputs_checked: int
    guarded_effects: int
    blocked: int
    verdicts: dict[str, int]
    problems: tuple[str, ...]

    @property
    def is_sound(self) -> bool:
        """Whether the audit found no problems."""
        return not self.problems


async def audit(logs: RunLogs, run_id: str) -> AuditReport:
    """Audit a run in a store. Problems with the log are returned in the report.

    Raises:
        RunNotFound: There is no such run.
        RunExpired: The run's log has expired.
        StoreUnavailable: The store does not respond.
    """
    meta = await require_run(logs, run_id)

    async def blob(payload: Payload) -> bytes | None:
        return await logs.blob(run_id, payload.digest)

    report = await _audit_records(run_id, _records(logs, run_id), logs.cipher, blob)
    # If the run advanced during the audit, its metadata cannot be compared with the log.
    moved = await logs.meta(run_id) != meta
    return (
        report
        if moved
        else _compare_with_metadata(report, meta.index, meta.head.hex(), _outcome_of(meta))
    )


async def export(logs: RunLogs, run_id: str) -> str:
    """Export a run's records, head hash and blobs as text that `audit_file` can check.

    An encrypted log stays encrypted. Raises RunNotFound, RunExpired, LogCorrupted or
    StoreUnavailable.
    """
    meta = await require_run(logs, run_id)
    stored = [record async for record in _records(logs, run_id)][: meta.index]
    lines = [
        json.dumps(
            {
                "format": FORMAT,
                "run_id": run_id,
                "records": meta.index,
                "head": meta.head.hex(),
                "outcome": _outcome_of(meta),
            }
        )
    ]
    lines += [json.dumps({"record": base64.b64encode(entry).decode()}) for entry in stored]
    for name in await _blob_names(logs, run_id, stored):
        data = await logs.store.blob(run_id, name)
        if data is not None:
            lines.append(json.dumps({"blob": name.hex(), "data": base64.b64encode(data).decode()}))
    return "\n".join(lines) + "\n"


async def audit_file(text: str, cipher: Cipher | None = None) -> AuditReport:
    """Audit an exported log, without a store.

    Args:
        text: The output of `Client.export` or `agentraft doctor RUN --export`.
        cipher: The cipher with which the log was encrypted, if any.

    Returns:
        The report, which lists any problems with the log.

    Raises:
        InvalidConfig: The text is not an exported log in a supported format.
    """
    try:
        head, *rest = [json.loads(line) for line in text.splitlines()]
        is_supported = head["format"] == FORMAT
        run_id = str(head["run_id"])
        expected = (int(head["records"]), str(head["head"]), str(head["outcome"]))
        stored = [
            base64.b64decode(line["record"], validate=True) for line in rest if "record" in line
        ]
        blobs = {
            bytes.fromhex(line["blob"]): base64.b64decode(line["data"], validate=True)
            for line in rest
            if "blob" in line
        }
    except (KeyError, TypeError, ValueError) as error:
        raise InvalidConfig(
            f"The file is not an exported log ({error}). Create one with `agentraft doctor RUN "
            "--export FILE`."
        ) from None
    if not is_supported:
        alternative = "That release can also check this file."
        raise InvalidConfig(other_format("The exported log", str(head["format"]), alternative))
    opened = cipher or NoCipher()

    async def records() -> AsyncIterator[bytes]:
        for entry in stored:
            yield entry

    async def blob(payload: Payload) -> bytes | None:
        for name in opened.blob_names(payload.digest):
            if name in blobs:
                return opened.decrypt_blob(run_id, name, blobs[name])
        return None

    report = await _audit_records(run_id, records(), opened, blob)
    return _compare_with_metadata(report, *expected)


class _Findings:
    """The counts and problems that an audit has collected so far."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.verdicts: Counter[str] = Counter()
        self.problems: list[str] = []

    def note(self, record: Record) -> None:
        """Count one record."""
        self.counts[type(record).__name__] += 1
        # A commit without a passing verdict was approved by a human.
        if isinstance(record, StepCommitted) and record.certificate.passed:
            self.verdicts[plain_name(record.certificate.verifier)] += 1
        elif (
            isinstance(record, CommandTaken)
            and record.applied
            and isinstance(record.command, Approve)
        ):
            self.counts["approvals"] += 1
        elif (
            isinstance(record, CallRecorded)
            and record.stage == "began"
            and record.check is not None
        ):
            self.counts["guarded"] += 1

    def problem(self, index: int, description: str) -> None:
        """Record a problem with the record at `index`."""
        if len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(f"record {index}: {description}")


async def _audit_records(
    run_id: str, stored: AsyncIterator[bytes], cipher: Cipher, blob: Blob
) -> AuditReport:
    state = RunState(run_id)
    found = _Findings()
    admitted: RunAdmitted | None = None
    async for data in stored:
        index = state.index
        try:
            record = decode_record(cipher.decrypt(run_id, index, data, state.head))
            apply_record(
                state, record, data
            )  # Rejects a commit that its certificate does not match.
        except LogCorrupted as error:
            found.problem(index, str(error))
            break  # Later records cannot be checked without this one.
        if isinstance(record, RunAdmitted):
            admitted = record
        found.note(record)
        for payload in payloads_of(record):
            await _check_output(found, index, record, payload, blob)
    if not state.index and not found.problems:
        found.problem(0, "the log is empty")
    return AuditReport(
        run_id=run_id,
        pipeline="" if admitted is None else admitted.plan.name,
        records=state.index,
        head=state.head.hex(),
        outcome=state.finished.outcome if state.finished is not None else "",
        owners=found.counts["OwnerClaimed"],
        commits=found.counts[StepCommitted.__name__],
        rejections=found.counts[AttemptRejected.__name__],
        rollbacks=state.rejected_count + state.rollbacks,
        approvals=found.counts["approvals"],
        outputs_checked=found.counts["outputs"],
        guarded_effects=found.counts["guarded"],
        blocked=len(state.blocked),
        verdicts=dict(found.verdicts),
        problems=tuple(found.problems),
    )


async def _check_output(
    found: _Findings, index: int, record: Record, payload: Payload, blob: Blob
) -> None:
    """Report a problem if a record's payload is missing or does not match its digest.

    This is the only place where an audit checks blobs.
    """
    try:
        data = payload.data if payload.data is not None else await blob(payload)
    except AgentRaftError as error:
        found.problem(index, f"its blob cannot be read: {error}")
        return
    if data is None:
        found.problem(index, f"its output of {payload.size:,} bytes is missing")
    elif digest(data) != payload.digest or len(data) != payload.size:
        found.problem(index, "its output does not match the digest that was verified")
    elif isinstance(record, StepCommitted | OutputProposed):
        found.counts["outputs"] += 1


def _outcome_of(meta: RunMeta) -> str:
    """Return a run's outcome according to its metadata, or "" if it has not finished."""
    return (meta.outcome or "finished") if meta.status == "finished" else ""


def _compare_with_metadata(
    report: AuditReport, records: int, head: str, outcome: str
) -> AuditReport:
    """Add a problem to the report if the log disagrees with its stored or exported metadata."""
    if report.problems:
        return report
    if (report.records, report.head) != (records, head):
        ending = f"{records} records and {head[:16]}..."
        problem = (
            f"the hash chain of {report.records} records ends in {report.head[:16]}..., but the "
            f"metadata has {ending}"
        )
    elif report.outcome != outcome:
        problem = (
            f"the outcome is {report.outcome or 'unfinished'} in the log, but "
            f"{outcome or 'unfinished'} in the metadata"
        )
    else:
        return report
    return replace(report, problems=(problem,))


async def _records(logs: RunLogs, run_id: str) -> AsyncIterator[bytes]:
    """Yield the stored records of a run, reading them in batches to bound memory use."""
    start = 0
    count = FIRST_READ_RECORDS
    while True:
        batch = await logs.store.read(run_id, start, count)
        for stored in batch:
            yield stored
        if len(batch) < count:
            return
        start = start + len(batch)
        count = next_read_size(batch)
        await asyncio.sleep(0)  # An in-memory store never yields to the event loop.


async def _blob_names(logs: RunLogs, run_id: str, stored: Iterable[bytes]) -> list[bytes]:
    names: dict[bytes, None] = {}
    for index, data in enumerate(stored):
        for named in blobs_of(decode_record(logs.cipher.decrypt(run_id, index, data))):
            names.update(dict.fromkeys(logs.cipher.blob_names(named)))
    return list(names)
