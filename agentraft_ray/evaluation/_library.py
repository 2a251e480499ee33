"""The built-in faults."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from agentraft_ray.evaluation._faults import NOT_APPLICABLE, Fault, FaultContext
from agentraft_ray.taxonomy import ErrorType

__all__ = ["FAULTS"]


def _other_task(value: Any, context: FaultContext) -> Any:
    others = [other for other in context.others if type(other) is type(value) and other != value]
    return context.random.choice(others) if others else NOT_APPLICABLE


_BUILT_IN = (
    Fault("other_task", _other_task, error_type=ErrorType.GOAL_DRIFT, sites=("step_output", "model_response")),
    Fault("tool_error", disruption="tool_error", sites=("tool_result",)),
    Fault("tool_timeout", disruption="tool_timeout", sites=("tool_result",)),
    Fault("rate_limit", disruption="rate_limit", sites=("infrastructure",)),
    Fault("outage", disruption="outage", sites=("infrastructure",)),
    Fault("killed_worker", disruption="killed_worker", sites=("infrastructure",)),
)

FAULTS: Mapping[str, Fault] = MappingProxyType({fault.name: fault for fault in _BUILT_IN})
"""The built-in faults by name."""
