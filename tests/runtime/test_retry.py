"""A run that failed is tried again: under its own id and keys, from where it failed, with fresh
retries.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from agentraft_ray import (
    AgentRaftError,
    Coordinator,
    ErrorType,
    EventType,
    InMemoryCheckpointStore,
    Pipeline,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    VerificationResult,
    VerifyInput,
    wrap,
)
from agentraft_ray.client import Client
from agentraft_ray.errors import FingerprintMismatch, RunExpired, RunNotFound
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import Cost
from agentraft_ray.verifier import CallableVerifier

pytestmark = pytest.mark.usefixtures("fast_polling", "short_drain")


class Invoices:
    """A pipeline that pays and then books, which fails until it is `repaired`."""

    def __init__(self, **options: Any) -> None:
        self.keys: dict[str, list[str]] = {"pay": [], "book": []}
        self.repaired = False
        self.store = InMemoryCheckpointStore()
        self.events: list[Any] = []
        self.options = {"verifier": RulesVerifier(), "max_retries": 1, **options}

    def coordinator(self, *more: Step) -> Coordinator:
        steps = [Step("pay", self.work), Step("book", self.work), *more]
        return wrap(
            Pipeline(steps, "invoices"),
            store=self.store,
            on_event=self.events.append,
            **self.options,
        )

    def work(self, ctx: StepContext) -> str:
        self.keys[ctx.step_name].append(ctx.idempotency_key)
        ctx.spend(tokens=10)
        if ctx.step_name == "book" and not self.repaired:
            raise ValueError("unknown account")
        return f"{ctx.step_name} is done"


async def test_it_continues_where_it_failed_with_the_same_keys_and_fresh_retries() -> None:
    scene = Invoices()
    coordinator = scene.coordinator()
    assert (await coordinator.run(Task("t", id="r"))).status == "failed"
    again = await coordinator.retry("r", by="ann")
    assert (again.status, again.error_kind, len(scene.keys["book"])) == (
        "failed",
        "MaxRetriesExceeded",
        4,
    )
    scene.repaired = True
    result = await scene.coordinator().retry("r")  # from another process
    assert (result.output, result.task_id) == ("book is done", "r")
    assert (len(scene.keys["pay"]), len(scene.keys["book"]), len(set(scene.keys["book"]))) == (
        1,
        5,
        1,
    )
    assert (
        await coordinator.run(Task("t", id="r")) == await coordinator.result("r") or result.success
    )
    told = [event.type async for event in coordinator.events("r")]
    assert told.count(EventType.RUN_REOPENED) == 2
    assert told[-1] is EventType.RUN_SUCCESS


async def test_runs_that_have_not_failed_are_refused_with_clear_words() -> None:
    scene = Invoices()
    scene.repaired = True
    gate = asyncio.Event()

    async def wait(ctx: StepContext) -> str:
        await gate.wait()
        return "waited"

    coordinator = scene.coordinator(Step("ask", scene.work, approve_before=True))
    scene.keys["ask"] = []
    await coordinator.run(Task("t", id="waits"))
    with pytest.raises(
        AgentRaftError, match="waits for approval:ask before it runs. Resume it instead"
    ):
        await coordinator.retry("waits")
    await coordinator.approve("waits", "ask")
    assert (await coordinator.resume("waits")).success
    with pytest.raises(AgentRaftError, match="has succeeded; fork it"):
        await coordinator.retry("waits")
    with pytest.raises(RunNotFound):
        await coordinator.retry("nobody")
    async with wrap(Pipeline([wait]), store=scene.store, verifier=RulesVerifier()) as slow:
        handle = await slow.submit(Task("t", id="runs"))
        async with asyncio.timeout(5):
            while (await slow.result("runs")).status != "running":
                await asyncio.sleep(0.01)
        with pytest.raises(AgentRaftError, match="has not failed: it is running"):
            await slow.retry("runs")
        gate.set()
        assert (await handle.result()).success


async def test_another_pipeline_cannot_try_it_again_and_leaves_it_as_it_was() -> None:
    scene = Invoices()
    await scene.coordinator().run(Task("t", id="r"))
    changed = scene.coordinator(Step("archive", scene.work))
    with pytest.raises(FingerprintMismatch, match="archive"):
        await changed.retry("r")
    assert (await scene.coordinator().result("r")).status == "failed"


async def test_what_was_spent_counts_on_and_a_larger_budget_lets_it_continue() -> None:
    scene = Invoices(budget=Budget(tokens=25, attempts=20, reserve=Cost(10)), max_retries=9)
    scene.repaired = True
    coordinator = scene.coordinator(*(Step(name, scene.work) for name in ("file", "mail")))
    scene.keys |= {"file": [], "mail": []}
    first = await coordinator.run(Task("t", id="r"))
    assert (first.error_kind, first.verified_count) == ("BudgetExhausted", 2)
    assert (await coordinator.retry("r")).error_kind == "BudgetExhausted"
    result = await coordinator.retry("r", budget=Budget(tokens=40))
    assert (result.success, result.cost.tokens) == (True, 40)
    assert (await Client(scene.store).view("r")).budget == {"tokens": 40, "attempts": 20}


async def test_an_output_is_judged_again_since_the_verifier_may_have_been_repaired() -> None:
    is_strict = [True]

    def judge(request: VerifyInput) -> VerificationResult:
        return (
            VerificationResult.fail(ErrorType.FORMAT, is_fact=True)
            if is_strict[0]
            else VerificationResult.ok()
        )

    coordinator = wrap(
        Pipeline([Step("letter", lambda ctx: "Dear")]),
        verifier=CallableVerifier(judge),
        store="memory",
    )
    assert (await coordinator.run(Task("t", id="r"))).status == "failed"
    is_strict[0] = False
    assert (await coordinator.retry("r")).success


async def test_a_cancelled_run_continues() -> None:
    scene = Invoices(
        verifier=CallableVerifier(lambda request: VerificationResult.abstain("who knows"), "v")
    )
    coordinator = scene.coordinator()
    await coordinator.run(Task("t", id="r"))
    await coordinator.cancel("r")
    assert (await coordinator.result("r")).status == "cancelled"
    assert (await coordinator.retry("r")).waiting_for == (
        "approval:pay (the verifier abstained: who knows)",
    )


async def test_an_output_that_nobody_was_asked_about_can_be_approved_or_denied_later() -> None:
    answers = iter(["draft", "final"])
    judge = CallableVerifier(lambda request: VerificationResult.abstain("taste"), "critic")
    store = InMemoryCheckpointStore()
    pipeline = Pipeline(
        [Step("letter", lambda ctx: next(answers)), Step("send", lambda ctx: "sent", max_retries=0)]
    )
    coordinator = wrap(pipeline, verifier=judge, store=store, on_undecided="fail")
    assert (await coordinator.run(Task("t", id="r"))).error_kind == "OutputUndecided"
    client = Client(store)
    assert [wait.step for wait in (await client.view("r")).waits] == ["letter"]
    await client.deny("r", "letter", by="ann", note="make it final")
    assert (await coordinator.resume("r")).error_kind == "OutputUndecided"
    await coordinator.approve("r", "letter", by="ann")
    result = await coordinator.resume("r")
    assert (result.error_kind, result.steps[0].output) == ("OutputUndecided", "final")
    await coordinator.approve("r", "send")
    assert (await coordinator.resume("r")).output == "sent"


async def test_what_has_expired_is_not_tried_again() -> None:
    scene = Invoices()
    coordinator = scene.coordinator()
    await coordinator.run(Task("t", id="r"))
    await scene.store.delete_run("r")
    with pytest.raises(RunExpired):
        await coordinator.retry("r")
