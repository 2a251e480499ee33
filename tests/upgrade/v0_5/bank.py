"""The application that wrote the store. Never edit it, because the store has its digest."""

from agentraft_ray import (
    Guard,
    OutputRejected,
    Pipeline,
    RulesVerifier,
    Step,
    VerificationResult,
    Vote,
    llm,
    wrap,
)

ROWS = [
    {"account": "repaired", "pages": ["plain", "fee"], "total": 5},
    {"account": "blamed", "pages": ["plain", "plain"], "total": 7},
    {"account": "child", "pages": ["plain", "disputed"], "total": 30},
    {"account": "refused", "pages": ["plain"], "total": 10},
]
guard, payments, watched = Guard(), [], {"refused"}
amount = llm("Amount on {page}", output=int)
page = Step("page", amount, vote=Vote(["openai:small", "openai:medium"]))


def fee(ctx) -> int:
    return -5 if ctx.hint else 5


charge = Step("charge", fee)


async def read(ctx) -> list[int]:
    return [
        await ctx.run(charge if text == "fee" else page, {"page": text}, hint=ctx.hint)
        for text in ctx.task.inputs["pages"]
    ]


def balance(ctx) -> int:
    return ctx.task.inputs["total"]


def adds_up(output: int, read: list[int]) -> bool:
    if sum(read) != output:
        raise OutputRejected("Fees are negative.", blame="read")
    return True


@guard.effect(entity="account")
async def transfer(account: str, amount: int) -> str:
    payments.append((account, amount))
    return f"paid {amount}"


@guard.before(transfer)
def is_trusted(account: str):
    return account not in watched or VerificationResult.abstain("The account is watched.")


async def pay(ctx) -> str:
    return await transfer(ctx.task.inputs["account"], ctx.outputs["balance"])


def coordinator(store):
    steps = [
        Step("read", read, children=[page, charge]),
        Step("balance", balance, verifier=adds_up),
        Step("pay", pay),
    ]
    return wrap(Pipeline(steps, name="statements"), store=store, verifier=RulesVerifier())
