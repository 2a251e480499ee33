"""Every exception that a caller can see; error classes and verdicts are importable from here, too.

Exceptions are for the caller's mistakes, for lost infrastructure and for `run_or_raise`; a failed
step or a bad output is a value (`VerificationResult`, `RunResult`). Each exception carries typed
fields, survives a pickle round trip, and its message says what happened, to what, and what to do
next.
"""

from __future__ import annotations

from typing import Any

from agentraft_ray.taxonomy import CORRECTION_HINTS, ErrorType, VerificationResult, hint_for

__all__ = [
    "CORRECTION_HINTS",
    "ActionBlocked",
    "AgentRaftError",
    "ApprovalDenied",
    "ArchiveFileMissing",
    "BatchNotFound",
    "BudgetExhausted",
    "CallFailed",
    "CallRejected",
    "CircuitBreakerOpen",
    "DurabilityUnverified",
    "ErrorType",
    "FingerprintMismatch",
    "ForeignKey",
    "InvalidConfig",
    "InvalidPipeline",
    "LogCorrupted",
    "LogRewound",
    "MaxRetriesExceeded",
    "MissingExtra",
    "NonRetryableError",
    "OutputMismatch",
    "OutputNotEncodable",
    "OutputUndecided",
    "OwnershipLost",
    "PayloadTooLarge",
    "RunCancelled",
    "RunExpired",
    "RunIdConflict",
    "RunNotFound",
    "RunWaiting",
    "StoreError",
    "StoreFull",
    "StoreUnavailable",
    "VerificationResult",
    "VerifierUnavailable",
    "hint_for",
]


class AgentRaftError(Exception):
    """The root of all our exceptions. `fields` holds the typed details, also readable as
    attributes.
    """

    def __init__(self, message: str = "", **fields: Any) -> None:
        super().__init__(message)
        self.fields = fields

    def __getattr__(self, name: str) -> Any:
        fields = self.__dict__.get("fields", {})
        if name in fields:
            return fields[name]
        raise AttributeError(f"{type(self).__name__} has no field {name!r}")

    def __reduce__(self) -> tuple[Any, ...]:
        return _restore, (type(self), str(self), self.fields)


def _restore(kind: type[AgentRaftError], message: str, fields: dict[str, Any]) -> AgentRaftError:
    return kind(message, **fields)


# --- the caller's mistakes ---


class InvalidPipeline(AgentRaftError, ValueError):
    """A pipeline that cannot run: no steps, duplicate names, an unknown or cyclic `after`, a bad
    limit.
    """


class InvalidConfig(AgentRaftError, ValueError):
    """A setting that is out of range, unknown, or contradicts another one."""


class MissingExtra(InvalidConfig, ImportError):
    """A feature requires an optional dependency that is not installed. The message contains the
    install command.
    """


class RunIdConflict(AgentRaftError):
    """This run id was admitted before with another task or pipeline. Fields: run_id, changed (what
    differs, as text).
    """


class FingerprintMismatch(AgentRaftError):
    """The pipeline is not the one that the run was admitted with. Fields: run_id, changed (names of
    what differs).
    """


class RunNotFound(AgentRaftError, KeyError):
    """No run with this id in the store. Fields: run_id."""

    __str__ = Exception.__str__


class BatchNotFound(AgentRaftError, KeyError):
    """The store has no batch of this name. Fields: batch."""

    __str__ = Exception.__str__


class RunExpired(AgentRaftError):
    """The run finished and its log has passed its retention; only a tombstone is left. Fields:
    run_id, outcome.
    """


class OutputNotEncodable(AgentRaftError, TypeError):
    """A step returned something, or a task was given it, that cannot be kept. Fields: field (path
    to the offending value).
    """


class OutputMismatch(AgentRaftError):
    """A logged output does not fit the class that its step declares now: another release has
    written it, say. The log is unharmed.

    Not raised for an output that a step has just returned: that is rejected as FORMAT. Fields:
    step, type, flaws (each with its place).
    """


class PayloadTooLarge(AgentRaftError, ValueError):
    """A value is over the store's size limit. Fields: step or document, size_bytes, limit_bytes."""


# --- inside of a step ---


class NonRetryableError(AgentRaftError):
    """An error that fails the step immediately, without retries. Raise it when another attempt
    cannot succeed.
    """


class CallFailed(AgentRaftError):
    """A function called with `ctx.call` or `ctx.once`, or a child run, failed.

    `__cause__` is the original exception. On replay it has the same class, text and plain
    attributes, but no traceback.

    Attributes:
        call: The name of the call.
        kind: The class name of the original exception.
    """


class CallRejected(CallFailed):
    """The verifier of a call does not pass what it returned. Fields: call, error_type (its class,
    as text), hint (for the next try).
    """


class ActionBlocked(CallFailed):
    """A guard blocked an effect, or a human refused it. The effect has not run, so it may be
    requested again with other arguments.

    Attributes:
        call: The name of the tool.
        rule: The name of the first rule that did not pass.
        hint: The reasons of all such rules.
    """


# --- how a run can end badly (raised by run_or_raise only) ---


class MaxRetriesExceeded(AgentRaftError):
    """A step used up its retries. Fields: step, attempts (really made), error_type (of the last
    rejection, or None).
    """

    @property
    def step_name(self) -> str:
        """The name of the step."""
        return str(self.fields.get("step", ""))

    @property
    def last(self) -> VerificationResult | None:
        """The last rejection, with this message as its reasoning; None where the last attempt had
        no output.
        """
        error_type = self.fields.get("error_type")
        return (
            VerificationResult.fail(ErrorType(error_type), reasoning=str(self))
            if error_type
            else None
        )


class CircuitBreakerOpen(AgentRaftError):
    """A breaker refuses work. Fields: step (of a run), scope, retry_after_s."""


class VerifierUnavailable(AgentRaftError):
    """A verifier that is needed cannot answer or cannot be built. Fields: step or provider."""


class BudgetExhausted(AgentRaftError):
    """The run's budget does not allow the next attempt or verdict. Fields: step, resource, limit."""


class RunCancelled(AgentRaftError):
    """The run was cancelled from outside. Fields: run_id."""


class ApprovalDenied(AgentRaftError):
    """A person refused to let a step run. Fields: step."""


class OutputUndecided(AgentRaftError):
    """Verifiers could not settle on an output, and the pipeline has no people
    (on_undecided="fail"). Fields: step, verifier.
    """


class RunWaiting(AgentRaftError):
    """The run is parked on an outside condition and can be resumed. Fields: run_id, reason."""


# --- the store ---


class StoreError(AgentRaftError):
    """The store failed or refused. The run's log is as it was; nothing that was acknowledged is
    lost.
    """


class StoreUnavailable(StoreError):
    """The store did not answer within the deadline. The run can be resumed. Fields: url, waited_s."""


class StoreFull(StoreError):
    """The store is out of memory and refuses writes. Free memory or prune, then resume."""


class ArchiveFileMissing(StoreError):
    """A run was archived, but its file is not at the archive's location. Fields: file."""


class ForeignKey(StoreError):
    """A key of ours holds a value of a type that is not ours; another program uses the same name.
    Fields: key.
    """


class DurabilityUnverified(StoreError):
    """The server does not keep the durability that was asked for, or does not let us check. Fields:
    wanted, found.
    """


class LogCorrupted(StoreError):
    """A log cannot be what was written: broken hash chain, missing record or blob, unknown record.
    Fields: run_id, index.
    """


class LogRewound(StoreError):
    """After a failover the log is shorter or other than what was acknowledged. Fields: run_id,
    acknowledged, found.
    """


class OwnershipLost(StoreError):
    """Another coordinator owns the run now; this one must stop working on it. Fields: run_id,
    owner.
    """
