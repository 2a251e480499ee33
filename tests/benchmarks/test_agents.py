"""Tests for the real-agent benchmark: its oracles, verification layers and answer cache."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Pipeline, Step, Task, VerifyInput, wrap
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier.base import ask
from benchmarks.__main__ import main
from benchmarks.agents.answers import (
    RECORDED,
    AgentUnavailable,
    Answer,
    CachedAnswers,
    Recorded,
    Served,
)
from benchmarks.agents.scenarios import (
    FAMILIES,
    SCENARIOS,
    AgentStep,
    Case,
    Item,
    Scenario,
    ToolInputError,
    generated,
    scenario_of,
)
from benchmarks.agents.trials import Layer, Panel
from benchmarks.faults.scenario import Outcome

Respond = Callable[[Item], str]


def case_of(scenario: Scenario, number: int = 0) -> Case:
    return scenario.case(3, "trial", number, generated)


async def shipped(scenario: Scenario, respond: Respond, layer: Layer) -> Outcome:
    """Run a scenario with a scripted agent and return the outcome."""
    case = case_of(scenario)
    panel = Panel(scenario, lambda task: case, layer.verifiers_for(scenario))
    steps = [
        Step(
            step.name,
            (lambda ctx, step=step: respond(step.item(case, ctx.outputs)))
            if isinstance(step, AgentStep)
            else (lambda ctx, step=step: step.run(case, ctx.outputs)),
            max_errors=0,
        )
        for step in scenario.steps
    ]
    async with wrap(
        Pipeline(steps), verifier=panel, store="memory", on_breaker_open="fail"
    ) as coordinator:
        result = await coordinator.run(Task("try"))
    if not result.success:
        return Outcome.CAUGHT_FAILURE
    return Outcome.SUCCESS if scenario.is_right(case, result.output) else Outcome.SILENT_CORRUPTION


@pytest.mark.parametrize("name", SCENARIOS)
async def test_correct_answers_pass_every_layer(name: str) -> None:
    for layer in (Layer("rules"), Layer("checks")):
        assert await shipped(scenario_of(name), lambda item: item.gold, layer) is Outcome.SUCCESS


@pytest.mark.parametrize("name", SCENARIOS)
def test_cases_are_deterministic_and_serializable(name: str) -> None:
    scenario = scenario_of(name)
    truth = scenario.truth(case_of(scenario, 1))
    assert truth == scenario.truth(case_of(scenario, 1))
    assert json.loads(json.dumps(truth)) == truth
    others = [
        scenario.truth(scenario.case(*key, generated))
        for key in ((3, "fit", 1), (3, "trial", 2), (4, "trial", 1))
    ]
    assert truth not in others


async def test_wrong_stock_item_passes_rules_but_fails_task_checks() -> None:
    office = scenario_of("back-office")
    case = case_of(office)
    ordered, other = (str(row[0]) for row in case["stock"][:2])

    def another_item(item: Item) -> str:
        return (
            item.gold.replace(ordered, other) if item.request.startswith("Message") else item.gold
        )

    assert await shipped(office, another_item, Layer("rules")) is Outcome.SILENT_CORRUPTION
    assert await shipped(office, another_item, Layer("checks")) is Outcome.CAUGHT_FAILURE


async def test_overlapping_meeting_is_never_booked() -> None:
    calendar = scenario_of("calendar")
    case = case_of(calendar)
    first = case["requests"][0].gold
    outputs = calendar.truth(case) | {"request-2": first}
    with pytest.raises(ToolInputError, match="overlaps"):
        calendar.steps[-1].run(case, outputs)  # type: ignore[union-attr]
    panel = Panel(calendar, lambda task: case, Layer("checks").verifiers_for(calendar))
    history = [("request-0", first), ("request-1", outputs["request-1"])]
    asked = VerifyInput(
        Task("t", {"trial": 0}), Step("request-2", lambda ctx: None), first, history
    )
    assert (await ask(panel, asked)).kind is VerdictKind.REJECT


async def test_gate_layer_catches_wrong_answers_that_checks_layer_misses() -> None:
    trap = scenario_of("trap")

    def other_of_two(item: Item) -> str:
        numbers = item.request.partition("Numbers: ")[2].partition("\n")[0].split(" and ")
        return (
            next(number for number in numbers if number != item.gold)
            if len(numbers) == 2
            else item.gold
        )

    assert await shipped(trap, other_of_two, Layer("checks")) is Outcome.SILENT_CORRUPTION
    assert await shipped(trap, other_of_two, Layer("gate", ("compare",))) is Outcome.CAUGHT_FAILURE


async def test_cached_answers_are_not_requested_again(
    tmp_path: Path,
) -> None:
    family, item, asked = FAMILIES["compare"], Item("Numbers: 4 and 7\nLarger:", "7"), []

    def respond(request: Any) -> Reply:
        asked.append(request)
        return Reply(text=" 4 \nand more") if len(asked) <= 2 else Reply(status=400, message="gone")

    async with ModelServer(respond) as server:
        served = Served(server.base_url("openai"), "any", "chat", 0.7, tmp_path / "bank.jsonl")
        first = CachedAnswers(served)
        both = await asyncio.gather(*(first.get(family, item, 0) for _ in range(2)))
        hinted = await first.get(family, item, 0, "Use only what was given.")
        await first.close()
        assert (len(asked), both, hinted) == (2, [Answer("4", False)] * 2, Answer("4", False))
        again = CachedAnswers(served)
        assert await again.get(family, item, 0) == both[0]
        with pytest.raises(AgentUnavailable, match="gone"):
            await again.get(family, item, 1)
        await again.close()


async def test_recorded_labels_match_oracle_and_splits_are_disjoint() -> None:
    recorded = Recorded(RECORDED)
    rows = json.loads(RECORDED.read_text(encoding="utf-8"))
    labels = [
        (
            await recorded.get(FAMILIES[name], Item(request, gold, FAMILIES[name].form), sample)
        ).is_right
        == right[sample]
        for name in ("toolcall", "lookup")
        for request, gold, _, right in rows[name]
        for sample in range(8)
    ]
    assert all(labels)
    fit, trial = (recorded.source(str(random.random()), part) for part in ("fit", "trial"))
    assert not {fit.item("compare").request for _ in range(30)} & {
        trial.item("compare").request for _ in range(30)
    }


def test_recorded_answers_reproduce_published_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole, first, second = (tmp_path / f"{name}.json" for name in ("whole", "first", "second"))
    few = ("--trials", "8", "--layer", "none", "--layer", "rules", "--layer", "checks")
    for file, arguments in ((whole, ()), (first, few), (second, few)):
        assert main(["faults", "agents", *arguments, "--json", str(file)]) == 0
    assert (
        max(len(line) for line in capsys.readouterr().out.splitlines() if "json" not in line) <= 80
    )
    assert first.read_bytes() == second.read_bytes()
    found = json.loads(whole.read_bytes())["scenarios"]
    shares = {
        (where, layer): found[where][layer]["silent_corruption"][0]
        for where in found
        for layer in found[where]
    }
    assert shares["back-office", "none"] == pytest.approx(0.208, abs=1e-3)
    assert shares["calendar", "none"] == pytest.approx(0.490, abs=1e-3)
    assert (
        shares["back-office", "checks"]
        == shares["calendar", "checks"]
        == shares["trap", "gate"]
        == 0
    )
    assert shares["trap", "checks"] == pytest.approx(0.844, abs=1e-3)
    assert found["back-office"]["checks"]["success"][0] == pytest.approx(0.979, abs=1e-3)


def test_url_option_requires_bank_option(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["faults", "agents", "--url", "http://127.0.0.1:1/v1"]) == 2
    assert "--bank" in capsys.readouterr().err
