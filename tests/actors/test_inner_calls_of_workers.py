"""What steps call on a cluster is recorded by the coordinator of their run: no loss of a process or
a message has it made twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from agentraft_ray import Step
from agentraft_ray._protocol.records import CallRecorded
from agentraft_ray._runtime.commands import answer_command
from agentraft_ray.actors.rpc import names
from agentraft_ray.pipeline import StepContext
from tests.actors.conftest import Start
from tests.actors.local_cluster import LocalCluster, until

pytestmark = pytest.mark.server

COORDINATOR = names.coordinator("local", 0)
CALLS = 4


class Agent:
    """A step of some calls and an effect, which holds after each of them until it may continue."""

    def __init__(self, holds: bool = True) -> None:
        self.made: list[str] = []
        self.held_at: list[int] = []
        self.gate = asyncio.Event()
        if not holds:
            self.gate.set()

    async def tool(self, name: str) -> str:
        await asyncio.sleep(0)
        self.made.append(name)
        return f"the answer to {name}" * 10_000  # too long for the log itself

    async def run(self, ctx: StepContext) -> int:
        found = []
        for number in range(CALLS):
            found.append(await ctx.call(self.tool, str(number), name="tool"))
            await self._hold(number)
        found.append(await ctx.once("pay", self.tool, "pay"))
        await self._hold(CALLS)
        return sum(map(len, found))

    async def _hold(self, number: int) -> None:
        if number not in self.held_at and not self.gate.is_set():
            self.held_at.append(number)
            await asyncio.Event().wait()

    def assert_made_once(self) -> None:
        assert self.made == [*map(str, range(CALLS)), "pay"]


@pytest.mark.parametrize(
    "victim",
    [lambda cluster: cluster.tally.ran[-1].actor, lambda _: COORDINATOR],
    ids=["worker", "coordinator"],
)
async def test_a_process_that_dies_between_calls_repeats_none(
    cluster: LocalCluster, victim: Callable[[LocalCluster], str]
) -> None:
    agent = Agent()
    client = await cluster.client()
    subscriber = await client.submit(client.host([Step("agent", agent.run, max_errors=0)]), "run")
    for number in range(3):  # more workers in a row count as a failure of the step
        await until(lambda number=number: agent.held_at == [*range(number + 1)], f"call {number}")  # type: ignore[misc]
        if number == 2:
            agent.gate.set()
        cluster.kill(victim(cluster))
    result = await client.result(subscriber)
    assert result.success, result.error
    agent.assert_made_once()
    await cluster.check("run")


@pytest.mark.parametrize("when", ["before", "after"])
async def test_a_record_that_is_lost_on_its_way_is_sent_again_and_stands_once(
    cluster: LocalCluster, when: str
) -> None:
    agent = Agent(holds=False)
    client = await cluster.client()
    losses = cluster.faults.lose_before if when == "before" else cluster.faults.lose_after
    losses[COORDINATOR, "record"] = 3
    result = await client.run(client.host([Step("agent", agent.run)]), "run")
    assert result.success, result.error
    agent.assert_made_once()
    stages = [
        (record.name, record.stage)
        for record, _ in await cluster.records("run")
        if isinstance(record, CallRecorded)
    ]
    assert stages == [("tool", "ended")] * CALLS + [("pay", "began"), ("pay", "ended")]
    await cluster.check("run")


async def test_a_worker_that_stood_still_while_its_step_went_elsewhere_makes_no_effect(
    cluster: LocalCluster,
) -> None:
    agent, wakes = Agent(holds=False), asyncio.Event()
    begun: list[str] = []

    async def pays(ctx: StepContext) -> int:
        begun.append(ctx.run_id)
        if len(begun) == 1:
            await wakes.wait()
            begun.append("awake")
        return len(await ctx.once("pay", agent.tool, "pay"))

    client = await cluster.client()
    subscriber = await client.submit(client.host([Step("agent", pays)]), "run")
    await until(lambda: begun, "the step")
    stood = cluster.freeze(cluster.tally.ran[-1].actor)
    assert (await client.result(subscriber)).success
    wakes.set()
    await until(lambda: "awake" in begun, "the first worker goes on")
    cluster.thaw(stood)
    await until(lambda: cluster.calls[COORDINATOR, "record"] > 2, "it wants to pay as well")
    await asyncio.sleep(0.05)
    assert agent.made == ["pay"]
    await cluster.check("run")


async def test_disowned_step_ends_while_it_is_in_a_call(start: Start) -> None:
    cluster = await start(workers=1, slots=1)
    begun: list[int] = []

    async def tool() -> int:
        begun.append(1)
        if len(begun) == 1:
            await asyncio.Event().wait()
        return len(begun)

    async def calls(ctx: StepContext) -> int:
        return await ctx.call(tool, name="tool")

    client = await cluster.client()
    subscriber = await client.submit(client.host([Step("agent", calls)]), "run")
    await until(lambda: begun, "the call")
    await cluster.actor(cluster.workers[0]).disown("local/0:", "")
    assert (await client.result(subscriber)).output == 2
    assert [
        record.stage
        for record, _ in await cluster.records("run")
        if isinstance(record, CallRecorded)
    ] == ["ended"]


async def test_a_question_holds_no_worker_and_its_answer_repeats_no_call(start: Start) -> None:
    cluster = await start(workers=1, slots=1)
    agent = Agent(holds=False)

    async def asks(ctx: StepContext) -> str:
        await ctx.call(agent.tool, "price", name="tool")
        return str(await ctx.ask("Buy it?", ("yes", "no")))

    client = await cluster.client()
    compiled = client.host([Step("agent", asks)])
    subscriber = await client.submit(compiled, "run", until_waiting=True)
    assert (await client.result(subscriber)).waiting_for == ("answer:agent: Buy it?",)
    assert cluster.actor(names.worker("local", "", 0))._figures()["running"] == 0
    cluster.kill(COORDINATOR)
    assert await client.store.push_command(
        "run", answer_command(await cluster.state("run"), "yes", "", "ann")
    )
    result = await client.run(compiled, "run", None)
    assert (result.output, agent.made) == ("yes", ["price"])
    await cluster.check("run")
