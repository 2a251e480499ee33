"""Telemetry of an actor on Ray: its logs, its metrics, and the user's own setup function."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agentraft_ray.actors.rpc.messages import decode
from agentraft_ray.runtime.import_paths import import_object
from agentraft_ray.telemetry.logs import JsonFormatter
from agentraft_ray.telemetry.metrics import FIGURES, Meter, Metric, collect, collecting

__all__ = ["Observer", "Observing", "RayMeter"]

_log = logging.getLogger("agentraft_ray")

_PROVIDERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}


class Observing(msgspec.Struct, frozen=True):
    """What an actor is to show. `setup` = the import path of a function that is called once in its process, "" for none."""

    deployment: str
    role: str
    name: str
    metrics: bool = True
    json_logs: bool = False
    setup: str = ""


class Observer:
    """`figures` = the actor's own, read at every report. `make_meter` makes the meter of a deployment; without one nothing is counted."""

    def __init__(
        self, observing: bytes, figures: Callable[[], Mapping[str, Any]], make_meter: Callable[[str], Meter] | None = None
    ) -> None:
        self._what: Observing = decode(observing, Observing)
        self._figures = figures
        self._make_meter = make_meter or RayMeter
        self._meter: Meter | None = None
        self._shown = [metric for metric in FIGURES if self._what.role in metric.roles]
        self._has_begun = False

    def begin(self) -> None:
        """Set up logs and telemetry of this process. What the user's function raises is logged: an actor works without it as well."""
        if self._has_begun:
            return
        self._has_begun = True
        if self._what.json_logs:
            _log_as_json(self._what.name)
        if self._what.setup:
            try:
                import_object(self._what.setup)()
            except Exception:  # noqa: BLE001 - the boundary to the user's code
                _log.exception("the telemetry function %s failed in actor %s", self._what.setup, self._what.name)
        if self._what.metrics:
            self._meter = collecting() or collect(self._make_meter(self._what.deployment))

    def flush(self) -> None:
        """Export everything that is pending. Blocks."""
        self.report()
        _flush_providers()

    def report(self) -> None:
        """Put the actor's figures into its metrics, and have them taken on."""
        meter = self._meter
        if meter is None:
            return
        figures = self._figures()
        for metric in self._shown:
            value = figures.get(metric.figure)
            if isinstance(value, (int, float)):
                meter.set(metric, value)
        if isinstance(meter, RayMeter):
            meter.report()


def _flush_providers() -> None:
    """Flush OpenTelemetry's providers in this process. Blocks until the exporters return."""
    for module, getter in _PROVIDERS.items():
        api = sys.modules.get(module)  # who has not imported it has no provider
        flush = None if api is None else getattr(getattr(api, getter)(), "force_flush", None)  # a proxy has none
        if flush is None:
            continue
        try:
            flush()
        except Exception:  # noqa: BLE001 - the boundary to the user's exporters
            _log.exception("spans or metrics of this process were not exported")


def _log_as_json(actor: str) -> None:
    """Write all log lines of this process as JSON, to the same destination."""
    root = logging.getLogger()
    handlers = root.handlers or [logging.StreamHandler(sys.stderr)]
    for handler in handlers:
        handler.setFormatter(JsonFormatter(fields={"actor": actor}))
    root.handlers = handlers
    root.setLevel(min(root.level or logging.INFO, logging.INFO))


class RayMeter(Meter):
    """See `Meter`; `deployment` becomes a label of everything.

    A histogram goes to Ray as gauges with the names of its series. Ray's own takes the values one by one, replays each of them in the
    node's agent, and estimates their sum from the buckets (decision 0021).
    """

    def __init__(self, deployment: str) -> None:
        super().__init__()
        self._deployment = deployment
        self._made: dict[str, Any] = {}
        self._reported: dict[tuple[str, tuple[str, ...]], float] = {}

    def report(self) -> None:
        """Export histograms and gauges, and the growth of counters."""
        for distribution in list(self._distributions.values()):
            for name, tags, value in distribution.samples():
                self._ray(name, distribution.metric, tags).set(value, tags=tags)
        for key, series in list(self._series.items()):
            metric, value = series.metric, series.value
            tags = dict(zip(metric.labels, series.labels, strict=True))
            if metric.kind == "gauge":
                self._ray(metric.name, metric, tags).set(value, tags=tags)
            elif (grown := value - self._reported.get(key, 0.0)) > 0:
                self._reported[key] = value
                self._ray(metric.name, metric, tags).inc(grown, tags=tags)

    def _ray(self, name: str, metric: Metric, labels: Iterable[str]) -> Any:
        made = self._made.get(name)
        if made is None:
            from ray.util.metrics import Counter, Gauge  # noqa: PLC0415 - commands load this file before they have told Ray its token

            made = self._made[name] = (Counter if metric.kind == "counter" else Gauge)(name, metric.about, (*labels, "deployment"))
            made.set_default_tags({"deployment": self._deployment})
        return made
