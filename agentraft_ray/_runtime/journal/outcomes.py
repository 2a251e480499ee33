"""The exceptions that show that an effect was not performed. All others leave it unknown."""

from __future__ import annotations

import dis
import inspect
from functools import partial

from agentraft_ray._runtime.journal.failures import explicit_causes, unavailable_service
from agentraft_ray._runtime.journal.recording import ToolReport
from agentraft_ray._runtime.journal.write_requests import is_refusal
from agentraft_ray._util.declarations import declaration_on
from agentraft_ray._util.outages import Outage, http_response_of
from agentraft_ray.errors import ActionBlocked, EffectNotPerformed
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.taxonomy import FaultKind

# A 503 does not qualify, because a proxy may send it after the service has acted.
_NOT_SENT = (
    FaultKind.CONNECTION,
    FaultKind.RATE_LIMITED,
    FaultKind.QUOTA,
    FaultKind.AUTH,
    FaultKind.BAD_REQUEST,
)
# The prefixes of the bytecode instructions that only evaluate arguments or return a result.
_PASSIVE = tuple(
    "LOAD_ BUILD_ BINARY_SUBSCR BINARY_OP FORMAT_ COPY_FREE_VARS KW_NAMES PRECALL PUSH_NULL RESUME "
    "RETURN_VALUE".split()
)


def declares_not_performed(error: BaseException) -> bool:
    """Return True if an exception is `EffectNotPerformed`, or a framework's wrapper of it."""
    for cause in explicit_causes(error):
        if isinstance(cause, EffectNotPerformed | BaseExceptionGroup):
            return isinstance(cause, EffectNotPerformed)
    return False


def is_only_call_blocked(function: object, error: BaseException) -> bool:
    """Return True if a function like ``lambda: pay(500)`` only calls an effect that was blocked.

    Any other function may have acted before the blocked call.
    """
    while isinstance(function, partial):
        function = function.func
    if type(error) is not ActionBlocked or not inspect.isfunction(function):
        return False
    code = list(dis.get_instructions(function))
    active = [item.opname for item in code if not item.opname.startswith(_PASSIVE)]
    if active not in (["CALL"], ["CALL_KW"]):
        return False
    first, *loads = (item for item in code if item.opname.startswith("LOAD_"))
    variables = inspect.getclosurevars(function)
    callee = {**variables.globals, **variables.nonlocals}.get(first.argval)
    for item in loads:
        if item.opname not in ("LOAD_ATTR", "LOAD_METHOD"):
            break
        callee = inspect.getattr_static(callee, item.argval, None)
    declared = declaration_on(callee)
    return (
        isinstance(declared, DeclaredEffect)
        # Another decorator around the effect may have acted.
        and getattr(callee, "__wrapped__", None) is declared.function
        and declared.name == error.fields.get("call")
    )


def was_refused(error: BaseException, outage: Outage | None) -> bool:
    """Return True if the failed request changed nothing, or a tool has paused for a human."""
    for cause in explicit_causes(error):
        if isinstance(cause, BaseExceptionGroup):
            return all(was_refused(part, unavailable_service(part)) for part in cause.exceptions)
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
    return (
        unavailable_service(error, ignored=handled - wrapped) is None
        and unavailable_service(error) is not None
    )
