"""A parser for JSON that a person has written."""

import contextlib
import json
from collections import Counter
from decimal import Decimal

import msgspec


def exact_json(text: str) -> object:
    """Parse JSON, or raise `msgspec.DecodeError` if it is invalid or a part would be lost."""

    def check_keys(pairs: list[tuple[str, object]]) -> None:
        for key, count in Counter(key for key, _ in pairs).items():
            if count > 1:
                raise msgspec.DecodeError(f"the key {key!r:.100} is repeated")

    def check_number(digits: str) -> None:
        with contextlib.suppress(ArithmeticError):
            if Decimal(digits) == Decimal(repr(float(digits))):
                return
        raise msgspec.DecodeError(f"{digits:.100} would be rounded. Put a decimal in quotes.")

    value = msgspec.json.decode(text)  # msgspec is stricter, but has no hook for keys.
    json.loads(text, object_pairs_hook=check_keys, parse_float=check_number)
    return value
