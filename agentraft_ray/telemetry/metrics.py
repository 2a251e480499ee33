"""Prometheus metrics of the runs in this process."""

from agentraft_ray.telemetry._metrics import Meter, collect, stop_collecting

__all__ = ["Meter", "collect", "stop_collecting"]
