"""What every actor answers besides its work: pings, drain requests and requests for its figures.
Also its logs and metrics.

Calls of the control group run in another thread, on another event loop than the work. Here is all
that both sides touch.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from agentraft_ray._blocking import runtime_threads
from agentraft_ray._runtime.import_paths import import_object
from agentraft_ray.actors.rpc.listener import Listener
from agentraft_ray.actors.rpc.messages import Pong, decode, encode
from agentraft_ray.actors.rpc.tls import CertificateAuthority
from agentraft_ray.telemetry._logs import JsonFormatter
from agentraft_ray.telemetry.metrics import FIGURES, Meter, Metric, collect, collecting

__all__ = ["ControlledActor", "Figures", "Observer", "Observing", "RayMeter"]


_log = logging.getLogger("agentraft_ray")

_PROVIDERS = {
    "opentelemetry.trace": "get_tracer_provider",
    "opentelemetry.metrics": "get_meter_provider",
    "opentelemetry._logs": "get_logger_provider",
}


class Observing(msgspec.Struct, frozen=True):
    """What an actor is to show. `setup` = the import path of a function that is called once in its
    process, "" for none.
    """

    deployment: str
    role: str
    name: str
    metrics: bool = True
    json_logs: bool = False
    setup: str = ""


class Observer:
    """`figures` = the actor's own, read at every report. `make_meter` makes the meter of a
    deployment; without one nothing is counted.
    """

    def __init__(
        self,
        observing: bytes,
        figures: Callable[[], Mapping[str, Any]],
        make_meter: Callable[[str], Meter] | None = None,
    ) -> None:
        self._what: Observing = decode(observing, Observing)
        self._figures = figures
        self._make_meter = make_meter or RayMeter
        self._meter: Meter | None = None
        self._shown = [metric for metric in FIGURES if self._what.role in metric.roles]
        self._has_begun = False

    def begin(self) -> None:
        """Set up logs and telemetry of this process. What the user's function raises is logged: an
        actor works without it as well.
        """
        if self._has_begun:
            return
        self._has_begun = True
        if self._what.json_logs:
            _log_as_json(self._what.name)
        if self._what.setup:
            try:
                import_object(self._what.setup)()
            except Exception:  # noqa: BLE001 - the boundary to the user's code
                _log.exception(
                    "the telemetry function %s failed in actor %s",
                    self._what.setup,
                    self._what.name,
                )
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
        # A proxy has none.
        flush = None if api is None else getattr(getattr(api, getter)(), "force_flush", None)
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

    A histogram goes to Ray as gauges with the names of its series. Ray's own takes the values one
    by one, replays each of them in the node's agent, and estimates their sum from the buckets
    (decision 0021).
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

            made = self._made[name] = (Counter if metric.kind == "counter" else Gauge)(
                name, metric.about, (*labels, "deployment")
            )
            made.set_default_tags({"deployment": self._deployment})
        return made


Figures = dict[str, float | int | str]

_HEARTBEAT_S = 1.0
_HEARTBEATS_PER_REPORT = 5  # of figures for metrics, which Ray takes on every ten seconds


class ControlledActor:
    """The base of an actor class. Work methods call `at_work()` first; `ping`, `drain`, `stats` and
    `flush` are for the control group.

    `incarnation` is random for each start of the actor: if it changes, the actor has lost its
    memory. `observing` = encoded `Observing`, None to observe nothing.
    """

    # Of the deployment; set by the Ray actor that holds this object.
    authority: CertificateAuthority

    def __init__(self, observing: bytes | None = None) -> None:
        self.incarnation = secrets.token_hex(8)
        self._born_at = time.monotonic()
        self._due_at = self._born_at
        self._draining = False
        self._work_loop: asyncio.AbstractEventLoop | None = None
        self._observer = None if observing is None else Observer(observing, self._shown)
        self._heartbeats = 0
        self._never = asyncio.Event()
        self._listener: Listener | None = None
        try:
            self._heartbeat(asyncio.get_running_loop())
        except RuntimeError:  # not made inside a loop: the first work call brings one
            return

    @property
    def is_draining(self) -> bool:
        """Whether this actor is draining."""
        return self._draining

    def at_work(self) -> None:
        """Register the running event loop as the work loop. Every work method that may be the first
        to be called begins with it.
        """
        loop = asyncio.get_running_loop()
        if loop is not self._work_loop:
            self._heartbeat(loop)

    async def listen(self, public_key: bytes) -> bytes:
        """Return this actor's encoded `Address`. A caller on another machine passes its public key,
        and receives a certificate for it.
        """
        self.at_work()
        if self._listener is None:
            self._listener = Listener(self, self.incarnation)
        if not public_key:
            return encode(await self._listener.local_address())
        return encode(self._listener.remote_address(_own_address(), self.authority, public_key))

    def on_work_loop(self, call: Callable[[], object]) -> None:
        """Schedule `call` on the work loop, from any thread; does nothing if there is no work loop
        yet.
        """
        if self._work_loop is not None and not self._work_loop.is_closed():
            self._work_loop.call_soon_threadsafe(call)

    # --- the control group ---

    async def ping(self) -> bytes:
        """A `Pong`; it comes even while the work loop is blocked, and says for how long it has
        been.
        """
        return encode(Pong(self.incarnation, os.getpid(), self._lag_s()))

    async def wait_forever(self) -> None:
        """Never return. Ray fails the call when this process ends, so the caller learns of that
        without polling.
        """
        await self._never.wait()

    async def drain(self) -> None:
        """Accept nothing new from now on; work in progress continues."""
        if not self._draining:
            self._draining = True
            self.on_work_loop(self._begin_drain)

    async def stats(self) -> Figures:
        """The figures of this actor since its start."""
        own: Figures = {
            "incarnation": self.incarnation,
            "pid": os.getpid(),
            "age_s": time.monotonic() - self._born_at,
            "draining": int(self._draining),
        }
        return own | self._shown()

    async def flush(self) -> None:
        """Export the pending spans and metrics of this process, which is about to end: Ray gives
        actors no shutdown hook.
        """
        if self._observer is not None:
            await runtime_threads.run(self._observer.flush)

    # --- for subclasses ---

    def _begin_drain(self) -> None:
        """Called once on the work loop when draining begins."""

    def _figures(self) -> Figures:
        """The figures of this kind of actor. Called in the control thread: read, do not change."""
        return {}

    # --- the heartbeat ---

    def _shown(self) -> Figures:
        return {"lag_s": self._lag_s(), **self._figures()}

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

    def _lag_s(self) -> float:
        return max(0.0, time.monotonic() - self._due_at) if self._work_loop is not None else 0.0


def _own_address() -> str:
    """The address of this node, as Ray knows it."""
    from ray.util import get_node_ip_address  # noqa: PLC0415 - only actors on Ray are called from other machines

    return str(get_node_ip_address())
