"""Tests for `AgentRun`'s hints, effects, approvals and outages, using PydanticAI."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from agentraft_ray.agents.agent_run import LOST_RESULT, AgentRun
from pydantic_ai import Agent, ModelRetry, RunContext, Tool
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelMessage

from agentraft_ray import (
    ErrorType,
    Guard,
    Limits,
    Pipeline,
    Step,
    StepContext,
    VerificationResult,
    wrap,
)
from agentraft_ray.agents import current_step, pydantic_ai
from agentraft_ray.agents.adapter import describe_rejection
from agentraft_ray.client import Decision
from agentraft_ray.errors import EffectNotPerformed
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing import check_replay, interrupt_at_call
from agentraft_ray.testing._crashes import CrashingHost
from agentraft_ray.verifier import CallableVerifier, VerifyInput
from tests.agents.pydantic_ai.scripted_pydantic_ai import (
    TASK,
    TOKENS,
    Reply,
    coordinator_of,
    model_of,
    run_step,
    scripted,
    transcript,
)

REPEAT = (
    '{"error":"This call of pay did not run and changed nothing. It was already carried out with '
    'the same arguments, and it is not repeatable."}'
)
PAY: Reply = [("pay", {"item": "room"})]
LOOK: Reply = [("look", {})]


class Shop:
    """Tools that log their executions, and the requests that the model received."""

    def __init__(self) -> None:
        self.paid: list[str] = []
        self.requests: list[Any] = []
        self.questions: list[str] = []

    async def pay(self, item: str) -> str:
        self.paid.append(item)
        return f"receipt {len(self.paid)}"

    async def look(self) -> str:
        return "seen"

    def approve(self, question: str) -> str:
        self.questions.append(question)
        return "yes"

    def step(self, reply: Callable[[list[str]], Reply], **options: Any) -> Any:
        model = model_of(lambda messages: reply(transcript(messages)), self.requests)
        return pydantic_ai(Agent(model, tools=[self.pay, self.look]), effects=["pay"], **options)


def declined_once(shop: Shop) -> Tool[None]:
    async def pay(item: str) -> str:
        if len(shop.questions) == 1:
            raise ModelRetry("declined") from EffectNotPerformed()
        return await shop.pay(item)

    return Tool(pay, requires_approval=True)


def rejecting(*outputs: str) -> Callable[[VerifyInput], VerificationResult]:
    def verify(request: VerifyInput) -> VerificationResult:
        if request.output in outputs:
            return VerificationResult.fail(ErrorType.INCOMPLETE, hint=f"Not {request.output}.")
        return VerificationResult.ok()

    return verify


def hint(output: str) -> str:
    return describe_rejection(f"Not {output}.")


def pay_look_answer(seen: list[str]) -> Reply:
    return "good" if hint("bad") in seen else [PAY, LOOK, "bad"][len(seen) - 1]


def pay_twice_with_hints(seen: list[str]) -> Reply:
    return [PAY, "first", [("pay", {"item": "car"})], "second", "good"][len(seen) - 1]


def pay_unless_paid(seen: list[str]) -> Reply:
    return "paid" if any("receipt" in line for line in seen) else PAY


async def test_retry_hint_is_inserted_after_turn_of_last_effect() -> None:
    shop = Shop()
    result = await run_step(
        shop.step(pay_look_answer, instructions="Be brief."), verify=rejecting("bad")
    )
    assert result.output == "good"
    assert shop.requests[3:] == [["Be brief.", "Go", "receipt 1", hint("bad")]]
    assert shop.paid == ["room"]


async def test_retry_hint_is_inserted_after_prompt_if_there_is_no_effect() -> None:
    shop = Shop()
    await run_step(
        shop.step(lambda seen: "good" if hint("bad") in seen else [LOOK, "bad"][len(seen) - 1]),
        verify=rejecting("bad"),
    )
    assert shop.requests == [["Go"], ["Go", "seen"], ["Go", hint("bad")]]


async def test_retry_keeps_calls_parallel_to_effect() -> None:
    shop = Shop()
    step = shop.step(lambda seen: {1: [*PAY, *LOOK], 3: "bad", 4: "good"}[len(seen)])
    await run_step(step, verify=rejecting("bad"))
    assert shop.requests[2:] == [["Go", "receipt 1", "seen", hint("bad")]]


async def test_both_hints_are_kept_if_an_effect_ran_between_rejections() -> None:
    shop = Shop()
    result = await run_step(shop.step(pay_twice_with_hints), verify=rejecting("first", "second"))
    assert result.output == "good"
    assert shop.requests[-1] == ["Go", "receipt 1", hint("first"), "receipt 2", hint("second")]
    assert (len(shop.requests), shop.paid) == (5, ["room", "car"])


async def test_second_hint_replaces_the_first_if_no_effect_is_between() -> None:
    shop = Shop()
    replies: dict[str, Reply] = {
        "Go": PAY,
        "receipt 1": "first",
        hint("first"): "second",
        hint("second"): "good",
    }
    await run_step(shop.step(lambda seen: replies[seen[-1]]), verify=rejecting("first", "second"))
    assert shop.requests[-1] == ["Go", "receipt 1", hint("second")]


@pytest.mark.slow
async def test_crash_at_any_call_keeps_the_hints_in_place() -> None:
    shop = Shop()

    def make(store: Any) -> Any:
        async def pay(item: str) -> str:
            shop.requests.append(item)
            return item

        model = model_of(lambda messages: pay_twice_with_hints(transcript(messages)), shop.requests)
        return coordinator_of(
            pydantic_ai(Agent(model, tools=[pay]), effects=["pay"]),
            store,
            rejecting("first", "second"),
        )

    run = await check_replay(make, TASK, side_effects=shop.requests)
    assert run.calls.count("hint") == 2


async def test_error_repeats_one_call_without_changing_prompt() -> None:
    shop = Shop()

    def reply(seen: list[str]) -> Reply:
        if len(shop.requests) == 2:
            raise ValueError("a bug in the client")
        return pay_unless_paid(seen)

    assert (await run_step(shop.step(reply))).output == "paid"
    assert shop.requests == [["Go"], ["Go", "receipt 1"], ["Go", "receipt 1"]]


def assert_told_about_the_payment(shop: Shop) -> None:
    assert shop.paid == ["room"]
    assert len(shop.requests) == 3
    prompt, note = shop.requests[-1]
    assert prompt.startswith("Go")
    assert "already carried out" in note
    assert 'pay {"item": "room"}' in note
    assert "receipt 1" in note


async def run_with_a_rollback(step: StepFunction, shop: Shop) -> None:
    """Run the step after a source step, which its first output rolls back."""

    async def source(ctx: StepContext) -> str:
        return f"source {ctx.lineage}"

    def verify(request: VerifyInput) -> VerificationResult:
        if len(shop.requests) != 2 or request.output == "source 1":
            return VerificationResult.ok()
        return VerificationResult.fail(
            ErrorType.CONTRADICTION, blame=None if request.output == "source 0" else "source"
        )

    pipeline = Pipeline([Step("source", source), Step("agent", step)])
    assert (
        await CrashingHost(
            lambda store: wrap(pipeline, store=store, verifier=CallableVerifier(verify))
        ).run(TASK, shop.approve)
    ).success
    assert shop.requests[-1][0] == "Go\nsource: source 1"


async def test_agent_is_told_about_effects_after_a_rollback() -> None:
    shop = Shop()
    await run_with_a_rollback(shop.step(pay_unless_paid), shop)
    assert_told_about_the_payment(shop)


async def test_failed_effect_can_be_approved_again_after_a_rollback() -> None:
    shop = Shop()
    await run_with_a_rollback(
        pydantic_ai(Agent(scripted(shop.requests, PAY), tools=[declined_once(shop)])), shop
    )
    assert (shop.requests[-1][-1], len(shop.questions)) == ("receipt 1", 2)


async def test_agent_is_told_about_effects_after_a_fork() -> None:
    shop = Shop()
    async with coordinator_of(shop.step(pay_unless_paid)) as coordinator:
        await coordinator.run(TASK)
        assert (await coordinator.resume(await coordinator.fork(TASK.id, "agent"))).success
    assert_told_about_the_payment(shop)


@pytest.mark.parametrize("fresh", [True, False])
async def test_manual_retry_resumes_failed_agent(fresh: bool) -> None:
    shop = Shop()
    verifier = CallableVerifier(lambda _: len(shop.requests) > 2)
    step = Step(
        "agent",
        shop.step(lambda seen: PAY if len(seen) == 1 else f"answer {len(shop.requests)}"),
        max_retries=0,
    )
    async with wrap(Pipeline([step]), store="memory", verifier=verifier) as coordinator:
        assert (await coordinator.run(TASK)).status == "failed"
        assert (await coordinator.retry(TASK.id, fresh=fresh)).success
    if fresh:
        assert_told_about_the_payment(shop)
    else:
        assert (shop.requests[2][:2], shop.paid) == (["Go", "receipt 1"], ["room"])


@pytest.mark.parametrize("needs_approval", [False, True])
@pytest.mark.parametrize(
    ("repeatable", "receipts"),
    [((), ["receipt 1", REPEAT]), (["pay"], ["receipt 1", "receipt 2"])],
)
async def test_repeated_effect_runs_again_only_if_repeatable(
    needs_approval: bool, repeatable: list[str], receipts: list[str]
) -> None:
    shop = Shop()
    agent = Agent(
        scripted(shop.requests, PAY, PAY), tools=[Tool(shop.pay, requires_approval=needs_approval)]
    )
    await run_step(
        pydantic_ai(agent, effects=[] if needs_approval else ["pay"], repeatable=repeatable),
        shop.approve,
    )
    assert shop.requests[-1] == ["Go", *receipts]
    assert len(shop.paid) == len(set(receipts) - {REPEAT})
    assert len(shop.questions) == (len(shop.paid) if needs_approval else 0)


async def test_equal_effects_in_one_turn_run_once() -> None:
    shop = Shop()
    await run_step(shop.step(lambda seen: [*PAY, *PAY] if len(seen) == 1 else "done"))
    assert shop.requests[-1] == ["Go", "receipt 1", REPEAT]


async def test_approved_tool_that_fails_needs_a_new_approval() -> None:
    shop = Shop()
    await run_step(
        pydantic_ai(Agent(scripted(shop.requests, PAY, PAY), tools=[declined_once(shop)])),
        shop.approve,
    )
    assert "declined" in shop.requests[-1][1]
    assert shop.requests[-1][2] == "receipt 1"
    assert len(shop.questions) == 2


async def test_approved_tool_that_raises_runs_again_only_after_a_new_approval() -> None:
    shop = Shop()

    async def pay(item: str) -> str:
        receipt = await shop.pay(item)
        if len(shop.paid) == 1:
            raise ValueError("a bug after the payment")
        return receipt

    async with coordinator_of(
        pydantic_ai(Agent(scripted(shop.requests, PAY), tools=[Tool(pay, requires_approval=True)]))
    ) as coordinator:
        await coordinator.run(TASK)
        await coordinator.answer(TASK.id, "yes")
        assert "a bug after the payment" in str((await coordinator.resume(TASK.id)).error)
        fork = await coordinator.fork(TASK.id, "agent")
        assert (await coordinator.resume(fork)).status == "waiting"
        assert shop.paid == ["room"]
        [wait] = await coordinator.client.waits(fork)
        await coordinator.decide(Decision(fork, wait.id, "approve"))
        assert "Has it happened?" in (await coordinator.resume(fork)).waiting_for[0]
        [later] = await coordinator.client.waits(fork)
        assert (wait.cause, later.cause) == ("approval", "unknown_effect")
        await coordinator.answer(fork, "no")
        result = await coordinator.resume(fork)
    assert result.success, result.error or result.waiting_for
    assert shop.requests[-1][-1] == "receipt 2"


@pytest.mark.parametrize(
    ("answer", "seen", "payments"), [("yes", LOST_RESULT, 1), ("no", "receipt 2", 2)]
)
async def test_human_decides_whether_effect_with_lost_result_runs_again(
    answer: str, seen: str, payments: int
) -> None:
    shop = Shop()
    step = shop.step(lambda seen: PAY if len(seen) == 1 else "done")
    run = await interrupt_at_call(
        lambda store: coordinator_of(step, store),
        TASK,
        2,
        lose_result=True,
        answer=lambda _: answer,
    )
    assert run.result.success
    assert (shop.requests, len(shop.paid)) == ([["Go"], ["Go", seen]], payments)


async def test_effect_that_times_out_needs_a_human() -> None:
    shop = Shop()

    async def pay(item: str) -> None:
        await shop.pay(item)
        await asyncio.Event().wait()

    step = pydantic_ai(
        Agent(scripted(shop.requests, PAY, PAY), tools=[Tool(pay, timeout=0.01)]), effects=["pay"]
    )
    assert (await run_step(step, shop.approve)).success
    assert ["Has it happened?" in question for question in shop.questions] == [True]
    assert shop.paid == ["room"]


async def test_rate_limit_after_many_turns_does_not_restart_step() -> None:
    requests: list[Any] = []
    starts, looks = [], []

    def reply(messages: list[ModelMessage]) -> Reply:
        if len(requests) == 30:
            raise ModelHTTPError(429, "any")
        return LOOK if len(looks) < 35 else "done"

    async def look() -> str:
        looks.append(1)
        return "seen"

    step = pydantic_ai(
        Agent(model_of(reply, requests), tools=[look]),
        lambda ctx: starts.append(ctx.attempt) or "Go",
    )
    result = await run_step(step)
    assert result.output == "done"
    assert [len(request) for request in requests] == [*range(1, 31), *range(30, 37)]
    assert (len(starts), len(looks), result.cost.tokens) == (1, 35, 36 * TOKENS)


@pytest.mark.slow
async def test_concurrent_sub_agents_change_the_state_one_at_a_time() -> None:
    async def add(ctx: RunContext[list[str]], item: str) -> None:
        ctx.deps.append(item)
        # The other sub-agent could run meanwhile.
        await current_step().call(str, item, name="pause")
        ctx.deps.append(item)

    async def shop(ctx: RunContext[list[str]]) -> str:
        helpers = [Agent(scripted([], [("add", {"item": item})]), tools=[add]) for item in "ab"]
        await asyncio.gather(*(helper.run("Go", deps=ctx.deps) for helper in helpers))
        return "".join(ctx.deps)

    model = model_of(
        lambda messages: transcript(messages)[-1] if len(messages) > 1 else [("shop", {})], []
    )
    step = pydantic_ai(Agent(model, tools=[shop]), deps=lambda _: [])
    assert (
        await check_replay(lambda store: coordinator_of(step, store), TASK)
    ).result.output == "aabb"


async def test_exhausted_output_retries_lead_to_a_new_answer() -> None:
    answers, judged = iter(["bad", "good"]), []
    agent = Agent(model_of(lambda _: next(answers), []), retries=0)

    @agent.output_validator
    def check(text: str) -> str:
        judged.append(text)
        if text == "bad":
            raise ModelRetry("Try again.")
        return text

    result = await run_step(pydantic_ai(agent))
    assert (result.output, result.steps[0].attempts, judged) == ("good", 2, ["bad", "good"])


async def test_oversized_result_fails_step_without_retry() -> None:
    downloads: list[int] = []

    async def download() -> str:
        downloads.append(1)
        return "x" * (Limits().max_payload_bytes + 1)

    result = await run_step(pydantic_ai(Agent(scripted([], [("download", {})]), tools=[download])))
    assert "the result of 'download' must be at most" in str(result.error)
    assert downloads == [1]


async def test_declared_method_cannot_be_two_tools() -> None:
    class Account:
        @Guard().effect
        def credit(self, amount: int) -> None: ...

    async def step(ctx: StepContext) -> str:
        run = AgentRun(ctx, "bank")
        for name in ("credit_ann", "credit_bob"):
            run.inspect_tool(name, Tool(Account().credit, name=name))
        return "done"

    result = await wrap(Pipeline([step]), store="memory").run(TASK)
    assert "instance.credit" in str(result.error)
