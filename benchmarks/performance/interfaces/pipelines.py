"""The pipelines that the benchmark runs. Most read their size from the task's inputs."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray import Pipeline, Step, StepContext, SyncStepContext, Vote, edits, llm
from benchmarks.performance.rows.job import PROMPT, Address, is_copied

_POLL_S = 0.3


@dataclass
class Line:
    """A line of an invoice."""

    text: str
    amount: int


async def _reply(_: StepContext) -> str:
    return "The parcel arrives on Monday."


def _names_a_day(output: str) -> bool:
    return "Monday" in output


async def _double(number: int) -> int:
    return 2 * number


def _chain(steps: int) -> Pipeline:
    links = [Step(f"step {number}", _reply, verifier=_names_a_day) for number in range(steps)]
    return Pipeline(links, f"chain of {steps}")


async def _call(ctx: StepContext) -> int:
    return sum([await ctx.call(_double, number) for number in range(ctx.task.inputs["size"])])


async def _act(ctx: StepContext) -> int:
    numbers = range(ctx.task.inputs["size"])
    return sum([await ctx.once(f"order {number}", _double, number) for number in numbers])


async def _delegate(ctx: StepContext) -> list[str]:
    numbers = range(ctx.task.inputs["size"])
    return list(await asyncio.gather(*(ctx.run(reply, {"number": n}) for n in numbers)))


async def _read_lines(ctx: StepContext) -> list[Line]:
    return [Line(f"item {number}", number) for number in range(ctx.task.inputs["size"])]


def _edit(ctx: SyncStepContext) -> None:
    with (ctx.workdir / "package0/module0.py").open("a") as file:
        file.write("# edited\n")


def _arrive(bank: Path, order: int, orders: int) -> None:
    (bank / str(order)).touch()
    if len(list(bank.iterdir())) >= orders:
        (bank / "all").touch()


async def _transfer(bank: str, order: int, orders: int) -> None:
    # All payments must start before their failures pause the effect.
    _arrive(Path(bank), order, orders)
    while not Path(bank, "all").exists():  # noqa: ASYNC110, ASYNC240 - they may be in other processes
        await asyncio.sleep(_POLL_S)
    if order < orders:
        raise TimeoutError("The bank did not respond.")


async def _pay(ctx: StepContext) -> str:
    bank, order, orders = (ctx.task.inputs[name] for name in ("bank", "order", "orders"))
    await ctx.once("transfer", _transfer, bank, order, orders)
    return "The order is paid."


chain_2, chain_20, chain_200 = map(_chain, (2, 20, 200))
reply = Step("reply", _reply, verifier=_names_a_day)
calls = Step("calls", _call)
effects = Step("effects", _act)
children = Step("children", _delegate, children=[reply])
vote = Step("vote", _read_lines, vote=Vote(["a", "b"]))
folder = Step("folder", edits(_edit))
prompt = Step("prompt", llm(PROMPT, output=Address, model="openai:a"), verifier=is_copied)
approval = Step("approval", _reply, needs_approval=True)
payment = Step("payment", _pay)
