"""The marks that `Guard.effect` leaves on a function and on its wrapper."""

from __future__ import annotations

import functools
import inspect

from agentraft_ray.errors import InvalidConfig

_DECLARATION, _ORIGINAL = "_agentraft_effect", "_agentraft_original_of"


def mark(wrapper: object, original: object, declaration: object, name: str) -> None:
    """Attach a declaration to a wrapper. `functools.wraps` copies the marks to other wrappers."""
    vars(wrapper)[_DECLARATION] = declaration
    vars(getattr(original, "__func__", original))[_ORIGINAL] = name


def declaration_on(function: object) -> object | None:
    """Return the declaration of a function, method or partial, or None."""
    return inspect.getattr_static(_plain(function), _DECLARATION, None)


def checked_declaration(function: object) -> object | None:
    """Return `declaration_on(function)`, or raise InvalidConfig for an undecorated original."""
    marks = getattr(_plain(function), "__dict__", {})
    if _ORIGINAL in marks and _DECLARATION not in marks:
        raise InvalidConfig(
            f"the effect {marks[_ORIGINAL]!r} must be called through its guard, got the "
            "undecorated function. Use the function that guard.effect returned."
        )
    return marks.get(_DECLARATION)


def _plain(function: object) -> object:
    while isinstance(function, functools.partial):
        function = function.func
    return function.__func__ if inspect.ismethod(function) else function
