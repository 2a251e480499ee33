"""The application that wrote the store. Never edit it, because the store has its digest."""

from dataclasses import dataclass

from agentraft_ray import Guard, Pipeline, Price, RulesVerifier, Step, Vote, llm, wrap

guard = Guard()
VOTERS = [["openai:small", "openai:medium"], ["openai:large"]]
PRICES = {voter: Price(input=1, output=2) for stage in VOTERS for voter in stage}
ROWS = [
    {"claim": "paid", "account": "ann"},
    {"claim": "disputed-decided", "account": "bob"},
    {"claim": "disputed-queued", "account": "cy"},
    {"claim": "disputed-open", "account": "dee"},
    {"claim": "killed", "account": "eve"},
    {"claim": "same-account", "account": "eve"},
]
listeners = []


@dataclass
class Receipt:
    text: str


@guard.effect(entity="account")
def refund(account: str, amount: int) -> None:
    for listener in listeners:
        listener(f"refund {amount} to {account}")


def notify(claim: str) -> None:
    for listener in listeners:
        listener(f"notify {claim}")


async def pay(ctx) -> Receipt | None:
    await ctx.once("notify", notify, ctx.task.inputs["claim"])
    await ctx.call(refund, ctx.task.inputs["account"], ctx.outputs["read"])
    return Receipt(f"paid {ctx.outputs['read']:>{2}}")


def coordinator(store, bound=None, *, prompt="Amount of {claim}", pays=True):
    read = Step("read", llm(prompt, output=int), vote=Vote(voters=VOTERS, calibration=bound))
    steps = [read, Step("pay", pay)] if pays else [read]
    return wrap(
        Pipeline(steps, name="claims"), store=store, verifier=RulesVerifier(), prices=PRICES
    )
