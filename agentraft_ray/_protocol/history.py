"""The failed attempts of a step, as the state of its run remembers them."""

from __future__ import annotations

from agentraft_ray._outages import Outage
from agentraft_ray._protocol.records import (
    HUMAN,
    AttemptRejected,
    RolledBack,
)
from agentraft_ray._protocol.trace import Trace

__all__ = ["StepHistory"]


class StepHistory:
    """What is remembered of a step that did not commit at once.

    `rejections` and `errors` count in the present lineage, `made` all attempts that ended.
    `attempt` is the number of the attempt that is open or comes next; it never goes back.
    `rejected` maps (inputs digest, output digest, `Trace.evidence`) to the records that rejected
    that output, with None as the evidence of a human's rejection; `judge` is who did so last.
    `outage` = the service that was unavailable when the last attempt failed. `free_since` = when a
    rejection first cost no retry in this lineage, 0 for never.

    `feedback` is the attempt number and hint of the latest rejection. `cause` is the `FailureCause`
    of the last attempt, or "".

    `message` and `evidence` say why the last attempt failed, `traceback` where; the latter two go
    when the step commits.
    """

    __slots__ = (
        "attempt",
        "cause",
        "error_type",
        "errors",
        "evidence",
        "failed_at",
        "feedback",
        "final",
        "free_since",
        "hint",
        "judge",
        "lineage",
        "made",
        "message",
        "outage",
        "rejected",
        "rejections",
        "traceback",
    )

    def __init__(self) -> None:
        self.lineage = 0
        self.attempt = 0
        self.made = 0
        self.rejections = 0
        self.errors = 0
        self.final = False
        self.hint: str | None = None
        self.feedback: tuple[int, str] | None = None
        self.cause = ""
        self.judge = ""
        self.message = ""
        self.evidence: tuple[str, ...] = ()
        self.traceback = ""
        self.error_type = ""
        self.failed_at = 0.0
        self.outage: Outage | None = None
        self.free_since = 0.0
        self.rejected: dict[
            tuple[bytes, bytes, bytes | None], tuple[AttemptRejected | RolledBack, ...]
        ] = {}

    def start_lineage(self, hint: str | None) -> None:
        """A rollback closed the open attempts of the step."""
        self.feedback, self.cause = (self.attempt, hint) if hint else None, ""
        self.lineage += 1
        self.attempt += 1
        self.rejections = self.errors = 0
        self.final = False
        self.outage, self.free_since = None, 0.0
        self.hint = hint

    def add_rejection(self, record: AttemptRejected | RolledBack, trace: Trace) -> None:
        """Remember that an output was rejected. A human's rejection applies to the output with any
        trace.
        """
        certificate = record.certificate
        key = (
            certificate.inputs,
            certificate.output,
            None if certificate.verifier.startswith(HUMAN) else trace.evidence,
        )
        self.rejected[key] = (*self.rejected.get(key, ()), record)

    def start_anew(self) -> None:
        """The run is tried again after its end: all retries are left, and what was rejected is
        judged again, since a verifier may have been repaired.
        """
        self.rejections = self.errors = 0
        self.final = False
        self.outage, self.free_since = None, 0.0
        self.rejected, self.cause = {}, ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StepHistory) and all(
            getattr(self, name) == getattr(other, name) for name in self.__slots__
        )

    __hash__ = None  # type: ignore[assignment]
