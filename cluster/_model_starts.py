"""The start and test of models, for a new pipeline or a new version of a deployed verifier."""

import asyncio
import contextlib
import itertools
import logging
import math
import secrets
import time
from collections.abc import AsyncIterator, Collection, Sequence

import ray
from ray._private import state as ray_state

from agentraft_ray._serving.settings import EngineOptions, EngineSettings
from agentraft_ray._serving.vllm.server import probe
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.signatures import read_annotations
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.demand import RENEWAL_S
from agentraft_ray.actors.fleet.member import FleetMember
from agentraft_ray.actors.fleet.status import ModelStatus
from agentraft_ray.cluster import _ray_session as ray_session
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import VerifierFault

_log = logging.getLogger("agentraft_ray")

_POLL_S = 0.25
_FIRST_USE_S = 10.0  # The actors of a tested model's first run may have to start.
_HANDOVER_S = 60.0  # The time for a replica to take the GPU that another has released.


def check_fit(engines: Collection[EngineSettings]) -> None:
    """Raise `InvalidConfig` if the models are known not to fit the cluster together."""
    by_replicas = sorted(engines, key=lambda engine: engine.scaling.min_replicas or 1)
    servers = {engine.key: engine for engine in by_replicas if engine.gpus}.values()
    shares = [server.gpus for server in servers for _ in range(server.scaling.min_replicas or 1)]
    total, per_node = _gpu_limits()
    needed = round(sum(shares), 4)
    if needed <= total:
        needed = max(needed, _whole_gpus(shares))
    if needed > total or max(shares, default=0) > per_node:
        models = ", ".join(f"{server.model} (gpus={server.gpus:g})" for server in servers)
        raise InvalidConfig(
            f"The models {models} must fit the cluster together, but they need {needed:g} GPUs. "
            f"The cluster has {total:g}, and at most {per_node:g} on one node. Give each model a "
            "smaller share with gpus=, lower min_replicas, or add GPUs."
            f"{_sharing_advice(servers)}"
        )


def _whole_gpus(shares: Sequence[float]) -> int:
    """Return a lower bound on the GPUs for some replicas, given that no share spans two GPUs."""
    large = [share for share in shares if share > 0.5]  # No two of these fit on one GPU.
    small = [share for share in shares if share <= 0.5]
    further = 0
    for size in set(small):
        count = sum(share >= size for share in small)
        beside_large = sum(int(round((1 - share) / size, 4)) for share in large if share < 1)
        per_gpu = int(round(1 / size, 4))
        further = max(further, math.ceil((count - beside_large) / per_gpu))
    return sum(map(math.ceil, large)) + further


def _sharing_advice(engines: Collection[EngineSettings]) -> str:
    """Return a sentence with the settings that give one model two servers, or ""."""
    for first, second in itertools.combinations((engine.server for engine in engines), 2):
        names = [
            name
            for name in read_annotations(EngineOptions)
            if getattr(first, name) != getattr(second, name)
        ]
        if names and first.model == second.model:
            return (
                f" To share the server of {first.model}, give its users the same "
                f"{', '.join(names)}."
            )
    return ""


def _gpu_limits() -> tuple[float, float]:
    """Return the most GPUs that the cluster and one node can have, or infinity if unknown."""
    if ray_session.expects_nodes():
        total = (ray_state.state.get_max_resources_from_cluster_config() or {}).get("GPU")
        return total or math.inf, total or math.inf
    gpus = [node["Resources"].get("GPU", 0) for node in ray.nodes() if node["Alive"]]
    # The only GPU node may be about to be replaced.
    return (sum(gpus), max(gpus)) if any(gpus) else (math.inf, math.inf)


class ModelStart:
    """One program's wait for some models. Its methods raise `InvalidConfig` if one cannot start."""

    def __init__(self, applications: Applications, engines: Sequence[EngineSettings]) -> None:
        self._applications = applications
        self._engines = engines
        self._id = secrets.token_hex(8)
        self._replicas = 1
        self._limits: dict[str, int] = {}  # The replicas that replaced servers may keep, by key.
        self._statuses: dict[str, ModelStatus] = {}
        self._messages: set[str] = set()
        # Servers on one GPU start one at a time.
        self._timeout_s = sum(engine.startup_timeout_s for engine in engines)

    async def test(self) -> None:
        """Start and test the models, unless one has to wait for a GPU."""
        async with self._holding():
            while "starting" in (states := {status.state for status in await self._poll()}):
                pass  # The servers' startup timeouts bound the wait.
            if states == {"running"}:
                await self._probe()

    @contextlib.asynccontextmanager
    async def replacing(self, old: Collection[str], live: Collection[str]) -> AsyncIterator[None]:
        """Enter the block, which switches versions, once the models can carry the load.

        Args:
            old: The keys of the servers that the switch makes unnecessary. They give up GPUs if a
                model could not start otherwise.
            live: The keys of the servers whose load the models take over.
        """
        async with self._holding():
            await self._poll()
            self._replicas = max([1, *(self._count(key, "running") for key in live)])
            await self._wait_for_replicas(old)
            if not await self._probe():
                raise InvalidConfig("A model stopped responding during its test. Try again.")
            yield

    @contextlib.asynccontextmanager
    async def _holding(self) -> AsyncIterator[None]:
        await self._applications.manage("forget_errors", self._engines)
        keep_s = 0.0
        try:
            yield
            keep_s = max(self._applications.settings.idle_s, _FIRST_USE_S)
        finally:
            await self._hold(keep_s)

    async def _hold(self, for_s: float) -> None:
        self._statuses = await self._applications.manage(
            "hold", self._id, self._engines, self._replicas, self._limits, for_s
        )

    async def _poll(self) -> list[ModelStatus]:
        await asyncio.sleep(_POLL_S)
        await self._hold(RENEWAL_S)
        statuses = [self._statuses[engine.key] for engine in self._engines]
        for status in statuses:
            if status.state == "failed":
                raise InvalidConfig(status.message)
            if status.message and status.message not in self._messages:  # A start takes minutes.
                self._messages.add(status.message)
                _log.warning("On the cluster, %s", status.message)
        return statuses

    def _count(self, key: str, *states: str) -> int:
        replicas = self._statuses[key].replicas if key in self._statuses else {}
        return sum(replicas.get(state, 0) for state in states)

    async def _wait_for_replicas(self, old: Collection[str]) -> None:
        may_grow = await runtime_threads.run(ray_session.expects_nodes)
        deadline_s = time.monotonic() + self._timeout_s
        while True:
            statuses = await self._poll()
            is_late = time.monotonic() > deadline_s
            expects_node = may_grow and not is_late and not self._limits
            if all(status.state == "running" for status in statuses):
                # Replicas that lack a GPU get those of the old version after the switch.
                states = ("running",) if expects_node else ("running", "waiting")
                if is_late or all(
                    self._count(engine.key, *states)
                    >= min(self._replicas, engine.scaling.max_replicas)
                    for engine in self._engines
                ):
                    return
            waiting = [status for status in statuses if status.state == "waiting"]
            if not waiting or expects_node:
                continue
            if await self._make_room(old, waiting[0].gpus):
                deadline_s = time.monotonic() + _HANDOVER_S
            elif is_late:
                raise InvalidConfig(
                    f"The verifier was not deployed, because {waiting[0].message} Add a node, "
                    "lower gpus=, or raise startup_timeout_s."
                )

    async def _make_room(self, old: Collection[str], gpus: float) -> bool:
        """Stop one replica of an old server at a time. Return False if that cannot help."""
        counts = {key: self._count(key, "running", "starting", "stopping") for key in old}
        if any(counts[key] > limit for key, limit in self._limits.items()):
            return True
        holders = [key for key in old if counts[key] and self._statuses[key].gpus]
        reserved = sum(counts[key] * self._statuses[key].gpus for key in holders)
        free = (await runtime_threads.run(ray.available_resources)).get("GPU", 0)
        if not free < gpus <= round(free + reserved, 4):
            return False
        self._limits[holders[0]] = counts[holders[0]] - 1
        return True

    async def _probe(self) -> bool:
        """Send a request to each model, which also loads adapters. Return False in an outage."""
        member = FleetMember(Applications(self._applications.settings, is_direct=False))
        probes = asyncio.gather(*(probe(member, one) for one in self._engines))
        deadline_s = time.monotonic() + self._timeout_s
        try:
            while not probes.done() and time.monotonic() < deadline_s:
                await self._poll()
        finally:
            is_unfinished = probes.cancel()
            await asyncio.gather(probes, return_exceptions=True)
        if is_unfinished:
            return False
        faults = [result for result in probes.result() if isinstance(result, VerifierFault)]
        for fault in faults:
            if not fault.is_outage:
                raise InvalidConfig(fault.message)
        return not faults
