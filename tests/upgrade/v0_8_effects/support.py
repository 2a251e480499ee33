"""A payment service whose runs release 0.8.0 has left with unknown outcomes."""

from __future__ import annotations

from agentraft_ray import Coordinator, Limits, Pipeline, RedisCheckpointStore, StepContext, wrap
from agentraft_ray.errors import CallFailed
from agentraft_ray.limits import MAX_RETENTION_S

FOR_A_CENTURY = Limits(retention_s=MAX_RETENTION_S, idempotency_ttl_s=MAX_RETENTION_S)

faults: dict[str, int] = {}
requests: list[tuple[str, str]] = []


class BankError(Exception):
    def __init__(self, status_code: int) -> None:
        super().__init__(status_code)
        self.status_code = status_code


async def send(order: str, route: str) -> None:
    requests.append((order, route))
    if order in faults:
        raise BankError(faults.pop(order))


async def pay(ctx: StepContext) -> str:
    try:
        await ctx.once("transfer", send, ctx.run_id, "transfer")
    except CallFailed:
        if ctx.task.goal == "Fail":
            raise
        if ctx.task.goal == "Ask":
            await ctx.ask("Pay by card?")
        await ctx.once("card", send, ctx.run_id, "card")
        return "by card"
    return "by transfer"


def service(store: RedisCheckpointStore) -> Coordinator:
    return wrap(Pipeline([pay], "payments"), store=store, max_retries=0)
