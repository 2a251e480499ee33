"""The services that the routes use: a client for the store, and a host that executes runs.

The host for clusters is in `_cluster_host`.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Literal, Protocol

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.decided_values import may_continue
from agentraft_ray._core.engine.executor import LocalExecutor, LocalPipeline
from agentraft_ray._core.engine.managed_run import RunRequest
from agentraft_ray._core.engine.manager import SCAN_INTERVAL_S, AtCapacity, RunManager, repeat_scan
from agentraft_ray._core.engine.recovery import choose_pipeline, find_pipeline
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.tasks import task_record
from agentraft_ray._core.protocol.state.releases import find_refusal
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._settings import ClusterSettings, create_cipher, create_store
from agentraft_ray._util.identity import check_new_run_id, is_batch_run
from agentraft_ray._util.main_guard import check_main_guard
from agentraft_ray._util.outages import SCOPE
from agentraft_ray._util.periodic import repeat
from agentraft_ray.breaker import BreakerState
from agentraft_ray.breaker._scoped import ScopeStatus
from agentraft_ray.client import Client
from agentraft_ray.client._decisions import send_pending
from agentraft_ray.client._pending_decisions import PendingDecisions
from agentraft_ray.cluster._pipeline_references import keep, load_pipeline
from agentraft_ray.coordinator._notify.destinations import notifications_of
from agentraft_ray.coordinator._notify.notifier import Notifier
from agentraft_ray.coordinator._wrap import pipeline_factory
from agentraft_ray.errors import (
    AgentRaftError,
    FingerprintMismatch,
    InvalidConfig,
    StoreUnavailable,
)
from agentraft_ray.events import Event
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._auth import Approvers
from agentraft_ray.serve._guard import RequestSlots, Shares
from agentraft_ray.serve.settings import ServeSettings
from agentraft_ray.telemetry._tracing import current_trace

_MAX_HEAVY_REQUESTS = 4  # Concurrent requests that read a whole log or a large output.
_DECISIONS_POLL_S = 0.5
_SHUTDOWN_S = 10.0  # The time for decided runs to finish, after the last undo period.


class Continuer(Protocol):
    """A component that continues decided runs whose pipelines the server does not list."""

    def add(self, run_id: str) -> None: ...
    async def pipeline_of(self, run_id: str) -> CompiledPipeline | None: ...
    async def continue_all(self) -> None: ...


@dataclass
class Services:
    """The state that all routes share. `closing` is set at shutdown, to end event streams."""

    client: Client
    host: Host
    settings: ServeSettings
    continuer: Continuer | None = None
    closing: asyncio.Event = field(default_factory=asyncio.Event)
    streams: Shares = field(init=False)
    approvers: Approvers = field(init=False)
    heavy: RequestSlots = field(default_factory=lambda: RequestSlots(_MAX_HEAVY_REQUESTS))
    _sending: asyncio.Lock = field(default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        self.streams = Shares(self.settings.max_streams, "event streams")
        self.approvers = Approvers(self.settings.approvers)

    async def notify(self, run_id: str) -> None:
        """Resume a run that has received a command, if it has no owner.

        Its ancestors are resumed too, because a child run continues only when they do.
        """
        related = [run_id, *await self.client.ancestors(run_id)]
        for related_id in related:
            await self.host.wake(related_id)
        if self.continuer is not None:
            self.continuer.add(related[-1])

    async def next_step(self, run_id: str) -> str:
        """Describe how to apply a run's decisions, or return "" if this server applies them."""
        root = [run_id, *await self.client.ancestors(run_id)][-1]
        logs = self.client.logs
        compiled = await self.pipeline_of(root)
        pending = [
            one.command
            for one in (await PendingDecisions(logs).read()).values()
            if one.run_id == root
        ]
        if compiled:
            state = await logs.fold(root)
            if refusal := find_refusal(state, compiled.plan, is_requested=False):
                return f"This server cannot continue the run: {refusal.changed}. {refusal.remedy}"
            if await may_continue(logs, compiled, root, pending):
                return ""
        return await self.client.next_step(run_id)

    async def pipeline_of(self, run_id: str) -> CompiledPipeline | None:
        """Return the pipeline of a run without a parent, or None if this server cannot use it."""
        found = await self.host.find_release(run_id)
        with suppress(AgentRaftError):
            return found or (await self.continuer.pipeline_of(run_id) if self.continuer else None)
        return None

    @asynccontextmanager
    async def applying_decisions(self) -> AsyncIterator[None]:
        """Apply each decision when its undo period ends, including the last ones at shutdown."""
        tasks = [
            asyncio.create_task(
                repeat(
                    work, every_s=_DECISIONS_POLL_S, retry_on=AgentRaftError, name="apply decisions"
                )
            )
            for work in (self._send_pending, self._continue)
        ]
        try:
            yield
            with suppress(AgentRaftError, TimeoutError):  # The decisions remain stored.
                async with asyncio.timeout(self.settings.undo_s + _SHUTDOWN_S):
                    await self._send_pending(waits=True)
                    await self._continue()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _send_pending(self, *, waits: bool = False) -> None:
        async with self._sending:
            for run_id in await send_pending(self.client.logs, waits=waits):
                await self.notify(run_id)

    async def _continue(self) -> None:
        if self.continuer is not None:
            await self.continuer.continue_all()


Opening = Callable[[], AbstractAsyncContextManager[Services]]
"""A function that returns a context manager that opens and closes an application's services."""


def local_services(
    settings: ServeSettings,
    store: ClusterSettings,
    continuer: Callable[[Client], Continuer] | None = None,
) -> Opening:
    """Return a function that opens the server's services, with runs executing in this process.

    The pipelines are imported immediately. If there are none, the server executes no runs. Raises
    InvalidConfig, InvalidPipeline or VerifierUnavailable.
    """
    notify = notifications_of(store).validate()
    pipelines = {
        name: load_pipeline(entry.path, entry.verifier, entry.run_settings())
        for name, entry in settings.pipelines.items()
    }

    @asynccontextmanager
    async def opening() -> AsyncIterator[Services]:
        opened = create_store(store)
        await opened.open()
        client = Client(opened, create_cipher(store), lease_ttl_s=store.lease_ttl_s)
        host = LocalHost(client, pipelines, max_runs=settings.max_runs, adopt_s=settings.adopt_s)
        try:
            await host.open()
            async with Notifier(client.logs, notify).running() if notify else nullcontext():
                yield Services(client, host, settings, continuer(client) if continuer else None)
        finally:
            await host.close()
            await client.close()
            await opened.close()

    return opening


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerView:
    """The state of a circuit breaker.

    `outcomes` is the number of recent results that the breaker tracks, and `failures` is how many
    of them failed. An open breaker allows no work before `retry_at`.
    """

    scope: str
    state: Literal["closed", "open", "half_open"]
    retry_at: float
    failures: int
    outcomes: int


class Host(ABC):
    """The component that executes a server's runs. Any method may raise StoreError.

    `pipelines` maps names to the served pipelines. The host adopts their runs that have work and
    no owner when it opens, and then every `adopt_s` seconds, wherever those runs started.

    Raises:
        InvalidConfig: Two different pipelines have the same fingerprint. A log identifies its
            pipeline only by fingerprint, so a run could resume with the wrong code.
    """

    def __init__(
        self, client: Client, pipelines: Mapping[str, CompiledPipeline], adopt_s: float
    ) -> None:
        names: dict[bytes, str] = {}
        for name, compiled in pipelines.items():
            other = names.setdefault(compiled.plan.fingerprint, name)
            if pipelines[other].identity != compiled.identity:
                raise InvalidConfig(
                    f"The pipelines {other!r} and {name!r} have the same steps. Give them "
                    "different names with Pipeline(name=)."
                )
        self.client = client
        self.pipelines = pipelines
        self._adopt_s = adopt_s
        self._adopter: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Start adopting runs that have no owner."""
        check_main_guard()
        if self.pipelines:
            adopting = repeat_scan(self._adopt, self._adopt_s)
            self._adopter = asyncio.create_task(adopting, name="adopting runs")

    async def close(self) -> None:
        """Stop adopting runs."""
        if self._adopter is not None:
            self._adopter.cancel()
            await asyncio.wait([self._adopter])

    async def start(self, name: str, task: Task, run_id: str) -> bool:
        """Store and start a run, and return whether it was newly created.

        Raises InvalidConfig for an unknown pipeline, and RunIdConflict if the id has another task.
        """
        if name not in self.pipelines:
            served = ", ".join(sorted(self.pipelines)) or "none"
            raise InvalidConfig(
                f"pipeline {name!r:.200} is not served here. Served pipelines: {served}. Add it "
                "under [serve.pipelines] in agentraft.toml."
            )
        return await self._submit(self.pipelines[name], check_new_run_id(run_id), task)

    async def find_release(self, run_id: str) -> CompiledPipeline | None:
        """Return the served release of a run's pipeline, preferring one that can continue it."""
        if not self.pipelines:
            return None
        served = self.pipelines.values()
        state = await self.client.logs.fold(run_id)
        submitted = state.submitted_plan
        releases = [it for it in served if it.plan.is_release_of(submitted)]
        if is_batch_run(run_id):  # A batch grades and corrects its rows with their own version.
            releases = [it for it in served if it.plan.fingerprint == submitted.fingerprint]
        return find_pipeline(state, served) or choose_pipeline(submitted, releases)

    @abstractmethod
    async def resume(self, run_id: str) -> bool:
        """Resume an unfinished run, and return whether this host executes it."""

    @abstractmethod
    async def wake(self, run_id: str) -> None:
        """Resume a run that has received a command, unless a coordinator already holds it."""

    @abstractmethod
    async def breakers(self) -> list[BreakerView]:
        """Return the states of the circuit breakers, open breakers first."""

    @abstractmethod
    async def _submit(self, compiled: CompiledPipeline, run_id: str, task: Task) -> bool: ...

    @abstractmethod
    async def _adopt(self) -> None: ...


class LocalHost(Host):
    """A `Host` that executes runs in this process. Without pipelines, it executes none."""

    def __init__(
        self,
        client: Client,
        pipelines: Mapping[str, CompiledPipeline],
        *,
        max_runs: int = 20_000,
        adopt_s: float = SCAN_INTERVAL_S,
    ) -> None:
        super().__init__(client, pipelines, adopt_s)
        self._hosted = {
            compiled.plan.fingerprint: pipeline_factory(compiled, client, self._note_child)()
            for compiled in pipelines.values()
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

    async def open(self) -> None:
        """Store the pipelines' definitions, and start adopting runs that have no owner."""
        check_main_guard()
        if self.pipelines:
            for compiled in self.pipelines.values():
                await keep(self.client.store, compiled)
            await self._manager.owner.enter()
        await super().open()

    async def close(self) -> None:
        """Stop adopting runs, and suspend the runs in progress."""
        await super().close()
        if self._adopter is not None:
            self._adopter = None
            await self._manager.close()
            await self._manager.owner.leave()
            await asyncio.gather(*(hosted.children.close() for hosted in self._hosted.values()))

    async def _submit(self, compiled: CompiledPipeline, run_id: str, task: Task) -> bool:
        """Store and start a run. Raises StoreUnavailable if `max_runs` runs are in progress."""
        submission = RunRequest(
            run_id,
            self._hosted[compiled.plan.fingerprint],
            task_record(task, compiled.limits),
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
        """Resume a run, or return False if its pipeline is not served here."""
        compiled = await self.find_release(run_id)
        if compiled is None:
            return False
        await self.client.check_can_continue(run_id, compiled)
        self._manager.recover([run_id], self._hosted[compiled.plan.fingerprint], passive=True)
        return True

    async def wake(self, run_id: str) -> None:
        """Deliver a run's pending commands, or adopt the run if this host does not hold it."""
        if self._manager.holds(run_id):
            await self._manager.deliver([run_id])
        elif self._hosted:
            await self._manager.adopt_orphans(list(self._hosted.values()), run_ids=[run_id])

    async def breakers(self) -> list[BreakerView]:
        """Return the states of the served pipelines' breakers, open breakers first."""
        now = time.time()
        return breaker_views(
            {
                scope: status
                for hosted in self._hosted.values()
                for scope, status in hosted.statuses(now).items()
            },
            now,
        )

    async def _find(self, state: RunState) -> LocalPipeline:
        hosted = find_pipeline(state, self._hosted.values())
        if hosted is None:
            raise FingerprintMismatch(
                f"this server does not have the run's version of pipeline {state.plan.spec.name!r}",
                run_id=state.run_id,
            )
        return hosted

    def _note(self, run_id: str, position: int) -> None:
        if position >= 0:
            self.client.change_feed.mark_changed(run_id)
            self.client.watch.poll_now(run_id)

    def _note_child(self, event: Event) -> None:
        self._note(event.run_id, event.position)

    async def _adopt(self) -> None:
        await self._manager.resume_lost()
        await self._manager.adopt_orphans(list(self._hosted.values()))


def breaker_views(
    statuses: Mapping[str, tuple[ScopeStatus, int, int]], now: float
) -> list[BreakerView]:
    """Convert breaker statuses to views, open breakers first."""
    urgency = {"open": 0, "half_open": 1, "closed": 2}
    views = [
        BreakerView(
            scope=scope,
            state=status.state.value,
            retry_at=status.retry_at_s if status.retry_at_s > now else 0.0,
            failures=failures,
            outcomes=outcomes,
        )
        for scope, (status, failures, outcomes) in statuses.items()
        # Show an outage breaker only while it is open.
        if status.state is BreakerState.OPEN or not scope.startswith(SCOPE)
    ]
    return sorted(views, key=lambda view: (urgency[view.state], -view.failures, view.scope))
