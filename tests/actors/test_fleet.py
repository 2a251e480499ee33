"""Tests of the fleet's parts that need no cluster. See also `tests/system/ray/test_fleet.py`."""

import asyncio
import inspect

import pytest

from agentraft_ray import TieredVerifier, Verifier
from agentraft_ray._serving.settings import EngineSettings, Scores
from agentraft_ray.actors.fleet import batching, serving
from agentraft_ray.actors.fleet.batching import ScoreSender
from agentraft_ray.actors.fleet.demand import Demand
from agentraft_ray.cluster import _model_starts
from agentraft_ray.cluster._fleet import serialize_version
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier import AllOf, FleetVerifier, RulesVerifier, Scaling
from tests.actors.hosted import until
from tests.verifier.vllm.test_vllm import request

JUDGE = FleetVerifier("judge")


def test_shared_server_gets_the_largest_replica_limits() -> None:
    rules = (
        Scaling(min_replicas=2, max_replicas=2),
        Scaling(min_replicas=0, max_replicas=5, target_queue_depth=4),
    )
    demand = Demand(idle_s=60)
    demand.kept = [EngineSettings(model="m", scaling=rule) for rule in rules]
    assert demand.scaling() == Scaling(min_replicas=2, max_replicas=5, target_queue_depth=4)


@pytest.mark.parametrize(
    ("requests", "is_ready", "kept_s"),
    [(0, True, 2), (1, True, 30), (0, False, 90)],
    ids=["finished", "the process dies", "the run will try again"],
)
def test_model_is_released_after_its_last_use(requests: int, is_ready: bool, kept_s: int) -> None:
    demand = Demand(idle_s=2)
    demand.use("worker", EngineSettings(model="m"), requests, 0, is_ready=is_ready)
    demand.expire(kept_s - 1)
    assert demand.scaling().min_replicas == 1
    demand.expire(kept_s)
    assert demand.scaling() is None


@pytest.mark.parametrize("is_retired", [False, True])
def test_model_stays_while_another_starts_unless_it_was_replaced(is_retired: bool) -> None:
    demand = Demand(idle_s=10)
    demand.use("worker", EngineSettings(model="m"), 0, 0, is_ready=True)
    if is_retired:
        demand.retire(0)
    for now_s in range(101):
        demand.prolong(now_s)
        demand.expire(now_s)
    assert (demand.scaling() is None) == is_retired
    assert not demand.return_s  # Otherwise two models would keep each other.
    demand.expire(110)
    demand.prolong(111)
    assert demand.scaling() is None


def test_live_version_returns_if_a_rollout_dies() -> None:
    demand = Demand(idle_s=2)
    demand.kept = [EngineSettings(model="m")]
    demand.limit(0, until_s=30)
    assert demand.scaling() is None
    demand.expire(30)
    assert demand.scaling().min_replicas == 1


async def test_concurrent_requests_share_batches_and_get_their_own_results() -> None:
    sizes = []

    async def send(batch: list) -> list:
        sizes.append(len(batch))
        return [Scores([], int(text), "") for (text,) in batch]

    batcher = ScoreSender(send)
    results = await asyncio.gather(*(batcher.score([str(number)]) for number in range(40)))
    assert [result.tokens for result in results] == list(range(40))
    assert sizes == [16, 16, 8]


@pytest.mark.parametrize(("kind", "tries"), [(FaultKind.CONNECTION, 3), (FaultKind.UNAVAILABLE, 1)])
async def test_only_lost_requests_are_sent_again(
    kind: FaultKind, tries: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "_RETRY_DELAYS_S", (0, 0))
    sent = []

    async def send(batch: list) -> list:
        sent.append(batch)
        return [VerifierFault(kind, "", "vllm")]

    assert (await ScoreSender(send).score(["text"])).kind is kind
    assert len(sent) == tries


async def test_batch_is_aborted_only_with_its_last_request() -> None:
    reply, sent = asyncio.get_running_loop().create_future(), []
    batcher = ScoreSender(lambda batch: sent.append(batch) or reply)
    first, second = (asyncio.create_task(batcher.score([text])) for text in "ab")
    await until(lambda: sent, "the batch")
    first.cancel()
    await until(first.done, "the first cancellation")
    assert not reply.done()
    second.cancel()
    await until(reply.cancelled, "the abort")


async def test_fleet_verifier_faults_without_a_cluster() -> None:
    assert "must run on a cluster" in (await JUDGE.verify(request())).reasoning


@pytest.mark.parametrize(
    "verifier",
    [
        FleetVerifier("judge"),
        TieredVerifier(l2=FleetVerifier("judge")),
        AllOf(FleetVerifier("judge"), RulesVerifier()),
    ],
)
def test_fleet_verifier_cannot_be_deployed(verifier: Verifier) -> None:
    with pytest.raises(InvalidConfig, match="FleetVerifier"):
        serialize_version(verifier)


@pytest.mark.parametrize(
    ("fitting", "extra"),
    [([0.75, 0.75], 0.5), ([0.4] * 4, 0.4), ([0.9, 0.8, 0.1, 0.2], 0.1), ([1, 0.5, 0.5], 0.25)],
)
def test_share_cannot_span_two_gpus(
    monkeypatch: pytest.MonkeyPatch, fitting: list[float], extra: float
) -> None:
    monkeypatch.setattr(_model_starts, "_gpu_limits", lambda: (2, 2))
    engines = [EngineSettings(model=str(at), gpus=share) for at, share in enumerate(fitting)]
    _model_starts.check_fit(engines)
    with pytest.raises(InvalidConfig, match="must fit the cluster together"):
        _model_starts.check_fit([*engines, EngineSettings(model="extra", gpus=extra)])


def test_setting_that_prevents_a_shared_server_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_model_starts, "_gpu_limits", lambda: (1, 1))
    generator = EngineSettings(model="m", max_prompt_tokens=1_024, mode="generate")
    with pytest.raises(InvalidConfig, match=r"of m, give its users the same max_prompt_tokens\."):
        _model_starts.check_fit(
            [generator, EngineSettings(model="m", mode="generate", adapter="judge")]
        )


def test_ray_serve_can_inspect_the_scaling_policy() -> None:
    assert list(inspect.signature(serving._needed_replicas).parameters) == ["context"]
