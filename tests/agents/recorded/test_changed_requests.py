"""The replay of a recorded step whose requests have changed."""

import asyncio
import itertools
import time
from datetime import UTC, datetime
from typing import Any

import pytest

from agentraft_ray import Limits, StepContext, recorded
from agentraft_ray._core.protocol.state.hints import as_remark
from agentraft_ray.agents._recorded.clocks import without_clock
from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded import loops
from tests.agents.recorded.shop import GOAL, HINT, Function, Shop
from tests.support.certificates import one_authority  # noqa: F401 - a fixture


def versions(*functions: Function) -> Function:
    return map(recorded, functions).__next__


def kinds(shop: Shop) -> str:
    return " ".join(call.kind for call in shop.trace)


@pytest.mark.parametrize(("call", "edited"), [(2, 3), (3, 1), (4, 1)])
async def test_edit_applies_after_the_last_effect(shop: Shop, call: int, edited: int) -> None:
    loop = loops.chat(shop)
    result = await shop.crash(versions(lambda _: loop(GOAL), lambda _: loop(GOAL, "Edited")), call)
    assert (result.success, shop.paid) == (True, ["order-1"])
    assert sum("Edited" in text for text in shop.sent) == edited
    assert kinds(shop) == "model model effect model"


async def test_replaced_calls_are_never_replayed_again(shop: Shop) -> None:
    loop, days = loops.chat(shop), itertools.count()
    shop.rejections, shop.answer = 1, lambda _: Reply(text=f"Draft {len(shop.sent)}")
    result = await shop.crash(lambda: recorded(lambda _: loop(GOAL, f"Day {next(days)}")), 2)
    assert (result.output, shop.paid) == ("Draft 6", ["order-1"]), result.waiting_for


@pytest.mark.parametrize("make", loops.LOOPS)
async def test_timestamps_and_changed_tool_results(shop: Shop, make: Any) -> None:
    loop = make(shop)
    shop.tools["lookup"] = lambda order: f"in-stock, 742 grams, {len(shop.paid)} refunds"
    await shop.check_hint(recorded(lambda _: loop(f"{datetime.now(UTC)} {GOAL}", f"{time.time()}")))


def test_only_the_current_time_is_removed() -> None:
    now = time.time()
    assert not without_clock(f"{datetime.now(UTC):%Y-%m-%d %H:%M} {time.time_ns()}", now).strip()
    data = "2020-01-01T10:00:00 1234567890 2020-13-45 10:00"
    assert without_clock(data, now) == data


async def test_edited_first_message_without_an_effect(shop: Shop) -> None:
    loop, shop.limits = loops.chat(shop), Limits(_replay_idle_s=0.05)
    result = await shop.crash(versions(lambda _: loop(GOAL), lambda _: loop("order-2")), 2)
    assert (result.output, shop.paid) == ("Refunded order-2.", ["order-2"])
    assert kinds(shop) == "model model effect model"


@pytest.mark.parametrize("answer", [None, "continue", "fail"])
@pytest.mark.parametrize("is_same_refund", [False, True])
async def test_edited_first_message_after_an_effect_asks(
    shop: Shop, answer: str | None, is_same_refund: bool
) -> None:
    loop, shop.limits = loops.chat(shop), Limits(_replay_idle_s=0.05)
    refund, asked = shop.tools["refund"], list[str]()
    if is_same_refund:
        shop.tools["refund"] = lambda order, amount: refund(order, 5)
    make = versions(lambda _: loop(GOAL), lambda _: loop(f"Now: {GOAL}") + refund("order-2", 5))
    result = await shop.crash(
        make, 3, answer=answer and (lambda text: asked.append(text) or answer)
    )
    assert (result.success, result.is_parked) == (answer == "continue", answer is None)
    # The first refund is shown beside each of the two new refunds, and beside the output.
    assert len(asked) == (3 if result.success and not is_same_refund else answer is not None)
    assert len(shop.paid) == (3 - is_same_refund if result.success else 1)


async def test_answer_applies_to_the_response_that_the_human_saw(shop: Shop) -> None:
    loop = loops.chat(shop)
    shop.server.script = lambda _: Reply(text=f"Draft {len(shop.sent)}")

    @recorded
    def step(ctx: Any) -> str:
        draft = loop(GOAL, f"It is {time.time()}.")
        return draft if ctx.ask(f"Send {draft}?") else ""

    assert (await shop.run(step)).is_parked
    assert (await shop.decide(step, "yes")).output == "Draft 1"


@pytest.mark.parametrize("orders", ["12", "11"])
async def test_parallel_conversations_with_timestamps(shop: Shop, orders: str) -> None:
    loop, shop.rejections = loops.async_responses(shop), 1
    if orders == "11":
        shop.limits = Limits(_replay_idle_s=0.05)

    async def reply_when_both_have_asked(request: Any) -> Reply:
        if len(shop.sent) > 1:
            have_both_asked.set()
        await have_both_asked.wait()
        return shop.reply(request)

    shop.server.script, have_both_asked = reply_when_both_have_asked, asyncio.Event()

    @recorded
    async def step(ctx: StepContext) -> list[str]:
        prompts = [f"order-{n} at {time.time()}" for n in sorted(orders, reverse=ctx.is_retry)]
        return await asyncio.gather(*map(loop, prompts))

    result = await shop.run(step)
    assert len(shop.paid) == 2
    assert all(text.count(HINT) == text.count(as_remark(HINT)) for text in shop.sent)
    if orders == "11":
        assert result.is_parked
    else:
        assert result.output == ["Refunded order-2.", "Refunded order-1."]


async def test_call_in_flight_does_not_take_the_response_of_another(shop: Shop) -> None:
    loop = loops.async_responses(shop)

    async def script(request: Any) -> Reply:
        if request.body["instructions"] != "Audit":
            return shop.reply(request)
        await has_restarted.wait()
        return Reply(text="Audited.")

    async def both(_: StepContext) -> list[str]:
        if shop.paid:
            has_restarted.set()
        return await asyncio.gather(loop(GOAL, "Audit"), loop(GOAL, f"Help at {time.time()}"))

    shop.server.script, has_restarted = script, asyncio.Event()
    result = await shop.crash(lambda: recorded(both), 3)
    assert (result.output, shop.paid) == (["Audited.", "Refunded order-1."], ["order-1"])


async def test_response_in_the_wrong_conversation_fails(shop: Shop) -> None:
    loop = loops.chat(shop)
    make = versions(lambda _: loop(GOAL), lambda _: [loop(GOAL, "Audit"), loop(GOAL)])
    assert "wrong conversation" in str((await shop.crash(make, 3)).error)
    assert shop.paid == ["order-1"]


async def test_conversation_that_the_provider_stores(shop: Shop) -> None:
    create = loops.openai_client(shop).responses.create
    echo = {"instructions": "secret", "tools": [{"type": "mcp", "headers": {"key": "secret"}}]}
    shop.server.script = lambda _: Reply(
        text=str(len(shop.sent)), fields={"id": f"r{len(shop.sent)}", **echo}
    )
    shop.rejections = 1

    def step(ctx: StepContext) -> str:
        reply = create(model="m", input=GOAL)
        for turn in range(3):
            reply = create(model="m", input=f"Try {ctx.attempt}", previous_response_id=reply.id)
            assert "secret" not in repr(reply)
            if not turn:
                shop.tools["refund"]("order-1", int(reply.output_text))
        return reply.output_text

    assert ((await shop.run(recorded(step))).output, shop.paid) == ("6", ["order-1"])
    assert [text.count(HINT) for text in shop.sent] == [0, 0, 0, 0, 1, 0]
