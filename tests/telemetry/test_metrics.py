"""Tests for metric values, label cardinality and the Prometheus text format."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from agentraft_ray import ErrorType, MockVerifier, Pipeline, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint.redis._group_commit import CommitTally
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import Cost, VerificationResult
from agentraft_ray.telemetry import _metrics as metrics
from agentraft_ray.telemetry._metrics import (
    METRICS,
    RUNS_FINISHED,
    STEP_SECONDS,
    STEPS_COMMITTED,
    collecting,
    exported_names,
    stop_collecting,
)
from agentraft_ray.telemetry.metrics import Meter, collect
from agentraft_ray.verifier import CallableVerifier
from agentraft_ray.verifier.base import VerifyInput

pytestmark = pytest.mark.usefixtures("fast_polling")

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def meter() -> Iterator[Meter]:
    stop_collecting()  # A server of an earlier test may have started a meter.
    yield collect()
    stop_collecting()


def series(meter: Meter) -> dict[tuple[str, ...], float]:
    """Parse a meter's Prometheus text into a dict from name and sorted labels to value."""
    found = {}
    for family in text_string_to_metric_families(meter.text()):
        for sample in family.samples:
            found[
                sample.name, *(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            ] = sample.value
    return found


def flaky(ctx: StepContext) -> str:
    if ctx.attempt == 0:
        raise ValueError("no")
    return f"done {ctx.attempt}"


@pytest.mark.smoke
async def test_counters_match_run_outcomes(meter: Meter) -> None:
    verifier = MockVerifier({"flaky": [ErrorType.NONE, ErrorType.GOAL_DRIFT, ErrorType.NONE]})
    coordinator = wrap(
        Pipeline([Step("flaky", flaky), Step("after", flaky)], "p"),
        store="memory",
        verifier=verifier,
    )
    for number in range(3):
        await coordinator.run(Task("goal", id=f"r{number}"))
    found = series(meter)
    assert found["agentraft_runs_started_total", "pipeline=p"] == 3
    assert found["agentraft_runs_finished_total", "outcome=succeeded", "pipeline=p"] == 3
    assert found["agentraft_steps_committed_total", "pipeline=p", "step=flaky"] == 3
    assert (
        found[
            "agentraft_attempts_rejected_total",
            "error_class=GOAL_DRIFT",
            "pipeline=p",
            "step=flaky",
        ]
        == 3
    )
    assert found["agentraft_attempts_failed_total", "cause=raised", "pipeline=p", "step=flaky"] == 3
    assert found["agentraft_verdicts_total", "pipeline=p", "step=flaky", "verdict=pass"] == 3
    assert found["agentraft_verdicts_total", "pipeline=p", "step=flaky", "verdict=reject"] == 3
    assert found["agentraft_step_seconds_count", "pipeline=p", "step=flaky"] == 9
    assert found["agentraft_verdict_seconds_count", "pipeline=p", "step=flaky"] == 6
    assert found["agentraft_run_seconds_count", "outcome=succeeded", "pipeline=p"] == 3


async def test_step_duration_includes_its_recorded_calls(meter: Meter) -> None:
    async def slow(ctx: StepContext) -> str:
        return await ctx.call(asyncio.sleep, 0.2, "done", name="sleep")

    await wrap(Pipeline([slow], "p"), store="memory").run(Task("goal"))
    assert series(meter)["agentraft_step_seconds_sum", "pipeline=p", "step=slow"] > 0.19


async def test_cost_of_a_cancelled_attempt_is_counted(meter: Meter) -> None:
    async def agent(ctx: StepContext) -> str:
        ctx.cost += Cost(200, 0.5)
        return str(await ctx.ask("Go on?"))

    coordinator = wrap(Pipeline([Step("agent", agent)], "p"), store="memory")
    assert (await coordinator.run(Task("goal", id="r"))).is_parked
    await coordinator.cancel("r")
    assert (await coordinator.resume("r")).cost.tokens == 200
    found = series(meter)
    assert found["agentraft_tokens_total", "pipeline=p"] == 200
    assert found["agentraft_usd_at_least_total", "pipeline=p"] == 0.5


async def test_costs_waits_and_rollbacks_are_counted_once(meter: Meter) -> None:
    seen: list[str] = []

    async def judge(request: VerifyInput) -> VerificationResult:
        seen.append(request.step.name)
        if request.step.name == "b" and seen.count("b") == 1:
            return VerificationResult.fail(ErrorType.CONTRADICTION, blame="a")
        return VerificationResult.ok(cost=Cost(100, 0.25, 0.0))

    def say(ctx: StepContext) -> str:
        return f"{ctx.step_name} {ctx.attempt} {ctx.lineage}"

    steps = [Step("a", say), Step("b", say), Step("c", say, needs_approval=True)]
    coordinator = wrap(Pipeline(steps, "p"), store="memory", verifier=CallableVerifier(judge))
    result = await coordinator.run(Task("goal", id="r"))
    assert result.is_parked
    await coordinator.accept("r", "c")
    assert (await coordinator.resume("r")).success
    found = series(meter)
    assert found["agentraft_rollbacks_total", "pipeline=p"] == 1
    assert found["agentraft_runs_parked_total", "pipeline=p", "reason=approval"] >= 1
    assert (
        found["agentraft_tokens_total", "pipeline=p"] == (await coordinator.result("r")).cost.tokens
    )
    assert found["agentraft_usd_at_least_total", "pipeline=p"] == pytest.approx(4 * 0.25)


async def test_labels_omit_run_ids_and_repeat_indexes(meter: Meter) -> None:
    pipeline = Pipeline.repeat(Step("move", lambda ctx: "done"), 50)
    await wrap(pipeline, store="memory").run(Task("goal", id="run-id-of-this-test"))
    assert "run-id-of-this-test" not in meter.text()
    committed = {
        key: value
        for key, value in series(meter).items()
        if key[0] == "agentraft_steps_committed_total"
    }
    assert list(committed.values()) == [50]


def test_all_labels_have_low_cardinality() -> None:
    allowed = {
        "pipeline",
        "step",
        "outcome",
        "reason",
        "error_class",
        "cause",
        "verdict",
        "role",
        "tool",
        "rule",
    }
    assert {label for metric in METRICS for label in metric.labels} <= allowed
    names = [metric.name for metric in METRICS]
    assert len(names) == len(set(names))
    assert all(name.startswith("agentraft_") for name in names)


def test_series_over_limit_are_counted_as_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "MAX_SERIES", 3)
    meter = Meter()
    for number in range(10):
        meter.add(STEPS_COMMITTED, 1, f"pipeline-{number}", "step")
    found = series(meter)
    assert len(found) == 4
    assert found["agentraft_steps_committed_total", "pipeline=other", "step=other"] == 7


def test_text_is_valid_prometheus_format() -> None:
    meter = Meter()
    meter.add(RUNS_FINISHED, 2, 'a "quoted"\\ name\n', "failed")
    for seconds in (0.0005, 0.001, 0.3, 10_000.0):
        meter.distribution(STEP_SECONDS, "p", "s").observe(seconds)
    families = {
        family.name: family
        for family in text_string_to_metric_families(meter.text({"deployment": "d"}))
    }
    (sample,) = families["agentraft_runs_finished"].samples
    assert sample.labels == {
        "deployment": "d",
        "pipeline": 'a "quoted"\\ name\n',
        "outcome": "failed",
    }
    buckets = {
        item.labels["le"]: item.value
        for item in families["agentraft_step_seconds"].samples
        if item.name.endswith("_bucket")
    }
    assert (buckets["0.001"], buckets["0.1"], buckets["0.5"], buckets["900"], buckets["+Inf"]) == (
        2,
        2,
        3,
        3,
        4,
    )
    assert {item.name for item in families["agentraft_step_seconds"].samples} == set(
        exported_names(STEP_SECONDS, "")
    )
    assert Meter().text() == ""


async def test_metrics_are_off_by_default() -> None:
    assert collecting() is None
    assert (
        await wrap(Pipeline([Step("a", lambda ctx: "done")]), store="memory").run(Task("goal"))
    ).success
    assert collecting() is None


def test_process_has_only_one_meter(meter: Meter) -> None:
    assert collect() is meter
    assert collect(meter) is meter
    with pytest.raises(InvalidConfig, match="already collects metrics"):
        collect(Meter())


def test_actor_metrics_match_actor_stats() -> None:
    source = {
        role: _stats_source(role)
        for role in ("coordinator", "worker", "verifier", "store", "breaker")
    }
    missing = [
        (metric.name, role)
        for metric in METRICS
        for role in metric.roles
        if f'"{metric.stats_key}"' not in source[role]
    ]
    assert missing == []


def _stats_source(role: str) -> str:
    files: dict[str, Any] = {
        "store": ["checkpoint_store"],
        "worker": ["worker", "hosting"],
        "verifier": ["verifier", "hosting"],
        "breaker": ["breaker/actor"],
    }
    # Coordinators and the store actor also report the tally of their store.
    tally = CommitTally().statistics() if role in ("coordinator", "store") else {}
    return json.dumps(tally) + "".join(
        (ROOT / "actors" / f"{name}.py").read_text()
        for name in [*files.get(role, [role]), "control"]
    )
