"""Runs a verifier on labelled cases."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from agentraft_ray._util.import_paths import import_object
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.pipeline._step import accepts_arguments
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._model_waits import ask_when_ready
from agentraft_ray.verifier.calibration._cases import LabelledCase
from agentraft_ray.verifier.composite import as_verifier

_DEADLINE_S = 120.0


async def verify_cases(
    verifier: Verifier,
    cases: Sequence[LabelledCase],
    max_concurrency: int = 16,
) -> list[VerificationResult]:
    """Verify each case, and return the verdicts in order."""
    pending = enumerate(cases)
    verdicts = dict[int, VerificationResult]()

    bar = ProgressLine()

    async def work() -> None:
        for position, case in pending:
            verdicts[position] = await ask_when_ready(
                verifier,
                replace(case.request, deadline_s=max(_DEADLINE_S, verifier.needed_time_s())),
            )
            bar.update(f"Verifying: {len(verdicts):,} of {len(cases):,}", len(verdicts), len(cases))

    try:
        async with asyncio.TaskGroup() as workers:
            for _ in range(max_concurrency):
                workers.create_task(work())
    finally:
        bar.erase()
    return [verdicts[position] for position in range(len(cases))]


def verifier_at(path: str) -> Verifier:
    """Import a verifier, a check or a list of them. A function without arguments is a factory.

    Raises:
        InvalidConfig: The path cannot be imported, or does not yield a verifier.
    """
    found = import_object(path)
    is_factory = not isinstance(found, Verifier) and accepts_arguments(found, 0)
    return as_verifier(found() if is_factory else found, f"The verifier {path}")
