"""The interface of `Coordinator`, which creates batches and therefore imports this package."""

from collections.abc import Callable
from typing import Protocol

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.connection import ManagerConnection
from agentraft_ray._core.engine.observers import EventHook
from agentraft_ray.client import Client


class CoordinatorPort(Protocol):
    """The methods of `Coordinator` that a batch uses."""

    @property
    def compiled(self) -> CompiledPipeline: ...
    @property
    def client(self) -> Client: ...
    @property
    def connection(self) -> ManagerConnection: ...
    @property
    def on_event(self) -> EventHook | None: ...
    @property
    def rewrap(self) -> Callable[..., CoordinatorPort] | None: ...
    async def close(self) -> None: ...
