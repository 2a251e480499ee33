"""Tests that an effect counts as not performed only if that is certain."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from typing import Any

import pytest

from agentraft_ray import StepContext
from agentraft_ray.errors import CallFailed, EffectNotPerformed
from tests.worker.helpers import (
    TASK,
    HttpError,
    Service,
    coordinator_for,
    run_with_answers,
)


@pytest.fixture
async def url() -> AsyncIterator[str]:
    """Serve responses whose status is the path of the request."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        status = (await reader.readuntil(b"\r\n\r\n")).split()[1][1:]
        writer.write(b"HTTP/1.1 %b X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n" % status)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def send_blocking(library: Any, method: str, url: str) -> None:
    if library is not urllib:
        library.request(method, url, verify=False).raise_for_status()
        return
    try:
        urllib.request.urlopen(urllib.request.Request(url, method=method)).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise


async def send(library: Any, method: str, url: str, *, is_async: bool) -> None:
    if not is_async:
        await asyncio.to_thread(send_blocking, library, method, url)
    elif library.__name__ == "aiohttp":
        async with library.request(method, url) as response:
            response.raise_for_status()
    else:
        async with library.AsyncClient(verify=False) as client:
            (await client.request(method, url)).raise_for_status()


@pytest.mark.slow
@pytest.mark.parametrize("client", ["urllib", "requests", "httpx", "async httpx", "async aiohttp"])
@pytest.mark.parametrize(
    ("requests", "status"),
    [
        ("POST 402", "failed"),
        ("GET 200, POST closed, POST 404, POST 422", "failed"),
        ("POST 409", "unknown"),
        ("POST 200, POST 429", "unknown"),
        ("PUT 500, GET 404", "unknown"),
        ("DELETE 200, POST closed", "unknown"),
    ],
)
async def test_outcome_depends_on_all_requests(
    client: str, requests: str, status: str, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    library, errors = pytest.importorskip(client.rsplit(maxsplit=1)[-1]), []

    async def act() -> None:
        for method, path in map(str.split, requests.split(", ")):
            base = f"http://127.0.0.1:{closed.getsockname()[1]}" if path == "closed" else url
            try:
                await send(library, method, f"{base}/{path}", is_async="async" in client)
            except Exception as error:
                errors.append(error)
        raise errors[-1]

    async def step(ctx: StepContext) -> str:
        with pytest.raises(CallFailed):
            await ctx.once("act", act)
        return "handled"

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        result = await run_with_answers(coordinator_for(step))
    assert (result.output, [effect.status for effect in result.effects]) == ("handled", [status])


@pytest.mark.parametrize(
    ("error", "answers", "statuses"),
    [
        (EffectNotPerformed("closed"), (), ["failed", "succeeded"]),
        (KeyError("id"), ("no",), ["failed", "succeeded"]),
        (KeyError("id"), ("yes", "R-1"), ["succeeded"]),
        (KeyError("id"), (), ["unknown"]),
        (ExceptionGroup("both", [EffectNotPerformed(), KeyError()]), (), ["unknown"]),
    ],
)
async def test_each_execution_is_listed(
    error: Exception, answers: tuple[str, ...], statuses: list[str]
) -> None:
    service = Service(pay=[error])

    async def step(ctx: StepContext) -> str:
        with contextlib.suppress(CallFailed):
            await ctx.once("pay", service, "pay")
        return f"receipt {await ctx.once('pay', service, 'pay')}"

    result = await run_with_answers(coordinator_for(step), *answers)
    assert [effect.status for effect in result.effects] == statuses
    assert len(service.calls) == len(statuses)


async def test_refusal_does_not_resolve_an_earlier_try_with_the_same_key() -> None:
    service = Service(pay=[TimeoutError(), HttpError(400)])
    result = await run_with_answers(
        coordinator_for(lambda ctx: ctx.once("pay", service, "pay", keyed=True), max_retries=0)
    )
    assert [effect.status for effect in result.effects] == ["unknown"]


async def test_unknown_effect_in_a_task_group_is_no_outage() -> None:
    service = Service(pay=[HttpError(503)])

    async def step(ctx: StepContext) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(ctx.once("pay", service, "pay"))

    assert "Has it happened?" in (await run_with_answers(coordinator_for(step))).waiting_for[0]


async def test_fork_asks_about_an_effect_that_raised() -> None:
    service = Service(pay=[KeyError("id")])

    async def step(ctx: StepContext) -> str:
        return await ctx.once("pay", service, "pay")

    async with coordinator_for(step) as coordinator:
        assert (await coordinator.run(TASK)).status == "failed"
        result = await coordinator.resume(await coordinator.fork(TASK.id, "step"))
    assert "Has it happened?" in result.waiting_for[0]
    assert service.calls == ["pay"]


@pytest.mark.parametrize(("kind", "output"), [("model", "ask 2"), ("tool", None)])
async def test_status_402_is_an_outage_only_for_models(kind: Any, output: str | None) -> None:
    service = Service(ask=[HttpError(402)])
    coordinator = coordinator_for(
        lambda ctx: ctx.call(service, "ask", name="ask", kind=kind), max_retries=0
    )
    assert (await run_with_answers(coordinator)).output == output


async def test_blank_answer_is_not_taken_as_the_result_of_a_confirmed_effect() -> None:
    payments: list[int] = []

    async def pay() -> str:
        payments.append(120)
        raise TimeoutError

    async def settle(ctx: StepContext) -> str:
        return await ctx.once("pay", pay)

    result = await run_with_answers(coordinator_for(settle), "yes", " ", "T-17")
    assert (result.output, payments) == ("T-17", [120])
