"""The parts of a node's outcome that are not in its update, and that its graph still needs.

These are the exception of a checked node, a node's changes in place before an exception, and the
writes of a checked node to the store.
"""

from typing import Any, NamedTuple

from agentraft_ray._core.protocol.data.records import AttemptFailed, AttemptRejected, CallRecorded
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.failures import decode_failure, encode_failure
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output
from agentraft_ray.agents._recorded.calls import invoke
from agentraft_ray.pipeline._visit import OUTCOME_CALLS

_ERROR, _CHANGES, _WRITES = OUTCOME_CALLS
_DIGEST_BYTES = len(digest(b""))


class NodeFailure(NamedTuple):
    """The exception of a checked node, with its encoded changes and writes, or b"" for none."""

    error: Exception
    changes: bytes
    writes: bytes


async def record_failure(journal: StepJournal, attempt: int, failure: NodeFailure) -> None:
    """Record the exception with which an attempt of a checked node is about to end."""
    if failure.changes:
        await _record_in_attempt(journal, attempt, _CHANGES, failure.changes)
    if failure.writes:
        await record_writes(journal, attempt, b"", failure.writes)
    await _record_in_attempt(journal, attempt, _ERROR, encode_failure(failure.error, None))


async def read_failure(journal: StepJournal, run_id: str) -> NodeFailure | None:
    """Return the exception of a visit's last attempt, or None if a check has rejected it."""
    current: dict[str, CallRecorded] = {}
    last = current
    for record in await _read_log(journal, run_id):
        if isinstance(record, CallRecorded) and record.name in OUTCOME_CALLS:
            last = current
            current[record.name] = record
        elif isinstance(record, AttemptFailed | AttemptRejected):
            last, current = current, {}
    found = {name: await _read_result(journal, run_id, record) for name, record in last.items()}
    if not (encoded := found.get(_ERROR)):
        return None
    error, _ = decode_failure(encoded)
    return NodeFailure(
        error, found.get(_CHANGES) or b"", (found.get(_WRITES) or b"")[_DIGEST_BYTES:]
    )


async def record_writes(journal: StepJournal, attempt: int, update: bytes, writes: bytes) -> None:
    """Record the encoded writes to the store that belong to an encoded update, even if none."""
    await _record_in_attempt(journal, attempt, _WRITES, digest(update) + writes)


async def read_writes(journal: StepJournal, run_id: str, update: bytes) -> bytes:
    """Return the writes that belong to a visit's committed update, or b"".

    A reviewer's edit has the writes of the last attempt. In a vote, that attempt may have lost.
    """
    records = await _read_log(journal, run_id)
    found = [
        await _read_result(journal, run_id, record) or b""
        for record in records
        if isinstance(record, CallRecorded) and record.name == _WRITES
    ]
    own = [writes for writes in found if writes.startswith(digest(update))] or found
    return own[-1][_DIGEST_BYTES:] if own else b""


async def record_changes(journal: StepJournal, scope: Scope, changes: bytes) -> None:
    """Record the changes of a tool or of a node without a check, just before its call fails."""
    await _record(journal, scope, _CHANGES, changes)


async def replay_changes(journal: StepJournal, scope: Scope, call: bytes) -> bytes:
    """Return the value of `record_changes`, or b"". Discard it if the path `call` has no result."""
    execution = journal.execution
    if not execution.has_result(scope.path):
        return b""
    if execution.has_result(call):
        return await _record(journal, scope, _CHANGES, b"")
    [position] = (entry.position for entry in journal.replay.entries if entry.path == scope.path)

    async def discard() -> None:
        execution.discard(await execution.read(position))

    await journal.host.run(discard())
    return b""


async def _record_in_attempt(journal: StepJournal, attempt: int, name: str, data: bytes) -> None:
    await _record(journal, journal.scope.child(b"error", b"%d" % attempt, digest(data)), name, data)


async def _record(journal: StepJournal, scope: Scope, name: str, data: bytes) -> bytes:
    async def describe() -> bytes:
        return data

    recorded: bytes = await invoke(
        journal, scope, CallSpec(name=name, fn=describe, uses_files=False)
    )
    return recorded


async def _read_log(journal: StepJournal, run_id: str) -> list[Any]:
    records = await journal.host.run(journal.execution.use_logs(lambda logs: logs.records(run_id)))
    return [record for record, _ in records]


async def _read_result(journal: StepJournal, run_id: str, record: CallRecorded) -> bytes | None:
    if (output := record.output) is None:
        return None
    stored = output.data or await journal.host.run(
        journal.execution.use_logs(lambda logs: logs.blob(run_id, output.digest))
    )
    return decode_output(stored) if stored else None
