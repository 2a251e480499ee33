"""The entry points for running a pipeline: `wrap`, `Coordinator` and the handles of runs."""

from agentraft_ray.coordinator._coordinator import Coordinator, RunHandle
from agentraft_ray.coordinator._wrap import wrap
from agentraft_ray.result import RunResult, StepRun

__all__ = ["Coordinator", "RunHandle", "RunResult", "StepRun", "wrap"]
