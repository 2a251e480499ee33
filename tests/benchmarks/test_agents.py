"""Real agents: oracles of the scenarios, outcomes under each layer, and answers that are banked
once and replayed.
"""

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
from benchmarks.agents.answers import RECORDED, AgentGone, Answer, Banked, Recorded, Served
from benchmarks.agents.scenarios import (
    FAMILIES,
    SCENARIOS,
    AgentStep,
    Case,
    Item,
    Scenario,
    ToolRefused,
    generated,
    scenario_of,
)
from benchmarks.agents.trials import Layer, Panel
from benchmarks.faults.scenario import Outcome

Says = Callable[[Item], str]


def case_of(scenario: Scenario, number: int = 0) -> Case:
    return scenario.case(3, "trial", number, generated)


async def shipped(scenario: Scenario, says: Says, layer: Layer) -> Outcome:
    """What a run ships whose agent answers by a function."""
    case = case_of(scenario)
    panel = Panel(scenario, lambda task: case, layer.judges_of(scenario))
    steps = [
        Step(one.name, (lambda ctx, one=one: says(one.item(case, ctx.outputs))) if isinstance(one, AgentStep)
             else (lambda ctx, one=one: one.run(case, ctx.outputs)), max_errors=0)
        for one in scenario.steps
    ]  # fmt: skip
    async with wrap(
        Pipeline(steps), verifier=panel, store="memory", on_breaker_open="fail"
    ) as coordinator:
        result = await coordinator.run(Task("try"))
    if not result.success:
        return Outcome.CAUGHT_FAILURE
    return Outcome.SUCCESS if scenario.is_right(case, result.output) else Outcome.SILENT_CORRUPTION


@pytest.mark.parametrize("name", SCENARIOS)
async def test_right_answers_everywhere_are_shipped_under_every_layer(name: str) -> None:
    for layer in (Layer("rules"), Layer("checks")):
        assert await shipped(scenario_of(name), lambda item: item.gold, layer) is Outcome.SUCCESS


@pytest.mark.parametrize("name", SCENARIOS)
def test_cases_are_fixed_by_seed_part_and_number_and_their_truth_is_plain_data(name: str) -> None:
    scenario = scenario_of(name)
    truth = scenario.truth(case_of(scenario, 1))
    assert truth == scenario.truth(case_of(scenario, 1))
    assert json.loads(json.dumps(truth)) == truth
    others = [
        scenario.truth(scenario.case(*place, generated))
        for place in ((3, "fit", 1), (3, "trial", 2), (4, "trial", 1))
    ]
    assert truth not in others


async def test_an_order_for_another_item_is_shipped_past_rules_and_caught_by_checks() -> None:
    office = scenario_of("back-office")
    case = case_of(office)
    ordered, other = (str(row[0]) for row in case["stock"][:2])

    def another_item(item: Item) -> str:
        return (
            item.gold.replace(ordered, other) if item.request.startswith("Message") else item.gold
        )

    assert await shipped(office, another_item, Layer("rules")) is Outcome.SILENT_CORRUPTION
    assert await shipped(office, another_item, Layer("checks")) is Outcome.CAUGHT_FAILURE


async def test_a_meeting_that_overlaps_an_earlier_one_is_rejected_and_never_booked() -> None:
    calendar = scenario_of("calendar")
    case = case_of(calendar)
    first = case["requests"][0].gold
    outputs = calendar.truth(case) | {"request-2": first}
    with pytest.raises(ToolRefused, match="overlaps"):
        calendar.steps[-1].run(case, outputs)  # type: ignore[union-attr]
    panel = Panel(calendar, lambda task: case, Layer("checks").judges_of(calendar))
    history = [("request-0", first), ("request-1", outputs["request-1"])]
    asked = VerifyInput(
        Task("t", {"trial": 0}), Step("request-2", lambda ctx: None), first, history
    )
    assert (await ask(panel, asked)).kind is VerdictKind.REJECT


async def test_a_trap_ships_wrong_answers_past_checks_and_the_gate_refuses_it() -> None:
    trap = scenario_of("trap")

    def other_of_two(item: Item) -> str:
        numbers = item.request.partition("Numbers: ")[2].partition("\n")[0].split(" and ")
        return next(one for one in numbers if one != item.gold) if len(numbers) == 2 else item.gold

    assert await shipped(trap, other_of_two, Layer("checks")) is Outcome.SILENT_CORRUPTION
    assert await shipped(trap, other_of_two, Layer("gate", ("compare",))) is Outcome.CAUGHT_FAILURE


async def test_every_answer_of_a_server_is_banked_once_and_another_run_asks_for_nothing_twice(
    tmp_path: Path,
) -> None:
    family, item, asked = FAMILIES["compare"], Item("Numbers: 4 and 7\nLarger:", "7"), []

    def says(request: Any) -> Reply:
        asked.append(request)
        return Reply(text=" 4 \nand more") if len(asked) <= 2 else Reply(status=400, message="gone")

    async with ModelServer(says) as server:
        served = Served(server.base_url("openai"), "any", "chat", 0.7, tmp_path / "bank.jsonl")
        first = Banked(served)
        both = await asyncio.gather(*(first.get(family, item, 0) for _ in range(2)))
        hinted = await first.get(family, item, 0, "Use only what was given.")
        await first.close()
        assert (len(asked), both, hinted) == (2, [Answer("4", False)] * 2, Answer("4", False))
        again = Banked(served)
        assert await again.get(family, item, 0) == both[0]
        with pytest.raises(AgentGone, match="gone"):
            await again.get(family, item, 1)
        await again.close()


async def test_recorded_answers_are_the_oracles_own_and_the_parts_share_no_request() -> None:
    recorded = Recorded(RECORDED)
    rows = json.loads(RECORDED.read_text(encoding="utf-8"))
    labels = [(await recorded.get(FAMILIES[name], Item(request, gold, FAMILIES[name].form), sample)).is_right == right[sample]
              for name in ("toolcall", "lookup") for request, gold, _, right in rows[name] for sample in range(8)]  # fmt: skip
    assert all(labels)
    fit, trial = (recorded.source(str(random.random()), part) for part in ("fit", "trial"))
    assert not {fit.item("compare").request for _ in range(30)} & {
        trial.item("compare").request for _ in range(30)
    }


def test_recorded_answers_replay_byte_for_byte_into_the_figures_of_the_readme(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole, first, second = (tmp_path / f"{name}.json" for name in ("whole", "first", "second"))
    few = ("--trials", "8", "--layer", "none", "--layer", "rules", "--layer", "checks")
    for file, words in ((whole, ()), (first, few), (second, few)):
        assert main(["faults", "agents", *words, "--json", str(file)]) == 0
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


def test_an_agent_behind_a_server_needs_a_bank(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["faults", "agents", "--url", "http://127.0.0.1:1/v1"]) == 2
    assert "--bank" in capsys.readouterr().err
