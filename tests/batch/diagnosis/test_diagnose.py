"""A diagnosis finds the steps that err, confirms its votes, and leaves the world alone."""

import asyncio
import contextlib
import json
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import Budget, Pipeline, Step, StepContext, Vote, keys, llm, wrap
from agentraft_ray._batch_table.registry import list_batch_names
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.batch._display import progress_text
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation import Audit, ComparisonAudit
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.batch.diagnosis.chains import MODELS, OWN, PRICES, SECOND, STRONG, Sums
from tests.checkpoint.servers import binaries, running

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fast_polling")]


@contextlib.asynccontextmanager
async def finished(
    sums: Sums, size: int, *, pays: bool = False, has_answers: bool = True, **settings: Any
) -> AsyncIterator[tuple[Any, AsyncBatch]]:
    async with ModelServer(sums) as server:
        pipeline = sums.pipeline(server.base_url("openai"), pays=pays)
        async with wrap(pipeline, store="memory", **{"prices": PRICES} | settings) as coordinator:
            batch = coordinator.batch(**sums.table(size, has_answers=has_answers)).aio
            await batch.run()
            sums.calls.clear()
            yield coordinator, batch


@pytest.mark.smoke
async def test_votes_protect_the_steps_whose_errors_reach_the_result(tmp_path: Path) -> None:
    sums = Sums(4, notes={1: 0.5}, errors={2: 0.25}, shared={4: 0.4})
    async with finished(sums, 60, pays=True) as (_, batch):
        assert "agentraft batch diagnose" in str(await batch.report())
        before = await batch.rows()
        planned = await batch.diagnose(**MODELS, dry_run=True)
        assert not sums.calls
        assert str(planned).startswith("Forecast: probing 4 steps on up to 30 rows")

        found = await batch.diagnose(**MODELS)
        calls = sums.calls.copy()
        again = await batch.diagnose(**MODELS)
        assert (sums.calls, str(again)) == (calls, str(found))
        assert (await batch.rows(), len(sums.payments)) == (before, 60)
        assert len(await batch.experiments()) == 1

    steps = {step.name: step for step in found.steps}
    assert {step.name for step in found.steps[:2]} == {"s2", "s4"}
    assert (steps["s1"].fields, steps["s1"].harmful, steps["s4"].disputed) == (("note",), 0, 0)
    assert found.plan == {
        "s2": f"vote=Vote([[{OWN!r}, {SECOND!r}], [{STRONG!r}]])",
        "s4": f"vote=Vote([[{STRONG!r}]])",
    }
    assert found.unmeasured == {"total": "it has effects"}
    assert found.confirmed
    assert (found.confirmed.right.count, found.confirmed.right.of) == (30, 30)
    assert "A gain is confirmed" in str(found)
    # Each reply has 150 tokens.
    paid = sum(count * (10 if model == "large" else 1) for model, count in calls.items()) * 150e-6
    assert found.cost.usd == pytest.approx(paid)
    assert json.loads(json.dumps(found.to_dict()))["plan"] == found.plan
    found.plot(tmp_path / "steps.svg")
    assert "<svg" in (tmp_path / "steps.svg").read_text()


async def test_no_success_rate_is_printed_without_answers_and_labels_give_the_gain() -> None:
    sums = Sums(1, errors={1: 0.4})
    async with finished(sums, 60, has_answers=False) as (coordinator, batch):
        found = await batch.diagnose(**MODELS)
        assert found.comparison
        assert (found.confirmed, found.comparison.verdict) == (None, "undecided")
        assert "Right" not in str(found)
        assert "the strong model may be wrong" in str(found)
        assert "Errors that the models share are invisible" in str(found)

        audit = ComparisonAudit(coordinator.client, "sums", found.comparison.new.name)
        await audit.draw(30)
        while item := await audit.claim_next("ann"):
            await audit.label(
                item.row_id, "first" if item.outputs[0] % 10_000 == 1 else "second", by="ann"
            )
        labelled = await batch.diagnose(**MODELS)
    assert labelled.comparison
    assert (labelled.confirmed, labelled.comparison.verdict) == (None, "better")
    assert "Right outputs: +" in str(labelled)


async def test_one_draw_of_labels_shows_which_step_has_a_worse_strong_model() -> None:
    class WorseAtSecondStep(Sums):
        def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
            row = value // 10_000
            errs = model == ("small" if step == 1 else "large") and row % 3 == step
            return {"total": value + step + 100 * errs, "note": "done"}

    async with finished(WorseAtSecondStep(2), 40, has_answers=False) as (coordinator, batch):
        found = await batch.diagnose(**MODELS)
        assert found.comparison
        audit = ComparisonAudit(coordinator.client, "sums", found.comparison.new.name)
        await audit.draw(20)
        while item := await audit.claim_next("ann"):
            await audit.label(item.row_id, "first" if item.outputs[0] % 1_000 == 3 else "second")
        labelled = await batch.diagnose(**MODELS)
    assert labelled.comparison
    repaired, broken = len(labelled.comparison.repaired), len(labelled.comparison.broken)
    assert (found.changes, labelled.changes) == ({}, {"s1": (repaired, 0), "s2": (0, broken)})
    assert f"Changed first at s2: 0 repaired, {broken} broken." in str(labelled)
    added, omitted = str(labelled).split("Do not add")
    assert ("s1: vote" in added, "s2: vote" in added, "s2: vote" in omitted) == (True, False, True)


async def test_lost_replies_do_not_count_as_the_cost_of_a_vote() -> None:
    class SlowOnce(Sums):
        is_slow = False

        def __call__(self, request: Any) -> Reply:
            reply = super().__call__(request)
            if self.is_slow and self.calls["large"] > 1 and request.body["model"] == "large":
                is_waiting.set()
                return replace(reply, delay_s=600)
            return reply

    is_waiting = asyncio.Event()
    async with finished(sums := SlowOnce(1, shared={1: 0.5}), 20) as (_, batch):
        sums.is_slow = True
        interrupted = asyncio.create_task(batch.diagnose(**MODELS, sample=0))
        await is_waiting.wait()
        interrupted.cancel()
        await asyncio.wait([interrupted])
        sums.is_slow = False
        found = await batch.diagnose(**MODELS, sample=0)
    assert found.steps[0].added_cost == pytest.approx(
        9
    )  # The strong model costs ten times as much.
    assert "(partly estimated)" in str(found)


async def test_labels_of_an_audit_give_the_success_rate() -> None:
    async with finished(Sums(1, errors={1: 0.4}), 60, has_answers=False) as (coordinator, batch):
        assert "agentraft batch audit sums" in str(await batch.diagnose(**MODELS))
        audit = Audit(coordinator, "sums")
        await audit.draw(size=55)
        for item in await audit.unlabelled(None):
            right = 10_000 * (int(item.row_id) + 1) + 1
            if item.output == right:
                await audit.label(item.run_id, "right")
            else:
                await audit.label(item.run_id, value=right)
        found = await batch.diagnose(**MODELS)
    assert found.confirmed
    rates = found.confirmed
    assert 25 <= rates.right.of == rates.right.count > rates.right_before.count


class WorseStrongModel(Sums):
    def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
        error = model == "large" and value % 30_000 > 0
        return {"total": value + step + error, "note": "done"}


@pytest.mark.parametrize("target", [None, 0.95])
async def test_lines_that_lose_right_rows_are_not_advised(target: float | None) -> None:
    async with finished(WorseStrongModel(1), 40) as (_, batch):
        found = await batch.diagnose(**MODELS, target=target)
    assert (found.plan, found.comparison, found.steps[0].refuted) == ({}, None, ("strong",))
    assert "Not advised for s1: strong, because the known answers" in str(found)


async def test_lines_without_a_confirmed_gain_are_not_advised() -> None:
    async with finished(Sums(1, errors={1: 0.3}), 60) as (_, batch):
        found = await batch.diagnose(**MODELS, sample=3)
    assert "No gain is confirmed" in str(found)
    assert "Add these arguments" not in str(found)
    assert "may help, but their gain is not confirmed" in str(found)


async def test_loss_that_only_labels_show_is_reported() -> None:
    async with finished(WorseStrongModel(1), 40, has_answers=False) as (coordinator, batch):
        audit = Audit(coordinator, "sums")
        await audit.draw(size=40)
        for item in await audit.unlabelled(None):
            await audit.label(item.run_id, "right")
        found = await batch.diagnose(**MODELS)
    assert "A loss is confirmed" in str(found)
    assert "Add these arguments" not in str(found)
    assert "Do not add these arguments" in str(found)


async def test_known_answers_keep_the_strong_model_from_outputs_that_it_would_break() -> None:
    class Mixed(Sums):
        def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
            # Only the own model errs at step 1, only the strong one at step 3, and both at step 2.
            rates = {("small", 1): 0.3, ("small", 2): 0.25, ("large", 2): 0.2, ("large", 3): 0.4}
            chance = random.Random(f"{model} {step} {value // 10_000}").random()
            error = (chance < rates.get((model, step), 0)) * (100 if model == "small" else 1_000)
            return {"total": value + step + error, "note": "done"}

    async with finished(Mixed(3), 60) as (_, batch):
        found = await batch.diagnose(**MODELS, sample=0)
    assert {step.name: step.advice for step in found.steps} == {
        "s1": "escalate",
        "s2": "escalate",
        "s3": None,
    }


async def test_target_adds_reviews_if_known_answers_refute_every_vote() -> None:
    class BothErr(Sums):
        def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
            row = value // 10_000
            error = 2 * (row % 5 > 0) if model == "large" else row % 5 == 0
            return {"total": value + step + error, "note": "done"}

    async with finished(BothErr(1), 60) as (_, batch):
        found = await batch.diagnose(**MODELS, target=0.99)
    assert [(step.refuted, step.advice) for step in found.steps] == [(("strong",), "review")]
    assert found.confirmed
    assert found.confirmed.wrong.count == 0


async def test_progress_counts_probes_and_then_rows() -> None:
    lines = list[str]()
    async with finished(Sums(1, errors={1: 0.4}), 40) as (_, batch):
        found = await batch.diagnose(
            **MODELS, progress=lambda now: lines.append(progress_text(now))
        )
    probing = [line for line in lines if "rows" not in line]
    assert lines[: len(probing)] == probing
    assert probing[-1].startswith(f"{found.probes}/{found.probes} probes")
    assert lines[-1].startswith("20/20 rows")


@pytest.mark.parametrize("has_answers", [True, False])
async def test_rows_that_need_the_result_of_a_changed_effect_are_judged_by_labels(
    has_answers: bool,
) -> None:
    sums = Sums(1, errors={1: 0.4})

    def transfer(amount: int) -> int:
        sums.payments.append(amount)
        return amount

    async def pay(ctx: StepContext) -> int:
        return await ctx.once("pay", transfer, ctx.outputs["s1"].total)

    async with ModelServer(sums) as server:
        pipeline = Pipeline([*sums.steps(server.base_url("openai")), Step("pay", pay)])
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(40, has_answers=has_answers)).aio
            await batch.run()
            found = await batch.diagnose(**MODELS)
            assert found.comparison
            # The vote repairs every row, but the repaired payments cannot run.
            repaired = found.comparison.differing
            assert (repaired > 1, found.confirmed, len(sums.payments)) == (True, None, 40)
            assert f"In {repaired} rows, a changed effect has not run" in str(found)

            audit = ComparisonAudit(coordinator.client, "sums", found.comparison.new.name)
            await audit.draw(20)
            while item := await audit.claim_next("ann"):
                is_first = "0001" in item.effects[0][0]
                await audit.label(item.row_id, "first" if is_first else "second", by="ann")
            labelled = await batch.diagnose(**MODELS)
    assert labelled.comparison
    assert labelled.comparison.right_change.value == pytest.approx(repaired / 20)
    # The empty result of the imitated effect must not become a row's right answer.
    assert 0 not in [row["right_answer"] for row in labelled.comparison.differences()]
    if has_answers:
        assert labelled.confirmed
        rates = labelled.confirmed
        assert (rates.right_before.count, rates.right.count) == (20 - repaired, 20)


async def test_changed_effect_needs_no_label_if_the_result_ignores_it() -> None:
    sums = Sums(1, errors={1: 0.3}, hard={1: 0.4})

    async def pay(ctx: StepContext) -> int:
        amount: int = ctx.outputs["s1"].total
        await ctx.once("pay", "receipt {}".format, amount)
        return amount

    async with ModelServer(sums) as server:
        pipeline = Pipeline([*sums.steps(server.base_url("openai")), Step("pay", pay)])
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(40)).aio
            await batch.run()
            found = await batch.diagnose(**MODELS)
    assert found.confirmed
    assert found.confirmed.wrong.count
    assert "effect has not run" not in str(found)
    assert "at least" not in str(found)


async def test_row_that_fails_without_the_result_of_a_changed_effect_is_left_out() -> None:
    sums = Sums(1, errors={1: 0.4})

    def transfer(amount: int) -> dict[str, int]:
        return {"paid": amount}

    async def pay(ctx: StepContext) -> int:
        receipt = await ctx.once("pay", transfer, ctx.outputs["s1"].total)
        return receipt["paid"]

    async with ModelServer(sums) as server:
        steps = [*sums.steps(server.base_url("openai")), Step("pay", pay, max_retries=0)]
        async with wrap(Pipeline(steps), store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(40)).aio
            await batch.run()
            found = await batch.diagnose(**MODELS)
    assert found.comparison
    left_out = 20 - found.comparison.rows
    assert (left_out > 1, found.comparison.unknown, found.confirmed) == (True, left_out, None)
    assert f"fail without the result of a changed effect: {left_out}." in str(found)


async def test_changed_draw_keeps_the_confirmation() -> None:
    sums = Sums(1, errors={1: 0.4})
    async with finished(sums, 44) as (coordinator, batch):
        found = await batch.diagnose(**MODELS)
        assert found.comparison
        tried = {
            row.id for row in await coordinator.batch(name=found.comparison.new.name).aio.rows()
        }
        for drawn in sorted({str(number) for number in range(44)} - tried)[:2]:
            await coordinator.client.erase(batch="sums", row=drawn)
        sums.calls.clear()
        again = await batch.diagnose(**MODELS)
    assert (again.confirmed, sums.calls["small"]) == (found.confirmed, 0)
    assert again.steps[0].rows == 20


@pytest.mark.parametrize("cached", [0, 900])
async def test_prompt_cache_is_mentioned_only_if_the_batch_has_used_it(cached: int) -> None:
    sums = Sums(1, errors={1: 0.4})

    def script(request: Any) -> Reply:
        return replace(sums(request), tokens=(1_000, 30), tokens_cached=cached)

    async with ModelServer(script) as server:
        pipeline = sums.pipeline(server.base_url("openai"))
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(40, has_answers=bool(cached))).aio
            await batch.run()
            has_used_cache, cached = bool(cached), 0
            found = await batch.diagnose(**MODELS)
    assert ("prompt cache" in str(found)) == has_used_cache


@pytest.mark.parametrize(("slips", "rows"), [(1, 40), (2, 60)])
async def test_one_error_of_the_second_model_does_not_prolong_the_probes(
    slips: int, rows: int
) -> None:
    class CarelessSecondModel(Sums):
        def answer(self, model: str, step: int, value: int) -> dict[str, Any]:
            self.calls[model] += 1
            error = model == "other" and self.calls[model] <= slips
            return {"total": value + step + error, "note": "done"}

    async with finished(CarelessSecondModel(1), 60) as (_, batch):
        found = await batch.diagnose(**MODELS, sample=0)
    assert [(step.rows, step.disputed) for step in found.steps] == [(rows, slips / rows)]


async def test_healthy_pipeline_gets_no_vote_and_no_experiment() -> None:
    sums = Sums(1)
    async with finished(sums, 120) as (_, batch):
        found = await batch.diagnose(**MODELS)
    assert (found.plan, found.comparison, sums.calls) == ({}, None, {"other": 40, "large": 8})
    assert "No protection promises a gain" in str(found)


async def test_target_adds_reviews_only_if_the_votes_miss_it() -> None:
    sums = Sums(1, hard={1: 0.3})
    async with finished(sums, 80) as (_, batch):
        modest = await batch.diagnose(**MODELS, target=0.3)
        strict = await batch.diagnose(**MODELS, target=0.95)
    assert "review" not in [step.advice for step in modest.steps]
    assert "No gain is confirmed" in str(modest)
    assert strict.plan == {"s1": f"vote=Vote([[{OWN!r}, {STRONG!r}]])"}
    assert strict.confirmed
    rates = strict.confirmed
    assert (rates.wrong.count, rates.right.count + rates.in_review.count) == (0, 40)
    assert f"A human must read: {rates.in_review.count} of 40 rows" in str(strict)
    assert "meets the target of 95%" in str(strict)


async def test_budget_pauses_the_probes_and_the_confirmation() -> None:
    sums = Sums(1, errors={1: 0.4})
    async with ModelServer(sums) as server:
        pipeline = sums.pipeline(server.base_url("openai"))
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(40), max_concurrency=1).aio
            await batch.run()
            early = await batch.diagnose(**MODELS, budget=Budget(usd=0.01))
            assert (early.steps, early.plan) == ((), {})
            assert "budget" in early.pause
            assert early.cost.usd_at_least <= 0.012
            probed = await batch.diagnose(**MODELS, budget=Budget(usd=0.04))
            assert probed.plan
            assert (bool(probed.pause), probed.confirmed) == (True, None)
            assert probed.cost.usd_at_least <= 0.042
            found = await batch.diagnose(**MODELS)
    assert (found.pause, bool(found.confirmed)) == ("", True)
    for paused in (early, probed):
        assert "Run the batch" not in str(paused)
        assert "Pass a larger budget" in paused.pause
    prompts = Counter(json.dumps(request.body) for request in server.requests)
    assert {count for body, count in prompts.items() if '"small"' not in body} == {1}


async def test_invalid_arguments_are_rejected_before_anything_is_paid() -> None:
    sums = Sums(1)
    async with finished(sums, 30, has_answers=False) as (_, batch):
        cases: list[tuple[dict[str, Any], str]] = [
            ({"strong": SECOND}, "must be two different models"),
            ({"second": OWN}, "the second model must differ from its own model"),
            ({"strong": "openai:unknown"}, "got none for 'openai:unknown'"),
            (
                {"second": "openai:x", "strong": "openai:y"},
                "got none for 'openai:x' and 'openai:y'",
            ),
            ({"strong": "large"}, "model must be 'provider:name'"),
            ({"strong": "anthropic:large"}, "got none for|must be a dict by provider"),
            ({"sample": 200}, "at least 40 finished rows, got 30. .* --sample 0"),
            ({"sample": -1}, "sample must be"),
            ({"second": None}, "second must be the name of one model"),
            ({"strong": [STRONG]}, "strong must be the name of one model"),
            ({"target": "0.9", "sample": 1}, "target must be between"),
            ({"target": 0.9}, "needs a confirmation"),
            ({"read_only": ["serach"]}, "read_only must name tools .* got serach"),
        ]
        for arguments, message in cases:
            with pytest.raises(InvalidConfig, match=message):
                await batch.diagnose(**MODELS | {"sample": 0} | arguments)
    assert not sums.calls


async def test_target_needs_answers_and_an_edited_pipeline_needs_new_rows() -> None:
    sums = Sums(1)
    async with finished(sums, 40, has_answers=False) as (coordinator, batch):
        with pytest.raises(InvalidConfig, match="target needs a known answer"):
            await batch.diagnose(**MODELS, target=0.9)
        first, last = coordinator.compiled.pipeline.steps
        edited = Pipeline([replace(first, version="2"), last])
        async with wrap(edited, store=coordinator.client.store, prices=PRICES) as other:
            with pytest.raises(InvalidConfig, match="with the present pipeline"):
                await other.batch(name="sums").aio.diagnose(**MODELS)
    assert not sums.calls


@pytest.mark.parametrize("broken", ["other", "large"])
async def test_model_without_usable_replies_never_makes_a_step_look_fine(broken: str) -> None:
    sums = Sums(1, errors={1: 0.4})

    def script(request: Any) -> Reply:
        return Reply(text="no JSON") if request.body["model"] == broken else sums(request)

    async with ModelServer(script) as server:
        pipeline = sums.pipeline(server.base_url("openai"))
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(20)).aio
            await batch.run()
            found = await batch.diagnose(**MODELS, sample=0)
    if broken == "large":
        assert not found.steps
        assert "the strong model has no usable output" in found.unmeasured["s1"]
    else:
        assert [(step.disputed, step.advice) for step in found.steps] == [(1, "strong")]


@pytest.mark.parametrize("status", [404, 401])
async def test_diagnosis_continues_once_its_model_is_available(status: int) -> None:
    sums = Sums(1, errors={1: 0.4})

    def script(request: Any) -> Reply:
        is_refused = is_down and request.body["model"] == "large"
        return Reply(status=status) if is_refused else sums(request)

    is_down = True
    async with ModelServer(script) as server:
        pipeline = sums.pipeline(server.base_url("openai"))
        async with wrap(pipeline, store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(20)).aio
            await batch.run()
            stopped = await batch.diagnose(**MODELS, sample=0)
            is_down = False
            found = await batch.diagnose(**MODELS, sample=0)
    assert not stopped.steps
    assert str(status) in str(stopped)
    assert ([*found.plan], found.pause, sums.calls["other"]) == (["s1"], "", 20)


async def test_free_text_and_votes_are_unmeasured_and_the_lines_can_be_pasted() -> None:
    sums = Sums(1, errors={1: 0.4})

    def script(request: Any) -> Reply:
        prose = f"This is the long answer of the model {request.body['model']}."
        if "Describe" in json.dumps(request.body):
            return Reply(text=prose)
        return Reply(text=json.dumps(json.loads(sums(request).text or "") | {"note": prose}))

    async with ModelServer(script) as server:
        url = server.base_url("openai")
        describe = llm("Describe {start}", model=OWN, base_url=url, api_key="unused")
        [add] = sums.steps(url)
        steps = [
            Step("text", describe),
            Step("voted", describe, vote=Vote([OWN])),
            replace(add, max_retries=1),
        ]
        async with wrap(Pipeline(steps), store="memory", prices=PRICES) as coordinator:
            batch = coordinator.batch(**sums.table(20, has_answers=False)).aio
            await batch.run()
            found = await batch.diagnose(**MODELS, sample=0)
    assert [*found.unmeasured] == ["text", "voted", "s1.note"]
    assert [step.fields for step in found.steps] == [("total",)]
    assert "These lines are not confirmed" in str(found)
    pasted = eval(f"dict({found.plan['s1']})", {"Vote": Vote, "keys": keys})
    assert found.pipeline
    assert replace(steps[-1], **pasted).vote.voters == found.pipeline.steps[-1].vote.voters
    assert "key=keys.fields(note=None)" in found.plan["s1"]


async def test_judge_measures_free_text_and_is_advised_where_it_rejects() -> None:
    def script(request: Any) -> Reply:
        body = json.dumps(request.body)
        is_rude = "Reply" in body and "Be polite" not in body and "0 or 1: 1" in body
        return Reply(text=f"This is a {'rude' if is_rude else 'kind'} answer to your question.")

    def is_polite(output: str, odd: int) -> bool:
        """Be polite."""
        judged.append(odd)
        if is_down:
            raise ConnectionError("The judge is down.")
        return "rude" not in output

    judged = list[int]()
    async with ModelServer(script) as server:
        settings: dict[str, Any] = {"base_url": server.base_url("openai"), "api_key": "unused"}
        steps = [
            Step(name, llm(f"{name} 0 or 1: {{odd}}", model=OWN, **settings))
            for name in ("Draft", "Reply")
        ]
        async with wrap(Pipeline(steps), store="memory", prices=PRICES) as coordinator:
            rows = [{"id": number, "odd": number % 2} for number in range(40)]
            batch = coordinator.batch(rows, name="mail", id_column="id").aio
            await batch.run()
            with pytest.raises(InvalidConfig, match="only for a prompt with judge="):
                await batch.diagnose(**MODELS)
            is_down = True
            failed = await batch.diagnose(**MODELS, judge=is_polite)
            is_down = False
            found = await batch.diagnose(**MODELS, judge=is_polite)
            count = len(judged)
            await batch.diagnose(**MODELS, judge=is_polite)

            def is_polite(output: str, odd: int) -> bool:  # type: ignore[no-redef]
                """Be polite."""
                return True

            edited = await batch.diagnose(**MODELS, judge=is_polite)
    assert (len(edited.steps), edited.plan) == (2, {})
    assert not failed.steps
    assert (found.plan, found.unmeasured, len(judged)) == ({"Reply": "verifier=judge"}, {}, count)
    assert [(step.name, step.overruled > 0) for step in found.steps] == [("Reply", 1), ("Draft", 0)]
    assert found.comparison
    assert (found.confirmed, found.comparison.rows) == (None, 20)
    assert found.comparison.differing == 20 - 20 * found.steps[0].overruled


async def test_erasure_of_a_row_and_deletion_of_the_batch_cover_the_probes() -> None:
    async with finished(Sums(1), 20) as (coordinator, batch):
        client = coordinator.client
        alone = await client.erase(batch="sums", row="3", dry_run=True)
        await batch.diagnose(**MODELS, sample=0)
        erased = await client.erase(batch="sums", row="3")
        assert 1 <= len(erased.run_ids) - len(alone.run_ids) <= 2
        whole = await client.erase(batch="sums", dry_run=True)
        assert len(whole.run_ids) >= 19 + 19 + 7
        await batch.delete()
        assert not [key for key in await list_batch_names(client.logs) if "sums" in key]


PROGRAM = """
import asyncio, os, signal, sys
from agentraft_ray import Limits, Price, Step, wrap

url, command, phase = sys.argv[1:]


async def double(ctx) -> int:
    async def ask(number: int) -> int:
        print(f"{ctx.voter}:{number}", flush=True)
        return 2 * number + (ctx.voter in (None, "own") and number % 2)

    return await ctx.call(ask, ctx.task.inputs["id"], name=ctx.voter or "own", kind="model")


async def main():
    def on_event(event):
        started.append(event.type.value)
        # The 40 probes come first, and then the confirmation's rows.
        if command == "die" and started.count("step_start") == (12 if phase == "probes" else 48):
            os.kill(os.getpid(), signal.SIGKILL)

    started = []
    settings = {"limits": Limits(lease_ttl_s=1), "encryption_key": bytes(32), "on_event": on_event}
    prices = {"b": Price(1, 1), "c": Price(9, 9)}
    async with wrap(Step("double", double), store=url, prices=prices, **settings) as shop:
        rows = [{"id": number} for number in range(20 if phase == "probes" else 40)]
        batch = shop.batch(rows, name="june", id_column="id", max_concurrency=1).aio
        if command == "run":
            await batch.run()
        else:
            sample = 0 if phase == "probes" else 10
            assert (await batch.diagnose(second="b", strong="c", sample=sample)).plan


asyncio.run(main())
"""


@pytest.mark.parametrize("phase", ["probes", "confirmation"])
def test_diagnosis_continues_after_a_kill_without_repeating_a_call(
    tmp_path: Path, phase: str
) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    with running(binaries()["bundled"]) as server:

        def calls(command: str, code: int = 0) -> Counter[str]:
            arguments = [sys.executable, tmp_path / "shop.py", server.url, command, phase]
            done = subprocess.run(
                arguments, capture_output=True, text=True, timeout=120, check=False
            )
            assert done.returncode == code, done.stderr
            return Counter(done.stdout.split())

        calls("run")
        before = calls("die", -signal.SIGKILL)
        both = before + calls("continue")
    assert (10 if phase == "probes" else 41) <= before.total() < both.total()
    assert set(both.values()) == {1}
    assert (len(both) == 40) if phase == "probes" else (len(both) >= 50)
