"""Re-exports of the coordinator, its run handle and its result classes."""

from agentraft_ray._api import wrap
from agentraft_ray.client._coordinator import Coordinator, RunHandle
from agentraft_ray.result import RunResult, StepRun

__all__ = ["Coordinator", "RunHandle", "RunResult", "StepRun", "wrap"]
