"""The evidence that a failed effect has not happened. Without any, its outcome is unknown.

The outcome is also unknown after a `ModelRetry` or `ToolException` that follows an outage.
"""

from typing import Literal, NamedTuple

from agentraft_ray._core.worker.journal.failures import explicit_causes
from agentraft_ray._core.worker.journal.recording import ToolReport
from agentraft_ray._patches.write_requests import WriteRequests, is_refusal
from agentraft_ray._util.outages import Outage, causes_of, http_response_of, outage_of
from agentraft_ray.errors import CallFailed, EffectNotPerformed
from agentraft_ray.taxonomy import FaultKind

# A 503 does not qualify, because a proxy may send it after the service has acted.
_NOT_SENT = (
    FaultKind.CONNECTION,
    FaultKind.RATE_LIMITED,
    FaultKind.QUOTA,
    FaultKind.AUTH,
    FaultKind.UNKNOWN_MODEL,
)
# The exceptions with which the tools of PydanticAI and LangChain reject a call.
_TOOL_REFUSALS = frozenset({"ModelRetry", "ToolException"})


class Failure(NamedTuple):
    """The meaning of an exception that an effect's function has raised.

    Attributes:
        kind: An effect that was "not performed" has changed nothing. The request of a "refused"
            effect has changed nothing, but its function may have acted by another route, such as
            SQL. Any other outcome is "unknown".
        outage: The outage that has caused the exception, or None.
    """

    kind: Literal["not performed", "refused", "unknown"]
    outage: Outage | None = None


class Response(NamedTuple):
    """An HTTP status, and whether the service has marked the response as a stored one."""

    status: int
    is_replayed: bool


def find_response(error: BaseException) -> Response | None:
    """Return the first HTTP response among the causes of an exception, or None."""
    for status, headers in filter(None, map(http_response_of, causes_of(error))):
        names = headers.keys() if hasattr(headers, "keys") else ()
        marks = [headers[name] for name in names if str(name).lower() == "idempotent-replayed"]
        return Response(status, any(str(mark).lower() == "true" for mark in marks))
    return None


def classify_failure(
    error: Exception, outage: Outage | None, writes: WriteRequests, *, may_repeat: bool
) -> Failure:
    """Return the meaning of an exception other than the function's own `EffectNotPerformed`.

    Args:
        error: The exception.
        outage: The outage among its causes, or None.
        writes: The function's write requests.
        may_repeat: Whether the function is safe to repeat if its requests have changed nothing.
    """
    # A write that may have succeeded outweighs the refusal of any other request.
    if writes.may_have_succeeded:
        return Failure("unknown", outage)
    if isinstance(error, ToolReport) and error.text() is None:  # The tool has paused for a human.
        return Failure("not performed")
    is_refused = _was_refused(error, outage)
    # The function may have replaced the library's exception with its own.
    if not is_refused and (outage is None or outage.is_harmless) and writes.outage is not None:
        is_refused = True
        outage = writes.outage
    if outage is not None:
        return Failure("not performed" if is_refused and may_repeat else "unknown", outage)
    is_refused = is_refused or writes.was_refused or _is_tool_refusal(error)
    return Failure("refused" if is_refused else "unknown")


def declares_not_performed(error: BaseException) -> bool:
    """Return True if an exception is `EffectNotPerformed`, or a framework's wrapper of it."""
    for cause in explicit_causes(error):
        if isinstance(cause, EffectNotPerformed | BaseExceptionGroup):
            return isinstance(cause, EffectNotPerformed)
    return False


def describe_cause(error: BaseException, outage: Outage | None) -> str:
    """Return a description that equal failures share, and that quotes no data.

    >>> describe_cause(KeyError("iban"), None)
    'KeyError'
    """
    causes = causes_of(error)
    response = find_response(error)
    original = next(
        (cause for cause in causes if not isinstance(cause, ToolReport | CallFailed)), error
    )
    text = type(original).__name__ if response is None else f"HTTP {response.status}"
    return f"{text} from {outage.endpoint}" if outage and outage.endpoint else text


def _is_tool_refusal(error: BaseException) -> bool:
    return any(
        (isinstance(cause, ToolReport) and cause.is_refusal)
        or any(kind.__name__ in _TOOL_REFUSALS for kind in type(cause).__mro__)
        for cause in explicit_causes(error)
    )


def _was_refused(
    error: BaseException, outage: Outage | None, groups: frozenset[int] = frozenset()
) -> bool:
    """Return True if an exception shows that the failed request has changed nothing.

    `groups` has the `id` of each group around `error`, which may also be the error's cause.
    """
    for cause in explicit_causes(error):
        if id(cause) in groups:
            break
        if isinstance(cause, BaseExceptionGroup):
            around = groups | {id(cause)}
            return all(
                _was_refused(part, outage_of(part, ignored=around), around)
                for part in cause.exceptions
            )
        if (response := http_response_of(cause)) is not None:
            return is_refusal(response[0])
    if outage is None:
        return False
    return outage.is_harmless and outage.kind in _NOT_SENT and not _is_from_handler(error)


def _is_from_handler(error: BaseException) -> bool:
    """Return True if an error reports no outage itself, but was raised while one was handled.

    The handler may have acted by another route.
    """
    handled = {id(cause.__context__) for cause in explicit_causes(error) if cause.__cause__ is None}
    wrapped = {id(getattr(cause, "reason", None)) for cause in explicit_causes(error)}
    return outage_of(error, ignored=handled - wrapped) is None and outage_of(error) is not None
