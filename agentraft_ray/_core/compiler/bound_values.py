"""The values that a function was created with, as far as they are the same in every process."""

import contextlib
import dis
import re
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache
from numbers import Number
from pathlib import PurePath
from types import CodeType
from uuid import UUID

from agentraft_ray._core.compiler.source_digests import code_objects

SCALARS = (str, bytes, int, float)
_WITH_STABLE_TEXT = (Enum, PurePath, date, time, timedelta, UUID, range)


def plain_constant(value: object) -> object:
    """Return an immutable value without members as plain data, or None for any other value."""
    if isinstance(value, _WITH_STABLE_TEXT):
        return str(value)
    if isinstance(value, re.Pattern):
        return value.pattern, value.flags
    if isinstance(value, SCALARS):
        return value
    return str(value) if isinstance(value, Number) else None  # such as a Decimal or numpy.int64


def bound_values(function: object) -> dict[str, object]:
    """Return a function's defaults and closure by name, without the variables that it assigns."""
    code = getattr(function, "__code__", None)
    if not isinstance(code, CodeType):
        return {}
    names = code.co_varnames[: code.co_argcount]
    defaults = getattr(function, "__defaults__", None) or ()
    values = dict(zip(reversed(names), reversed(defaults), strict=False))
    values |= getattr(function, "__kwdefaults__", None) or {}
    cells = getattr(function, "__closure__", None) or ()
    for name, cell in zip(code.co_freevars, cells, strict=True):
        if name not in _stored_names(code, "STORE_DEREF"):
            with contextlib.suppress(ValueError):  # The variable has not been assigned yet.
                values[name] = cell.cell_contents
    return values


def assigned_names(code: CodeType, operation: str = "STORE_ATTR") -> set[str]:
    """Return the attributes or variables that code assigns. They are state, such as a count."""
    return set(_stored_names(code, operation))


@lru_cache(maxsize=1024)
def _stored_names(code: CodeType, operation: str) -> frozenset[str]:
    return frozenset(
        instruction.argval
        for inner in code_objects(code)
        for instruction in dis.get_instructions(inner)
        if instruction.opname == operation
    )
