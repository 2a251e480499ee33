"""Measures one evaluation with the library of any checkout."""

import asyncio
import logging
import tempfile
import time
from pathlib import Path
from typing import Any

import msgspec

from agentraft_ray import RulesVerifier
from agentraft_ray.evaluation import FAULTS, evaluate
from benchmarks.harness.probes import serve_measurements
from benchmarks.performance.trials.work import TOKENS_PER_CALL, chain, tasks

# Release 0.4 lacks these faults, and every version must run the same trials.
_NEWER = ("confused_value", "omitted_action", "undue_action")


class Request(msgspec.Struct):
    """An evaluation. With documents, it uses a durable store."""

    steps: int
    tasks: int
    document_bytes: int = 0
    unverified: bool = True


class Sample(msgspec.Struct):
    """The totals of an evaluation, and the outcomes of each trial's runs."""

    cpu_s: float
    model_calls: float
    stored_bytes: int
    outcomes: dict[str, list[str]]


def _size(directory: str) -> int:
    return sum(path.stat().st_size for path in Path(directory).rglob("*") if path.is_file())


async def _measure(request: Request) -> Sample:
    options: dict[str, Any] = {} if request.unverified else {"unverified": False}
    with tempfile.TemporaryDirectory() as directory:
        started = time.process_time()
        report = await evaluate(
            chain(request.steps),
            tasks(request.tasks, request.document_bytes),
            faults=[name for name in FAULTS if name not in _NEWER],
            store=Path(directory) if request.document_bytes else "memory",
            verifier=RulesVerifier(),
            **options,
        )
        return Sample(
            time.process_time() - started,
            report.summary.spent.tokens / TOKENS_PER_CALL,
            _size(directory),
            {
                trial.id: [run.outcome for run in (trial.verified, trial.unverified) if run]
                for trial in report.evaluation.trials
            },
        )


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(serve_measurements(Request, _measure))
