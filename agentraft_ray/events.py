"""The events that observers of a run receive.

Events that are derived from the log carry their log position, so an observer that reconnects misses
none of them.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Any

import msgspec

from agentraft_ray._core.protocol.data.messages import Announce, CallSummary
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.values import Certificate, Remarks
from agentraft_ray.errors import ErrorType
from agentraft_ray.taxonomy import FREE, VerdictKind, VerificationResult

__all__ = [
    "Event",
    "EventType",
]

EVENT_VERSION = 1
_NO_REMARKS = Remarks()


class EventType(str, Enum):
    """The type of an `Event`.

    STEP_WAITING means that a service used by the step is unavailable. ACTION_BLOCKED names the tool
    and the rules of a blocked or denied call. STEP_CALL reports the end of a call inside a step, or
    the start of an effect or child run.

    STEP_START, STEP_VERIFYING, STEP_WAITING and the RUN_START of a resumed run are only emitted
    live. All other events are derived from the log, and can be read again later.

    Examples:
        >>> from agentraft_ray import Event, EventType, Step, Task, wrap
        >>> def show_progress(event: Event) -> None:
        ...     if event.type is EventType.STEP_COMMITTED:
        ...         print("Finished", event.step_name)
        >>> total = Step("total", lambda ctx: sum(ctx.task.inputs["amounts"]))
        >>> task = Task("Add up the invoice", {"amounts": [100, -30]})
        >>> result = wrap(total, on_event=show_progress).run_sync(task)
        Finished total
    """

    RUN_START = "run_start"
    STEP_START = "step_start"
    STEP_VERIFYING = "step_verifying"
    STEP_COMMITTED = "step_committed"
    STEP_FAILED = "step_failed"
    STEP_ROLLBACK = "step_rollback"
    STEP_RETRY = "step_retry"
    RUN_SUCCESS = "run_success"
    RUN_FAILED = "run_failed"
    BREAKER_OPEN = "breaker_open"
    RUN_CLAIMED = "run_claimed"
    RUN_PARKED = "run_parked"
    RUN_REOPENED = "run_reopened"
    COMMAND_TAKEN = "command_taken"
    STEP_WAITING = "step_waiting"
    STEP_CALL = "step_call"
    ACTION_BLOCKED = "action_blocked"


@dataclass(frozen=True, slots=True)
class Event:
    """An event in a run.

    Attributes:
        type: The type of the event.
        task_id: The id of the run.
        step_index: The position of the step, or -1 if the event concerns the whole run.
        step_name: The name of the step, or "" if the event concerns the whole run.
        attempt: The number of the step's attempt, starting at 0.
        verification: The verdict, if the event has one.
        detail: Additional text, such as the reason for a failure.
        at: The time of the event, in seconds since the epoch.
        position: The position of the event's record in the log, or -1 for a live-only event.
        n: The index of the event among the events of that record.
        version: The version of the event format.
        call: The kind, name and status of the call, for STEP_CALL.
    """

    type: EventType
    task_id: str
    step_index: int = -1
    step_name: str = ""
    attempt: int = 0
    verification: VerificationResult | None = None
    detail: str = ""
    at: float = 0.0
    position: int = -1
    n: int = 0
    version: int = EVENT_VERSION
    call: CallSummary | None = None

    @property
    def run_id(self) -> str:
        """The id of the run. An alias of `task_id`."""
        return self.task_id

    @property
    def timestamp(self) -> float:
        """The time of the event, in seconds since the epoch. An alias of `at`."""
        return self.at

    @property
    def id(self) -> str | None:
        """The unique id ``run:position:n``, or None for an event that is only emitted live."""
        return f"{self.task_id}:{self.position}:{self.n}" if self.position >= 0 else None

    def to_dict(self) -> dict[str, Any]:
        """Return the event as a JSON-compatible dict."""
        return {
            "version": self.version,
            "id": self.id,
            "type": self.type.value,
            "run_id": self.task_id,
            "step_index": self.step_index,
            "step_name": self.step_name,
            "attempt": self.attempt,
            "verification": self.verification.to_dict() if self.verification else None,
            "detail": self.detail,
            "at": self.at,
            **({} if self.call is None else {"call": msgspec.structs.asdict(self.call)}),
        }


def event_of(run_id: str, plan: Plan, announce: Announce) -> Event:
    """Convert an announcement of the protocol state machine to a public `Event`.

    Args:
        run_id: The id of the run.
        plan: The plan of the run's pipeline.
        announce: The announcement.
    """
    step = announce.step
    verdict = verdict_of(announce.certificate) if announce.certificate is not None else None
    return Event(
        EventType(announce.type),
        run_id,
        step,
        plan.name(step) if step >= 0 else "",
        announce.attempt,
        verdict,
        announce.detail,
        announce.at,
        announce.position,
        announce.n,
        call=announce.summary,
    )


def verdict_of(certificate: Certificate) -> VerificationResult:
    """Convert a certificate (a verdict as stored in the log) to a `VerificationResult`."""
    remarks = certificate.remarks or _NO_REMARKS
    return VerificationResult(
        certificate.passed,
        ErrorType(certificate.error_type),
        certificate.confidence,
        remarks.hint or None,
        remarks.reasoning,
        certificate.verifier,
        VerdictKind(certificate.kind),
        remarks.evidence,
        prompt=certificate.prompt,
        calibration=certificate.calibration,
        cached=certificate.cached,
        cost=certificate.cost or FREE,
        score=certificate.score,
        is_retryable=certificate.is_retryable,
    )
