"""The exceptions that show that an effect was not performed. All others leave it unknown."""

from __future__ import annotations

from agentraft_ray._util.outages import Outage, http_response_of, outage_of
from agentraft_ray._worker.effects.write_requests import is_refusal
from agentraft_ray._worker.journal.failures import explicit_causes
from agentraft_ray._worker.journal.recording import ToolReport
from agentraft_ray.errors import EffectNotPerformed
from agentraft_ray.taxonomy import FaultKind

# A 503 does not qualify, because a proxy may send it after the service has acted.
_NOT_SENT = (
    FaultKind.CONNECTION,
    FaultKind.RATE_LIMITED,
    FaultKind.QUOTA,
    FaultKind.AUTH,
    FaultKind.UNKNOWN_MODEL,
)


def declares_not_performed(error: BaseException) -> bool:
    """Return True if an exception is `EffectNotPerformed`, or a framework's wrapper of it."""
    for cause in explicit_causes(error):
        if isinstance(cause, EffectNotPerformed | BaseExceptionGroup):
            return isinstance(cause, EffectNotPerformed)
    return False


def was_refused(
    error: BaseException, outage: Outage | None, groups: frozenset[int] = frozenset()
) -> bool:
    """Return True if the failed request changed nothing, or a tool has paused for a human.

    `groups` has the `id` of each group around `error`, which may also be the error's cause.
    """
    for cause in explicit_causes(error):
        if id(cause) in groups:
            break
        if isinstance(cause, BaseExceptionGroup):
            around = groups | {id(cause)}
            return all(
                was_refused(part, outage_of(part, ignored=around), around)
                for part in cause.exceptions
            )
        if (response := http_response_of(cause)) is not None:
            return is_refusal(response[0])
    if outage is not None:
        return outage.is_harmless and outage.kind in _NOT_SENT and not _is_from_handler(error)
    return declares_not_performed(error) or (isinstance(error, ToolReport) and error.text() is None)


def _is_from_handler(error: BaseException) -> bool:
    """Return True if an error reports no outage itself, but was raised while one was handled.

    The handler may have acted by another route.
    """
    handled = {id(cause.__context__) for cause in explicit_causes(error) if cause.__cause__ is None}
    wrapped = {id(getattr(cause, "reason", None)) for cause in explicit_causes(error)}
    return outage_of(error, ignored=handled - wrapped) is None and outage_of(error) is not None
