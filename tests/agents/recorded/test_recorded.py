"""The trace, replay and limits of `recorded`, on the real SDKs."""

import asyncio
import contextlib
import functools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any

import anthropic
import anyio
import httpx
import httpx2
import openai
import pytest
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from agentraft_ray import Budget, MockVerifier, Pipeline, Price, Step, StepContext, Task, recorded
from agentraft_ray._util.blocking import in_thread
from agentraft_ray.evaluation import Fault, evaluate
from agentraft_ray.testing.model_server import Reply
from agentraft_ray.testing.replay import _Watcher
from agentraft_ray.verifier import GroundingVerifier
from tests.agents.recorded import loops
from tests.agents.recorded.shop import GOAL, HINT, TOKENS, Shop
from tests.providers.sdk_calls import MESSAGES, SDKS, Sdk, each
from tests.support.certificates import one_authority  # noqa: F401 - a fixture

PRICES = {"m": Price(input=1, output=1)}


@pytest.mark.parametrize("make", loops.LOOPS)
async def test_tool_loop(shop: Shop, make: Any) -> None:
    loop = make(shop)
    step = recorded(lambda ctx: loop(ctx.task.goal))
    await shop.check_crashes(step)
    await shop.check_hint(step)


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
        # Each of the other agents may have had one call in flight, which costs an estimate.
        sent = sum(f"Trial {call}." in text for text in shop.sent)
        assert needed <= sent < needed + len(orders)
        assert 0 <= run.result.cost.tokens - needed * TOKENS <= (len(orders) - 1) * 1200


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
    [
        (["Plan", "Write"], [0, 1]),
        (["Plan", "Write {}"], [0, 1]),
        (["Plan {}", "Write"], [1, 0]),
        (["Write {}"], [1]),
    ],
)
async def test_last_request_has_the_hint_unless_the_step_passes_it(
    shop: Shop, prompts: list[str], hints: list[int]
) -> None:
    loop = loops.chat(shop)
    shop.server.script, shop.rejections = lambda _: Reply(text=f"Draft {len(shop.sent)}"), 1
    await shop.run(recorded(lambda ctx: [loop(text.format(ctx.hint)) for text in prompts]))
    assert [text.count(HINT) for text in shop.sent[len(prompts) :]] == hints


@pytest.mark.parametrize("author", range(3))
async def test_hint_reaches_the_request_that_wrote_the_output(shop: Shop, author: int) -> None:
    loop = loops.chat(shop)
    shop.server.script, shop.rejections = lambda _: Reply(text=f"Draft {len(shop.sent)}"), 1

    def step(_: StepContext) -> str:
        replies = [GOAL]
        for _number in range(3):
            replies.append(loop(f"Improve {replies[-1]}"))
        return replies[1 + author]

    await shop.run(recorded(step))
    assert [HINT in text for text in shop.sent[3:]] == [number == author for number in range(3)]
    assert f"Draft {1 + author}" in shop.sent[3 + author]


async def test_parallel_requests_receive_the_hint_as_a_remark(shop: Shop) -> None:
    loop = loops.chat(shop)
    have_arrived = asyncio.Barrier(2)

    async def reply(_: Any) -> Reply:
        await have_arrived.wait()
        return Reply(text=f"Draft {len(shop.sent)}")

    def step(_: StepContext) -> list[str]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(loop, ["Page 1", "Page 2"]))

    shop.server.script, shop.rejections = reply, 1
    await shop.run(recorded(step))
    assert [(HINT in text, "Draft" in text) for text in shop.sent[2:]] == [(True, False)] * 2


@pytest.mark.parametrize("is_model_first", [False, True])
async def test_parallel_lookup_does_not_hide_a_parse_error(
    shop: Shop, is_model_first: bool
) -> None:
    async def step(ctx: StepContext) -> int:
        has_returned = asyncio.Event()

        async def produce(value: str, is_first: bool) -> str:
            if not is_first:
                await has_returned.wait()
            return value

        async def call(value: str, is_first: bool, kind: Any) -> str:
            result = await ctx.call(produce, value, is_first, name=kind, kind=kind)
            has_returned.set()
            return result

        reply = call("3" if ctx.hint else "three", is_model_first, "model")
        count, price = await asyncio.gather(reply, call("20", not is_model_first, "tool"))
        return int(count) * int(price)

    result = await shop.run(step)
    assert (result.output, result.steps[0].attempts) == (60, 2)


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


def unobserved(shop: Shop) -> int:
    """Call the model as DSPy does, with a client that is not hooked."""
    with contextlib.closing(HTTPConnection(shop.server.address.removeprefix("http://"))) as http:
        body = {"model": "m", "messages": [{"role": "user", "content": GOAL}]}
        http.request("POST", "/v1/chat/completions", json.dumps(body))
        return http.getresponse().status


def embed() -> list[float]:
    body = {"data": [{"embedding": [0.5]}], "usage": {"prompt_tokens": 3}}
    with httpx.Client(
        transport=httpx.MockTransport(lambda _: httpx.Response(200, json=body))
    ) as http:
        reply = http.post("http://host/v1/embeddings", json={"model": "m", "input": "a"})
    return list(reply.json()["data"][0]["embedding"])


@pytest.mark.parametrize("beside", ["effect", "embedding", "call"])
@pytest.mark.parametrize("budget", [None, Budget(tokens=1000), Budget(usd=100)])
async def test_unobserved_model_has_an_unknown_cost(
    shop: Shop, beside: str, budget: Budget | None, caplog: pytest.LogCaptureFixture
) -> None:
    def step(ctx: Any) -> str:
        unobserved(shop)
        if beside == "call":
            ctx.call(lambda: unobserved(shop), name="ask", kind="model")
        else:
            embed() if beside == "embedding" else shop.tools["refund"]("order-1", 5)
        return "Done."

    result = await shop.run(recorded(step), budget=budget, prices=PRICES)
    assert (result.success, result.cost.usd) == (budget is None, None)
    assert "its cost is unknown" in (caplog.text if budget is None else str(result.error))


async def test_many_runs_with_an_unknown_cost_log_one_warning(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    async with shop.coordinator(recorded(lambda _: "Done.")) as coordinator:
        costs = [(await coordinator.run(Task(GOAL))).cost.usd for _ in range(3)]
    assert (costs, caplog.text.count("its cost is unknown")) == ([None] * 3, 1)


@pytest.mark.parametrize(("tokens", "usd"), [(150, 0.5), (0, 0.0)])
async def test_step_may_report_an_unobserved_cost(shop: Shop, tokens: int, usd: float) -> None:
    step = recorded(lambda ctx: ctx.spend(tokens=tokens, usd=usd) or "Done.")
    result = await shop.run(step, budget=Budget(usd=1))
    assert (result.output, result.cost.usd) == ("Done.", usd)


@pytest.mark.parametrize("budget", [None, Budget(usd=1)])
async def test_error_before_any_model_call(shop: Shop, budget: Budget | None) -> None:
    loop = loops.chat(shop)
    step = recorded(lambda ctx: loop(GOAL) if ctx.attempt else {}["prompt"])
    result = await shop.run(step, budget=budget, prices=PRICES)
    assert (result.success, result.cost.usd is None) == (True, budget is None)


@pytest.mark.parametrize("is_enclosed", [False, True])
async def test_replayed_calls_have_a_known_cost(shop: Shop, is_enclosed: bool) -> None:
    ask = functools.partial(loops.chat(shop), GOAL)
    shop.server.script = lambda _: Reply(text="Hi.")

    def step(ctx: Any) -> Any:
        return [ctx.call(ask, name="ask") if is_enclosed else ask(), ctx.ask("Sure?")][0]

    await shop.run(recorded(step), prices=PRICES)
    result = await shop.decide(recorded(step), "yes")
    assert (result.output, result.cost.usd, len(shop.sent)) == ("Hi.", pytest.approx(0.00015), 1)


@pytest.mark.parametrize("api", ["chat", "anthropic", "bedrock", "gemini"])
async def test_error_response_is_replayed_with_its_type(shop: Shop, api: str) -> None:
    sdk, errors = Sdk(api, api != "bedrock", False), list[tuple[type, str]]()
    refusal = Reply(status=400, message="No such tool.", headers={"set-cookie": "SECRET"})
    shop.server.script = lambda _: refusal

    async def step(_: StepContext) -> str:
        try:
            return await sdk.ask(shop.server)
        except Exception as error:
            errors.append((type(error).__name__, str(error)))
        return await _.ask("Sure?")

    await shop.run(recorded(step))
    assert (await shop.decide(recorded(step), "yes")).output == "yes"
    assert (errors[0], len(shop.sent)) == (errors[1], 1)
    assert errors[0][0] in ("BadRequestError", "ValidationException", "ClientError")
    assert (b"No such tool." in await log_of(shop), b"SECRET" in await log_of(shop)) == (
        True,
        False,
    )


async def log_of(shop: Shop) -> bytes:
    return b"".join(await shop.store.read("run"))


async def test_key_in_a_url_is_not_recorded(shop: Shop) -> None:
    def step(_: StepContext) -> str:
        url = f"{shop.server.address}/v1beta/models/m:generateContent?key=SECRET"
        with pytest.raises(requests.Timeout):
            requests.post(url, json={"contents": [{"parts": [{"text": GOAL}]}]}, timeout=(60, 0.01))
        return "Done."

    shop.server.script = lambda _: Reply(delay_s=60)
    assert (await shop.run(recorded(step))).success
    assert (b"ReadTimeout" in await log_of(shop), b"SECRET" in await log_of(shop)) == (True, False)


async def test_retries_of_the_sdk_are_replayed(shop: Shop) -> None:
    replies = iter([Reply(status=500, headers={"retry-after-ms": "1"}), Reply(text="Hi.")])
    shop.server.script = lambda _: next(replies)
    step = recorded(lambda _: Sdk("anthropic", True, False).ask(shop.server))
    assert ((await shop.crash(lambda: step, 2)).output, len(shop.sent)) == ("Hi.", 2)


@pytest.mark.parametrize("api", ["chat", "bedrock"])
async def test_retry_repeats_an_error_that_other_calls_followed(shop: Shop, api: str) -> None:
    replies = iter([Reply(status=400)])
    shop.server.script = lambda _: next(replies, Reply(text="Hi."))

    async def step(ctx: StepContext) -> str:
        try:
            return await Sdk(api, api != "bedrock", False).ask(shop.server)
        finally:
            await ctx.call(lambda: "done", name="clean up")

    assert (await shop.run(recorded(step))).output == "Hi."


@pytest.mark.parametrize("client", ["boto3", "anthropic"])
async def test_request_with_a_hint_is_signed_again(shop: Shop, client: str) -> None:
    def check(url: str, headers: Any, body: bytes) -> None:
        given = {name.lower(): value for name, value in headers.items()}
        names = given["authorization"].partition("SignedHeaders=")[2].partition(",")[0]
        request = AWSRequest(
            "POST", url, {key: given[key] for key in names.split(";") if key in given}, body
        )
        request.context["timestamp"] = given["x-amz-date"]
        signer = SigV4Auth(Credentials("test", "test"), "bedrock", "us-east-1")
        text = signer.string_to_sign(request, signer.canonical_request(request))
        is_valid = given["authorization"].endswith(signer.signature(text, request))
        seen.append((HINT.encode() in body, is_valid, int(given["content-length"]) == len(body)))

    def respond(request: httpx2.Request) -> httpx2.Response:
        check(str(request.url), request.headers, request.content)
        content = [{"type": "text", "text": "Hi."}]
        return httpx2.Response(200, json={"content": content, "stop_reason": "end_turn"})

    def before_send(request: Any, **_: object) -> None:
        headers = {k: v if isinstance(v, str) else v.decode() for k, v in request.headers.items()}
        check(request.url, headers, request.body)

    def step(_: StepContext) -> str:
        if client == "boto3":
            (aws := loops.bedrock_client(shop)).meta.events.register("before-send", before_send)
            aws.converse(modelId="m", messages=[{"role": "user", "content": [{"text": GOAL}]}])
            return f"Draft {len(seen)}"
        http = httpx2.Client(transport=httpx2.MockTransport(respond))
        keys: Any = {"aws_access_key": "test", "aws_secret_key": "test", "aws_region": "us-east-1"}
        with anthropic.AnthropicBedrock(http_client=http, **keys) as sdk:
            sdk.messages.create(model="m:0", messages=MESSAGES, max_tokens=9)
        return f"Draft {len(seen)}"

    seen, shop.rejections = list[tuple[bool, ...]](), 1
    assert (await shop.run(recorded(step))).success
    assert seen == [(False, True, True), (True, True, True)]


async def test_unknown_signer_cannot_receive_a_hint(shop: Shop) -> None:
    def step(_: StepContext) -> int:
        headers = {"authorization": "AWS4-HMAC-SHA256 Credential=key, SignedHeaders=host, S=0"}
        url, body = (
            f"{shop.server.address}/v1/chat/completions",
            {"model": "m", "messages": MESSAGES},
        )
        return httpx.post(url, json=body, headers=headers, verify=False).status_code

    shop.server.script, shop.rejections = lambda _: Reply(text="Hi."), 1
    assert "Put ctx.hint into the prompt" in str((await shop.run(recorded(step))).error)
    assert len(shop.sent) == 1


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
    assert "made no model call" in caplog.text


@pytest.mark.parametrize("make", [loops.chat, loops.async_responses])
async def test_evaluation_counts_only_faults_that_arrive(shop: Shop, make: Any) -> None:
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
    assert [text for text in seen if "Kept" in text] == ["Reply: Kept order-1."]
    assert (len(report.evaluation.trials), shop.paid) == (1, [])
