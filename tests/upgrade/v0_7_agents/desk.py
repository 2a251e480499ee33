"""The application that wrote the store. Never edit it, because the store has its digest."""

import os

import httpx

from agentraft_ray import LLMVerifier, Step, recorded, wrap
from agentraft_ray.testing.model_server import PASS, Reply

TOPICS = ("approved", "waiting", "delegated", "retried")
HINT = "Name the source."


def reply(request):
    """Answer as the writer, the analyst or the judge, which rejects the first "retried" report."""
    if request.model == "judge":
        is_bare = "Report on retried." in request.user and HINT not in request.user
        return Reply(verdict={**PASS, "verdict": "INCOMPLETE", "hint": HINT} if is_bare else PASS)
    if request.model == "analyst":
        return Reply(text="One lawsuit.")
    topic = request.body["messages"][1]["content"].partition("\n")[0]
    return Reply(text=f"Report on {topic}." + " See the filing." * (HINT in str(request.body)))


async def complete(model, system, user):
    messages = [{"role": "system", "content": system}, {"role": "user", "content": user}]
    async with httpx.AsyncClient(base_url=os.environ["OPENAI_BASE_URL"]) as client:
        response = await client.post(
            "/chat/completions", json={"model": model, "messages": messages}
        )
    return response.json()["choices"][0]["message"]["content"]


async def write(ctx) -> str:
    topic = ctx.task.inputs["topic"]
    if topic == "delegated":
        await complete("analyst", "Reply in two words.", topic)
    report = await complete("writer", "Write a report.", topic)
    if topic == "delegated" or (topic == "retried" and ctx.hint):
        await ctx.ask("Is the filing public?")
    return report


def writer(store):
    step = Step("write", recorded(write), goal="Write a report", needs_approval=True)
    return wrap(step, store=store, verifier=LLMVerifier.openai(model="judge"))


def topics():
    return [{"topic": topic} for topic in TOPICS]
