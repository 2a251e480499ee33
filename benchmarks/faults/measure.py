"""Paired trials of a scenario with and without AgentRaft, on the `agentraft eval` engine.

Trials run in one process or several. Their counts are integers that can be added in any order, so
the totals depend only on the scenario, the seed and the number of trials.
"""

import asyncio
import itertools
import multiprocessing
import signal
from collections.abc import Callable, Iterable, Sequence
from concurrent import futures
from typing import NamedTuple

from agentraft_ray import Pipeline, RunResult, Task, wrap
from agentraft_ray._core.protocol.data.records import RolledBack
from agentraft_ray.evaluation._faults.injection import Safety, TrialInterceptor
from agentraft_ray.evaluation._faults.sandbox import Sandbox, SandboxRun
from agentraft_ray.verifier.base import Verifier
from benchmarks.faults.scenario import TRUTH, Kind, Scenario, TrialModel
from benchmarks.faults.simulated import SimulatedPanel, pipeline_of, policy_of, task_of

__all__ = [
    "CAUGHT",
    "PARKED",
    "SILENT",
    "SUCCESS",
    "Counts",
    "Engine",
    "TrialResult",
    "added",
    "count_of",
    "local_counts",
    "measure",
    "result_of",
    "sandbox_of",
]

# PARKED means that the run waits for a human, so it delivers no output either.
SUCCESS, SILENT, CAUGHT, PARKED = range(4)


class TrialResult(NamedTuple):
    """The outcome code of a trial, and its numbers of generations, verdicts and rollbacks."""

    outcome: int
    generations: int
    verdicts: int
    rollbacks: int


def sandbox_of(scenario: Scenario, pipeline: Pipeline, verifier: Verifier) -> Sandbox:
    """Return an evaluation sandbox for a pipeline, with a scenario's retry and rollback limits."""
    return Sandbox(
        wrap(pipeline, verifier=verifier, store="memory", **policy_of(scenario)).compiled
    )


def result_of(result: RunResult, rollbacks: int = 0) -> TrialResult:
    """Classify a simulated run by its committed outputs, and read its counts from its cost."""
    if result.success:
        outcome = (
            SUCCESS if all(TRUTH[step.output] is Kind.RIGHT for step in result.steps) else SILENT
        )
    else:
        outcome = PARKED if result.status == "waiting" else CAUGHT
    return TrialResult(outcome, round(result.cost.usd_at_least), result.cost.tokens, rollbacks)


Counts = dict[str, int]
"""Totals by name. `trials` is the denominator, and `x_sq` is the sum of squares of `x`."""

Engine = Callable[[Scenario, int, int, int], Counts]
"""A function that runs a range of trials, given (scenario, seed, start, stop)."""

Progress = Callable[[int, int], None]

_BATCH = 500


def local_counts(scenario: Scenario, seed: int, start: int, stop: int) -> Counts:
    """Run trials in this process and return their counts.

    The unprotected baseline needs no run, because it consists of each step's first attempt.
    """
    model, sandbox = (
        TrialModel(scenario, seed),
        sandbox_of(scenario, pipeline_of(scenario.n_steps), SimulatedPanel()),
    )

    async def count(trial: int) -> Counts:
        run = await run_in_sandbox(sandbox, task_of(scenario, seed, trial))
        rollbacks = sum(
            isinstance(record, RolledBack) and record.then == "retry"
            for record in run.recording.records
        )
        return count_of(result_of(run.result, rollbacks), model.right_unprotected(trial))

    async def count_all() -> Counts:
        return added([await count(trial) for trial in range(start, stop)])

    return asyncio.run(count_all())


def count_of(trial: TrialResult, was_right: bool) -> Counts:
    """Return the counts for one trial. `was_right` is whether its baseline was correct."""
    is_right = trial.outcome == SUCCESS
    return {
        "trials": 1,
        "success": int(is_right),
        "silent_corruption": int(trial.outcome == SILENT),
        "caught_failure": int(trial.outcome in {CAUGHT, PARKED}),
        "parked": int(trial.outcome == PARKED),
        "baseline_success": int(was_right),
        "rescued": int(is_right and not was_right),
        "harmed": int(was_right and not is_right),
        "generations": trial.generations,
        "generations_sq": trial.generations**2,
        "verdicts": trial.verdicts,
        "verdicts_sq": trial.verdicts**2,
        "rollbacks": trial.rollbacks,
        "rollbacks_sq": trial.rollbacks**2,
    }


def added(parts: Iterable[Counts]) -> Counts:
    """Return the sum of several counts."""
    total: Counts = {}
    for part in parts:
        for name, value in part.items():
            total[name] = total.get(name, 0) + value
    return total


def measure(
    scenarios: Sequence[Scenario],
    *,
    seed: int,
    trials: int,
    engine: Engine = local_counts,
    workers: int = 1,
    progress: Progress = lambda done, total: None,  # noqa: ARG005
) -> list[Counts]:
    """Run `trials` trials of each scenario and return their counts.

    `progress(done, total)` is called after each batch of trials.
    """
    edges = list(itertools.pairwise([*range(0, trials, _BATCH), trials]))
    jobs = [(number, ends) for number in range(len(scenarios)) for ends in edges]
    parts: list[list[Counts]] = [[] for _ in scenarios]
    done, total = 0, trials * len(scenarios)

    def take(number: int, ends: tuple[int, int], counts: Counts) -> None:
        nonlocal done
        parts[number].append(counts)
        done += ends[1] - ends[0]
        progress(done, total)

    if workers == 1:
        for number, ends in jobs:
            take(number, ends, engine(scenarios[number], seed, *ends))
    else:
        # Use spawn, because forking a process that has threads is unsafe.
        context = multiprocessing.get_context("spawn")
        with futures.ProcessPoolExecutor(
            workers, mp_context=context, initializer=_leave_interrupts_to_the_parent
        ) as pool:
            pending = {
                pool.submit(engine, scenarios[number], seed, *ends): (number, ends)
                for number, ends in jobs
            }
            for future in futures.as_completed(pending):
                take(*pending[future], future.result())
    return [added(of_one) for of_one in parts]


def _leave_interrupts_to_the_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)


async def run_in_sandbox(sandbox: Sandbox, task: Task, *, verifies: bool = True) -> SandboxRun:
    """Run a task without injecting a fault, for steps that simulate their own faults.

    All tools are allowed, and failures are not logged.
    """
    interceptor = TrialInterceptor(Safety(allowed=None), verifies=verifies)
    interceptor.is_quiet = True
    return await sandbox.run(task, task.id, interceptor)
