"""The CPU time of the same SDK calls outside a step and inside one, in alternating rounds."""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import anthropic
import boto3
import click
import httpx2
import openai
from google import genai

from agentraft_ray import (
    Budget,
    Pipeline,
    Price,
    RateLimit,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray._providers.models import DEFAULT_MODELS
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table

_MAX_OVERHEAD = 0.15
_TOKENS_PER_CALL = 150
_WIDE = RateLimit(tokens_per_minute=10**9)
_PROMPT = "Summarize this sentence. " * 40
_MESSAGES: Any = [{"role": "user", "content": _PROMPT}]

_Calls = Callable[[int], Awaitable[None]]


@benchmark(quick={"rounds": 3, "calls": 20})
@click.option("--rounds", type=options.COUNT, default=15, help="Pairs of measurements.")
@click.option("--calls", type=options.COUNT, default=50, help="Calls in each measurement.")
@click.option("--limits", is_flag=True, help="Also enforce a budget and a rate limit.")
def main(rounds: int, calls: int, limits: bool) -> Results:
    """Compare metered and bare SDK calls to a server in another process."""
    command = [sys.executable, "-m", "agentraft_ray.testing.model_server"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:  # noqa: S603
        try:
            assert server.stdout is not None
            url = server.stdout.readline().strip()
            found = asyncio.run(_measure(url, rounds, calls, has_limits=limits))
        finally:
            server.terminate()
    rows = [
        (name, f"{row['bare_s'] * 1e6:,.0f}", f"{row['added']:.1%}") for name, row in found.items()
    ]
    print(table(("call", "bare CPU (µs)", "added"), rows))
    slow = [name for name, row in found.items() if row["added"] > _MAX_OVERHEAD]
    return Results(
        found, [f"metering must add at most {_MAX_OVERHEAD:.0%} to {name}" for name in slow]
    )


async def _measure(url: str, rounds: int, calls: int, *, has_limits: bool) -> dict[str, Any]:
    class Redirect(httpx2.AsyncHTTPTransport):
        """A transport that lets a client keep OpenAI's address, so that list prices apply."""

        async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
            request.url = target
            return await super().handle_async_request(request)

    async def stream() -> None:
        async for _ in await chat(
            model="m", messages=_MESSAGES, stream=True, stream_options={"include_usage": True}
        ):
            pass

    target = httpx2.URL(f"{url}/v1/chat/completions")
    gpt = openai.AsyncOpenAI(api_key="key", http_client=httpx2.AsyncClient(transport=Redirect()))
    chat = gpt.chat.completions.create
    claude = anthropic.Anthropic(base_url=url, api_key="key")
    gemini = genai.Client(api_key="key", http_options={"base_url": url})
    bedrock = boto3.Session("id", "key", region_name="us-east-1").client(
        "bedrock-runtime", endpoint_url=url
    )
    turns = [{"role": "user", "content": [{"text": _PROMPT}]}]
    loads = {
        "openai": _awaited(lambda: chat(model="m", messages=_MESSAGES)),
        "openai, list price": _awaited(
            lambda: chat(model=DEFAULT_MODELS["openai"], messages=_MESSAGES)
        ),
        "openai, streamed": _awaited(stream),
        "anthropic": _in_thread(
            lambda: claude.messages.create(model="m", messages=_MESSAGES, max_tokens=99)
        ),
        "boto3": _in_thread(lambda: bedrock.converse(modelId="m", messages=turns)),
        "gemini": _in_thread(lambda: gemini.models.generate_content(model="m", contents=_PROMPT)),
    }
    async with gpt:
        return {
            name: await _compare(
                load,
                DEFAULT_MODELS["openai"] if "list price" in name else "m",
                rounds,
                calls,
                has_limits=has_limits,
            )
            for name, load in loads.items()
        }


def _awaited(call: Callable[[], Awaitable[object]]) -> _Calls:
    async def repeat(count: int) -> None:
        for _ in range(count):
            await call()

    return repeat


def _in_thread(call: Callable[[], object]) -> _Calls:
    def repeat(count: int) -> None:
        for _ in range(count):
            call()

    return lambda count: asyncio.to_thread(repeat, count)


async def _compare(
    load: _Calls, model: str, rounds: int, calls: int, *, has_limits: bool
) -> dict[str, float]:
    async def cpu_s(_: StepContext | None = None) -> float:
        started = time.process_time()
        await load(calls)
        return (time.process_time() - started) / calls

    pairs = []
    async with wrap(
        Pipeline([Step("call", cpu_s)]),
        store="memory",
        verifier=RulesVerifier(),
        prices={"m": Price(input=1, output=2)},
        budget=Budget(usd=1000) if has_limits else None,
        rate_limits={model: _WIDE} if has_limits else None,
    ) as coordinator:
        for _ in range(rounds + 1):
            result = await coordinator.run(Task("Call"))
            if result.cost.tokens != calls * _TOKENS_PER_CALL or not result.cost.usd:
                raise click.ClickException(f"Every call must be charged, got {result.cost}.")
            pairs.append((await cpu_s(), result.output))
    del pairs[0]  # The first round loads modules and prices.
    return {
        "bare_s": statistics.median(bare for bare, _ in pairs),
        "added": statistics.median(metered / bare - 1 for bare, metered in pairs),
    }
