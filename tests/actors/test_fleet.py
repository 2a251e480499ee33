"""Tests of the fleet controller, members and engine actors, without Ray or real vLLM."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray import TieredVerifier, VerificationResult, Verifier
from agentraft_ray._providers.connections import ProviderConnections, VerdictScope, in_verdict_scope
from agentraft_ray.actors.fleet import router
from agentraft_ray.actors.fleet.member import FleetMember
from agentraft_ray.actors.fleet.messages import CommandReply, FleetCommand, FleetUpdate
from agentraft_ray.actors.fleet.status import ShadowStatus
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.actors.vllm import VLLMVerifierActor
from agentraft_ray.cluster._fleet import version_of
from agentraft_ray.cluster._fleet_controller import FleetController
from agentraft_ray.cluster._replica_target import ReplicaTarget, merge_scaling, rescale
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerdictKind
from agentraft_ray.verifier import (
    AllOf,
    CachedVerifier,
    CallableVerifier,
    FleetVerifier,
    RulesVerifier,
    Scaling,
    VerifyInput,
    VLLMVerifier,
)
from agentraft_ray.verifier._engine_settings import EngineSettings
from agentraft_ray.verifier.vllm import _server
from tests.actors.hosted import until
from tests.fake_vllm import COMMAND, alive, events
from tests.verifier.vllm.test_served_models import adapter, model
from tests.verifier.vllm.test_vllm import request

JUDGE = FleetVerifier("judge")


class LocalPeer:
    def __init__(self, fleet: LocalFleet, name: str) -> None:
        self.fleet, self.name = fleet, name

    async def call(self, method: str, *args: Any) -> Any:
        # Cancellation does not reach a real actor.
        return await asyncio.shield(self.fleet.call_actor(self.name, method, *args))


class LocalFleet:
    """An in-process implementation of `FleetOperations`."""

    def __init__(self) -> None:
        self.engines: dict[str, VLLMVerifierActor] = {}
        self.members = {"v0": self.new_member(), "v1": self.new_member()}
        self.controller = FleetController("test", list(self.members), self, interval_s=0.02)
        self.connections = {name: ProviderConnections() for name in self.members}

    def new_member(self) -> FleetMember:
        return FleetMember(lambda name: LocalPeer(self, name))

    async def start_engine(self, name: str, settings: EngineSettings) -> None:
        self.engines[name] = VLLMVerifierActor(encode(settings))

    async def stop_actor(self, name: str) -> None:
        await self.engines.pop(name).shut_down()

    async def call_actor(self, name: str, method: str, *args: Any) -> Any:
        if name in self.members:
            return encode(self.members[name].exchange(decode(args[0], FleetUpdate)))
        if name not in self.engines:
            raise PeerLost("gone")
        return await getattr(self.engines[name], method)(*args)

    async def command(self, action: Any, verifier: Verifier | None = None) -> CommandReply:
        return await self.controller.execute(
            FleetCommand(action, "judge", verifier and version_of(verifier))
        )

    async def verify(
        self, verifier: Verifier, output: str = "8", member: str = "v0"
    ) -> VerificationResult:
        self.connections[member].engines = self.members[member]
        with in_verdict_scope(VerdictScope(self.connections[member])):
            return await verifier.verify(request(output))

    def states(self) -> list[str]:
        return sorted(
            replica.state for model in self.controller.status().models for replica in model.replicas
        )

    def shadow(self) -> ShadowStatus:
        return self.controller.status().verifiers["judge"].shadow


@pytest.fixture
async def fleet(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalFleet]:
    monkeypatch.setattr(_server, "_POLL_S", 0.01)
    monkeypatch.setattr(router, "_SUSPENSION_S", 0.2)
    local_fleet = LocalFleet()
    task = asyncio.create_task(local_fleet.controller.run())
    yield local_fleet
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    for name in list(local_fleet.engines):
        await local_fleet.stop_actor(name)
    assert task.cancelled()


@pytest.fixture
def rejecting(tmp_path: Path) -> Callable[..., VLLMVerifier]:
    """Return a factory of verifiers that reject outputs containing a given word.

    The model is created in `tmp_path / word`.
    """
    return lambda word, **options: VLLMVerifier(model(tmp_path / word), command=COMMAND, **options)


@pytest.mark.parametrize(
    ("start", "depths", "expected"),
    [
        (0, [0], [1]),  # The minimum applies immediately.
        (1, [99, 99, 99], [1, 1, 4]),  # The maximum caps the target.
        (1, [40, 20, 30], [1, 1, 2]),  # Only sustained load counts.
        (1, [40, 40, 5, 40, 40], [1, 1, 1, 1, 1]),  # Bursts do not scale up.
        (4, [0, 20, 0, 0, 0], [4, 4, 4, 2, 2]),  # It scales down to the peak of the period.
        (2, [0, 0, 40, 0, 0, 0, 0], [2, 2, 2, 2, 2, 2, 1]),  # A burst restarts the delay.
        (9, [99], [4]),
    ],
)
def test_rescale_follows_sustained_queue_depth(
    start: int, depths: list[int], expected: list[int]
) -> None:
    scaling = Scaling(
        max_replicas=4, target_queue_depth=10, scale_up_after_s=2, scale_down_after_s=3
    )
    target, found = ReplicaTarget(start), []
    for second, depth in enumerate(depths):
        target = rescale(target, depth, scaling, second)
        found.append(target.replicas)
    assert found == expected


def test_shared_server_gets_the_largest_replica_limits() -> None:
    merged = merge_scaling(
        [
            Scaling(min_replicas=2, max_replicas=2),
            Scaling(min_replicas=0, max_replicas=5, target_queue_depth=4),
        ]
    )
    assert merged == Scaling(min_replicas=2, max_replicas=5, target_queue_depth=4)


@pytest.mark.slow
async def test_replicas_follow_the_queue_and_drain_before_they_stop(
    fleet: LocalFleet, rejecting: Callable, tmp_path: Path
) -> None:
    verifier = rejecting(
        "apple",
        scaling=Scaling(
            max_replicas=2, target_queue_depth=2, scale_up_after_s=0, scale_down_after_s=0
        ),
    )
    path = tmp_path / "apple"
    await fleet.controller.require(verifier.engines())
    (path / "hold").touch()
    verdicts = [asyncio.create_task(fleet.verify(verifier)) for _ in range(5)]
    await until(
        lambda: events(path).count("held") == 5, "four requests, and the new replica's test request"
    )
    # Keep the first server's requests open while the second one finishes starting.
    for replica in fleet.engines.values():
        if replica._open:
            first = replica._server.state.pid
            os.kill(first, signal.SIGSTOP)
    (path / "hold").unlink()
    await until(
        lambda: sum(verdict.done() for verdict in verdicts) == 1,
        "the queued request, on the new replica",
    )
    (path / "hold").touch()
    os.kill(first, signal.SIGCONT)
    verdicts.append(asyncio.create_task(fleet.verify(verifier)))
    await until(lambda: events(path).count("held") == 6, "a request on the new replica")
    unfinished = [verdict for verdict in verdicts[:5] if not verdict.done()]
    for verdict in unfinished[1:]:
        verdict.cancel()
    await until(lambda: fleet.states() == ["draining", "ready"], "scaling down")
    await until(lambda: any(actor.is_draining for actor in fleet.engines.values()), "the drain")
    assert [len(actor._open) for actor in fleet.engines.values() if actor.is_draining] == [1]
    (path / "hold").unlink()
    assert all(verdict.passed for verdict in await asyncio.gather(unfinished[0], verdicts[5]))
    await until(lambda: fleet.states() == ["ready"], "the stop")
    assert events(path).count("aborted") == 3  # Only the cancelled requests are aborted.


async def test_idle_model_scales_to_zero_and_restarts_on_request(
    fleet: LocalFleet, rejecting: Callable
) -> None:
    verifier = rejecting("apple", scaling=Scaling(min_replicas=0, scale_down_after_s=0))
    await fleet.controller.require(verifier.engines())
    await until(lambda: not fleet.engines, "zero replicas")
    assert (await fleet.verify(verifier)).passed


async def test_request_survives_the_death_of_its_server(
    fleet: LocalFleet, rejecting: Callable, tmp_path: Path
) -> None:
    verifier, path = rejecting("apple"), tmp_path / "apple"
    await fleet.controller.require(verifier.engines())
    (path / "hold").touch()
    verdict = asyncio.create_task(fleet.verify(verifier))
    await until(lambda: "held" in events(path), "the request")
    (actor,) = fleet.engines.values()
    os.kill(actor._server.state.pid, signal.SIGKILL)
    (path / "hold").unlink()
    assert (await verdict).passed
    assert events(path).count("started") == 2


async def test_model_startup_failure_is_reported(
    fleet: LocalFleet, rejecting: Callable, tmp_path: Path
) -> None:
    verifier = rejecting("apple")
    (tmp_path / "apple" / "crash").write_text("ValueError: broken")
    with pytest.raises(InvalidConfig, match="ValueError: broken"):
        await fleet.controller.require(verifier.engines())
    assert not fleet.engines
    # As if a program that joined had loaded the pipeline.
    fleet.members["v1"].require(verifier.engines())
    await until(lambda: fleet.states() == ["failed"], "the second attempt")
    assert "ValueError: broken" in str(fleet.controller.status())
    assert (await fleet.verify(verifier)).failure.kind is FaultKind.UNAVAILABLE


@pytest.mark.slow
async def test_shadow_verifier_is_compared_with_live_one_and_then_promoted(
    fleet: LocalFleet, rejecting: Callable
) -> None:
    old, new = rejecting("apple"), rejecting("pear")
    await fleet.command("deploy", old)
    (old_group,) = (actor._server.state.pid for actor in fleet.engines.values())
    await fleet.command("shadow", new)
    verdicts = [
        await fleet.verify(JUDGE, output, member)
        for output in ("apple", "pear", "plum")
        for member in fleet.members
    ]
    assert [verdict.passed for verdict in verdicts] == [False, False, True, True, True, True]
    assert {verdict.verifier for verdict in verdicts} == {
        f"fleet:judge:{version_of(old).id}:{old.name}"
    }
    await until(lambda: fleet.shadow().compared == 6, "the comparisons")
    assert (fleet.shadow().agreed, fleet.shadow().newly_passed, fleet.shadow().newly_rejected) == (
        2,
        2,
        2,
    )
    assert (
        sorted(
            (disagreement.step, disagreement.live_passed)
            for disagreement in fleet.shadow().disagreements
        )
        == [("answer", False)] * 2 + [("answer", True)] * 2
    )
    assert "2 of 6 agreed" in str(fleet.controller.status())

    reply = await fleet.members["v0"].forward(FleetCommand("promote", "judge"))
    assert reply.status.verifiers["judge"].shadow is None
    for member in fleet.members:
        verdict = await fleet.verify(JUDGE, "pear", member)
        assert (verdict.passed, verdict.verifier) == (
            False,
            f"fleet:judge:{version_of(new).id}:{new.name}",
        )
    await until(
        lambda: len(fleet.controller.status().models) == 1 and not alive(old_group),
        "the end of the old version",
    )


@pytest.mark.slow
async def test_verdict_in_flight_finishes_on_the_replaced_version(
    fleet: LocalFleet, rejecting: Callable, tmp_path: Path
) -> None:
    old = rejecting("apple")
    await fleet.command("deploy", old)
    (tmp_path / "apple" / "hold").touch()
    verdict = asyncio.create_task(fleet.verify(JUDGE))
    await until(lambda: "held" in events(tmp_path / "apple"), "the request")
    await fleet.command("deploy", rejecting("pear"))
    assert "pear" in (await fleet.verify(JUDGE)).verifier
    (tmp_path / "apple" / "hold").unlink()
    assert (await verdict).passed
    assert (await verdict).verifier.endswith(old.name)


class Stuck(Verifier):
    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.output == "raise":
            raise RuntimeError("broken")
        await asyncio.Event().wait()


class Unloadable(Stuck):
    def __reduce__(self) -> Any:
        return int, ("not a number",)


PASSING = CallableVerifier(lambda request: True, name="passing")


async def test_broken_shadow_neither_delays_nor_fails_verdicts(fleet: LocalFleet) -> None:
    await fleet.command("deploy", PASSING)
    await fleet.command("shadow", Stuck())
    assert (await fleet.verify(JUDGE, "raise")).passed
    await until(lambda: fleet.shadow().undecided == 1, "the fault")
    assert all([(await fleet.verify(JUDGE)).passed for _ in range(10)])
    await until(lambda: fleet.shadow().skipped == 2, "the limit of eight")
    assert (await fleet.command("discard_shadow")).status.verifiers["judge"].shadow is None


async def test_failed_commands_change_nothing(
    fleet: LocalFleet, rejecting: Callable, tmp_path: Path
) -> None:
    assert "Call fleet.deploy() first" in (await fleet.command("shadow", PASSING)).error
    assert "Call cluster.fleet.deploy" in (await fleet.verify(JUDGE)).reasoning
    before = (await fleet.command("deploy", PASSING)).status
    broken = rejecting("apple")
    (tmp_path / "apple" / "crash").write_text("ValueError: broken")
    assert "ValueError: broken" in (await fleet.command("deploy", broken)).error
    assert "cannot be loaded on the cluster" in (await fleet.command("shadow", Unloadable())).error
    assert "must differ" in (await fleet.command("shadow", PASSING)).error
    assert "Call fleet.shadow() first" in (await fleet.command("promote")).error
    assert fleet.controller.status() == before


@pytest.mark.slow
async def test_shadow_adapter_needs_no_new_server(fleet: LocalFleet, tmp_path: Path) -> None:
    base = model(tmp_path / "base")
    for action, word in (("deploy", "apple"), ("shadow", "pear")):
        await fleet.command(action, VLLMVerifier(adapter(tmp_path / word, base), command=COMMAND))
    assert len(fleet.controller.status().models[0].adapters) == 2
    await fleet.command("promote")
    assert (await fleet.verify(JUDGE, "pear")).kind is VerdictKind.REJECT
    assert events(base) == ["started", "loaded", "loaded"]


@pytest.mark.slow
async def test_requests_go_to_the_new_server_after_gpu_share_changes(
    fleet: LocalFleet, rejecting: Callable
) -> None:
    await fleet.command("deploy", rejecting("apple"))
    await fleet.command("deploy", rejecting("apple", gpus=0.5))
    assert (await fleet.verify(JUDGE)).passed
    # The count includes the startup probe.
    assert [
        actor._done for actor in fleet.engines.values() if actor._server.settings.gpus == 0.5
    ] == [2]


async def test_restarted_verifier_actor_receives_deployed_verifiers(fleet: LocalFleet) -> None:
    await fleet.command("deploy", PASSING)
    fleet.members["v0"] = fleet.new_member()
    assert (await fleet.verify(JUDGE)).passed


async def test_second_opinion_comes_from_another_tier_of_the_live_version(
    fleet: LocalFleet,
) -> None:
    await fleet.command(
        "deploy",
        TieredVerifier(l2=PASSING, l3=CallableVerifier(lambda request: False, name="strict")),
    )
    first = await fleet.verify(JUDGE)
    with in_verdict_scope(VerdictScope(fleet.connections["v0"])):
        second = await JUDGE.second_opinion(request(), first.verifier)
        assert await JUDGE.second_opinion(request(), second.verifier) is None
    assert second.verifier == first.verifier.replace("passing", "strict")


async def test_fleet_verifier_faults_without_a_cluster() -> None:
    assert "must verify a step on a cluster" in (await JUDGE.verify(request())).reasoning


@pytest.mark.parametrize("wrapper", [CachedVerifier, version_of])
@pytest.mark.parametrize(
    "verifier",
    [
        FleetVerifier("judge"),
        TieredVerifier(l2=FleetVerifier("judge")),
        AllOf(FleetVerifier("judge"), RulesVerifier()),
    ],
)
def test_fleet_verifier_cannot_be_cached_or_deployed(
    wrapper: Callable[[Verifier], object], verifier: Verifier
) -> None:
    with pytest.raises(InvalidConfig, match="FleetVerifier"):
        wrapper(verifier)
