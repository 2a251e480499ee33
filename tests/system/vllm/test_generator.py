"""Tests of ``llm(model="vllm:ADDRESS")`` with a real server and default options."""

from dataclasses import dataclass
from typing import Literal

import pytest

from agentraft_ray import Step, Task, llm, wrap
from agentraft_ray._core.worker.wave_call import WaveCall
from agentraft_ray._serving.vllm.server import local_engines
from agentraft_ray.verifier import VLLMVerifier
from tests.verifier.vllm.test_vllm import request

pytestmark = pytest.mark.vllm

GRANITE = "ibm-granite/granite-4.0-350m"


@dataclass
class Address:
    city: str
    house_number: int
    country: Literal["France", "Germany"]


async def test_typed_generator_shares_its_server_with_a_judge() -> None:
    prompt = llm("Extract the address: {text}", output=Address, model=f"vllm:{GRANITE}")
    judge = VLLMVerifier(GRANITE)
    try:
        async with wrap(Step("read", prompt), store="memory") as coordinator:
            result = await coordinator.run(Task("", {"text": "12 Rue Neuve, Lyon, France"}))
            assert result.success, result.error or result.waiting_for
            assert isinstance(result.output, Address)
            assert result.cost.tokens > 0
            too_long = await coordinator.run(Task("", {"text": "Lyon, " * 9_000}))
            assert "8192" in str(too_long.error)
        assert local_engines().server(*judge.engines()).state.engine
        assert (await judge.verify(request(deadline_s=600))).failure is None
    finally:
        judge.close()


async def test_batch_uses_waves(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = []
    send = WaveCall.send

    async def note(call: WaveCall) -> str | None:
        replies.append(await send(call))
        return replies[-1]

    monkeypatch.setattr(WaveCall, "send", note)
    prompt = llm("Extract the address: {text}", output=Address, model=f"vllm:{GRANITE}")
    rows = [{"text": f"{number} Rue Neuve, Lyon, France"} for number in range(1, 5)]
    try:
        async with wrap(Step("read", prompt), store="memory") as coordinator:
            assert (await coordinator.run(Task("", rows[0]))).success  # The server has started.
            status = await coordinator.batch(rows, name="addresses").aio.run()
    finally:
        VLLMVerifier(GRANITE).close()
    assert (status.succeeded, len(replies)) == (4, 4)
    assert all(replies)


async def test_each_retry_finds_a_new_candidate() -> None:
    prompt = llm(
        "Name one city in {country}. Reply with only its name.",
        model=f"vllm:{GRANITE}",
        max_tokens=12,
        temperature=0,
        candidates=8,
    )
    cities: list[str] = []

    def is_third(output: str) -> bool:
        cities.append(output)
        return len(cities) == 3

    try:
        async with wrap(Step("name", prompt, verifier=is_third), store="memory") as coordinator:
            result = await coordinator.run(Task("", {"country": "the United States"}))
    finally:
        VLLMVerifier(GRANITE).close()
    assert result.success, result.error or result.waiting_for
    assert len(set(cities)) == 3
