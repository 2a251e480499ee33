"""Speculation in one process: the same results in fewer appends, and nothing that a step or a verifier could tell apart."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

from agentraft_ray import AheadBy, Budget, ErrorType, InMemoryCheckpointStore, Pipeline, RulesVerifier, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint.base import Answer, AppendEntry
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Limits
from agentraft_ray.protocol.records import AttemptFailed, AttemptRejected, StepCommitted, decode_record
from agentraft_ray.runtime.compiled_pipeline import RunSettings, plan_of_pipeline
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier import CallableVerifier
from agentraft_ray.verifier.base import VerifyInput

STEPS = 20


class CountingStore(InMemoryCheckpointStore):
    """Counts appends."""

    def __init__(self) -> None:
        super().__init__()
        self.entries: list[AppendEntry] = []

    async def append(self, entry: AppendEntry) -> Answer:
        self.entries.append(entry)
        return await super().append(entry)


async def add(ctx: StepContext) -> int:
    return await asyncio.sleep(0, int(sum(value for value in [before(ctx)])) + 1)


def before(ctx: StepContext) -> int:
    number = int(ctx.step_name[4:-1])
    return int(ctx.outputs[f"add[{number - 1}]"]) if number else 0


def counting(fn: Any = add, steps: int = STEPS, **words: Any) -> Pipeline:
    return Pipeline.repeat(Step("add", fn, **({"pure": True} | words)), steps)


async def run(pipeline: Pipeline, store: InMemoryCheckpointStore | None = None, **words: Any) -> Any:
    settings: dict[str, Any] = {"verifier": RulesVerifier(), "max_speculate": 8} | words
    coordinator = wrap(pipeline, store=store or InMemoryCheckpointStore(), **settings)
    try:
        return await coordinator.run(Task("count", id="run"))
    finally:
        await coordinator.close()


async def records(store: InMemoryCheckpointStore, run_id: str = "run") -> list[Any]:
    return [decode_record(stored) for stored in await store.read(run_id)]


async def test_the_result_is_the_same_and_the_appends_are_fewer() -> None:
    one, many = CountingStore(), CountingStore()
    alone, speculative = await run(counting(), one, max_speculate=0), await run(counting(), many)
    assert alone.output == speculative.output == STEPS
    assert [step.output for step in speculative.steps] == [step.output for step in alone.steps] == list(range(1, STEPS + 1))
    assert (len(one.entries), len(many.entries)) == (STEPS + 1, 4)  # 9, 9 and 2 steps, and the claim


async def test_steps_that_do_not_say_pure_never_speculate() -> None:
    store = CountingStore()
    await run(counting(pure=False), store)
    assert len(store.entries) == STEPS + 1


@pytest.mark.parametrize("words", [{"needs_approval": True}, {"approve_before": True}, {"num_cpus": 2.0}])
def test_what_waits_or_belongs_elsewhere_does_not_speculate(words: dict[str, Any]) -> None:
    pipeline = Pipeline([Step("a", add, pure=True), Step("b", add, pure=True, **words), Step("c", add, pure=True)])
    plan = plan_of_pipeline(pipeline, RulesVerifier(), RunSettings(max_speculate=3))
    assert [spec.ahead for spec in plan.spec.block] == [False, False, False]


def test_a_bound_that_cannot_be_is_refused() -> None:
    for wrong in (-1, Limits().max_speculate + 1):
        with pytest.raises(InvalidConfig, match="max_speculate"):
            wrap(counting(), verifier=RulesVerifier(), max_speculate=wrong)


async def test_a_rejected_step_learns_why_and_what_was_built_on_it_is_made_anew() -> None:
    ran: Counter[tuple[str, int]] = Counter()

    async def step(ctx: StepContext) -> int:
        ran[ctx.step_name, ctx.attempt] += 1
        wrong = 100 if ctx.step_name == "add[3]" and not ctx.is_retry else 0
        assert (ctx.hint is not None) == ctx.is_retry
        return before(ctx) + 1 + wrong

    def small(request: VerifyInput) -> VerificationResult:
        return VerificationResult.ok() if request.output < 100 else VerificationResult.fail(ErrorType.CONTRADICTION)

    store = CountingStore()
    result = await run(counting(step), store, verifier=CallableVerifier(small))
    assert (result.output, result.rollbacks) == (STEPS, 1)
    assert (ran["add[3]", 0], ran["add[3]", 1], ran["add[4]", 0], ran["add[2]", 0]) == (1, 1, 2, 1)
    kinds = Counter(type(record) for record in await records(store))
    assert (kinds[StepCommitted], kinds[AttemptRejected]) == (STEPS, 1)


async def test_verifiers_and_steps_see_ancestors_that_are_not_committed_yet() -> None:
    async def step(ctx: StepContext) -> int:
        assert list(ctx.outputs.values()) == list(range(1, len(ctx.outputs) + 1))
        return len(ctx.outputs) + 1

    def whole(request: VerifyInput) -> VerificationResult:
        seen = [output for _, output in request.history]
        return VerificationResult.ok() if seen == list(range(1, request.output)) else VerificationResult.fail(ErrorType.CONTRADICTION)

    assert (await run(counting(step), verifier=CallableVerifier(whole))).output == STEPS


async def test_a_step_that_raises_in_speculation_is_not_billed_until_it_is_its_turn() -> None:
    raised = 0

    async def step(ctx: StepContext) -> int:
        nonlocal raised
        ctx.spend(tokens=1)
        if ctx.step_name == "add[5]" and raised < 2:
            raised += 1
            raise ValueError("not yet")
        return before(ctx) + 1

    store = CountingStore()
    result = await run(counting(step), store)
    assert result.success
    assert [record.step for record in await records(store) if isinstance(record, AttemptFailed)] == [5]
    assert result.cost.tokens == STEPS + 2  # what it spent in speculation is booked all the same


async def test_a_step_that_overruns_its_time_in_speculation_is_asked_for_again() -> None:
    tries = 0

    async def step(ctx: StepContext) -> int:
        nonlocal tries
        if ctx.step_name == "add[2]":
            tries += 1
            if tries < 3:
                await asyncio.Event().wait()
        return before(ctx) + 1

    store = CountingStore()
    result = await run(counting(step, timeout_s=0.05), store)
    assert (result.success, tries) == (True, 3)
    assert [(record.step, record.cause) for record in await records(store) if isinstance(record, AttemptFailed)] == [(2, "timed_out")]


async def test_sync_steps_speculate_in_their_threads() -> None:
    store = CountingStore()
    result = await run(counting(lambda ctx: before(ctx) + 1), store)
    assert (result.output, len(store.entries)) == (STEPS, 4)


async def test_votes_are_held_where_the_samples_are_made() -> None:
    samples: Counter[str] = Counter()

    async def step(ctx: StepContext) -> int:
        samples[ctx.step_name] += 1
        if ctx.step_name == "add[4]" and ctx.sample == 1:
            raise ValueError("malformed")
        return before(ctx) + (2 if ctx.step_name == "add[6]" and ctx.sample == 0 else 1)

    store = CountingStore()
    result = await run(counting(step, samples=AheadBy(2, max_samples=8)), store)
    assert (result.output, len(store.entries)) == (STEPS, 4)
    assert samples == Counter({f"add[{n}]": 2 for n in range(STEPS)}) + Counter({"add[4]": 1, "add[6]": 2})


async def test_under_a_budget_no_more_samples_are_drawn_than_were_reserved_for() -> None:
    drawn = 0

    async def step(ctx: StepContext) -> int:
        nonlocal drawn
        drawn += 1
        return before(ctx) + (2 if ctx.step_name == "add[6]" and ctx.sample == 0 else 1)

    result = await run(counting(step, samples=AheadBy(2, max_samples=8)), budget=Budget(attempts=1_000))
    assert result.output == STEPS
    again = await run(counting(step, samples=AheadBy(2, max_samples=8)), budget=Budget(attempts=drawn - 1))
    assert again.error_kind == "BudgetExhausted"


async def test_speculation_ends_when_its_outputs_are_too_many_bytes() -> None:
    async def step(ctx: StepContext) -> str:
        return "x" * 1_000

    store = CountingStore()
    await run(counting(step), store, limits=Limits(max_ahead_bytes=2_500))
    assert max(len(entry.records) for entry in store.entries) == 3


async def test_speculation_that_is_called_off_books_all_that_it_has_spent() -> None:
    under_way = asyncio.Event()

    async def step(ctx: StepContext) -> int:
        ctx.spend(tokens=1)
        if ctx.step_name == "add[3]":
            under_way.set()
            await asyncio.Event().wait()
        return before(ctx) + 1

    coordinator = wrap(counting(step), verifier=RulesVerifier(), store=InMemoryCheckpointStore(), max_speculate=8)
    work = asyncio.create_task(coordinator.run(Task("count", id="run")))
    await under_way.wait()
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await work
    result = await coordinator.result("run")
    assert (result.waiting_for, result.verified_count, result.cost.tokens) == (("drained",), 0, 4)
    await coordinator.close()


async def test_a_drained_run_continues_from_its_last_commit() -> None:
    under_way, drop_taken_over = asyncio.Event(), asyncio.Event()
    ran: Counter[str] = Counter()

    async def step(ctx: StepContext) -> int:
        ran[ctx.step_name] += 1
        if ctx.step_name == "add[12]":
            under_way.set()
            await drop_taken_over.wait()
        return before(ctx) + 1

    store = InMemoryCheckpointStore()
    coordinator = wrap(counting(step), verifier=RulesVerifier(), store=store, max_speculate=8)
    work = asyncio.create_task(coordinator.run(Task("count", id="run")))
    await under_way.wait()
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await work
    drop_taken_over.set()
    assert (await coordinator.resume("run")).output == STEPS
    assert all(count == (2 if 9 <= int(name[4:-1]) <= 12 else 1) for name, count in ran.items())
    await coordinator.close()
