"""A pipeline that makes one request through the OpenAI client, with its default retries."""

import functools

import openai

from agentraft_ray import Pipeline, Step, StepContext

__all__ = ["pipeline"]


@functools.cache
def _client(url: str) -> openai.AsyncOpenAI:
    return openai.AsyncOpenAI(base_url=url, api_key="unused")


async def complete(url: str, prompt: str) -> str:
    """Return the model's reply."""
    response = await _client(url).chat.completions.create(
        model="counted", messages=[{"role": "user", "content": prompt}]
    )
    return response.choices[0].message.content or ""


async def answer(ctx: StepContext) -> str:
    """Answer the task with one rate-limited model call."""
    return await ctx.call(
        complete, ctx.task.inputs["url"], ctx.task.goal, kind="model", rate_limit="openai"
    )


pipeline = Pipeline([Step("answer", answer)], name="rate_limits")
