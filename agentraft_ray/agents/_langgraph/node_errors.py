"""The exception of a checked node, which its child run records for the graph's error handler."""

from agentraft_ray._core.protocol.data.records import AttemptFailed, AttemptRejected, CallRecorded
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.failures import decode_failure, encode_failure
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output
from agentraft_ray.agents._recorded.calls import invoke

_CALL = "the node's error"


async def record_error(journal: StepJournal, attempt: int, error: Exception) -> None:
    """Record the exception with which an attempt of a node is about to end."""
    encoded = encode_failure(error, None)

    async def describe() -> bytes:
        return encoded

    scope = journal.scope.child(b"error", b"%d" % attempt, digest(encoded))
    await invoke(journal, scope, CallSpec(name=_CALL, fn=describe))


async def read_error(journal: StepJournal, run_id: str) -> Exception | None:
    """Return the exception of a visit's last attempt, or None if a check has rejected it."""
    use_logs = journal.execution.use_logs
    current = last = None
    for record, _ in await journal.host.run(use_logs(lambda logs: logs.records(run_id))):
        if isinstance(record, CallRecorded) and record.name == _CALL:
            current = record.output
        elif isinstance(record, AttemptFailed | AttemptRejected):
            last, current = current, None
    if last is None:
        return None
    stored = last.data or await journal.host.run(
        use_logs(lambda logs: logs.blob(run_id, last.digest))
    )
    return decode_failure(decode_output(stored))[0] if stored else None
