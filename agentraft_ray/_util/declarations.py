"""The marks that `Guard.effect` leaves on a function and on its wrapper."""

import functools
from collections.abc import Mapping

from agentraft_ray.errors import InvalidConfig

_DECLARATION = "_agentraft_effect"
_ORIGINAL = "_agentraft_original_of"


def mark(wrapper: object, original: object, declaration: object, name: str) -> None:
    """Attach a declaration to a wrapper. `functools.wraps` copies the marks to other wrappers."""
    vars(wrapper)[_DECLARATION] = declaration
    vars(getattr(original, "__func__", original))[_ORIGINAL] = name


def declaration_on(function: object) -> object | None:
    """Return the declaration of a function, method or partial, or None."""
    return _marks_on(function).get(_DECLARATION)


def checked_declaration(function: object) -> object | None:
    """Return `declaration_on(function)`, or raise InvalidConfig for an undecorated original."""
    marks = _marks_on(function)
    if _ORIGINAL in marks and _DECLARATION not in marks:
        raise InvalidConfig(
            f"the effect {marks[_ORIGINAL]!r} must be called through its guard, got the "
            "undecorated function. Use the function that guard.effect returned."
        )
    return marks.get(_DECLARATION)


def _marks_on(function: object) -> Mapping[str, object]:
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__dict__", {})  # A method has the attributes of its function.
