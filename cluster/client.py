"""A program's client of a deployment: its connections to the coordinators and the store, and the requests about runs."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import uvloop

from agentraft_ray.actors.checkpoint_store import ClusterStore
from agentraft_ray.actors.coordinator import CoordinatorSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.lines import Peer
from agentraft_ray.actors.rpc.messages import RunSubmission
from agentraft_ray.checkpoint.encryption import Cipher, EncryptingCipher, NoCipher
from agentraft_ray.cluster import ray_session
from agentraft_ray.cluster.coordinator_client import CLOSED, CoordinatorClient, Subscriber, error_of
from agentraft_ray.errors import AgentRaftError, StoreError
from agentraft_ray.identity import check_run_id
from agentraft_ray.ledger.subscriptions import undecided
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult, error_result
from agentraft_ray.runtime.compiled_pipeline import CompiledPipeline, budget_spec
from agentraft_ray.runtime.observers import EventSink
from agentraft_ray.runtime.run_log import task_record
from agentraft_ray.runtime.threads import EventLoopThread
from agentraft_ray.telemetry.tracing import current_trace

__all__ = ["ClusterClient"]


class ClusterClient:
    """A deployment as the coordinators, runs and results of this program use it. All but `background` belongs to its event loop."""

    def __init__(self, spec: CoordinatorSettings) -> None:
        self.name = spec.deployment
        self.coordinators = spec.coordinators
        self.shards = spec.coordinators  # the old name
        self.background = EventLoopThread(f"agentraft {self.name}", CLOSED, uvloop.new_event_loop())
        self.is_closed = False  # nor being closed
        self._spec = spec
        self._client = secrets.token_hex(8)
        self._cipher: Cipher = EncryptingCipher(spec.encryption_key) if spec.encryption_key else NoCipher()
        self._store = self._new_store()
        self._coordinator_clients = [
            CoordinatorClient(self._client, self._peer(names.coordinator(self.name, index))) for index in range(self.coordinators)
        ]

    async def begin(
        self,
        compiled: CompiledPipeline,
        run_id: str,
        task: Task | None,
        sink: EventSink | None,
        *,
        until_waiting: bool = False,
        budget: Budget | None = None,
    ) -> Subscriber:
        """Submit a task (None: follow an existing run); returns when it is stored. Raises RunIdConflict, StoreError ..."""
        subscriber = self.subscriber(compiled, run_id, task, sink, until_waiting=until_waiting, budget=budget)
        await subscriber.accepted(self._client_for(run_id))
        return subscriber

    def subscriber(
        self,
        compiled: CompiledPipeline,
        run_id: str,
        task: Task | None,
        sink: EventSink | None = None,
        *,
        until_waiting: bool = False,
        budget: Budget | None = None,
    ) -> Subscriber:
        """A subscription, not submitted yet. Raises InvalidConfig, OutputNotEncodable or PayloadTooLarge for what cannot be a run."""
        check_run_id(run_id)
        record = None if task is None else task_record(task, compiled.limits)
        limits = None if budget is None else budget_spec(budget)
        submission = RunSubmission(run_id, compiled.identity, record, sink is not None, current_trace(), limits)
        return Subscriber(compiled, self._store, self._cipher, submission, sink, until_waiting=until_waiting)

    def follow(self, subscriber: Subscriber) -> None:
        """Submit without waiting for the answer."""
        self._client_for(subscriber.run_id).follow(subscriber.subscription)

    def forget(self, subscriber: Subscriber) -> None:
        """Stop following a run; the run continues."""
        self._client_for(subscriber.run_id).forget(subscriber.subscription)

    async def undecided(self, run_ids: Sequence[str]) -> set[str]:
        """The waiting runs among these that have no decision yet. Raises StoreError."""
        return await undecided(self._store, run_ids)

    async def accept(self, compiled: CompiledPipeline, run_id: str, task: Task) -> bool:
        """Submit a task and follow nothing; whether its run is a new one. Returns when it is stored."""
        subscriber = await self.begin(compiled, run_id, task, None)
        self.forget(subscriber)
        return subscriber.subscription.accepted.result().created

    async def wake(self, run_id: str) -> None:
        """Resume a run that waits, or has no owner."""
        await self._client_for(run_id).call("resume", [run_id])

    async def end(self, subscriber: Subscriber) -> RunResult:
        """The result of a run that is followed."""
        return await subscriber.result(self._client_for(subscriber.run_id))

    async def resume_run(self, compiled: CompiledPipeline, run_id: str, sink: EventSink | None) -> RunResult:
        """A new epoch of a run that waits, with this compiled pipeline's code; its result when it has finished or waits again."""
        client = self._client_for(run_id)
        while not await client.call("resume", [run_id], compiled.identity):
            loaded = await client.register(compiled.identity, compiled.definition)
            if loaded.error:
                raise error_of(loaded.error, loaded.message, {})
        return await self.end(await self.begin(compiled, run_id, None, sink, until_waiting=True))

    async def look(self, run_id: str) -> None:
        """Ask the run's coordinator to read its inbox now."""
        await self._client_for(run_id).call("look", [run_id])

    def failed(self, compiled: CompiledPipeline, run_id: str, error: AgentRaftError) -> RunResult:
        """The result of a run that the cluster could not accept: for now, if its store or a process is lost; else for good."""
        result = error_result(run_id, error, compiled.plan.size, time.perf_counter())
        return result if isinstance(error, StoreError) else replace(result, status="failed", waiting_for=())

    def _client_for(self, run_id: str) -> CoordinatorClient:
        return self._coordinator_clients[names.shard_of(run_id, self.coordinators)]

    def new_store(self) -> ClusterStore:
        """A store object for another event loop; the caller opens and closes it there."""
        return self._new_store()

    @property
    def cipher(self) -> Cipher:
        """What opens the logs of this deployment."""
        return self._cipher

    def _new_store(self) -> ClusterStore:
        store = ClusterStore(self._spec.store, self._peer(names.store(self.name)))
        store.own_cipher = self._cipher
        return store

    def _peer(self, name: str) -> Peer:
        return ray_session.peer(name)

    async def _call_all(self, method: str) -> list[Any]:
        return [await client.call(method) for client in self._coordinator_clients]
