"""What the routes work with: the client of a store, and the host of the runs that a server accepts
(a cluster: see `cluster_host`).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from typing import Literal, Protocol

from agentraft_ray._api import pipeline_factory
from agentraft_ray._identity import check_run_id
from agentraft_ray._outages import SCOPE
from agentraft_ray._protocol.plan import Plan, PlanSpec
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.executor import LocalExecutor, LocalPipeline
from agentraft_ray._runtime.lease import Owner
from agentraft_ray._runtime.managed_run import RunRequest
from agentraft_ray._runtime.manager import AtCapacity, RunManager
from agentraft_ray._runtime.run_log import task_record
from agentraft_ray.breaker import BreakerState, ScopeStatus
from agentraft_ray.client import Client
from agentraft_ray.cluster._pipeline_references import PipelineReference, keep, load_reference
from agentraft_ray.cluster._settings import ClusterSettings
from agentraft_ray.cluster._stores import cipher_of, store_of
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    InvalidConfig,
    StoreError,
    StoreUnavailable,
)
from agentraft_ray.events import Event
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._auth import Approvers
from agentraft_ray.serve._guard import RequestSlots, Shares
from agentraft_ray.serve.settings import ServeSettings
from agentraft_ray.telemetry._tracing import current_trace

__all__ = [
    "BreakerView",
    "Host",
    "LocalHost",
    "Opening",
    "ReadOnlyHost",
    "Services",
    "breaker_views",
    "not_served",
    "opened_here",
    "refuse_alike",
]

_HEAVY_MAX = 4  # requests that read a whole log or a large output, at a time


@dataclass
class Services:
    """`closing` is set when the server is about to stop, so that streams end."""

    client: Client
    host: Host
    settings: ServeSettings
    closing: asyncio.Event = field(default_factory=asyncio.Event)
    streams: Shares = field(init=False)
    approvers: Approvers = field(init=False)
    heavy: RequestSlots = field(default_factory=lambda: RequestSlots(_HEAVY_MAX))

    def __post_init__(self) -> None:
        """Raises InvalidConfig for approvers that cannot be."""
        self.streams = Shares(self.settings.max_streams, "event streams")
        self.approvers = Approvers(self.settings.approvers)


Opening = Callable[[], AbstractAsyncContextManager[Services]]
"""Opens the services of one application, on the loop that serves, and closes them."""


def opened_here(settings: ServeSettings, store: ClusterSettings) -> Opening:
    """Executes runs in this process, over the store that the settings name; without pipelines,
    none.

    Imports the pipelines now. Raises InvalidConfig, InvalidPipeline, VerifierUnavailable.
    """
    references = {
        name: load_reference(one.path, one.verifier, one.run_settings())
        for name, one in settings.pipelines.items()
    }

    @asynccontextmanager
    async def opening() -> AsyncIterator[Services]:
        opened = store_of(store)
        await opened.open()
        client = Client(opened, cipher_of(store), lease_ttl_s=store.lease_ttl_s)
        host: Host = (
            LocalHost(client, references, max_runs=settings.max_runs, adopt_s=settings.adopt_s)
            if references
            else ReadOnlyHost()
        )
        try:
            await host.open()
            yield Services(client, host, settings)
        finally:
            await host.close()
            await client.close()
            await opened.close()

    return opening


_log = logging.getLogger("agentraft_ray")


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerView:
    """A breaker: `failures` of its last `outcomes`; when it is open, nothing starts there before
    `retry_at`.
    """

    scope: str
    state: Literal["closed", "open", "half_open"]
    retry_at: float
    failures: int
    outcomes: int


class Host(Protocol):
    """Who drives runs. Every call raises StoreError where the store cannot be reached."""

    async def open(self) -> None:
        """Start; runs without an owner are resumed."""

    async def close(self) -> None:
        """Suspend the runs in progress."""

    def plans(self) -> Mapping[str, PlanSpec]:
        """What may be submitted, by name."""

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """Start a run; whether it is a new one. Returns when it is stored. Raises InvalidConfig,
        RunIdConflict ...
        """

    async def resume(self, run_id: str) -> bool:
        """Resume an unfinished run; returns whether this host drives it. Raises RunNotFound."""

    async def look(self, run_id: str) -> None:
        """Resume a run that has received a command, unless a coordinator already holds it."""

    async def breakers(self) -> list[BreakerView]:
        """The state of the breakers, the open ones first."""


class ReadOnlyHost:
    """Executes nothing: for a server that only reads runs and leaves decisions in their inboxes."""

    async def open(self) -> None:
        """See `Host.open`."""

    async def close(self) -> None:
        """See `Host.close`."""

    def plans(self) -> Mapping[str, PlanSpec]:
        """See `Host.plans`."""
        return {}

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """See `Host.start`."""
        raise not_served(name, ())

    async def resume(self, run_id: str) -> bool:
        """See `Host.resume`."""
        return False

    async def look(self, run_id: str) -> None:
        """See `Host.look`."""

    async def breakers(self) -> list[BreakerView]:
        """See `Host.breakers`."""
        return []


def refuse_alike(served: Mapping[str, CompiledPipeline]) -> None:
    """Raise InvalidConfig for two pipelines with the same plan: a log identifies only the plan, and
    its run would resume with the code of either one.
    """
    names: dict[bytes, str] = {}
    for name, compiled in served.items():
        other = names.setdefault(compiled.plan.fingerprint, name)
        if served[other].identity != compiled.identity:
            raise InvalidConfig(
                f"the pipelines {other!r} and {name!r} have the same steps; tell them apart with "
                "Pipeline(name=)"
            )


class LocalHost:
    """Drives runs in this process, over the store of `client`. `references` = what may be
    submitted, by name.

    Runs of these pipelines without an owner are resumed, wherever they started: at once, and again
    every `adopt_s` seconds.
    """

    def __init__(
        self,
        client: Client,
        references: Mapping[str, PipelineReference],
        *,
        max_runs: int = 20_000,
        adopt_s: float = 15.0,
    ) -> None:
        self._client = client
        self._references = dict(references)
        self._adopt_s = adopt_s
        refuse_alike({name: known.compiled for name, known in self._references.items()})
        self._pipelines = {
            known.fingerprint: pipeline_factory(known.compiled, client, self._note_child)()
            for known in self._references.values()
        }
        self._manager: RunManager[LocalPipeline] = RunManager(
            client.logs,
            Owner(client.store, client.lease_ttl_s),
            LocalExecutor,
            self._find,
            persistent=True,
            max_runs=max_runs,
            on_event=lambda run_id, announce: self._note(run_id, announce.position),
        )
        self._adopter: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """See `Host.open`."""
        for known in self._references.values():
            await keep(self._client.store, known)
        await self._manager.owner.enter()
        self._adopter = asyncio.create_task(self._keep_adopting(), name="adopting runs")

    async def close(self) -> None:
        """See `Host.close`."""
        adopter, self._adopter = self._adopter, None
        if adopter is not None:
            adopter.cancel()
            await asyncio.wait([adopter])
            await self._manager.close()
            await self._manager.owner.leave()
            await asyncio.gather(*(hosted.children.close() for hosted in self._pipelines.values()))

    def plans(self) -> Mapping[str, PlanSpec]:
        """See `Host.plans`."""
        return {name: known.compiled.plan.spec for name, known in self._references.items()}

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """See `Host.start`. Raises StoreUnavailable also if so many runs are in progress that this
        one has to wait.
        """
        known = self._references.get(name)
        if known is None:
            raise not_served(name, self._references)
        record = task_record(task, known.compiled.limits)
        submission = RunRequest(
            check_run_id(run_id),
            self._pipelines[known.fingerprint],
            record,
            trace=current_trace(),
            passive=True,
        )
        [answer] = await self._manager.submit([submission])
        if isinstance(answer, AgentRaftError):
            raise (
                StoreUnavailable(str(answer), url="") if isinstance(answer, AtCapacity) else answer
            )
        return answer

    async def resume(self, run_id: str) -> bool:
        """See `Host.resume`."""
        hosted = self._pipelines.get((await self._client.logs.admitted_plan(run_id)).fingerprint)
        if hosted is None:
            return False
        await self._client.refuse_changed(run_id, hosted.compiled)
        self._manager.recover([run_id], hosted, passive=True)
        return True

    async def look(self, run_id: str) -> None:
        """See `Host.look`."""
        if self._manager.holds(run_id):
            await self._manager.deliver([run_id])
        else:
            await self.resume(run_id)

    async def breakers(self) -> list[BreakerView]:
        """See `Host.breakers`."""
        now = time.time()
        return breaker_views(
            {
                scope: one
                for hosted in self._pipelines.values()
                for scope, one in hosted.standings(now).items()
            },
            now,
        )

    async def _find(self, admitted: Plan) -> LocalPipeline:
        hosted = self._pipelines.get(admitted.fingerprint)
        if hosted is None:
            raise FingerprintMismatch(
                f"this server does not have its version of pipeline {admitted.spec.name!r}"
            )
        return hosted

    def _note(self, run_id: str, position: int) -> None:
        if position >= 0:
            self._client.change_feed.moved(run_id)
            self._client.watch.nudge(run_id)

    def _note_child(self, event: Event) -> None:
        self._note(event.run_id, event.position)

    async def _keep_adopting(self) -> None:
        manager = self._manager
        while True:
            try:
                await manager.resume_lost()
                await manager.adopt_orphans(
                    lambda run_id, _: run_id not in manager.stuck, watch_waiting=True
                )
            except StoreError as error:
                _log.warning(
                    "the runs without an owner could not be listed: %s; trying again", error
                )
            await asyncio.sleep(self._adopt_s)


def not_served(name: str, known: Iterable[str]) -> InvalidConfig:
    """The error for a pipeline that is not on the list."""
    there = ", ".join(sorted(known)) or "none"
    return InvalidConfig(
        f"pipeline {name!r:.200} is not served here; there are: {there}. [serve] pipelines in "
        "agentraft.toml lists them"
    )


def breaker_views(
    standings: Mapping[str, tuple[ScopeStatus, int, int]], now: float
) -> list[BreakerView]:
    """Breakers as clients see them, the open ones first."""
    urgency = {"open": 0, "half_open": 1, "closed": 2}
    views = [
        BreakerView(
            scope=scope,
            state=standing.state.value,
            retry_at=standing.retry_at_s if standing.retry_at_s > now else 0.0,
            failures=failures,
            outcomes=outcomes,
        )
        for scope, (standing, failures, outcomes) in standings.items()
        # It no longer waits for a service.
        if standing.state is BreakerState.OPEN or not scope.startswith(SCOPE)
    ]
    return sorted(views, key=lambda view: (urgency[view.state], -view.failures, view.scope))
