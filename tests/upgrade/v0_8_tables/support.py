"""A batch with an effect, and tables with padded names and empty rows."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from agentraft_ray import Coordinator, Pipeline, RedisCheckpointStore, Step, StepContext, wrap
from agentraft_ray.batch import AsyncBatch

TABLES = {
    "padded": ("id, payee \n1, Ann\n2, '=Bo\n3, Cy\n4, Di\n", "id"),
    "padded_without_ids": ("id, payee \n1, Ann\n2, '=Bo\n3, Cy\n4, Di\n", None),
    "empty": ("id,payee\n1,Ann\n,\n,\n2,Bo\n3,Cy\n4,Di\n" + ",\n" * 3, "id"),
    "empty_without_ids": ("id,payee\n1,Ann\n,\n,\n2,Bo\n3,Cy\n4,Di\n" + ",\n" * 3, None),
}

paid: list[str] = []
after_payment: list[Any] = []


async def transfer(number: str) -> None:
    paid.append(number)


async def pay(ctx: StepContext) -> str:
    await ctx.once("transfer", transfer, ctx.task.inputs["id"])
    if ctx.task.inputs["id"] == "2" and after_payment:
        await after_payment.pop()()
    return "paid"


def service(store: RedisCheckpointStore) -> Coordinator:
    return wrap(Pipeline([Step("pay", pay)], "payments"), store=store)


def open_batch(coordinator: Coordinator, name: str) -> AsyncBatch:
    text, id_column = TABLES[name]
    (path := Path(f"{name}.csv")).write_text(text)
    return coordinator.batch(
        path, name=name, goal="Pay", id_column=id_column, max_concurrency=1
    ).aio
