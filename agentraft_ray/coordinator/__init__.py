"""The entry points for running a pipeline: `wrap`, `Coordinator` and the handles of runs."""

from agentraft_ray._result import RunResult, StepRun
from agentraft_ray.coordinator._coordinator import Coordinator, RunHandle
from agentraft_ray.coordinator._wrap import wrap

__all__ = ["Coordinator", "RunHandle", "RunResult", "StepRun", "wrap"]
