"""The soak workload: recorded calls, a thread, a rejection, a typed output and a child run."""

from dataclasses import dataclass

from agentraft_ray import Pipeline, StepContext, Task

__all__ = ["PIPELINE", "task"]

_SENTENCE = (
    "The buyer inspects each delivery on arrival and reports visible damage to the carrier. "
)
_REJECTED_ONE_IN = 16


@dataclass
class Clause:
    """One part of the typed output."""

    number: int
    text: str


def task(number: int) -> Task:
    """Return a task with its own document of 20 KB."""
    return Task(
        "Review the contract",
        {"number": number, "document": f"Contract {number}. {_SENTENCE * 230}"},
    )


async def read(ctx: StepContext) -> str:
    """Make three recorded calls."""

    async def strip(text: str) -> str:
        return text.strip()

    return [
        await ctx.call(strip, ctx.task.inputs["document"][: 2_000 + number]) for number in range(3)
    ][-1]


def draft(ctx: StepContext) -> str:
    """Run in a thread, and return an empty first output now and then."""
    return (
        ""
        if ctx.attempt == 0 and ctx.task.inputs["number"] % _REJECTED_ONE_IN == 0
        else str(ctx.outputs["read"])
    )


async def extract(ctx: StepContext) -> list[Clause]:
    """Return an output that is large enough to be sent to a verifier actor."""
    return [Clause(number, ctx.outputs["read"][:100]) for number in range(50)]


async def summarize(ctx: StepContext) -> str:
    """Return the summary that is the child run's only output."""
    return f"A summary for {ctx.run_id}."


async def delegate(ctx: StepContext) -> str:
    """Wait for a child run."""
    return str(await ctx.run(_CHILD, Task("Summarize")))


_CHILD = Pipeline([summarize], "soak-child")
PIPELINE = Pipeline([read, draft, extract, delegate], "soak")
