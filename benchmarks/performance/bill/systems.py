"""The ways to run a job. Each one finds its servers and keys in the environment."""

import base64
import tempfile
from typing import Any

import anthropic
import openai

from agentraft_ray import Budget, File, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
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


async def batch_with_jobs(job: Job, rows: int) -> int:
    """Like `verified_batch`, with the providers' jobs and the durable store that they need."""
    with tempfile.TemporaryDirectory() as directory:
        store = RedisCheckpointStore.embedded(directory)
        async with wrap(job.step(), store=store, prices=PRICES) as coordinator:
            batch = coordinator.batch(map(job.row, range(rows)), name="bill", provider_jobs=True)
            succeeded = (await batch.aio.run()).succeeded
        await store.close()
    return succeeded


async def plain_loop(job: Job, rows: int, *, uses_cache: bool) -> None:
    """Send each row once to the job's first model, and verify nothing.

    With `uses_cache`, the loop's author has marked the shared text by hand.
    """
    model = job.models[0]
    send = _send_to_anthropic if model == ANTHROPIC else _send_to_openai
    client = anthropic.AsyncAnthropic() if model == ANTHROPIC else openai.AsyncOpenAI()
    async with client:
        for row in map(job.row, range(rows)):
            files = {name: value for name, value in row.items() if isinstance(value, File)}
            values = row | dict.fromkeys(files, "")
            texts = [template.format(**values) for template in (job.shared, job.own) if template]
            blocks: list[Any] = [{"type": "text", "text": text} for text in texts]
            blocks += map(_document, files.values())
            await send(client, model.partition(":")[2], blocks, uses_cache and bool(job.shared))


def _document(file: File) -> dict[str, Any]:
    data = base64.b64encode(file.read()).decode()
    source = {"type": "base64", "media_type": file.media_type, "data": data}
    return {"type": "document", "source": source}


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
