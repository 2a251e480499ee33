"""Digests that are equal for the different representations of one value."""

from __future__ import annotations

import datetime as dt
import hmac
from collections import deque
from collections.abc import Set
from decimal import Decimal
from enum import Enum
from typing import Any

import msgspec

from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.content import fields_of
from agentraft_ray.errors import OutputNotEncodable

UNKNOWN = b""
"""The digest of a value that is not data."""

_DIGEST_BYTES = 12
_MAX_EXPONENT = 400


def comparison_digest(key: bytes, value: Any) -> bytes:
    """Return a keyed digest of a value, or `UNKNOWN`.

    A number, UUID or date equals its standard text, an enum member its value, a record the dict of
    its fields, and a tuple the list of its items.
    """
    try:
        return hmac.digest(key, _encoded(value), "sha256")[:_DIGEST_BYTES]
    except (OutputNotEncodable, RecursionError, OverflowError):
        return UNKNOWN


def _encoded(value: Any) -> bytes:
    return msgspec.msgpack.encode(_canonical(value))


def _canonical(value: Any) -> Any:
    if isinstance(value, Enum):
        return _canonical(value.value)
    if value is None or isinstance(value, str | bytes):
        return str.encode(value, errors="surrogatepass") if isinstance(value, str) else value
    if hasattr(type(value), "get_secret_value"):
        return _canonical(value.get_secret_value())
    if (fields := fields_of(value)) is not None:
        return {"fields": sorted(map(_encoded, fields.items()))}
    if isinstance(value, list | tuple | deque | Set):
        return sorted(map(_encoded, value)) if isinstance(value, Set) else [*map(_encoded, value)]
    is_plain = type(value) in (bool, int, float)
    return _canonical(_text(value if is_plain else decode_output(encode_output(value))))


def _text(value: Any) -> str:
    if isinstance(value, int | float | Decimal):
        number = Decimal(repr(value) if isinstance(value, float) else value) or Decimal(0)
        if abs(number.adjusted()) > _MAX_EXPONENT:
            return str(number)
        text = f"{number:f}"
        return text.rstrip("0").rstrip(".") if "." in text else text
    if isinstance(value, dt.datetime):
        return (value if value.utcoffset() is None else value.astimezone(dt.UTC)).isoformat()
    return str(value)
