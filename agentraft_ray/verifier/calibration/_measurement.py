"""Runs a verifier on labelled cases, and measures how well its scores separate them."""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import replace

from agentraft_ray._util.import_paths import import_object
from agentraft_ray.pipeline._step import accepts_arguments
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier.base import Verifier, ask
from agentraft_ray.verifier.calibration._cases import LabelledCase
from agentraft_ray.verifier.composite import as_verifier

__all__ = ["auroc", "verifier_at", "verify_cases"]

_DEADLINE_S = 120.0


def auroc(right: Iterable[float], wrong: Sequence[float]) -> float:
    """Return the probability that a wrong output scores higher than a correct one.

    Ties count half. The result is NaN if either collection is empty.
    """
    ordered = sorted(right)
    pairs = len(ordered) * len(wrong)
    return (
        sum(bisect_left(ordered, score) + bisect_right(ordered, score) for score in wrong)
        / (2 * pairs)
        if pairs
        else math.nan
    )


async def verify_cases(
    verifier: Verifier,
    cases: Sequence[LabelledCase],
    max_concurrency: int = 8,
) -> list[VerificationResult]:
    """Verify each case, and return the verdicts in order."""
    pending, verdicts = enumerate(cases), dict[int, VerificationResult]()

    async def work() -> None:
        for position, case in pending:
            verdicts[position] = await ask(verifier, replace(case.request, deadline_s=_DEADLINE_S))

    async with asyncio.TaskGroup() as workers:
        for _ in range(max_concurrency):
            workers.create_task(work())
    return [verdicts[position] for position in range(len(cases))]


def verifier_at(path: str) -> Verifier:
    """Import a verifier, a check or a list of them. A function without arguments is a factory.

    Raises:
        InvalidConfig: The path cannot be imported, or does not yield a verifier.
    """
    found = import_object(path)
    is_factory = not isinstance(found, Verifier) and accepts_arguments(found, 0)
    return as_verifier(found() if is_factory else found, f"The verifier {path}")
