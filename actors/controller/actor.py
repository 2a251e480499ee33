"""The controller actor, which connects the reconciler to the coordinators.

No request passes through the controller. After a restart, it adopts the actors that Ray lists, and
reads the rest of its state from the store.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.compiler.source_digests import source_digest
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.periodic import repeat
from agentraft_ray.actors.control import ControlledActor, Statistics
from agentraft_ray.actors.controller.ray_platform import RayPlatform, actor_names
from agentraft_ray.actors.controller.reconciler import ActorPool, Member, PoolReconciler
from agentraft_ray.actors.controller.spec import DeploymentSpec
from agentraft_ray.actors.coordinator import WAITING, CoordinatorSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.shards import deployment_lease
from agentraft_ray.actors.wiring import cluster_store
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.telemetry._metrics import RESTARTS, collecting

_log = logging.getLogger("agentraft_ray")

_ROUND_S = 0.5
_POLL_S = 0.1
_CALL_S = 5.0
_STALL_S = 10.0
_RELEASE_S = 15.0
_EVACUATE_S = 20.0


class _Saved(msgspec.Struct, frozen=True):
    """The number of coordinators that clients may use, and the digest of each module in use."""

    coordinators: int
    sources: dict[str, str] = {}


class ControllerActor(ControlledActor):
    """The actor that owns all other actors of a deployment. `spec` is a `DeploymentSpec`."""

    def __init__(self, spec: bytes, *, observing: bytes | None = None) -> None:
        super().__init__(observing)
        given: DeploymentSpec = decode(spec, DeploymentSpec)
        self._spec = given.with_secrets({name: os.environ[name] for name in given.node_secrets})
        shared = self._spec.shared
        self._name = shared.deployment
        self._store = cluster_store(shared.store, self._name, shared.encryption_key)
        self._document = f"controller:{self._name}:{shared.cluster}"
        self._saved = _Saved(shared.coordinators)
        self._saving = asyncio.Lock()
        self._platform = RayPlatform(given.resources, is_detached=given.is_named)
        self._reconciler = PoolReconciler(self._platform, given.supervision, _count_restart)
        self._pools: dict[str, ActorPool] = {}  # By role.
        self._groups: dict[str, ActorPool] = {}
        self._published: dict[str, tuple[object, CoordinatorSettings]] = {}
        self._no_backlog_at_s = time.monotonic()
        self._restored = asyncio.Event()
        self._lease = deployment_lease(shared.cluster)
        ttl_s = shared.limits.lease_ttl_s
        renew = partial(self._store.renew_lease, self._lease, ttl_s)
        self._has_reconciled = asyncio.Event()
        self._loops = [
            asyncio.create_task(
                repeat(work, every_s=every_s, name=name, retry_on=Exception, wake=wake)
            )
            for work, every_s, name, wake in (
                (self._reconcile, _ROUND_S, "reconcile the pools", self._reconciler.has_news),
                (self._exchange, _POLL_S * 2, "update the coordinators", self._has_reconciled),
                (renew, ttl_s / 4, "renew the deployment's lease", None),
            )
        ]

    # --- Calls from programs and actors ---

    async def describe(self) -> bytes:
        """Return the encoded `DeploymentSpec`, with the current actors."""
        await self._restored.wait()
        return encode(replace(self._spec, shared=self._routes()))

    async def arguments(self, name: str) -> tuple[tuple[object, ...], bytes]:
        """Return the constructor arguments and telemetry settings of an actor that is starting."""
        await self._restored.wait()
        spec = replace(self._spec, shared=self._routes())
        return spec.arguments(name), spec.observing(name)

    async def wait_until_started(self) -> None:
        """Wait until every actor is in use, except workers and verifiers that lack a node."""
        await self._restored.wait()
        while not (  # noqa: ASYNC110 - the reconciler polls too
            all(pool.members for pool in self._pools.values() if pool.spec.min_size)
            and all(
                member.node or (member.is_reported and not pool.spec.has_fixed_names)
                for pool, member in self._reconciler.members()
            )
            and all(map(self._is_current, self._pools["coordinator"].ready))
        ):
            await asyncio.sleep(_POLL_S / 5)

    async def changed_sources(self, sources: dict[str, str], are_required: bool) -> list[str]:
        """Return the modules whose digests differ from the deployment's code.

        The first use of a module fixes its digest, so that a later edit of the file is detected.
        Unless `are_required`, a module may be missing, since a step's `runtime_env` can supply it.
        """
        await self._restored.wait()
        if are_required and (missing := [name for name in sources if not source_digest(name)]):
            return sorted(missing)
        if new := sources.keys() - self._saved.sources.keys():
            await self._save({name: source_digest(name) or sources[name] for name in new})
        return sorted(name for name in sources if sources[name] != self._saved.sources[name])

    async def starved_groups(self) -> list[str]:
        """Return the worker groups whose steps are waiting for a node."""
        return [group for group, pool in self._groups.items() if pool.is_starved]

    async def finish_runs(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the active runs. The caller may still abandon the shutdown."""
        await self._restored.wait()
        await self._until_none("active", timeout_s)

    async def stop_steps(self) -> None:
        """Stop all steps at their next recorded call. Only `shut_down` may follow."""
        self._loops[0].cancel()
        await self._call_coordinators("evacuate")
        await self._until_none("running", _EVACUATE_S)

    async def shut_down(self) -> list[int]:
        """Suspend all runs and flush all telemetry. The caller then kills the actors.

        Returns:
            The process ids of the actors.
        """
        for loop in self._loops:
            loop.cancel()
        await asyncio.wait(self._loops)
        if any(left != 0 for left in await self._call_coordinators("shut_down", _RELEASE_S)):
            _log.warning("Some runs were not released. Call resume_all to resume them.")
        with contextlib.suppress(AgentRaftError, TimeoutError):
            await asyncio.wait_for(self._store.revoke_lease(self._lease), _CALL_S)
        running = [member for _, member in self._reconciler.members() if member.statistics]
        await asyncio.gather(*(self._call(member, "flush") for member in running), self.flush())
        return [os.getpid(), *(int(member.number("pid")) for member in running)]

    # --- Background work ---

    async def _restore(self) -> None:
        await self._store.open()
        if stored := await self._store.document(self._document):
            self._saved = decode(stored, _Saved)
        existing = await runtime_threads.run(actor_names, self._name)
        # Coordinators run cheap verifiers themselves, so many jobs never need a verifier actor.
        is_warm = self._spec.pools["worker"].min_size > 0
        sizes = {"coordinator": self._saved.coordinators, "verifier": int(is_warm)}
        for role, spec in self._spec.pools.items():
            size = sizes.get(role, 1)
            name = names.pool(self._name, role)
            self._pools[role] = await self._reconciler.add(name, spec, size, existing)
        self._groups[""] = self._pools["worker"]
        for _, role, *rest in (name.split("/") for name in existing):
            if role == "worker":
                await self._group(rest[0], existing)
        self._restored.set()

    async def _group(self, group: str, existing: list[str]) -> ActorPool:
        if group not in self._groups:
            name = names.pool(self._name, "worker", group)
            spec = self._spec.group_pool(group, None)
            self._groups[group] = await self._reconciler.add(name, spec, 0, existing)
        return self._groups[group]

    async def _reconcile(self) -> None:
        if not self._restored.is_set():
            await self._restore()
        totals: Counter[str] = Counter()
        for member in self._pools["coordinator"].ready:
            totals.update({k: v for k, v in member.statistics.items() if isinstance(v, int)})
        for group, pool in self._groups.items():
            pool.waiting = totals[WAITING + group]
        verifiers = self._pools["verifier"]
        # Once in use, verifiers start along with workers, as a verdict's timeout includes its wait.
        is_expected = bool(totals["active"] and totals["verifier_messages"])
        verifiers.waiting = totals["waiting_verdicts"] or int(is_expected)
        # While the workers wait for a node too, the verifier can start on that node.
        workers = self._pools["worker"]
        if not totals["waiting_verdicts"] or (workers.staying and not workers.ready):
            self._no_backlog_at_s = time.monotonic()
        self._reconciler.is_idle = not totals["active"]
        await self._reconciler.reconcile()
        self._has_reconciled.set()
        # Nothing is committed while workers occupy the CPUs that a verifier is waiting for.
        is_stalled = time.monotonic() - self._no_backlog_at_s > _STALL_S
        if is_stalled and verifiers.is_starved and verifiers.spec.options:
            _log.warning("No node has room for a verifier, so it starts without reserving CPUs.")
            verifiers.spec = replace(verifiers.spec, options={})
            for member in verifiers.staying:
                await self._reconciler.remove(verifiers, member)

    async def _exchange(self) -> None:
        """Learn of new worker groups from the coordinators, and send them the current actors."""
        await self._restored.wait()
        coordinators = self._pools["coordinator"].ready
        await asyncio.gather(*map(self._update, coordinators))
        for group, pool in list(self._groups.items()):
            error = pool.error
            pool.error = ""
            if error and not pool.ready:
                for member in coordinators:
                    await self._call(member, "fail_group", group, error)
        if len(coordinators) > self._saved.coordinators:
            await self._save({}, len(coordinators))

    async def _update(self, coordinator: Member) -> None:
        for statistic in coordinator.statistics:
            if statistic.startswith(WAITING):
                group = statistic.removeprefix(WAITING)
                pool = await self._group(group, [])
                if pool.spec.options is None and coordinator.number(statistic):
                    options = await self._call(coordinator, "group_options", group)
                    pool.spec = self._spec.group_pool(group, options)
        if not self._is_current(coordinator):
            incarnation = coordinator.statistics.get("incarnation")
            routes = self._routes()
            arguments = routes.groups, routes.verifiers, routes.coordinators
            if await self._call(coordinator, "configure", *arguments):
                self._published[coordinator.name] = incarnation, routes

    def _is_current(self, coordinator: Member) -> bool:
        wanted = coordinator.statistics.get("incarnation"), self._routes()
        return self._published.get(coordinator.name) == wanted

    def _routes(self) -> CoordinatorSettings:
        return replace(
            self._spec.shared,
            coordinators=self._saved.coordinators,
            groups={group: _ready(pool) for group, pool in self._groups.items()},
            verifiers=_ready(self._pools["verifier"]),
        )

    async def _save(self, sources: Mapping[str, str], coordinators: int = 0) -> None:
        async with self._saving:
            old = self._saved
            new = _Saved(max(coordinators, old.coordinators), {**sources, **old.sources})
            await self._store.put_document(self._document, encode(new))
            self._saved = new

    async def _until_none(self, statistic: str, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while any(  # noqa: ASYNC110 - the state is in other processes
                    found is None or found[statistic]
                    for found in await self._call_coordinators("stats")
                ):
                    await asyncio.sleep(_ROUND_S)

    async def _call_coordinators(self, method: str, timeout_s: float = _CALL_S) -> list[Any]:
        members = self._pools["coordinator"].members.values()
        return await asyncio.gather(
            *(self._call(member, method, timeout_s=timeout_s) for member in members)
        )

    async def _call(
        self, member: Member, method: str, *args: object, timeout_s: float = _CALL_S
    ) -> Any:
        """Call an actor, and return None if it does not respond."""
        with contextlib.suppress(AgentRaftError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await self._platform.call(member.name, method, *args)
        return None

    def _statistics(self) -> Statistics:
        return {"pending": sum(member.is_pending for _, member in self._reconciler.members())}


def _ready(pool: ActorPool) -> list[str]:
    return [member.name for member in pool.ready]


def _count_restart(role: str) -> None:
    if (meter := collecting()) is not None:
        meter.add(RESTARTS, 1, role)
