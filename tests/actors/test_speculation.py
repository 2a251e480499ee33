"""Speculation on a cluster: one message for many steps, and whichever actor dies, no speculative work counts before its commit."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from agentraft_ray import AheadBy, ErrorType, Pipeline, Step
from agentraft_ray.actors.rpc import names
from agentraft_ray.pipeline import StepContext
from agentraft_ray.protocol.records import AttemptFailed, AttemptRejected
from agentraft_ray.taxonomy import VerificationResult
from agentraft_ray.verifier import CallableVerifier
from agentraft_ray.verifier.base import VerifyInput
from tests.actors.conftest import Start
from tests.actors.local_cluster import SERVER, LocalCluster, until

pytestmark = pytest.mark.server

STEPS = 24
COORDINATOR = names.coordinator("local", 0)
WORKER = names.worker("local", "", 0)
VERIFIER = names.verifier("local", 0)


async def add(ctx: StepContext) -> int:
    return before(ctx) + 1


def before(ctx: StepContext) -> int:
    number = int(ctx.step_name[4:-1])
    return int(ctx.outputs[f"add[{number - 1}]"]) if number else 0


def counting(cluster: LocalCluster, fn: Any = add, **words: Any) -> Pipeline:
    return Pipeline.repeat(cluster.noted(Step("add", fn, pure=True, **words)), STEPS)


class Held:
    """A step that waits in place `number` until it is released."""

    def __init__(self, number: int) -> None:
        self.name = f"add[{number}]"
        self.gate = asyncio.Event()

    async def __call__(self, ctx: StepContext) -> int:
        if ctx.step_name == self.name:
            await self.gate.wait()
        return before(ctx) + 1


async def small(request: VerifyInput) -> VerificationResult:
    """Asked at a verifier, because it might take its time; it looks at all that came before."""
    seen = [output for _, output in request.history]
    return VerificationResult.ok() if seen == list(range(1, request.output)) else VerificationResult.fail(ErrorType.CONTRADICTION)


async def test_many_steps_take_one_message_one_round_of_verdicts_and_one_append(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host(counting(cluster), CallableVerifier(small), max_speculate=7)
    assert (await client.run(compiled, "warm")).output == STEPS
    before_it = cluster.calls.copy()
    assert (await client.run(compiled, "run")).output == STEPS
    appends = cluster.calls[SERVER, "append"] - before_it[SERVER, "append"]
    assert appends == STEPS / 8 + 1  # and the claim; the last one also ends the run
    await cluster.check("warm", "run")


async def test_rules_judge_speculative_work_without_a_message(cluster: LocalCluster) -> None:
    client = await cluster.client()
    compiled = client.host(counting(cluster), max_speculate=STEPS)
    assert (await client.run(compiled, "run", listens=True)).output == STEPS
    assert not cluster.calls[VERIFIER, "exchange"]
    committed = [event.step_index for event in client.events["run"] if event.type.value == "step_committed"]
    assert committed == list(range(STEPS))
    await cluster.check("run")


async def test_what_was_built_on_a_rejected_output_is_made_anew(cluster: LocalCluster) -> None:
    async def step(ctx: StepContext) -> int:
        return before(ctx) + (50 if ctx.step_name == "add[5]" and not ctx.is_retry else 1)

    client = await cluster.client()
    compiled = client.host(counting(cluster, step), CallableVerifier(small), max_speculate=9)
    assert (await client.run(compiled, "run")).output == STEPS
    rejected = [record for record, _ in await cluster.records("run") if isinstance(record, AttemptRejected)]
    assert [record.certificate.step for record in rejected] == [5]
    assert (cluster.tally.count("add[5]"), cluster.tally.count("add[6]"), cluster.tally.count("add[4]")) == (2, 2, 1)
    await cluster.check("run")


async def test_votes_are_held_by_one_worker(cluster: LocalCluster) -> None:
    async def step(ctx: StepContext) -> int:
        return before(ctx) + (2 if ctx.step_name == "add[6]" and ctx.sample == 0 else 1)

    client = await cluster.client()
    compiled = client.host(counting(cluster, step, samples=AheadBy(2, max_samples=8)), max_speculate=STEPS)
    assert (await client.run(compiled, "run")).output == STEPS
    assert cluster.tally.count("add[6]") == 4
    assert len(cluster.tally.ran) == 2 * STEPS + 2
    await cluster.check("run")


async def test_a_worker_that_dies_in_speculation_loses_only_what_was_not_committed(start: Start) -> None:
    cluster = await start(workers=1)
    client, held = await cluster.client(), Held(12)
    subscriber = await client.submit(client.host(counting(cluster, held), max_speculate=7), "run")
    await until(lambda: cluster.tally.count(held.name) == 1, "it runs speculatively")
    cluster.kill(WORKER)
    held.gate.set()
    assert (await client.result(subscriber)).output == STEPS
    assert [cluster.tally.count(f"add[{n}]") for n in (7, 8, 12, 13)] == [1, 2, 2, 1]
    assert not [record for record, _ in await cluster.records("run") if isinstance(record, AttemptFailed)]
    await cluster.check("run")


async def test_a_coordinator_that_dies_while_steps_speculate_is_followed_by_one_that_runs_them_again(cluster: LocalCluster) -> None:
    client, held = await cluster.client(), Held(12)
    subscriber = await client.submit(client.host(counting(cluster, held), max_speculate=7), "run")
    await until(lambda: cluster.tally.count(held.name) == 1, "it runs speculatively")
    cluster.kill(COORDINATOR)
    await until(lambda: cluster.tally.count(held.name) == 2, "it runs speculatively again")
    held.gate.set()
    assert (await client.result(subscriber)).output == STEPS
    await cluster.check("run")


async def test_a_coordinator_that_was_replaced_while_steps_speculated_has_them_stopped(start: Start) -> None:
    cluster = await start(workers=1)
    client, held = await cluster.client(), Held(12)
    subscriber = await client.submit(client.host(counting(cluster, held), max_speculate=7), "run")
    await until(lambda: cluster.tally.count(held.name) == 1, "it runs speculatively")
    cluster.replaced(COORDINATOR)  # the old one continues as a zombie
    await until(lambda: cluster.tally.count(held.name) == 2, "it runs speculatively for the new one")
    held.gate.set()
    assert (await client.result(subscriber)).output == STEPS
    assert cluster.tally.count("add[13]") == 1  # the worker ended what the old one had asked for
    await cluster.check("run")


async def test_a_verifier_that_dies_is_asked_again(cluster: LocalCluster) -> None:
    asked = 0
    gate = asyncio.Event()

    async def slow(request: VerifyInput) -> VerificationResult:
        nonlocal asked
        asked += 1
        await gate.wait()
        return await small(request)

    client = await cluster.client()
    subscriber = await client.submit(client.host(counting(cluster), CallableVerifier(slow), max_speculate=7), "run")
    await until(lambda: asked == 8, "all verdicts are asked for at once")
    cluster.kill(VERIFIER)
    gate.set()
    assert (await client.result(subscriber)).output == STEPS
    assert len(cluster.tally.ran) == STEPS
    await cluster.check("run")


async def test_cancelling_stops_speculative_work(cluster: LocalCluster) -> None:
    client, held = await cluster.client(), Held(5)
    subscriber = await client.submit(client.host(counting(cluster, held), max_speculate=STEPS), "run")
    await until(lambda: cluster.tally.count(held.name) == 1, "it runs speculatively")
    await client.cancel("run")
    assert (await client.result(subscriber)).status == "cancelled"
    await until(lambda: cluster.tally.ran[-1].is_over, "the step is stopped")
    assert cluster.tally.ran[-1].step == held.name
    await cluster.check("run", outcome="cancelled")
