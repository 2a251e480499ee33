"""The evaluated pipeline: a chain of steps whose model copies a text."""

import asyncio
import random
from collections.abc import Iterator

from agentraft_ray import Pipeline, Step, StepContext, Task, VerifyInput
from agentraft_ray.verifier import CallableVerifier

TOKENS_PER_CALL = 100
_TEXT = (
    "The review of order {} is complete. Alba Stores paid {} EUR on {}. The parcel is insured, and "
    "the invoice was sent."
)


async def _copy(ctx: StepContext) -> str:
    async def model(text: str) -> str:
        await asyncio.sleep(ctx.task.inputs["latency_s"])
        ctx.spend(tokens=TOKENS_PER_CALL)
        return text

    number = int(ctx.step_name[1:])
    text = ctx.outputs[f"s{number - 1}"] if number else ctx.task.inputs["text"]
    return await ctx.call(model, text, name="model", kind="model")


async def _keeps_facts(request: VerifyInput) -> bool:
    return all(fact in request.output for fact in request.task.inputs["facts"])


def chain(steps: int) -> Pipeline:
    """Return a chain whose verifiers notice only the loss of three facts."""
    verifier = CallableVerifier(_keeps_facts)
    return Pipeline([Step(f"s{at}", _copy, verifier=verifier) for at in range(steps)], "chain")


one_step = chain(1)


def tasks(count: int, document_bytes: int = 0, latency_s: float = 0.0) -> Iterator[Task]:
    """Yield tasks with distinct facts, and with a document that the steps ignore."""
    for at in range(count):
        facts = [f"A-{1000 + at}", f"{100 + at}.50", f"2026-03-{1 + at % 28:02}"]
        document = random.Random(at).randbytes(document_bytes // 2).hex()
        inputs = {"text": _TEXT.format(*facts), "facts": facts, "document": document}
        yield Task("Review the order", {**inputs, "latency_s": latency_s}, f"order-{at}")
