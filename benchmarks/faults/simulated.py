"""A real pipeline and verifier that act out a `TrialModel` in any process."""

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, TypedDict

import msgspec

from agentraft_ray._util.identity import digest
from agentraft_ray.errors import ErrorType
from agentraft_ray.pipeline import Pipeline, Step, StepContext, Task
from agentraft_ray.taxonomy import Cost, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput
from benchmarks.faults.scenario import OUTPUT_TEXTS, TRUTH, FaultConfig, Kind, Scenario, TrialModel

__all__ = ["SimulatedPanel", "pipeline_of", "policy_of", "task_of"]

# A failure threshold that never opens a breaker, so that trials stay independent.
_NEVER = 1_000_000_000


class Policy(TypedDict):
    """The arguments of `wrap` for a scenario."""

    max_retries: int
    rollback_on_failure: bool
    failure_threshold: int


def policy_of(scenario: Scenario) -> Policy:
    """Return the retry and rollback settings of a scenario."""
    return Policy(
        max_retries=scenario.max_retries,
        rollback_on_failure=scenario.rolls_back,
        failure_threshold=_NEVER,
    )


def task_of(scenario: Scenario, seed: int, trial: int) -> Task:
    """Return the task for one trial, with the scenario and the seed as its inputs."""
    settings = msgspec.json.encode(scenario.settings()).decode()
    run_id = f"{digest(settings.encode()).hex()[:16]}-{seed}-{trial}"
    return Task("simulated", {"scenario": settings, "seed": str(seed), "trial": trial}, id=run_id)


@lru_cache(maxsize=64)
def pipeline_of(steps: int) -> Pipeline:
    """Return a chain of simulated agents.

    Each generation costs one dollar, so that the run's cost counts the generations.
    """
    return Pipeline(
        [Step(f"step-{number}", _act) for number in range(steps)], name=f"simulated-{steps}"
    )


@lru_cache(maxsize=64)
def _model(settings: str, seed: str) -> TrialModel:
    plain = msgspec.json.decode(settings)
    fault = plain.pop("fault")
    fault["error_dist"] = {ErrorType(kind): share for kind, share in fault["error_dist"].items()}
    return TrialModel(Scenario(fault=FaultConfig(**fault), **plain), int(seed))


def _model_of(inputs: Mapping[str, Any]) -> tuple[TrialModel, int]:
    return _model(inputs["scenario"], inputs["seed"]), int(inputs["trial"])


def _step_of(name: str) -> int:
    return int(name.rpartition("-")[2])


async def _act(ctx: StepContext) -> str:
    model, trial = _model_of(ctx.task.inputs)
    step = _step_of(ctx.step_name)
    made_at, source = model.made_at(trial, step, ctx.attempt), model.source_of(step)
    is_spoilt = source is not None and TRUTH[ctx.outputs[f"step-{source}"]] is Kind.FLAWED
    ctx.spend(usd=1.0)
    return OUTPUT_TEXTS[model.output(trial, step, made_at, is_spoilt)][made_at]


class SimulatedPanel(Verifier):
    """The simulated verifiers of a scenario.

    A verdict costs one token for each verifier that was called. False alarms have the error type
    GOAL_DRIFT.
    """

    is_judge = True

    name = "simulated-panel"

    async def verify(self, request: VerifyInput) -> VerificationResult:
        model, trial = _model_of(request.task.inputs)
        step, kind = _step_of(request.step.name), TRUTH[request.output]
        draw_index, source = model.draw_index(trial, step, request.attempt), model.source_of(step)
        is_rejected, calls = model.verdict(draw_index, kind is Kind.WRONG)
        if not is_rejected:
            return self._verdict(None, calls)
        verdict = self._verdict(
            model.error_class(draw_index) if kind is Kind.WRONG else ErrorType.GOAL_DRIFT, calls
        )
        if source is not None and model.blames(
            draw_index, TRUTH[request.history[source][1]] is Kind.FLAWED
        ):
            return replace(verdict, blame=f"step-{source}")
        return verdict

    def _verdict(self, error: ErrorType | None, calls: int) -> VerificationResult:
        if error is None:
            return VerificationResult.ok(verifier=self.name, cost=Cost(calls))
        return VerificationResult.fail(error, verifier=self.name, cost=Cost(calls))
