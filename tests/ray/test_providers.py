"""A provider that limits us, on a real Ray: the verifier process learns it, runs wait for the time
that was named, and all go on.
"""

from __future__ import annotations

import asyncio
import time

import pytest

from agentraft_ray import (
    Criticality,
    Limits,
    Pipeline,
    Step,
    StepContext,
    Task,
    TieredVerifier,
    wrap,
)
from agentraft_ray.cluster import Cluster
from agentraft_ray.testing.model_server import PASS, Asked, ModelServer, Reply
from agentraft_ray.verifier import LLMVerifier

pytestmark = pytest.mark.ray

PAUSE_S = 2.0
PROBE_S = 0.5  # how long the server takes to answer the probe
CITIES = ("Rome", "Oslo", "Kyiv", "Bern", "Riga")


async def test_runs_wait_for_a_provider_that_limits_us_and_go_on(cluster: Cluster) -> None:
    asked: list[tuple[float, str]] = []  # (when, about which city)

    def script(request: Asked) -> Reply:
        asked.append(
            (
                time.monotonic(),
                next(city for city in CITIES if f"A draft about {city}." in request.user),
            )
        )
        if len(asked) == 1:
            return Reply(status=429, headers={"retry-after": str(PAUSE_S)})
        return Reply(verdict=PASS, delay_s=PROBE_S if len(asked) == 2 else 0)

    def draft(ctx: StepContext) -> str:
        return f"A draft about {ctx.task.goal}."

    async with ModelServer(script) as server:
        verifier = TieredVerifier(
            l2=LLMVerifier.openai(model="limited", base_url=server.base_url("openai"))
        )
        pipeline = Pipeline(
            [Step("draft", draft, goal="Write a draft", criticality=Criticality.HIGH)],
            name="limited",
        )
        coordinator = wrap(
            pipeline, verifier=verifier, cluster=cluster, limits=Limits(max_verifier_faults=1)
        )
        runs = (
            coordinator.run(Task(city, id=f"limited-{city}-{time.time_ns()}")) for city in CITIES
        )
        first = asyncio.create_task(next(runs))
        while not asked:
            await asyncio.sleep(0.01)
        results = await asyncio.gather(first, *runs)
    assert all(result.success for result in results), results
    assert [result.steps[0].attempts for result in results] == [1] * len(CITIES)
    (limited_at, limited), (tried_at, _), *others = asked
    assert limited == CITIES[0]
    # Nothing was sent while the provider asked for a pause,.
    assert tried_at - limited_at >= PAUSE_S, asked
    # Or while the probe was in flight.
    assert all(at - tried_at >= PROBE_S for at, _ in others), asked
    # A verdict that is lost on its way is asked for again, so how often each was asked for is no
    # promise.
    assert {city for _, city in asked[1:]} == set(CITIES), asked
