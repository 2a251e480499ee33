"""A pipeline of ten steps, each with one call of a model that answers instantly."""

from agentraft_ray import Pipeline, Step, StepContext, Task

__all__ = ["STEPS", "pipeline", "task_of"]

STEPS = 10
_TOKENS = 100  # Tokens per model call, so that the report shows whether a model was called.


async def model(step: str, order: dict[str, str]) -> str:
    """Return three sentences about an order."""
    return (
        f"The {step} of order {order['id']} is complete. {order['customer']} paid "
        f"{order['total']} EUR on {order['date']}. The parcel is insured, and the invoice was "
        "sent."
    )


async def _act(ctx: StepContext) -> str:
    async def ask(order: dict[str, str]) -> str:
        ctx.spend(tokens=_TOKENS)
        return await model(ctx.step_name.partition("-")[0], order)

    return await ctx.call(ask, ctx.task.inputs, name="model", kind="model")


pipeline = Pipeline([Step(f"review-{number}", _act) for number in range(STEPS)], name="ten-steps")


def task_of(number: int) -> Task:
    """Return a task with its own order."""
    order = {
        "id": f"A-{1_000 + number}",
        "customer": "Maria Keller",
        "total": f"{100 + number}.50",
        "date": f"2026-03-{1 + number % 28:02}",
    }
    return Task("Review the order", order, f"order-{number}")
