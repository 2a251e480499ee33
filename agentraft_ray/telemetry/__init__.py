"""Telemetry: OpenTelemetry spans, Prometheus metrics and JSON logs.

Telemetry never changes the behavior of a run. No spans are created unless OpenTelemetry is
configured.
"""

from agentraft_ray.telemetry._logs import JsonFormatter

__all__ = ["JsonFormatter"]
