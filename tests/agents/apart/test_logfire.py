"""Metering and budgets in a program that Logfire traces."""

import asyncio
import json
import sys

import pytest

from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded.shop import TOKENS, Shop

pytest.importorskip("logfire", reason="Logfire is tested by `make test-agents`")

# Instrumentation changes classes for the rest of the process, so each order has its own.
PROGRAM = """
import asyncio, json, sys
import anthropic, logfire, openai
from logfire.testing import TestExporter
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

address, order = sys.argv[1:]
spans, messages = TestExporter(), [{"role": "user", "content": "When?"}]
gpt = openai.AsyncOpenAI(base_url=f"{address}/v1", api_key="key")
claude = anthropic.Anthropic(base_url=address, api_key="key")
over_aiohttp = gpt.copy(http_client=openai.DefaultAioHttpClient())

def trace():
    processors = [SimpleSpanProcessor(spans)]
    logfire.configure(send_to_logfire=False, console=False, additional_span_processors=processors)
    logfire.instrument_openai()
    logfire.instrument_anthropic(claude)
    logfire.instrument_httpx(capture_all=True)

if order == "before":
    trace()

from agentraft_ray import Budget, RulesVerifier, Pipeline, Step, llm, recorded, wrap

async def chat(ctx, client=gpt):
    return (await client.chat.completions.create(model="m", messages=messages)).id

async def responses_stream(ctx):
    stream = await gpt.responses.create(model="m", input="Hi", stream=True)
    return len([event async for event in stream])

def anthropic_stream(ctx):
    with claude.messages.stream(model="m", messages=messages, max_tokens=200) as stream:
        return stream.get_final_text()

STEPS = [chat, responses_stream, anthropic_stream, lambda ctx: chat(ctx, over_aiohttp)]
STEPS += [*map(recorded, STEPS), llm("{n}", model="openai:m", base_url=f"{address}/v1")]

async def run(step):
    pipeline = Pipeline([Step("ask", step)])
    async with wrap(pipeline, store="memory", verifier=RulesVerifier()) as runner:
        rows = [{"n": n} for n in range(40)]
        status = await runner.batch(rows, name="b", goal="Ask", budget=Budget(tokens=600)).aio.run()
    names = [span.name for span in spans.exported_spans]
    traced = sum(name.startswith(("Chat", "Responses", "Message")) for name in names)
    spans.clear()
    return status.succeeded, status.cost.tokens, traced >= status.succeeded

async def main():
    if order == "after":
        await run(lambda _: "The hook is installed.")
        trace()
    print(json.dumps([await run(step) for step in STEPS]))
    await over_aiohttp.close()

asyncio.run(main())
"""


@pytest.mark.parametrize("order", ["before", "after"])
async def test_budget_stops_a_traced_batch(shop: Shop, order: str) -> None:
    shop.server.script = lambda _: Reply(text="At noon.")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PROGRAM, shop.server.address, order, stdout=asyncio.subprocess.PIPE
    )
    batches = json.loads((await process.communicate())[0])
    assert batches == [[4, 4 * TOKENS, True]] * 9
    assert len(shop.sent) == 4 * 9
