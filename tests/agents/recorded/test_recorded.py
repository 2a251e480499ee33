"""The trace, replay and limits of `recorded`, on the real SDKs."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import anyio
import httpx
import httpx2
import openai
import pytest

from agentraft_ray import Budget, MockVerifier, Pipeline, Step, StepContext, Task, recorded
from agentraft_ray._util.blocking import in_thread
from agentraft_ray.evaluation import Fault, evaluate
from agentraft_ray.testing.model_server import Reply
from agentraft_ray.testing.replay import _Watcher
from agentraft_ray.verifier import GroundingVerifier
from tests.agents.recorded import loops
from tests.agents.recorded.shop import GOAL, HINT, TOKENS, Shop
from tests.certificates import one_authority  # noqa: F401 - a fixture
from tests.providers.sdk_calls import MESSAGES, SDKS, Sdk, each


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [pytest.param(loops.chat, marks=pytest.mark.smoke), *loops.LOOPS[1:]]
)
async def test_tool_loop(shop: Shop, make: Any) -> None:
    loop = make(shop)
    step = recorded(lambda ctx: loop(ctx.task.goal))
    await shop.check_crashes(step)
    await shop.check_hint(step)


@pytest.mark.slow
@each(SDKS)
async def test_call_is_replayed_and_charged_once(shop: Shop, sdk: Sdk) -> None:
    @recorded
    async def step(ctx: StepContext) -> str:
        text = await sdk.ask(shop.server)
        ctx.spend(tokens=TOKENS)
        return text

    shop.server.script = lambda _: Reply(text="At noon.")
    result = await shop.crash(lambda: step, 1)
    assert (result.output, result.cost.tokens, len(shop.sent)) == ("At noon.", TOKENS, 1)
    [call] = shop.trace
    assert (call.arguments["messages"][0]["content"], call.result["content"]) == (
        "When?",
        "At noon.",
    )


@pytest.mark.slow
@pytest.mark.parametrize(("orders", "uses_threads"), [("12", False), ("123", True), ("11", True)])
async def test_parallel_agents(shop: Shop, orders: str, uses_threads: bool) -> None:
    loop = (loops.chat if uses_threads else loops.async_responses)(shop)
    names, needed = [f"order-{n}" for n in orders], 3 * len(orders)

    def threads(ctx: StepContext) -> list[str]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda name: loop(name, ctx.task.goal), names))

    async def tasks(ctx: StepContext) -> list[str]:
        return await asyncio.gather(*(loop(name, ctx.task.goal) for name in names))

    step = recorded(threads if uses_threads else tasks)
    assert (await shop.run(step)).cost.tokens == len(shop.sent) * TOKENS == needed * TOKENS
    for call in range(1, needed + len(orders) + 1):
        watcher = _Watcher(functools.partial(shop.coordinator, step), call, spares_effects=True)
        run = await watcher.run(Task(f"Trial {call}."), None, shop.paid)
        assert watcher.has_crashed
        assert run.result.output == [f"Refunded {name}." for name in names], run.result.error
        assert (sorted(shop.paid), run.calls.count("m")) == (names, needed)
        # Each of the other agents may have had one call in flight.
        sent = sum(f"Trial {call}." in text for text in shop.sent)
        assert needed <= run.result.cost.tokens / TOKENS <= sent < needed + len(orders)


async def test_hint_stays_in_its_place(shop: Shop) -> None:
    loop = loops.chat(shop)
    replies = iter([Reply(text="No.")])
    shop.server.script = lambda request: next(replies, None) or shop.reply(request)
    shop.rejections = 1
    result = await shop.crash(lambda: recorded(lambda _: loop(GOAL)), 3)
    assert result.success, result.error
    assert [text.count(HINT) for text in shop.sent] == [0, 1, 1, 1]
    assert HINT in shop.server.requests[-1].body["messages"][1]["content"]


@pytest.mark.parametrize(
    ("prompts", "hints"),
    [(["Plan", "Write"], [0, 0]), (["Plan", "Write {}"], [0, 1]), (["Write {}"], [1])],
)
async def test_hint_is_left_to_the_step(shop: Shop, prompts: list[str], hints: list[int]) -> None:
    loop = loops.chat(shop)
    shop.server.script, shop.rejections = lambda _: Reply(text=f"Draft {len(shop.sent)}"), 1
    await shop.run(recorded(lambda ctx: [loop(text.format(ctx.hint)) for text in prompts]))
    assert [text.count(HINT) for text in shop.sent[len(prompts) :]] == hints


@pytest.mark.parametrize(
    ("first", "feedback"),
    [
        (Reply(text="[1", stop="length"), "cut off"),
        (Reply(text="One"), "required form"),
        (Reply(tools=(("refund", '{"order": '),)), "valid JSON"),
    ],
)
async def test_unusable_reply_is_rejected(shop: Shop, first: Reply, feedback: str) -> None:
    loop, replies = loops.chat(shop), iter([first, Reply(text="[1]")])
    shop.server.script = lambda _: next(replies)

    def step(ctx: StepContext) -> Any:
        assert ctx.rejection is None or ctx.rejection.output == first.text
        return json.loads(loop(GOAL))

    result = await shop.run(recorded(step), keep_rejected=True)
    assert result.output == [1], result.error
    assert feedback in shop.sent[1]


async def test_replayed_pause_is_no_answer(shop: Shop) -> None:
    loop = loops.anthropic_stream(shop)
    replies = iter([Reply(text="Searching", stop="pause_turn"), Reply(text="Found.")])
    shop.server.script = lambda _: next(replies)
    assert (await shop.crash(lambda: recorded(lambda _: loop(GOAL)), 1)).output == "Found."


async def test_outage_waits_and_other_errors_are_replayed(shop: Shop) -> None:
    loop, replies = loops.chat(shop), iter([Reply(status=429), Reply(status=400)])
    shop.server.script = lambda _: next(replies)

    def step(_: StepContext) -> int:
        with pytest.raises(openai.BadRequestError) as caught:
            loop(GOAL)
        return caught.value.status_code

    assert (await shop.crash(lambda: recorded(step), 1)).output == 400


async def test_budget_stops_the_loop(shop: Shop) -> None:
    loop = loops.chat(shop)
    result = await shop.run(recorded(lambda _: loop(GOAL)), budget=Budget(tokens=TOKENS))
    assert (result.error_kind, len(shop.sent)) == ("BudgetExhausted", 1)


@pytest.mark.slow
@pytest.mark.parametrize("grams", [742, 913])
async def test_tool_results_are_sources(shop: Shop, grams: int) -> None:
    loop = loops.chat(shop)
    shop.answer = lambda _: Reply(text=f"It weighs {grams} grams.")
    result = await shop.run(recorded(lambda _: loop(GOAL)), verifier=GroundingVerifier())
    assert result.success == (grams == 742)


UNRECORDABLE = {
    "/images/generations": lambda client: client.images.generate(prompt="A cat"),
    "background=": lambda client: client.responses.create(input="Hi", background=True),
    "conversation=": lambda client: client.responses.create(input="Hi", conversation="c"),
    "read_only=['crm']": lambda client: client.responses.create(
        input="Hi", tools=[{"type": "mcp", "server_label": "crm"}]
    ),
    "no supported SDK": lambda client: httpx.post(
        f"{client.base_url}chat/completions", json={"model": "m", "messages": MESSAGES}
    ),
}


@pytest.mark.parametrize("message", UNRECORDABLE)
async def test_unrecordable_call_fails_even_if_caught(shop: Shop, message: str) -> None:
    client = loops.openai_client(shop)

    def step(_: StepContext) -> str:
        with contextlib.suppress(Exception):
            UNRECORDABLE[message](client)
        return "Done."

    assert message in str((await shop.run(recorded(step))).error)
    assert not shop.sent


@pytest.mark.parametrize("in_pool", [False, True])
async def test_blocking_call_in_async_code_fails(shop: Shop, in_pool: bool) -> None:
    loop = loops.chat(shop)

    async def step(_: StepContext) -> str:
        with ThreadPoolExecutor() as pool, contextlib.suppress(Exception):
            return pool.submit(loop, GOAL).result() if in_pool else loop(GOAL)
        return "Done."

    assert "asyncio.to_thread()" in str((await shop.run(recorded(step))).error)


async def test_call_in_a_plain_thread_is_metered_but_not_recorded(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    def step(_: StepContext) -> str:
        thread = threading.Thread(target=loops.chat(shop), args=[GOAL])
        thread.start()
        thread.join()
        return "Done."

    shop.server.script = lambda _: Reply(text="Hi.")
    result = await shop.run(recorded(step))
    assert (result.output, result.cost.tokens > 0, shop.trace) == ("Done.", True, [])
    assert "does not record a model call" in caplog.text


async def test_unrelated_call_in_a_thread_that_the_step_started(shop: Shop) -> None:
    """The step starts a thread of anyio's pool, which FastAPI also uses for sync endpoints."""
    started, finished = asyncio.Event(), asyncio.Event()

    async def step(_: StepContext) -> str:
        await anyio.to_thread.run_sync(int)
        started.set()
        await finished.wait()
        return "Done."

    shop.server.script = lambda _: Reply(text="Hi.")
    running = asyncio.create_task(shop.run(recorded(step)))
    await started.wait()
    try:
        assert await anyio.to_thread.run_sync(loops.chat(shop), GOAL) == "Hi."
    finally:
        finished.set()
        result = await running
    assert (result.output, result.cost.tokens) == ("Done.", 0)


async def test_ctx_call_covers_another_client(shop: Shop) -> None:
    post = functools.partial(UNRECORDABLE["no supported SDK"], loops.openai_client(shop))
    shop.server.script = lambda _: Reply(text="Hi.")
    step = recorded(lambda ctx: ctx.call(lambda: post().status_code, name="post"))
    assert ((await shop.crash(lambda: step, 1)).output, len(shop.sent)) == (200, 1)


async def test_embeddings_are_replayed(shop: Shop) -> None:
    body = {"data": [{"embedding": [0.5]}], "usage": {"prompt_tokens": 3, "total_tokens": 3}}
    replies = iter([httpx2.Response(200, json=body)])
    http = httpx2.Client(transport=httpx2.MockTransport(lambda _: next(replies)))
    with openai.OpenAI(api_key="key", http_client=http) as client:
        step = recorded(lambda _: client.embeddings.create(model="m", input="a").data[0].embedding)
        result = await shop.crash(lambda: step, 1)
    assert (result.output, result.cost.tokens) == ([0.5], 3)


async def test_child_run_and_nested_function(shop: Shop) -> None:
    loop = loops.chat(shop)
    inner = recorded(lambda ctx: loop(ctx.task.goal))
    child = Pipeline([Step("plain", lambda _: loop("order-2")), Step("inner", inner)], "child")
    result = await shop.run(recorded(lambda ctx: [inner(ctx), ctx.run(child, Task("order-3"))]))
    assert result.output == ["Refunded order-1.", "Refunded order-3."], result.error
    assert [call.kind for call in shop.trace].count("model") == 3


async def test_second_recorded_function_fails(shop: Shop) -> None:
    inner = recorded(lambda _: "Done.")
    assert "only one" in str((await shop.run(lambda ctx: [inner(ctx), inner(ctx)])).error)


@dataclass
class Answer:
    text: str


async def test_output_type_is_kept(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    def step(text: str, _: StepContext) -> Answer:
        return Answer(text)

    assert (await shop.run(recorded(functools.partial(step, "Hi")))).output == Answer("Hi")
    assert "made no call" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "outputs"), [(loops.chat, ["Reply: Kept order-1."]), (loops.async_responses, [])]
)
async def test_evaluation_counts_only_faults_that_arrive(
    shop: Shop, make: Any, outputs: list[str]
) -> None:
    loop, seen = make(shop), list[str]()

    async def support(_: StepContext) -> str:
        return f"Reply: {await in_thread(loop, GOAL)}"

    fault = Fault(
        "kept", lambda text, _: text.replace("Refunded", "Kept"), sites=("model_response",)
    )
    report = await evaluate(
        Pipeline([recorded(support)]),
        [Task(GOAL)],
        faults=[fault],
        verifier=MockVerifier(fn=lambda request: seen.append(request.output)),
        stubs={"refund": "paid-back"},
    )
    assert [text for text in seen if "Kept" in text] == outputs
    assert (len(report.evaluation.trials), shop.paid) == (len(outputs), [])
