"""The control interface that every actor shares: health checks, draining and telemetry.

A draining actor is shutting down gracefully: it finishes its current work and accepts no more.

Control calls run on a different thread and event loop than the actor's work. This module holds all
state that both threads use.
"""

import asyncio
import logging
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agentraft_ray._patches.garbage import collect_rarely
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.import_paths import import_object
from agentraft_ray.actors.rpc.batched_calls import CallServer
from agentraft_ray.actors.rpc.messages import Pong, decode, encode
from agentraft_ray.actors.rpc.peer import Channel, Receiver
from agentraft_ray.actors.rpc.sessions import ServerSessions
from agentraft_ray.telemetry._logs import JsonFormatter
from agentraft_ray.telemetry._metrics import ACTOR_METRICS, Meter, Metric, collect, collecting

_log = logging.getLogger("agentraft_ray")

_PROVIDERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}


class TelemetrySettings(msgspec.Struct, frozen=True):
    """The telemetry settings of one actor.

    `setup` is the import path of a function to call once in the actor's process, or "" for none.
    """

    deployment: str
    role: str
    name: str
    metrics: bool = True
    json_logs: bool = False
    setup: str = ""


class Observer:
    """The logging and metrics exporter of one actor.

    The actor's statistics are read through a callback on every report. `make_meter` creates the
    meter for a deployment and defaults to `RayMeter`.
    """

    def __init__(
        self,
        observing: bytes,
        statistics: Callable[[], Mapping[str, Any]],
        make_meter: Callable[[str], Meter] | None = None,
    ) -> None:
        self._settings: TelemetrySettings = decode(observing, TelemetrySettings)
        self._statistics = statistics
        self._make_meter = make_meter or RayMeter
        self._meter: Meter | None = None
        self._shown = [metric for metric in ACTOR_METRICS if self._settings.role in metric.roles]
        self._has_started = False
        self._reporting = threading.Lock()  # `flush` and the heartbeat run on different threads.

    def begin(self) -> None:
        """Set up logging and telemetry for this process.

        An exception from the user's setup function is logged, and the actor continues without it.
        """
        if self._has_started:
            return
        self._has_started = True
        if self._settings.json_logs:
            _log_as_json(self._settings.name)
        if self._settings.setup:
            try:
                import_object(self._settings.setup)()
            except Exception:  # noqa: BLE001 - user code can raise anything
                _log.exception(
                    "The telemetry setup function %s failed in actor %s.",
                    self._settings.setup,
                    self._settings.name,
                )
        if self._settings.metrics:
            self._meter = collecting() or collect(self._make_meter(self._settings.deployment))

    def flush(self) -> None:
        """Export all pending metrics, spans and logs, and block until they are sent."""
        self.report()
        _flush_providers()

    def report(self) -> None:
        """Copy the actor's statistics into its metrics and export them."""
        meter = self._meter
        if meter is None:
            return
        statistics = self._statistics()
        for metric in self._shown:
            value = statistics.get(metric.stats_key)
            if isinstance(value, (int, float)):
                meter.set(metric, value)
        if isinstance(meter, RayMeter):
            with self._reporting:
                meter.report()


def _flush_providers() -> None:
    """Flush OpenTelemetry's providers in this process. Blocks until the exporters return."""
    for module, getter in _PROVIDERS.items():
        api = sys.modules.get(module)  # A module that was never imported has no provider.
        # A proxy provider has no `force_flush`.
        flush = None if api is None else getattr(getattr(api, getter)(), "force_flush", None)
        if flush is None:
            continue
        try:
            flush()
        except Exception:  # noqa: BLE001 - user exporters can raise anything
            _log.exception("Failed to export the spans or metrics of this process.")


def _log_as_json(actor: str) -> None:
    """Write all log lines of this process as JSON, to the same destination."""
    root = logging.getLogger()
    handlers = root.handlers or [logging.StreamHandler(sys.stderr)]
    for handler in handlers:
        handler.setFormatter(JsonFormatter(fields={"actor": actor}))
    root.handlers = handlers
    root.setLevel(min(root.level or logging.INFO, logging.INFO))


class RayMeter(Meter):
    """A `Meter` that exports to Ray's metrics, with a `deployment` label on every series.

    Histograms are exported as gauges named after their series. Ray's own histogram takes values one
    at a time, replays each in the node agent, and estimates the sum from the buckets.
    """

    def __init__(self, deployment: str) -> None:
        super().__init__()
        self._deployment = deployment
        self._ray_metrics: dict[str, Any] = {}
        self._reported: dict[tuple[str, tuple[str, ...]], float] = {}

    def report(self) -> None:
        """Export the current histograms and gauges, and the increase of each counter."""
        for distribution in list(self._distributions.values()):
            for name, tags, value in distribution.samples():
                self._ray(name, distribution.metric, tags).set(value, tags=tags)
        for key, series in list(self._series.items()):
            metric = series.metric
            value = series.value
            tags = dict(zip(metric.labels, series.labels, strict=True))
            if metric.kind == "gauge":
                self._ray(metric.name, metric, tags).set(value, tags=tags)
            elif (grown := value - self._reported.get(key, 0.0)) > 0:
                self._reported[key] = value
                self._ray(metric.name, metric, tags).inc(grown, tags=tags)

    def _ray(self, name: str, metric: Metric, labels: Iterable[str]) -> Any:
        instrument = self._ray_metrics.get(name)
        if instrument is None:
            from ray.util.metrics import Counter, Gauge  # noqa: PLC0415 - the CLI must set Ray's token before importing Ray

            instrument = self._ray_metrics[name] = (Counter if metric.kind == "counter" else Gauge)(
                name, metric.about, (*labels, "deployment")
            )
            instrument.set_default_tags({"deployment": self._deployment})
        return instrument


Statistics = dict[str, float | int | str]

_HEARTBEAT_S = 1.0
_HEARTBEATS_PER_REPORT = 5  # Ray collects metrics only every ten seconds.


class ControlledActor:
    """The base class of all actors.

    Work methods call `bind_work_loop()` first. `ping`, `drain`, `stats` and `flush` run in the
    control concurrency group. `observing` holds the encoded telemetry settings, or None to disable
    telemetry.

    Attributes:
        incarnation: A random id for each start of the actor. A new id means that the actor has lost
            its in-memory state.
    """

    # Defined by the actors that accept channels. See `Peer.open_channel`.
    open_channel: Callable[..., Receiver]

    def __init__(self, observing: bytes | None = None) -> None:
        self.incarnation = secrets.token_hex(8)
        self._started_at = time.monotonic()
        self._due_at = self._started_at
        self._draining = False
        self._work_loop: asyncio.AbstractEventLoop | None = None
        self._observer = (
            None if observing is None else Observer(observing, self._statistics_with_lag)
        )
        self._heartbeats = 0
        self._sessions = ServerSessions()
        self._batched_calls: set[asyncio.Task[None]] = set()
        try:
            self._heartbeat(asyncio.get_running_loop())
        except RuntimeError:  # No loop is running yet. The first work call provides one.
            return

    @property
    def is_draining(self) -> bool:
        """Whether this actor is draining: finishing its current work before it stops."""
        return self._draining

    def bind_work_loop(self) -> None:
        """Register the running event loop as the work loop.

        Every work method that may be the first one called must call this method first.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._work_loop:
            collect_rarely()
            self._heartbeat(loop)

    def on_work_loop(self, call: Callable[[], object]) -> None:
        """Schedule `call` on the work loop from any thread.

        Does nothing if there is no work loop yet.
        """
        if self._work_loop is not None and not self._work_loop.is_closed():
            self._work_loop.call_soon_threadsafe(call)

    # --- Sessions (see `rpc.sessions`) ---

    async def open_session(
        self, version: int, session_id: bytes, args: tuple[Any, ...] | None
    ) -> int:
        """Open a session, and return the version of this actor's message format.

        `args` holds the arguments of `open_channel`, or None for a session of batched calls.
        """
        self.bind_work_loop()

        def accept(channel: Channel) -> Receiver:
            if args is None:
                return CallServer(self, channel, self._batched_calls)
            return self.open_channel(channel, *args)

        return self._sessions.open(version, session_id, accept)

    async def exchange(self, session_id: bytes, *parts: bytes) -> bytes | None:
        """Deliver a batch and wait for a batch to return. Return None for an unknown session."""
        return await self._sessions.exchange(session_id, b"".join(parts))

    async def renew_session(self, session_id: bytes) -> None:
        """Postpone the expiry of a session."""
        self._sessions.renew(session_id)

    async def close_session(self, session_id: bytes) -> None:
        """End a session."""
        self._sessions.close(session_id)

    # --- Control group ---

    async def ping(self) -> bytes:
        """Return an encoded `Pong`, even while the work loop is blocked.

        The pong reports how long the loop has been blocked.
        """
        return encode(Pong(self.incarnation, os.getpid(), self._lag_s()))

    async def drain(self) -> None:
        """Stop accepting new work, and let work in progress finish."""
        if not self._draining:
            self._draining = True
            self.on_work_loop(self._begin_drain)

    async def evacuate(self) -> None:
        """Drain, and move the work in progress elsewhere, because this process will end soon."""
        await self.drain()

    async def stats(self) -> Statistics:
        """Return this actor's statistics since it started."""
        own: Statistics = {
            "incarnation": self.incarnation,
            "pid": os.getpid(),
            "age_s": time.monotonic() - self._started_at,
            # Steps may compute in child processes.
            "cpu_s": time.process_time() + sum(os.times()[2:4]),
            "draining": int(self._draining),
            "sessions": len(self._sessions),
        }
        return own | self._statistics_with_lag()

    async def flush(self) -> None:
        """Export pending spans and metrics before this process is terminated.

        Ray gives actors no shutdown hook, so the caller must request this explicitly.
        """
        if self._observer is not None:
            await runtime_threads.run(self._observer.flush)

    # --- Hooks for subclasses ---

    def _begin_drain(self) -> None:
        """Start a graceful shutdown. Called once, on the work loop."""

    def _statistics(self) -> Statistics:
        """Return the statistics specific to this actor class.

        This method runs on the control thread and must not modify any state.
        """
        return {}

    # --- Heartbeat ---

    def _statistics_with_lag(self) -> Statistics:
        return {"lag_s": self._lag_s(), **self._statistics()}

    def _heartbeat(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._observer is not None and self._work_loop is None:
            loop.call_soon(self._observer.begin)
        self._work_loop = loop
        self._due_at = time.monotonic() + _HEARTBEAT_S
        loop.call_later(_HEARTBEAT_S, self._next_heartbeat, loop)

    def _next_heartbeat(self, loop: asyncio.AbstractEventLoop) -> None:
        # The work has moved to another loop, which has its own heartbeat.
        if loop is not self._work_loop:
            return
        self._heartbeats += 1
        if self._observer is not None and self._heartbeats % _HEARTBEATS_PER_REPORT == 0:
            self._observer.report()
        self._heartbeat(loop)
        self._sessions.tick()

    def _lag_s(self) -> float:
        return max(0.0, time.monotonic() - self._due_at) if self._work_loop is not None else 0.0
