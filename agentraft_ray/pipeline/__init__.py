"""Tasks, steps and pipelines, and the context that a step function receives.

This package defines and validates them. The `_engine` and `_worker` packages execute them.
"""

from agentraft_ray.pipeline._context import StepContext
from agentraft_ray.pipeline._error_bound import ErrorBound
from agentraft_ray.pipeline._operations import CallOptions
from agentraft_ray.pipeline._pipeline import Pipeline
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.pipeline._rejection import Rejection
from agentraft_ray.pipeline._step import (
    Criticality,
    Step,
    StepFn,
    StepFunction,
    StepOptions,
    Vote,
    step,
)
from agentraft_ray.pipeline._sync_context import SyncStepContext
from agentraft_ray.pipeline._task import Task

__all__ = [
    "CallOptions",
    "Criticality",
    "ErrorBound",
    "Pipeline",
    "Prompt",
    "Rejection",
    "Step",
    "StepContext",
    "StepFn",
    "StepFunction",
    "StepOptions",
    "SyncStepContext",
    "Task",
    "Vote",
    "step",
]
