"""The objects that the runs of one coordinator share."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.encryption import Cipher
from agentraft_ray.limits import Limits
from agentraft_ray.protocol.plan import Plan
from agentraft_ray.runtime.child_runs import ChildRuns
from agentraft_ray.runtime.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray.runtime.lease import Owner
from agentraft_ray.runtime.local_breakers import LocalBreakers
from agentraft_ray.runtime.observers import Mirror
from agentraft_ray.runtime.run_log import RunLogs
from agentraft_ray.runtime.step_threads import StepThreads

__all__ = ["Environment"]


@dataclass
class Environment:
    """One coordinator in one event loop: a compiled pipeline over a store."""

    compiled: CompiledPipeline
    store: RunStore
    cipher: Cipher
    logs: RunLogs
    breakers: LocalBreakers
    threads: StepThreads
    owner: Owner
    mirror: Mirror | None = None
    children: ChildRuns | None = None

    @cached_property
    def hosted(self) -> HostedPipeline:
        """The pipeline as this process hosts it."""
        hosted = HostedPipeline(self.compiled)
        hosted.breakers = self.breakers
        return hosted

    @property
    def plan(self) -> Plan:
        return self.compiled.plan

    @property
    def limits(self) -> Limits:
        return self.compiled.limits

    @property
    def output_types(self) -> list[Any]:
        """The type that each step of the block declares for its output, or None."""
        return self.compiled.output_types
