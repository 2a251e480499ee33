"""The ways to run a job. Each one finds its servers and keys in the environment."""

from __future__ import annotations

from typing import Any

import anthropic
import openai

from agentraft_ray import Budget, wrap
from benchmarks.performance.bill.jobs import ANTHROPIC, PRICES, Job

_SCHEMA = {
    "type": "object",
    "properties": {"value": {"type": "integer"}},
    "required": ["value"],
    "additionalProperties": False,
}
_MAX_TOKENS = 1_000


async def verified_batch(job: Job, rows: int, budget: Budget | None = None) -> int:
    """Run a job with AgentRaft's defaults, and return the number of rows that have succeeded."""
    async with wrap(job.step(), store="memory", prices=PRICES) as coordinator:
        batch = coordinator.batch(list(map(job.row, range(rows))), name="bill", budget=budget)
        return (await batch.aio.run()).succeeded


async def plain_loop(job: Job, rows: int, *, uses_cache: bool) -> None:
    """Send each row once to the job's first model, and verify nothing.

    With `uses_cache`, the loop's author has marked the shared text by hand.
    """
    model = job.models[0]
    send = _send_to_anthropic if model == ANTHROPIC else _send_to_openai
    client = anthropic.AsyncAnthropic() if model == ANTHROPIC else openai.AsyncOpenAI()
    async with client:
        for row in map(job.row, range(rows)):
            texts = [template.format(**row) for template in (job.shared, job.own) if template]
            blocks = [{"type": "text", "text": text} for text in texts]
            await send(client, model.partition(":")[2], blocks, uses_cache and bool(job.shared))


async def _send_to_anthropic(client: Any, model: str, blocks: list[Any], marks: bool) -> None:
    if marks:
        blocks[0]["cache_control"] = {"type": "ephemeral"}
    await client.messages.create(
        model=model,
        max_tokens=_MAX_TOKENS,
        messages=[{"role": "user", "content": blocks}],
        output_config={"format": {"type": "json_schema", "schema": _SCHEMA}},
    )


async def _send_to_openai(client: Any, model: str, blocks: list[Any], marks: bool) -> None:
    if marks:
        blocks[0]["prompt_cache_breakpoint"] = {"mode": "explicit"}
    await client.chat.completions.create(
        model=model,
        messages=[{"role": "user", "content": blocks}],
        response_format={"type": "json_schema", "json_schema": {"name": "a", "schema": _SCHEMA}},
        prompt_cache_options={"mode": "explicit"} if marks else openai.omit,
    )
