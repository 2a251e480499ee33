"""The application that wrote the store. Never edit it, because the store has its digest."""

from agentraft_ray import Limits, Pipeline, RulesVerifier, Step, wrap
from agentraft_ray.limits import MAX_RETENTION_S

FOR_A_CENTURY = Limits(
    retention_s=MAX_RETENTION_S,
    archive_retention_s=MAX_RETENTION_S,
    idempotency_ttl_s=MAX_RETENTION_S,
    backup_window_s=MAX_RETENTION_S,
)

mails = []
bookings = []


def write(ctx) -> str:
    return f"Hello {ctx.task.inputs['customer']}"


def write_politely(ctx) -> str:
    return f"Dear {ctx.task.inputs['customer']}"


async def send(ctx) -> str:
    await ctx.once("mail", mails.append, ctx.outputs["write"])
    return ctx.outputs["write"]


def close(ctx) -> str:
    return ctx.outputs["send"]


def service(store, release):
    """Return a release of the service. The second adds a step, and the third edits the first."""
    steps = [
        Step("write", write if release < 3 else write_politely, needs_approval=True),
        Step("send", send),
    ]
    if release > 1:
        steps.append(Step("close", close, goal=f"Release {release}", approve_before=True))
    pipeline = Pipeline(steps, name="replies")
    return wrap(pipeline, store=store, verifier=RulesVerifier(), limits=FOR_A_CENTURY)


def orders(night, count=3):
    """Return the rows of a night. Each night corrects the note of row 0."""
    rows = [{"id": number, "note": f"MARKER_{number}"} for number in range(count)]
    rows[0]["note"] = f"night {night}"
    return rows


async def book(ctx) -> str:
    await ctx.once("book", bookings.append, ctx.task.inputs["id"])
    return ctx.task.inputs["note"]


def bookkeeper(store):
    step = Step("book", book, goal="Book the order")
    return wrap(step, store=store, verifier=RulesVerifier(), limits=FOR_A_CENTURY)
