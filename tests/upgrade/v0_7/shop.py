"""The application that wrote the store. Never edit it, because the store has its digest."""

from typing import Literal

from agentraft_ray import OutputRejected, Pipeline, Price, RulesVerifier, Step, llm, wrap
from agentraft_ray.testing.model_server import Reply

MODEL = "claude-haiku-5-5"
PRICES = {MODEL: Price(input=1, output=5)}
FIRST_PROMPT = "Sort: {text}"
SECOND_PROMPT = "Sort with care: {text}"
INVOICES = ("repaid", "undone", "asked")

payments = []


def reply(request):
    """Answer as the model, which knows refunds only with the second prompt."""
    knows_refunds = "with care" in request.user
    is_billing = "invoice" in request.user or (knows_refunds and "refund" in request.user)
    return Reply(verdict={"value": "billing" if is_billing else "delivery"}, tokens=(900, 100))


def tickets(count):
    """Return rows of which only the first three have a known answer."""
    topics = ("invoice", "parcel", "refund")
    answers = {0: "billing", 1: "delivery", 2: "billing"}
    return [
        {"id": number, "text": f"{topics[number % 3]} {number}", "team": answers.get(number)}
        for number in range(count)
    ]


def sorter(store, prompt=FIRST_PROMPT):
    sort = llm(prompt, output=Literal["billing", "delivery"], model=f"anthropic:{MODEL}")
    return wrap(Step("sort", sort), store=store, verifier=RulesVerifier(), prices=PRICES)


def invoices():
    return [{"invoice": invoice, "ordered": 100} for invoice in INVOICES]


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


def payer(store):
    steps = [Step("read", read), Step("pay", pay), Step("reconcile", reconcile)]
    return wrap(Pipeline(steps, name="payables"), store=store, verifier=RulesVerifier())
