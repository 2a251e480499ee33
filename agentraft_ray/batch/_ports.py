"""Protocols for the parts of `Client` and `Coordinator` that a batch uses.

They avoid an import cycle, because both classes import this package.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol, TypeVar, runtime_checkable

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.state import RunState
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.observers import EventHook
from agentraft_ray._runtime.outputs import RunOutputs
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._runtime.window import OnWaiting
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.result import RunResult

__all__ = ["ClientPort", "ConnectionPort", "CoordinatorPort", "DatasetPort"]

T = TypeVar("T")


class _Wait(Protocol):
    @property
    def run_id(self) -> str: ...
    @property
    def step(self) -> str: ...
    @property
    def about(self) -> str: ...
    @property
    def digest(self) -> str: ...


class _View(Protocol):
    @property
    def waits(self) -> Sequence[_Wait]: ...
    @property
    def child_waits(self) -> Sequence[_Wait]: ...


class ClientPort(Protocol):
    """The methods of `Client` that a batch uses."""

    @property
    def store(self) -> RunStore: ...
    @property
    def logs(self) -> RunLogs: ...
    @property
    def lease_ttl_s(self) -> float: ...
    def outputs_of(self, state: RunState, compiled: CompiledPipeline | None) -> RunOutputs: ...
    async def view(self, run_id: str, *, steps_count: int) -> _View: ...
    async def has_ended(self, run_id: str) -> bool: ...
    async def approve(
        self, run_id: str, step: str, *, by: str, note: str, digest: str | None
    ) -> None: ...
    async def cancel(self, run_id: str, *, by: str, command_id: str = "") -> bool: ...
    async def fork(self, run_id: str, step: str, *, new_id: str, plan: Plan) -> str: ...


class ConnectionPort(Protocol):
    """The methods of `ManagerConnection` that a batch uses."""

    async def run(
        self,
        run_id: str,
        task: Task | None,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting,
    ) -> RunResult: ...
    async def call(self, work: Coroutine[Any, Any, T]) -> T: ...
    async def changed(self, run_id: str) -> None: ...
    def block_on(self, work: Coroutine[Any, Any, T], *, may_block_loop: bool) -> T: ...


@runtime_checkable
class DatasetPort(Protocol):
    """A connection to a cluster that can process a Ray Dataset from other processes."""

    def map_dataset(
        self,
        dataset: object,
        name: str,
        settings: Mapping[str, Any],
        keep_columns: Sequence[str],
        actors: int,
        max_concurrency: int,
    ) -> Any: ...


class CoordinatorPort(Protocol):
    """The methods of `Coordinator` that a batch uses."""

    @property
    def compiled(self) -> CompiledPipeline: ...
    @property
    def client(self) -> ClientPort: ...
    @property
    def connection(self) -> ConnectionPort: ...
    @property
    def on_event(self) -> EventHook | None: ...
    @property
    def rewrap(self) -> Callable[[Pipeline | str], CoordinatorPort] | None: ...
    async def reopen(self, run_id: str, *, budget: Budget | None, by: str, fresh: bool) -> None: ...
    async def close(self) -> None: ...
