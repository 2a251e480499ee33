"""An audit of one log, from its bytes alone: the hash chain is whole, every record follows from
those before it, every commit has a passing verdict about exactly its output and its step's trace,
and all outputs and arguments match their digests. Needs no code of the pipeline and no cluster.

Every guarded effect must also have started with a passing verdict on exactly its arguments from
each of its rules.

It cannot see whether a verifier was right, or whether a log was forged as a whole by someone who
can write to the store.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, replace

from agentraft_ray._identity import digest
from agentraft_ray._protocol.records import (
    AttemptRejected,
    CallRecorded,
    CommandTaken,
    OutputProposed,
    Payload,
    Record,
    RunAdmitted,
    StepCommitted,
    decode_record,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.run_log import RunLogs, blobs_of, payloads_of
from agentraft_ray.checkpoint.base import RunMeta
from agentraft_ray.checkpoint.encryption import Cipher, NoCipher
from agentraft_ray.client._subscriptions import RECORDS_FIRST, records_next, refuse_absent
from agentraft_ray.errors import AgentRaftError, InvalidConfig, LogCorrupted

__all__ = ["AuditReport", "audit", "audit_file", "export"]

_FORMAT = "agentraft-log.1"
_PROBLEMS_MAX = 100

Blob = Callable[[Payload], Awaitable[bytes | None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditReport:
    """What an audit found. `head` = the hash over the whole log, hex; compare it with one that was
    written down earlier. `verdicts` counts passing verdicts of present and former commits by who
    gave them; `approvals` are those that persons gave; `rollbacks` = those of `RunResult`.
    `guarded_effects` counts the starts of effects whose verdicts were checked, and `blocked` the
    blocked calls.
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
        """Whether nothing is wrong."""
        return not self.problems


async def audit(logs: RunLogs, run_id: str) -> AuditReport:
    """Audit a run of a store. Raises RunNotFound, RunExpired, StoreUnavailable; what is wrong with
    the log is in the report.
    """
    meta = await refuse_absent(logs, run_id)

    async def blob(payload: Payload) -> bytes | None:
        return await logs.blob(run_id, payload.digest)

    report = await _audited(run_id, _records(logs, run_id), logs.cipher, blob)
    # A run that continues while it is audited is compared with nothing.
    moved = await logs.meta(run_id) != meta
    return report if moved else _compared(report, meta.index, meta.head.hex(), _ending(meta))


async def export(logs: RunLogs, run_id: str) -> str:
    """The run as text that `audit_file` can audit anywhere: its stored records, the stored head,
    and its blobs.

    An encrypted log stays encrypted. Raises RunNotFound, RunExpired, LogCorrupted,
    StoreUnavailable.
    """
    meta = await refuse_absent(logs, run_id)
    stored = [one async for one in _records(logs, run_id)][: meta.index]
    lines = [
        json.dumps(
            {
                "format": _FORMAT,
                "run_id": run_id,
                "records": meta.index,
                "head": meta.head.hex(),
                "outcome": _ending(meta),
            }
        )
    ]
    lines += [json.dumps({"record": base64.b64encode(one).decode()}) for one in stored]
    for name in await _blob_names(logs, run_id, stored):
        data = await logs.store.blob(run_id, name)
        if data is not None:
            lines.append(json.dumps({"blob": name.hex(), "data": base64.b64encode(data).decode()}))
    return "\n".join(lines) + "\n"


async def audit_file(text: str, cipher: Cipher | None = None) -> AuditReport:
    """Audit what `export` wrote. Raises InvalidConfig for text that is no such file."""
    try:
        head, *rest = [json.loads(line) for line in text.splitlines()]
        is_ours = head["format"] == _FORMAT
        run_id, expected = (
            str(head["run_id"]),
            (int(head["records"]), str(head["head"]), head.get("outcome")),
        )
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
            f"this is no exported log ({error}); `agentraft audit RUN --export FILE` writes one"
        ) from None
    if not is_ours:
        raise InvalidConfig(
            f"this log was exported as {head['format']!r:.100}; this release reads {_FORMAT!r}"
        )
    opened = cipher or NoCipher()

    async def records() -> AsyncIterator[bytes]:
        for one in stored:
            yield one

    async def blob(payload: Payload) -> bytes | None:
        for name in opened.blob_names(payload.digest):
            if name in blobs:
                return opened.decrypt_blob(run_id, name, blobs[name])
        return None

    report = await _audited(run_id, records(), opened, blob)
    return _compared(report, *expected)


class _Findings:
    """What an audit has counted so far."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.verdicts: Counter[str] = Counter()
        self.problems: list[str] = []

    def note(self, record: Record) -> None:
        """Count one record."""
        self.counts[type(record).__name__] += 1
        # A person approved the others.
        if isinstance(record, StepCommitted) and record.certificate.passed:
            self.verdicts[record.certificate.verifier] += 1
        elif isinstance(record, CommandTaken) and record.applied and record.kind == "approve":
            self.counts["approvals"] += 1
        elif (
            isinstance(record, CallRecorded)
            and record.stage == "began"
            and record.check is not None
        ):
            self.counts["guarded"] += 1

    def problem(self, index: int, what: str) -> None:
        """Something is wrong with a record."""
        if len(self.problems) < _PROBLEMS_MAX:
            self.problems.append(f"record {index}: {what}")


async def _audited(
    run_id: str, stored: AsyncIterator[bytes], cipher: Cipher, blob: Blob
) -> AuditReport:
    state, found = RunState(run_id), _Findings()
    admitted: RunAdmitted | None = None
    async for data in stored:
        index = state.index
        try:
            record = decode_record(cipher.decrypt(run_id, index, data, state.head))
            state.apply(record, data)  # refuses a commit whose certificate is not about exactly it
        except LogCorrupted as error:
            found.problem(index, str(error))
            break  # what follows cannot be judged without it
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
    """An output's bytes exist and match its digest; blobs are checked only here."""
    try:
        data = payload.data if payload.data is not None else await blob(payload)
    except AgentRaftError as error:
        found.problem(index, f"its blob cannot be opened: {error}")
        return
    if data is None:
        found.problem(index, f"its output of {payload.size:,} bytes is missing")
    elif digest(data) != payload.digest or len(data) != payload.size:
        found.problem(index, "its output is not the one that its verdict is about")
    elif isinstance(record, StepCommitted | OutputProposed):
        found.counts["outputs"] += 1


def _ending(meta: RunMeta) -> str:
    """How a run has ended by what the store holds beside its log, "" for one that has not."""
    return (meta.outcome or "finished") if meta.status == "finished" else ""


def _compared(report: AuditReport, records: int, head: str, outcome: str | None) -> AuditReport:
    """With what the store holds beside the log, or an export says, compared with what was read.
    Older exports have no `outcome`.
    """
    if report.problems:
        return report
    if (report.records, report.head) != (records, head):
        ending = f"{records} records and {head[:16]}..."
        problem = (
            f"the chain over {report.records} records ends in {report.head[:16]}..., but {ending} "
            "are on file"
        )
    elif outcome is not None and report.outcome != outcome:
        problem = (
            f"by its log the run has {report.outcome or 'not ended'}, but on file it has "
            f"{outcome or 'not ended'}"
        )
    else:
        return report
    return replace(report, problems=(problem,))


async def _records(logs: RunLogs, run_id: str) -> AsyncIterator[bytes]:
    """The stored records of a run, of which only a few are in memory at a time."""
    start, count = 0, RECORDS_FIRST
    while True:
        batch = await logs.store.read(run_id, start, count)
        for stored in batch:
            yield stored
        if len(batch) < count:
            return
        start, count = start + len(batch), records_next(batch)
        await asyncio.sleep(0)  # a store in memory answers at once, and others need the loop


async def _blob_names(logs: RunLogs, run_id: str, stored: Iterable[bytes]) -> list[bytes]:
    names: dict[bytes, None] = {}
    for index, data in enumerate(stored):
        for named in blobs_of(decode_record(logs.cipher.decrypt(run_id, index, data))):
            names.update(dict.fromkeys(logs.cipher.blob_names(named)))
    return list(names)
