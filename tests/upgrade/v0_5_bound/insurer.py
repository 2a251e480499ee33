"""The application that wrote the store. Never edit it, because the store has its digest."""

from agentraft_ray import Guard, Pipeline, RulesVerifier, Step, Vote, llm, wrap

ROWS = [
    {"claim": "paid", "receipt": "plain"},
    {"claim": "disputed-decided", "receipt": "plain"},
    {"claim": "disputed-open", "receipt": "plain"},
    {"claim": "child-decided", "receipt": "disputed"},
    {"claim": "child-open", "receipt": "disputed"},
]
VOTERS = ["openai:small", "openai:medium"]
guard, payments = Guard(), []
fee = Step("fee", llm("Fee on {receipt}", output=int), vote=Vote(VOTERS))


def is_positive(output: int) -> bool:
    return output > 0


@guard.effect(entity="claim")
async def transfer(claim: str, amount: int) -> str:
    payments.append((claim, amount))
    return f"paid {amount}"


async def pay(ctx) -> str:
    extra = await ctx.run(fee, {"receipt": ctx.task.inputs["receipt"]})
    return await transfer(ctx.task.inputs["claim"], ctx.outputs["read"] + extra)


def coordinator(store, bound=None, *, pays=True):
    prompt = llm("Amount of {claim}", output=int, system='Reply as in {"value": 1}.')
    read = Step("read", prompt, verifier=is_positive, vote=Vote(VOTERS, calibration=bound))
    steps = [read, Step("pay", pay, children=[fee])] if pays else [read]
    return wrap(Pipeline(steps, name="claims"), store=store, verifier=RulesVerifier())
