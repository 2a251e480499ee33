"""Selection of the records that form a step's trace, and the digest that covers them.

The trace consists of the outcomes in the step's journal, plus the step's effects that the journal
does not contain: effects from before a rollback, and effects whose result the step never received.
`agentraft_ray._runtime.traces` reads the selected records.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from agentraft_ray._identity import digest
from agentraft_ray._protocol.records import CallRecorded, Payload
from agentraft_ray.trace import CallStatus

__all__ = ["EMPTY_TRACE", "Trace", "TraceEntry", "entry_of", "select", "status_of"]


class TraceEntry(NamedTuple):
    """A record that can be part of a trace.

    `id` identifies an effect. `digest` covers the record's content, excluding times and costs.
    """

    position: int
    id: bytes
    digest: bytes
    sample: int
    is_generated: bool


class Trace(NamedTuple):
    """The trace of an attempt.

    Attributes:
        positions: The log positions of its records, in ascending order.
        digest: The digest of its calls, or b"" if there are none.
        evidence: The digest of the calls whose results no model generated, in any order, or b"" if
            there are none.
    """

    positions: tuple[int, ...] = ()
    digest: bytes = b""
    evidence: bytes = b""


EMPTY_TRACE = Trace()


def status_of(record: CallRecorded) -> CallStatus:
    """Return the status of a call whose latest record is `record`."""
    if record.check is not None and record.check.is_blocked:
        return "refused" if record.check.objections[0].outcome == "refused" else "blocked"
    if record.stage == "cancelled" or (record.stage == "void" and record.error is None):
        return "cancelled"
    if record.stage in ("began", "interrupted"):
        return "unknown"
    return (
        "failed"
        if record.error is not None or (record.details is not None and record.details.error)
        else "succeeded"
    )


def entry_of(record: CallRecorded, position: int) -> TraceEntry | None:
    """Return the trace entry for a record, or None if the record is internal to an adapter."""
    details = record.details
    if details is None:
        return None
    digests = [
        _digest_of(payload)
        for payload in (details.arguments, record.output, details.view, details.actions)
    ]
    error = record.error and record.error.message
    content = (
        details.kind,
        details.name,
        status_of(record),
        record.arguments,
        digests,
        error,
        details.error,
        record.is_generated,
    )
    effect_id = record.id if record.kind in ("effect", "run") else b""
    return TraceEntry(
        position,
        effect_id,
        digest(msgspec.msgpack.encode(content)),
        details.sample,
        record.is_generated,
    )


def select(
    outcomes: Iterable[TraceEntry], effects: Iterable[TraceEntry], sample: int | None
) -> Trace:
    """Return the trace of a step.

    Args:
        outcomes: The entries of the step's journal, in log order.
        effects: The latest entry of each effect that the step has started in this run.
        sample: The sample whose calls to include, or None for all samples. A step that does not
            vote has only sample 0.
    """
    entries = [entry for entry in outcomes if sample is None or entry.sample == sample]
    received = {entry.id: entry.position for entry in entries}
    entries += [effect for effect in effects if effect.position > received.get(effect.id, -1)]
    if not entries:
        return EMPTY_TRACE
    entries.sort()
    evidence = b"".join(sorted({entry.digest for entry in entries if not entry.is_generated}))
    positions = tuple(entry.position for entry in entries)
    return Trace(
        positions,
        digest(b"".join(entry.digest for entry in entries)),
        evidence and digest(evidence),
    )


def _digest_of(payload: Payload | None) -> bytes:
    return b"" if payload is None else payload.digest
