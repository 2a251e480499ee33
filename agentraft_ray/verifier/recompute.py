"""Recomputation: compares the output with that of a trusted function for the same request."""

from __future__ import annotations

import datetime as dt
import math
import uuid
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from enum import Enum
from itertools import islice
from pathlib import PurePath
from typing import Any

from agentraft_ray._blocking import in_thread, is_async
from agentraft_ray._values.instances import json_like
from agentraft_ray.errors import CORRECTION_HINTS
from agentraft_ray.extras import require_extra
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier._content import fields_of, structured
from agentraft_ray.verifier._mentions import mentions
from agentraft_ray.verifier._quoting import escaped, evidence_line, listing, quoted
from agentraft_ray.verifier.base import (
    Verifier,
    VerifyInput,
    answer_of,
    listed,
    nonblocking,
    settable,
)

__all__ = ["NOT_COMPUTABLE", "RecomputeVerifier"]

_NUMBERS = (int, float, Decimal)
_TEXTS = (dt.date, dt.time, dt.timedelta, uuid.UUID, PurePath, Enum)
_RELATIVE_TOLERANCE = 1e-9  # the last digits of a float depend on the order of the additions


class _NotComputable:
    def __repr__(self) -> str:
        return "NOT_COMPUTABLE"


NOT_COMPUTABLE = _NotComputable()
"""What `fn` returns where there is nothing to recompute; the verifier then abstains."""


class RecomputeVerifier(Verifier):
    """Rejects as CONTRADICTION an output that differs from ``fn(request)`` (sync or async), and
    says where.

    `equal(expected, output)` decides; by default data, or its JSON text, is compared place by
    place, numbers by value (floats up to 1e-9 of their size); a bool is not a number. Where a
    number is expected, a text with just one number is read as that. The hint quotes the wrong
    value, never the right one. `fn` may return NOT_COMPUTABLE, then the verifier abstains. An
    exception in `fn` comes through, which the runtime takes as a fault. `blocking=True` runs a sync
    `fn` in a thread. Change `version` when the function changes.

    The default comparison reads numbers in text, which requires the extra `grounding`.
    """

    def __init__(
        self,
        fn: Callable[[VerifyInput], Any],
        equal: Callable[[Any, Any], bool] | None = None,
        *,
        name: str = "recompute",
        blocking: bool = False,
        version: str = "",
    ) -> None:
        if equal is None:
            require_extra("RecomputeVerifier without equal=", "grounding")
        self._fn = fn
        self._equal = equal
        self._name = name
        self._blocking = blocking
        self._version = version

    @settable
    def name(self) -> str:
        return self._name

    @property
    def identity(self) -> str:
        fn = getattr(self._fn, "__name__", type(self._fn).__name__)
        return f"{self._name}({fn}, version={self._version!r})"

    def is_cheap(self, criticality: Criticality) -> bool:
        return not self._blocking and not is_async(self._fn)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        expected = await (in_thread if self._blocking else answer_of)(self._fn, listed(request))
        if expected is NOT_COMPUTABLE:
            return VerificationResult.abstain("there is nothing to recompute", verifier=self._name)
        if self._equal is not None:
            same = await answer_of(self._equal, expected, request.output)
            places = [] if same is True else ["the output"]
        else:
            output = (
                request.output if isinstance(expected, str) else _read(request.output, expected)
            )
            places = list(islice(_differences(expected, output), MAX_EVIDENCE))
        if not places:
            return VerificationResult.ok(reasoning="recomputed and equal", verifier=self._name)
        named = listing(places)
        return VerificationResult.fail(
            ErrorType.CONTRADICTION,
            hint=(
                f"{CORRECTION_HINTS[ErrorType.CONTRADICTION]} Recomputing gives something else "
                f"at: {named}."
            ),
            reasoning=f"recomputing gives something else at {named}",
            verifier=self._name,
            evidence=tuple(places),
            is_fact=True,
        )


def _read(output: Any, expected: Any) -> Any:
    """The data that a text spells out, or the only number in it where one is expected."""
    if (
        isinstance(expected, _NUMBERS)
        and not isinstance(expected, bool)
        and isinstance(output, str)
    ):
        stated = [value for one in mentions(output) for value in one.values or (None,)]
        return stated[0] if len(stated) == 1 else output
    return structured(output)


def _differences(expected: Any, output: Any) -> Iterator[str]:
    """Yield each place where the two differ, in order and at any depth, with the output's value
    there.
    """
    stack: list[tuple[str, Any, Any]] = [("", expected, output)]
    while stack:
        place, left, right = stack.pop()
        # Numpy's, as `fn` may return them.
        left, right = (one.tolist() if hasattr(one, "tolist") else one for one in (left, right))
        fields = [fields_of(left), fields_of(right)]
        # Instances are compared by their fields, with one another and with the data of one.
        if None not in fields:
            left, right = fields
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            yield from (
                escaped(f"{place}.{key}".lstrip("."))
                for key in [*left, *right]
                if (key in left) != (key in right)
            )
            shared = [key for key in left if key in right]
            stack.extend(
                (f"{place}.{key}".lstrip("."), left[key], right[key]) for key in reversed(shared)
            )
        elif isinstance(left, (list, tuple)) and isinstance(right, (list, tuple)):
            if len(left) != len(right):
                yield f"{escaped(place)} (its length)".strip()
            pairs = list(enumerate(zip(left, right, strict=False)))
            stack.extend((f"{place}[{position}]", *pair) for position, pair in reversed(pairs))
        elif not _same(left, right):
            yield evidence_line(escaped(place) or "the output", quoted(right, place=place))


def _same(left: Any, right: Any) -> bool:
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    if (isinstance(left, float) and isinstance(right, _NUMBERS)) or (
        isinstance(right, float) and isinstance(left, _NUMBERS)
    ):
        return left == right or (math.isnan(left) and math.isnan(right)) or _close(left, right)
    if isinstance(left, str) != isinstance(right, str):  # a date is equal to what JSON has for it
        left, right = (json_like(one) if isinstance(one, _TEXTS) else one for one in (left, right))
    return bool(left == right)


def _close(left: float | Decimal, right: float | Decimal) -> bool:
    try:
        return math.isclose(left, right, rel_tol=_RELATIVE_TOLERANCE)
    except OverflowError:  # an int that no float can hold
        return False
