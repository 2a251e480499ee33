"""A running batch reacts to refused calls, to effects and to decisions on released rows."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import openai
import pytest

from agentraft_ray import (
    Limits,
    Pipeline,
    Step,
    StepContext,
    Task,
    VerificationResult,
    Verifier,
    llm,
    wrap,
)
from agentraft_ray._providers.silence import SilenceWatch
from agentraft_ray._serving.settings import not_ready
from agentraft_ray.batch._running.concurrency import AdaptiveConcurrency
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import CallableVerifier
from tests.batch.shop import coordinator_of
from tests.core.engine.test_manager_losses import until
from tests.core.engine.test_unloading import wrapped

pytestmark = pytest.mark.slow


async def status_at_last_row(work: Any, rows: int, verifier: Any = None, **settings: Any) -> Any:
    seen = []

    async def step(ctx: StepContext) -> str:
        await work(ctx)
        if ctx.task.inputs["n"] == rows - 1:
            seen.append(await batch.status())
        return "The row is done."

    async with wrapped(Pipeline([Step("step", step, verifier=verifier)])) as coordinator:
        batch = coordinator.batch(
            [{"n": n} for n in range(rows)], name="b", goal="Go", **settings
        ).aio
        assert (await batch.run()).succeeded == rows
    return seen[0]


def in_children(agent: Any, depth: int) -> Any:
    """Return an agent that runs `agent` in a child run that is nested `depth` runs deep."""
    if not depth:
        return agent
    child = Step(f"child{depth}", in_children(agent, depth - 1))

    async def parent(ctx: StepContext) -> Any:
        return await ctx.run(child, dict(ctx.task.inputs))

    return parent


@pytest.mark.parametrize("depth", [0, 1, 2])
@pytest.mark.parametrize("retried_by", ["sdk", "call", "step"])
async def test_refusal_lowers_the_limit(retried_by: str, depth: int) -> None:
    replies = iter([Reply(status=429, headers={"retry-after-ms": "1"})])
    async with (
        ModelServer(lambda _: next(replies, Reply(text="Done."))) as server,
        openai.AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as sdk,
        httpx.AsyncClient(base_url=server.base_url("openai")) as http,
    ):
        body: Any = {"model": "m", "messages": [{"role": "user", "content": "Go"}]}

        async def post() -> None:
            (await http.post("/chat/completions", json=body)).raise_for_status()

        async def work(ctx: StepContext) -> str:
            if retried_by == "sdk":
                await sdk.chat.completions.create(**body)
            else:
                await (ctx.call(post, name="post") if retried_by == "call" else post())
            return "The call is done."

        status = await status_at_last_row(in_children(work, depth), 8, max_concurrency=2)
    assert (status.concurrency, status.bottleneck) == (1, "overload")


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("source", ["prompt", "sdk", "stream", "step", "verdict"])
async def test_call_near_its_timeout_is_noticed(
    source: str, depth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    noticed = []
    monkeypatch.setattr(AdaptiveConcurrency, "note_slow_call", lambda _: noticed.append(True))
    # Any call is near a timeout of a minute, and none is near a timeout of years.
    monkeypatch.setattr("agentraft_ray._util.load._NEAR_TIMEOUT", 1e-5)

    def timeout_s(*sources: str) -> float:
        return 60 if is_tight and source in sources else 1e8

    async def check(output: str) -> bool:
        await asyncio.sleep(0.01)
        return True

    async def work(ctx: StepContext) -> str:
        await prompt(ctx)
        reply = await sdk.chat.completions.create(
            model="m",
            messages=[{"role": "user", "content": "Go"}],
            stream=source == "stream",
            timeout=timeout_s("sdk", "stream"),
        )
        if isinstance(reply, openai.AsyncStream):
            _ = [chunk async for chunk in reply]
        await asyncio.sleep(0.01)
        return "The row is done."

    async with (
        ModelServer(lambda _: Reply(text="Done.", delay_s=0.01)) as server,
        openai.AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as sdk,
    ):
        for is_tight in (False, True):
            url = server.base_url("openai")
            prompt = llm("Go {n}", model="openai:m", base_url=url, timeout_s=timeout_s("prompt"))
            inner = Step("work", work, verifier=check, timeout_s=timeout_s("step"))

            async def parent(ctx: StepContext, child: Step = inner) -> Any:
                return await ctx.run(child, dict(ctx.task.inputs))

            async with wrap(
                Step("parent", parent) if depth else inner,
                store="memory",
                limits=Limits(verifier_timeout_s=timeout_s("verdict")),
            ) as coordinator:
                status = await coordinator.batch([{"n": 0}], name="b", goal="Go").aio.run()
            assert status.succeeded == 1
            assert bool(noticed) == is_tight


@pytest.mark.parametrize(
    ("failure", "bottleneck"),
    [
        (VerifierFault(FaultKind.BUSY, "the queue is full", "vllm"), "overload"),
        (not_ready("the server is starting"), "max_concurrency"),
    ],
)
async def test_start_of_a_verifier_is_no_overload(failure: VerifierFault, bottleneck: str) -> None:
    verdicts = iter([VerificationResult.fault(failure.message, failure=failure)])

    class Judge(Verifier):
        async def verify(self, request: Any) -> VerificationResult:
            return next(verdicts, VerificationResult.ok())

    status = await status_at_last_row(lambda _: asyncio.sleep(0), 8, Judge(), max_concurrency=2)
    assert status.bottleneck == bottleneck


@pytest.mark.parametrize("code", [429, 503])
async def test_stalled_batch_names_a_run_that_waits_for_its_service(
    code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agentraft_ray.batch._running.driver._SHORTAGE_S", 0.05)
    replies = iter([Reply(text="The row is done.")])
    refusal = Reply(status=code, message="private", headers={"retry-after": "300"})
    seen: list[Any] = []
    async with ModelServer(lambda _: next(replies, refusal)) as server:
        ask = llm("Sort {n}", model="openai:m", base_url=server.base_url("openai"))
        async with wrapped(Pipeline([Step("sort", ask)])) as coordinator:
            batch = coordinator.batch([{"n": 0}, {"n": 1}], name="b", max_concurrency=1).aio
            running = asyncio.create_task(batch.run(progress=seen.append))
            try:
                await until(lambda: seen and seen[-1].reason)
                status = await batch.status()
            finally:
                await batch.pause()
                await running
            [row] = await batch.rows(cause="outage:sort")
    assert (status.state, status.bottleneck) == ("running", "overload")
    assert "unavailable service in step 'sort'" in status.reason
    assert f"agentraft show {row.run_id}" in status.reason
    assert f"(HTTP {code})" in status.reason
    assert row.reason.startswith("The service at 127.0.0.1:")
    assert "private" not in status.redacted_reason


@asynccontextmanager
async def stalled(
    refusal: Reply, depth: int, has_news: Any, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a batch's client, and its status while a slow row runs beside a refused row."""
    monkeypatch.setattr("agentraft_ray.batch._running.driver._SHORTAGE_S", 0.05)
    replies = iter([Reply(text="The row is done.")])
    seen: list[Any] = []
    async with ModelServer(lambda _: next(replies, refusal)) as server:
        ask = in_children(
            llm("Sort {n}", model="openai:m", base_url=server.base_url("openai")), depth
        )

        async def sort(ctx: StepContext) -> Any:
            if ctx.task.inputs["n"] == 1:
                await asyncio.Event().wait()
            return await ask(ctx)

        async with wrapped(Pipeline([Step("sort", sort)])) as coordinator:
            rows = [{"n": n} for n in range(3)]
            batch = coordinator.batch(rows, name="b", goal="Sort", max_concurrency=2).aio
            running = asyncio.create_task(batch.run(progress=seen.append))
            try:
                await until(lambda: seen and has_news(seen[-1]))
                yield coordinator.client, await batch.status()
            finally:
                running.cancel()
                await asyncio.wait([running])


@pytest.mark.parametrize("depth", [1, 2])
async def test_stalled_batch_names_a_child_that_waits_for_its_service(
    depth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = Reply(status=429, message="private", headers={"retry-after": "300"})
    async with stalled(refusal, depth, lambda it: it.reason, monkeypatch) as (client, status):
        child = await client.result(status.reason.split()[-1])
    assert (status.state, status.bottleneck) == ("running", "overload")
    assert "unavailable service in step 'child1'" in status.reason
    assert [(wait.kind, wait.step) for wait in child.waits] == [("outage", "child1")]
    assert "private" not in status.redacted_reason


async def test_stalled_batch_names_a_server_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agentraft_ray._providers.silence._MIN_SILENCE_S", 0.05)
    monkeypatch.setattr("agentraft_ray._providers.silence._SLOWEST_FACTOR", 0)
    hang = Reply(text="Too late.", delay_s=600)
    async with stalled(hang, 1, lambda it: it.reason, monkeypatch) as (_, status):
        assert status.bottleneck == "outage"
    assert status.reason.startswith("Rows are waiting for a reply. The service at 127.0.0.1:")


async def test_stalled_batch_shows_its_overload_before_a_run_is_suspended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def is_overloaded(status: Any) -> bool:
        return bool(status.bottleneck == "overload")

    refusal = Reply(status=429, headers={"retry-after": "25"})
    async with stalled(refusal, 1, is_overloaded, monkeypatch) as (_, status):
        assert status.concurrency == 1


async def test_effect_keeps_the_initial_limit() -> None:
    status = await status_at_last_row(lambda ctx: ctx.once("send", lambda: "sent"), 2, canary=1)
    assert (status.concurrency, status.bottleneck) == (100, "effects")


@pytest.mark.parametrize("case", ["notice", "lost notice", "child"])
async def test_released_row_continues_while_other_rows_run(
    case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if case == "lost notice":
        monkeypatch.setattr("agentraft_ray._core.log.notices.Notices.send", lambda *_: None)
    has_sent, run_ids = asyncio.Event(), []

    async def draft(ctx: StepContext) -> str:
        if ctx.task.inputs["n"]:
            await has_sent.wait()
        run_ids.append(ctx.run_id)
        return "The draft is ready."

    async def send(ctx: StepContext) -> str:
        has_sent.set()
        return "The mail is sent."

    first = Step("draft", draft, needs_approval=True)

    async def delegate(ctx: StepContext) -> str:
        await ctx.run(Pipeline([first], "child"), Task("Go", ctx.task.inputs))
        return "The child has ended."

    async with wrapped(Pipeline([delegate if case == "child" else first, send])) as coordinator:
        batch = coordinator.batch([{"n": 0}, {"n": 1}], name="b", goal="Go").aio
        running = asyncio.create_task(batch.run())
        await until(lambda: run_ids)
        [row] = await batch.rows(limit=1)
        await until(lambda: not coordinator.connection.follows(str(row.run_id)))
        await coordinator.client.accept(run_ids[0], "draft", by="ann")
        await until(running.done)
        assert (running.result().succeeded, running.result().waiting) == (1, 1)


@pytest.mark.parametrize("is_child", [False, True])
async def test_effect_is_noticed_before_its_row_ends(is_child: bool) -> None:
    has_sent, has_ended = asyncio.Event(), asyncio.Event()

    async def send(ctx: StepContext) -> str:
        return await ctx.once("send", lambda: "The mail is sent.")

    async def work(ctx: StepContext) -> None:
        if ctx.task.inputs["n"] == 0:
            await (ctx.run(Pipeline([send]), Task("Send")) if is_child else send(ctx))
            has_sent.set()
            await has_ended.wait()
        elif ctx.task.inputs["n"] == 100:
            has_ended.set()
        await has_sent.wait()

    assert (await status_at_last_row(work, 101)).bottleneck == "effects"


async def test_stalled_batch_names_its_open_breaker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agentraft_ray.batch._running.driver._SHORTAGE_S", 0.05)
    seen: list[Any] = []
    async with coordinator_of(
        Step("sort", lambda _: "The row is done."),
        verifier=CallableVerifier(lambda _: False),
        failure_threshold=2,
    ) as coordinator:
        batch = coordinator.batch(list("abcdef"), name="b", max_concurrency=2).aio
        running = asyncio.create_task(batch.run(progress=seen.append))
        try:
            await until(lambda: seen and seen[-1].reason)
        finally:
            running.cancel()
            await asyncio.wait([running])
    assert seen[-1].bottleneck == "outage"
    assert "the breaker of" in seen[-1].reason


@pytest.mark.parametrize("has_replied", [False, True])
async def test_slow_first_reply_is_not_called_a_timeout(
    has_replied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_MIN_SILENCE_S", "_FIRST_SILENCE_S", "_SLOWEST_FACTOR"):
        monkeypatch.setattr(f"agentraft_ray._providers.silence.{name}", 0)
    url, notices = f"http://replied-{has_replied}.invalid", asyncio.Queue[Any]()
    if has_replied:
        SilenceWatch(url, notices.put_nowait).note_reply()
    watch = SilenceWatch(url, notices.put_nowait)
    text = str(await notices.get())
    watch.stop()
    assert ("does not respond in time" if has_replied else "has not replied yet") in text
