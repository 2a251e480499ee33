"""Telemetry: spans (`tracing`), metrics (`metrics`), logs as JSON (`logs`).

Nothing here changes what a run does, and without OpenTelemetry configured no span costs anything.
"""

from agentraft_ray.telemetry._logs import JsonFormatter

__all__ = ["JsonFormatter"]
