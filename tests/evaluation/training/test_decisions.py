"""Tests of the path from reviewers' decisions to training examples."""

from __future__ import annotations

import asyncio
from pathlib import Path

from agentraft_ray import Coordinator, Step, Task
from agentraft_ray.client import Decision
from agentraft_ray.evaluation import Audit
from agentraft_ray.evaluation._training.dataset import examples_of, read_outputs, split
from agentraft_ray.evaluation._training.train import _usable
from agentraft_ray.verifier import LabelledCase
from agentraft_ray.verifier.calibration._cases import write_cases
from tests.batch.shop import batch_of, coordinator_of, tickets

WRONG, RIGHT = "The parcel is in Rome.", "The parcel is in Oslo."
STEPS = [Step("reply", lambda _: WRONG, needs_approval=True), Step("send", lambda _: "Sent.")]


async def decide(shop: Coordinator, run_id: str) -> None:
    await shop.run(Task("Reply", {"tracking": f"Parcel {run_id} is in Oslo."}, id=run_id))
    [wait] = await shop.client.waits(run_id)
    await shop.client.decide(Decision(run_id, wait.id, "accept", RIGHT))
    await shop.resume(run_id)


async def edited_cases(runs: int) -> list[LabelledCase]:
    async with coordinator_of(*STEPS) as shop:
        for number in range(runs):
            await decide(shop, f"r{number}")
        return await shop.client.labelled_cases(trust_verifiers=True)


def test_decisions_train_a_verifier(tmp_path: Path) -> None:
    write_cases(file := tmp_path / "cases.jsonl", asyncio.run(edited_cases(5)))
    training, held_out = split(_usable(read_outputs(file), trust_verifiers=False), 0.2)
    assert len(training) == 8
    assert len({output.case.request.task.id for output in held_out}) == 1
    assert {
        (pair.sentence, "Oslo" in pair.evidence, example.is_unsupported)
        for output in training
        for example in examples_of(output)
        for pair in example.pairs
    } == {(WRONG, True, True), (RIGHT, True, False)}


async def test_forks_do_not_repeat_copied_cases() -> None:
    async with coordinator_of(*STEPS) as shop:
        client = shop.client

        async def runs_of_cases(*run_ids: str) -> list[str]:
            return [case.request.task.id for case in await client.labelled_cases(run_ids or None)]

        await decide(shop, "r")
        await shop.resume(first := await client.fork("r", "send"))
        await shop.resume(second := await client.fork(first, "send"))
        await shop.resume(apart := await client.fork(second, "send", new_keys=True))
        assert await runs_of_cases() == await runs_of_cases(second, "r") == ["r", "r"]
        assert await runs_of_cases(apart, second, first) == [first, first]
        await shop.resume(again := await client.fork(second, "reply"))
        await client.accept(again, "reply")
        await shop.resume(again)
        assert await runs_of_cases("r", again) == ["r", "r", again]


async def test_wrong_outputs_of_an_audit_train_a_verifier(tmp_path: Path) -> None:
    async with coordinator_of(Step("reply", lambda _: WRONG)) as shop:
        await batch_of(shop, tickets(1)).run()
        await (audit := Audit(shop.client, "tickets")).draw()
        await audit.label((await audit.unlabelled())[0].run_id, "wrong")
        write_cases(file := tmp_path / "cases.jsonl", await audit.cases())
    assert len(_usable(read_outputs(file), trust_verifiers=False)) == 1
