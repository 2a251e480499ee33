"""A verifier that compares the output with the result of a trusted function."""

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

from agentraft_ray._util.blocking import in_thread, is_async
from agentraft_ray._util.extras import require_extra
from agentraft_ray._values.content import fields_of, structured
from agentraft_ray._values.instances import json_like
from agentraft_ray._values.quoting import escaped, evidence_line, listing, quoted
from agentraft_ray.errors import CORRECTION_HINTS
from agentraft_ray.pipeline import Criticality
from agentraft_ray.taxonomy import MAX_EVIDENCE, ErrorType, VerificationResult
from agentraft_ray.verifier.base import (
    Verifier,
    VerifyInput,
    answer_of,
    listed,
    nonblocking,
    settable,
)
from agentraft_ray.verifier.grounding._mentions import mentions

__all__ = ["NOT_COMPUTABLE", "RecomputeVerifier"]

_NUMBERS = (int, float, Decimal)
_TEXTS = (dt.date, dt.time, dt.timedelta, uuid.UUID, PurePath, Enum)
_RELATIVE_TOLERANCE = 1e-9  # the last digits of a float depend on the order of the additions


class _NotComputable:
    def __repr__(self) -> str:
        return "NOT_COMPUTABLE"


NOT_COMPUTABLE = _NotComputable()
"""Returned by a `RecomputeVerifier` function to make the verifier abstain."""


class RecomputeVerifier(Verifier):
    """A verifier that rejects an output as CONTRADICTION if recomputing it differs.

    By default, data or its JSON text is compared field by field. Numbers are compared by value,
    floats with a relative tolerance of 1e-9, and a bool never equals a number. If a number is
    expected, text that contains exactly one number is read as that number, which requires the extra
    ``grounding``. The hint quotes the wrong value and never reveals the expected one.

    Args:
        fn: A sync or async function that takes the request and returns the expected output, or
            `NOT_COMPUTABLE` to abstain. An exception counts as a verifier fault.
        equal: A function ``(expected, output)`` that replaces the default comparison.
        name: The verifier's name.
        blocking: Whether to run a sync `fn` in a thread.
        version: Part of the verifier's identity. Change it when `fn` changes.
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
        """The verifier's name in verdicts."""
        return self._name

    @property
    def identity(self) -> str:
        """A string that identifies this verifier by its name and settings."""
        fn = getattr(self._fn, "__name__", type(self._fn).__name__)
        return f"{self._name}({fn}, version={self._version!r})"

    def is_cheap(self, criticality: Criticality) -> bool:
        """Return whether verifying a step of this criticality costs almost nothing."""
        return not self._blocking and not is_async(self._fn)

    @nonblocking
    async def verify(self, request: VerifyInput) -> VerificationResult:
        """Recompute the expected output, and compare it with the actual output."""
        expected = await (in_thread if self._blocking else answer_of)(self._fn, listed(request))
        if expected is NOT_COMPUTABLE:
            return VerificationResult.abstain("there is nothing to recompute", verifier=self._name)
        if self._equal is not None:
            same = await answer_of(self._equal, expected, request.output)
            paths = [] if same is True else ["the output"]
        else:
            output = (
                request.output if isinstance(expected, str) else _read(request.output, expected)
            )
            paths = list(islice(_differences(expected, output), MAX_EVIDENCE))
        if not paths:
            return VerificationResult.ok(
                reasoning="the output equals the recomputed result", verifier=self._name
            )
        named = listing(paths)
        return VerificationResult.fail(
            ErrorType.CONTRADICTION,
            hint=(
                f"{CORRECTION_HINTS[ErrorType.CONTRADICTION]} Recomputing gives a different value "
                f"at: {named}."
            ),
            reasoning=f"recomputing gives a different value at {named}",
            verifier=self._name,
            evidence=tuple(paths),
            is_fact=True,
        )


def _read(output: Any, expected: Any) -> Any:
    """Parse a text output as JSON or, if a number is expected, as its only number."""
    if (
        isinstance(expected, _NUMBERS)
        and not isinstance(expected, bool)
        and isinstance(output, str)
    ):
        stated = [value for mention in mentions(output) for value in mention.values or (None,)]
        return stated[0] if len(stated) == 1 else output
    return structured(output)


def _differences(expected: Any, output: Any) -> Iterator[str]:
    """Yield the path and output value of each difference, in order and at any depth."""
    stack: list[tuple[str, Any, Any]] = [("", expected, output)]
    while stack:
        path, left, right = stack.pop()
        # Convert NumPy values, which `fn` may return.
        left, right = (side.tolist() if hasattr(side, "tolist") else side for side in (left, right))
        fields = [fields_of(left), fields_of(right)]
        # Compare instances by their fields, so that an instance can equal a dict.
        if None not in fields:
            left, right = fields
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            yield from (
                escaped(f"{path}.{key}".lstrip("."))
                for key in [*left, *right]
                if (key in left) != (key in right)
            )
            shared = [key for key in left if key in right]
            stack.extend(
                (f"{path}.{key}".lstrip("."), left[key], right[key]) for key in reversed(shared)
            )
        elif isinstance(left, (list, tuple)) and isinstance(right, (list, tuple)):
            if len(left) != len(right):
                yield f"{escaped(path)} (its length)".strip()
            pairs = list(enumerate(zip(left, right, strict=False)))
            stack.extend((f"{path}[{position}]", *pair) for position, pair in reversed(pairs))
        elif not _same(left, right):
            yield evidence_line(escaped(path) or "the output", quoted(right, path=path))


def _same(left: Any, right: Any) -> bool:
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    if (isinstance(left, float) and isinstance(right, _NUMBERS)) or (
        isinstance(right, float) and isinstance(left, _NUMBERS)
    ):
        return left == right or (math.isnan(left) and math.isnan(right)) or _close(left, right)
    if isinstance(left, str) != isinstance(right, str):  # a date equals its JSON string
        left, right = (
            json_like(side) if isinstance(side, _TEXTS) else side for side in (left, right)
        )
    return bool(left == right)


def _close(left: float | Decimal, right: float | Decimal) -> bool:
    try:
        return math.isclose(left, right, rel_tol=_RELATIVE_TOLERANCE)
    except OverflowError:  # the int is too large for a float
        return False
