"""Trials with simulated agents and a real verifier."""

import asyncio
from collections.abc import Awaitable, Callable

from agentraft_ray import (
    Pipeline,
    RunResult,
    Step,
    StepContext,
    Verifier,
)
from agentraft_ray.errors import ErrorType, InvalidConfig
from benchmarks.faults.measure import (
    CAUGHT,
    PARKED,
    SILENT,
    SUCCESS,
    Counts,
    TrialResult,
    added,
    count_of,
    run_in_sandbox,
    sandbox_of,
)
from benchmarks.faults.scenario import Kind, Scenario, TrialModel
from benchmarks.faults.texts import goal_of, task_of, text_of

CONCURRENCY = 8  # Concurrent verifier calls or runs.


async def live_counts(
    scenario: Scenario,
    verifier: Verifier,
    *,
    seed: int,
    trials: int,
    progress: Callable[[int, int], None] = lambda made, total: None,  # noqa: ARG005
) -> Counts:
    """Run trials with simulated agents and a real verifier, and return their counts.

    The scenario's settings for simulated verifiers are ignored.

    Raises:
        InvalidConfig: The scenario has upstream faults, which require flaws that the verifier
            cannot see.
    """
    if scenario.fault.upstream:
        raise InvalidConfig(
            "upstream must be 0 with a real verifier, because only a simulated verifier can be "
            "guaranteed to miss the hidden flaw."
        )
    model = TrialModel(scenario, seed)
    slots = asyncio.Semaphore(CONCURRENCY)
    parts: list[Counts] = []
    steps = [
        Step(f"step-{number}", _agent(model, number), goal=goal_of(number))
        for number in range(scenario.n_steps)
    ]
    sandbox = sandbox_of(scenario, Pipeline(steps, name="faulty-agents"), verifier)

    async def run(trial: int) -> None:
        async with slots:
            result = (
                await run_in_sandbox(sandbox, task_of(model.key, trial, f"live-{trial}"))
            ).result
        parts.append(_counts(model, trial, result))
        progress(len(parts), trials)

    await asyncio.gather(*map(run, range(trials)))
    return added(parts)


def _agent(model: TrialModel, step: int) -> Callable[[StepContext], Awaitable[str]]:
    async def answer(ctx: StepContext) -> str:
        trial = int(ctx.task.inputs["trial"])
        made_at = model.made_at(trial, step, ctx.attempt)
        is_right = model.output(trial, step, made_at) is Kind.RIGHT
        return text_of(
            model.key,
            trial,
            step,
            made_at,
            ErrorType.NONE
            if is_right
            else model.error_class(model.draw_index(trial, step, made_at)),
        )

    return answer


def _counts(model: TrialModel, trial: int, result: RunResult) -> Counts:
    """Return the counts for one run, comparing its outputs with the correct texts."""
    is_right = result.success and all(
        step.output
        in {
            text_of(model.key, trial, index, attempt, ErrorType.NONE)
            for attempt in range(step.attempts)
        }
        for index, step in enumerate(result.steps)
    )
    outcome = (
        SUCCESS
        if is_right
        else SILENT
        if result.success
        else PARKED
        if result.status == "waiting"
        else CAUGHT
    )
    generations = sum(step.attempts for step in result.steps)
    ended = TrialResult(outcome, generations, generations, 0)
    return count_of(ended, model.right_unprotected(trial)) | {"tokens": result.cost.tokens}
