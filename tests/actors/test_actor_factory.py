"""Two programs that launch a deployment of one name at the same moment: one has it, and the other
touches nothing of it.
"""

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
    """The names that Ray knows, and who has them. `looks_first` = how many must have seen a name
    free before anybody gets one.
    """

    def __init__(self, looks_first: int) -> None:
        self.owners: dict[str, str] = {}
        self._looks, self._lock = threading.Barrier(looks_first), threading.Lock()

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
    found.places = {name: Placement(name, lambda: (hosted,)) for name in ACTORS}
    return found


async def launch(hosted: str) -> list[BaseException | None]:
    """As a supervisor does: all of them at once."""
    made = actor_factory(hosted)
    return await asyncio.gather(
        *(made.create(ChildSpec(name, name)) for name in ACTORS), return_exceptions=True
    )


@pytest.mark.parametrize("at_once", [True, False])
async def test_of_two_programs_that_launch_one_name_only_one_creates_actors(
    monkeypatch: pytest.MonkeyPatch, at_once: bool
) -> None:
    registry = Registry(looks_first=2 if at_once else 1)
    monkeypatch.setattr(ray_calls, "is_dead", registry.is_dead)
    monkeypatch.setattr(ray_calls, "start", registry.start)
    pipelines = ("one", "other")
    outcomes = (
        await asyncio.gather(*map(launch, pipelines))
        if at_once
        else [await launch(hosted) for hosted in pipelines]
    )
    (winner,) = set(registry.owners.values())
    assert sorted(registry.owners) == sorted(ACTORS)
    for hosted, outcome in zip(pipelines, outcomes, strict=True):
        assert {type(one) for one in outcome} == {type(None) if hosted == winner else NameTaken}


async def test_a_first_actor_that_ray_refuses_for_another_reason_is_tried_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    registry, refusals = Registry(looks_first=1), [PeerLost("no room", peer="store")] * 2

    def start(name: str, create: Callable[[], Any]) -> str:
        if name == ACTORS[0] and refusals:
            raise refusals.pop()
        return registry.start(name, create)

    monkeypatch.setattr(ray_calls, "is_dead", registry.is_dead)
    monkeypatch.setattr(ray_calls, "start", start)
    made, store = actor_factory("one"), ChildSpec("store", "store")
    with pytest.raises(PeerLost, match="no room"):
        await made.create(store)
    await made.create(store)
    assert registry.owners == {"store": "one"}
