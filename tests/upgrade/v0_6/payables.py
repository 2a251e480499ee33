"""The application that wrote the store. Never edit it, because the store has its digest."""

from agentraft_ray import OutputRejected, Pipeline, RulesVerifier, Step, wrap

INVOICES = ("undone", "kept", "second-question", "first-question")
payments = []


def rows(day):
    return [{"invoice": invoice, "ordered": 100, "exported_on": day} for invoice in INVOICES]


def read(ctx) -> int:
    return 100 if ctx.hint else 1000


def transfer(invoice: str, amount: int) -> str:
    payments.append((invoice, amount))
    return f"paid {amount}"


async def pay(ctx) -> str:
    return await ctx.once("pay", transfer, ctx.task.inputs["invoice"], ctx.outputs["read"])


def reconcile(ctx) -> str:
    if ctx.outputs["read"] != ctx.task.inputs["ordered"]:
        raise OutputRejected("The total differs from the order.", blame="read")
    return ctx.outputs["pay"]


def coordinator(store):
    steps = [Step("read", read), Step("pay", pay), Step("reconcile", reconcile)]
    return wrap(Pipeline(steps, name="payables"), store=store, verifier=RulesVerifier())
