"""Fault injection into your own pipeline, and the measured error rate of a batch."""

from agentraft_ray.evaluation._faults import NOT_APPLICABLE, Disruption, Fault, FaultContext, FaultSite
from agentraft_ray.evaluation._library import FAULTS

__all__ = ["FAULTS", "NOT_APPLICABLE", "Disruption", "Fault", "FaultContext", "FaultSite"]
