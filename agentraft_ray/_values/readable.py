"""Values as text for people who do not read code."""

import dataclasses
import datetime as dt
import json
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any
from uuid import UUID

_MAX_DIGITS = 30  # A larger or smaller number keeps its exponent.


def readable(value: Any) -> str:
    """Return text, an amount or a date as it is written, and any other value as JSON.

    >>> readable(Decimal("1E+3")), readable({"amount": Decimal("10.50")})
    ('1000', '{"amount": "10.50"}')
    """
    if isinstance(value, Decimal | dt.date | dt.time | UUID | PurePath | Enum):
        value = _plain(value)
    return value if isinstance(value, str) else as_json(value)


def as_json(value: Any) -> str:
    """Return a value as JSON text for a human or a model."""
    try:
        return json.dumps(value, ensure_ascii=False, default=_plain)
    except TypeError:  # a key that JSON does not support
        return repr(value)


def _plain(value: Any) -> Any:
    if isinstance(value, Decimal):
        return f"{value:f}" if abs(value.adjusted()) < _MAX_DIGITS else str(value)
    if isinstance(value, dt.date | dt.time | UUID | PurePath):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    fields = _shown_fields(value)
    return repr(value) if fields is None else fields


def _shown_fields(value: Any) -> Mapping[str, Any] | None:
    """Return the fields that a record's generated `repr` shows, or None for any other value."""
    if dataclasses.is_dataclass(value) and hasattr(type(value).__repr__, "__wrapped__"):
        return {it.name: getattr(value, it.name) for it in dataclasses.fields(value) if it.repr}
    if getattr(type(value).__repr__, "__module__", "").startswith("pydantic.main"):
        return dict(value.__repr_args__())
    return None
