"""Prometheus metrics of the runs in this process."""

from agentraft_ray.telemetry._metrics import Meter, collect

__all__ = ["Meter", "collect"]
