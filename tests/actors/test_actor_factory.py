"""Tests that only one of two concurrent launches gets a deployment name."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from agentraft_ray.actors.rpc import ray_calls
from agentraft_ray.actors.rpc.peer import PeerLost
from agentraft_ray.actors.supervisor import ChildSpec
from agentraft_ray.cluster._deployment import NameTaken, Placement, RayActorFactory

ACTORS = ("store", "breaker", "worker")


class Registry:
    """A fake of Ray's actor name registry.

    `racers` is the number of programs that must see the first name as free before any of them gets
    it.
    """

    def __init__(self, racers: int) -> None:
        self.owners: dict[str, str] = {}
        self._looks, self._lock = threading.Barrier(racers), threading.Lock()

    def is_dead(self, name: str) -> bool:
        return name not in self.owners

    def start(self, name: str, create: Callable[[], Any]) -> str:
        hosted = create.args[2][0]  # type: ignore[attr-defined]  # the arguments of its actor
        if name == ACTORS[0]:
            self._looks.wait(10)
        with self._lock:
            if name in self.owners:
                raise PeerLost(f"actor {name} cannot be created", peer=name)
            self.owners[name] = hosted
        return name


def actor_factory(hosted: str) -> RayActorFactory:
    found = RayActorFactory()
    found.placements = {name: Placement(name, lambda: (hosted,)) for name in ACTORS}
    return found


async def launch(hosted: str) -> list[BaseException | None]:
    """Create all actors concurrently, as a supervisor does."""
    factory = actor_factory(hosted)
    return await asyncio.gather(
        *(factory.create(ChildSpec(name, name)) for name in ACTORS), return_exceptions=True
    )


@pytest.mark.parametrize("concurrently", [True, False])
async def test_only_one_of_two_launches_creates_actors(
    monkeypatch: pytest.MonkeyPatch, concurrently: bool
) -> None:
    registry = Registry(racers=2 if concurrently else 1)
    monkeypatch.setattr(ray_calls, "is_dead", registry.is_dead)
    monkeypatch.setattr(ray_calls, "start", registry.start)
    pipelines = ("one", "other")
    outcomes = (
        await asyncio.gather(*map(launch, pipelines))
        if concurrently
        else [await launch(hosted) for hosted in pipelines]
    )
    (winner,) = set(registry.owners.values())
    assert sorted(registry.owners) == sorted(ACTORS)
    for hosted, outcome in zip(pipelines, outcomes, strict=True):
        assert {type(item) for item in outcome} == {type(None) if hosted == winner else NameTaken}


async def test_first_actor_can_be_created_after_a_failed_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    registry, refusals = Registry(racers=1), [PeerLost("no room", peer="store")] * 2

    def start(name: str, create: Callable[[], Any]) -> str:
        if name == ACTORS[0] and refusals:
            raise refusals.pop()
        return registry.start(name, create)

    monkeypatch.setattr(ray_calls, "is_dead", registry.is_dead)
    monkeypatch.setattr(ray_calls, "start", start)
    factory, store = actor_factory("one"), ChildSpec("store", "store")
    with pytest.raises(PeerLost, match="no room"):
        await factory.create(store)
    await factory.create(store)
    assert registry.owners == {"store": "one"}
