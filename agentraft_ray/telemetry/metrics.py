"""Metrics: their table, their registry in a process, and the counting of run events."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, Literal, TypeVar

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    CostBooked,
    GuardCheck,
    Record,
    RolledBack,
    RunFinished,
    RunParked,
    StepCommitted,
    SuspectCleared,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import Cost, VerificationResult

__all__ = [
    "METRICS",
    "Distribution",
    "Meter",
    "Metric",
    "PipelineCounter",
    "collect",
    "collecting",
    "counter_of",
    "exported_names",
    "stop_collecting",
]

Kind = Literal["counter", "gauge", "histogram"]

_SECONDS: Final = (
    0.001,
    0.005,
    0.025,
    0.1,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
    60.0,
    120.0,
    300.0,
    900.0,
)
"""Buckets for what takes from a millisecond (rules) over seconds (models) to a quarter of an hour
(agents).
"""


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric. `figure` = the name of the figure (`stats`) that it shows of the actors of
    `roles`, where it is one of those.

    `about` is the text for people. `buckets` are upper bounds, for histograms alone.
    """

    name: str
    kind: Kind
    about: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()
    figure: str = ""
    roles: tuple[str, ...] = ()


def _counter(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"agentraft_{name}", "counter", about, labels)


def _seconds(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"agentraft_{name}_seconds", "histogram", about, labels, _SECONDS)


def _figure(kind: Kind, name: str, roles: str, figure: str, about: str) -> Metric:
    return Metric(f"agentraft_{name}", kind, about, figure=figure, roles=tuple(roles.split()))


# Counted from records when they are appended, in the process that appends them.
RUNS_STARTED = _counter(
    "runs_started", "runs that started here: new runs, and runs that were taken over", "pipeline"
)
RUNS_FINISHED = _counter(
    "runs_finished",
    "runs that ended, by outcome: succeeded, failed, cancelled",
    "pipeline",
    "outcome",
)
RUNS_PARKED = _counter(
    "runs_parked",
    "times that a run began to wait, by what for: approval, breaker, verifier ...",
    "pipeline",
    "reason",
)
STEPS_COMMITTED = _counter(
    "steps_committed", "outputs that were verified and committed", "pipeline", "step"
)
ATTEMPTS_REJECTED = _counter(
    "attempts_rejected",
    "outputs that were judged bad, by error class",
    "pipeline",
    "step",
    "error_class",
)
ATTEMPTS_FAILED = _counter(
    "attempts_failed",
    "attempts without an output, by cause: raised, timed_out ...",
    "pipeline",
    "step",
    "cause",
)
ROLLBACKS = _counter(
    "rollbacks", "committed steps that were rolled back, with their dependents", "pipeline"
)
SUSPECTS_CLEARED = _counter(
    "suspects_cleared", "accused steps that were confirmed when they were judged again", "pipeline"
)
ACTIONS_BLOCKED = _counter(
    "actions_blocked",
    "calls that a guard or a human stopped, by outcome: block, error, refused, shadow",
    "pipeline",
    "step",
    "tool",
    "rule",
    "outcome",
)
TOKENS = _counter("tokens", "model tokens used", "pipeline")
USD = _counter("usd", "US dollars spent, where prices are known", "pipeline")

# Where it happens.
VERDICTS = _counter(
    "verdicts", "verdicts, by kind: pass, reject, abstain, fault", "pipeline", "step", "verdict"
)
RUN_SECONDS = _seconds(
    "run", "from a run's admission to its end, waiting included", "pipeline", "outcome"
)
STEP_SECONDS = _seconds("step", "time in a step function", "pipeline", "step")
VERDICT_SECONDS = _seconds(
    "verdict",
    "time that a verifier took; on a cluster without rules that take none",
    "pipeline",
    "step",
)
RESTARTS = _counter("actor_restarts", "restarts of actors, by role", "role")

# What the actors of a cluster say about themselves.
FIGURES: Final = (
    _figure("gauge", "runs_live", "coordinator", "runs", "runs that a coordinator holds"),
    _figure(
        "gauge",
        "runs_waiting",
        "coordinator",
        "waiting",
        "of them, runs that wait for something outside",
    ),
    _figure("gauge", "runs_arriving", "coordinator", "arriving", "runs that are being recovered"),
    _figure("gauge", "runs_stuck", "coordinator", "stuck", "runs whose pipeline is unknown"),
    _figure(
        "gauge",
        "requests_open",
        "coordinator",
        "open_requests",
        "steps and verdicts that wait for workers and verifiers, or run there",
    ),
    _figure(
        "gauge",
        "appends_waiting",
        "coordinator",
        "waiting_appends",
        "runs whose next append waits to be sent",
    ),
    _figure("gauge", "worker_queued", "worker", "queued", "steps that wait in a worker"),
    _figure("gauge", "worker_running", "worker", "running", "steps that run in a worker"),
    _figure(
        "gauge",
        "worker_overdue_threads",
        "worker",
        "overdue_threads",
        "threads that hang in abandoned steps",
    ),
    _figure("gauge", "verifier_queued", "verifier", "queued", "verdicts that wait in a verifier"),
    _figure("gauge", "verifier_running", "verifier", "running", "verdicts in progress"),
    _figure(
        "counter", "store_appends", "coordinator", "items", "appends that coordinators sent to logs"
    ),
    _figure(
        "counter",
        "store_batches",
        "coordinator store",
        "batches",
        "scripts that carried appends and admissions to the server",
    ),
    _figure(
        "counter",
        "store_refused",
        "coordinator store",
        "refused",
        "appends, admissions and calls that were refused",
    ),
    _figure(
        "counter", "store_sent_bytes", "coordinator store", "sent_bytes", "bytes sent to the server"
    ),
    _figure(
        "counter",
        "store_server_seconds",
        "coordinator store",
        "server_s",
        "total time that the server took for batches",
    ),
    _figure(
        "gauge",
        "breaker_scopes_open",
        "breaker",
        "scopes_open",
        "breakers that are open or half-open",
    ),
    _figure(
        "counter",
        "breaker_outcomes",
        "breaker",
        "outcomes",
        "outcomes that breakers counted: few successes while all is well",
    ),
    _figure(
        "counter",
        "breaker_store_failures",
        "breaker",
        "store_failures",
        "failed writes of the breakers' snapshot",
    ),
    *(
        _figure(
            "gauge", f"{role}_lag_seconds", role, "lag_s", f"how late the event loop of a {role} is"
        )
        for role in ("coordinator", "worker", "verifier", "store")
    ),
)

METRICS: Final[tuple[Metric, ...]] = (
    RUNS_STARTED,
    RUNS_FINISHED,
    RUNS_PARKED,
    STEPS_COMMITTED,
    ATTEMPTS_REJECTED,
    ATTEMPTS_FAILED,
    ROLLBACKS,
    SUSPECTS_CLEARED,
    ACTIONS_BLOCKED,
    TOKENS,
    USD,
    VERDICTS,
    RUN_SECONDS,
    STEP_SECONDS,
    VERDICT_SECONDS,
    RESTARTS,
    *FIGURES,
)
"""Every metric that there is."""


def exported_names(metric: Metric, prefix: str = "ray_") -> tuple[str, ...]:
    """The names of the series that Prometheus gets of a metric."""
    name = prefix + metric.name
    if metric.kind == "counter":
        return (f"{name}_total",)
    return (
        (f"{name}_bucket", f"{name}_sum", f"{name}_count")
        if metric.kind == "histogram"
        else (name,)
    )


SERIES_MAX: Final = 2_000  # of one process; what would be more is counted under OTHER
OTHER: Final = "other"

S = TypeVar("S")


class Series:
    """One counter or gauge with its labels; `value` is for its meter and for who counts with it."""

    __slots__ = ("labels", "metric", "value")

    def __init__(self, metric: Metric, labels: tuple[str, ...]) -> None:
        self.metric = metric
        self.labels = labels
        self.value = 0.0


class Distribution:
    """One histogram with its labels: counts per bucket, one more for what is beyond them, and the
    sum.
    """

    __slots__ = ("counts", "labels", "metric", "total")

    def __init__(self, metric: Metric, labels: tuple[str, ...]) -> None:
        self.metric = metric
        self.labels = labels
        self.counts = [0] * (len(metric.buckets) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Put a value into its bucket."""
        self.counts[bisect_left(self.metric.buckets, value)] += 1
        self.total += value

    def samples(self) -> Iterator[tuple[str, dict[str, str], float]]:
        """(name, labels, value) of its series in Prometheus: the cumulative buckets, the sum and
        the count.
        """
        buckets, total, count = exported_names(self.metric, "")
        labels = dict(zip(self.metric.labels, self.labels, strict=True))
        below = list(accumulate(self.counts))
        for bound, number in zip(
            (*(f"{bound:g}" for bound in self.metric.buckets), "+Inf"), below, strict=True
        ):
            yield buckets, labels | {"le": bound}, number
        yield total, labels, self.total
        yield count, labels, below[-1]


class Meter:
    """Counters, gauges and histograms of one process, for its event loop; other threads may read.
    Labels in the table's order.

    Code that counts often gets the series once, and keeps it.
    """

    def __init__(self) -> None:
        self._series: dict[tuple[str, tuple[str, ...]], Series] = {}
        self._distributions: dict[tuple[str, tuple[str, ...]], Distribution] = {}

    def series(self, metric: Metric, *labels: str) -> Series:
        """The series of a counter or a gauge; that of OTHER where there are too many."""
        return self._found(self._series, metric, labels, Series)

    def distribution(self, metric: Metric, *labels: str) -> Distribution:
        """The series of a histogram; that of OTHER where there are too many."""
        return self._found(self._distributions, metric, labels, Distribution)

    def add(self, metric: Metric, amount: float, *labels: str) -> None:
        """Count `amount` more."""
        self.series(metric, *labels).value += amount

    def set(self, metric: Metric, value: float, *labels: str) -> None:
        """Set a gauge, or the total of a counter that is added up elsewhere."""
        self.series(metric, *labels).value = value

    def text(self, labels: Mapping[str, str] | None = None) -> str:
        """All of it in Prometheus' text format, names without a prefix; `labels` are added to every
        series.
        """
        lines: list[str] = []
        for metric in METRICS:
            series = list(self._lines(metric, dict(labels or {})))
            if series:
                name = exported_names(metric, "")[0].removesuffix("_bucket")
                lines += [f"# HELP {name} {metric.about}", f"# TYPE {name} {metric.kind}", *series]
        return "\n".join(lines) + "\n" if lines else ""

    def _found(
        self,
        known: dict[tuple[str, tuple[str, ...]], S],
        metric: Metric,
        labels: tuple[str, ...],
        make: Callable[[Metric, tuple[str, ...]], S],
    ) -> S:
        found = known.get((metric.name, labels))
        if found is None:
            if len(self._series) + len(self._distributions) >= SERIES_MAX:
                labels = (OTHER,) * len(labels)
            found = known.setdefault((metric.name, labels), make(metric, labels))
        return found

    def _lines(self, metric: Metric, fixed: dict[str, str]) -> Iterator[str]:
        for (name, _), distribution in sorted(self._distributions.items()):
            if name == metric.name:
                yield from (
                    f"{sample}{_labels(fixed | tags)} {value:.17g}"
                    for sample, tags, value in distribution.samples()
                )
        exported = exported_names(metric, "")[0]
        for (name, labels), series in sorted(self._series.items()):
            if name == metric.name:
                yield (
                    f"{exported}{_labels({**fixed, **dict(zip(metric.labels, labels, strict=True))})} "
                    f"{series.value:.17g}"
                )


_meter: Meter | None = None


def collect(meter: Meter | None = None) -> Meter:
    """Collect metrics in this process from now on; what collects them. Coordinators made before
    collect nothing.

    >>> meter = collect()
    >>> from agentraft_ray import Pipeline, Step, Task, wrap
    >>> wrap(Pipeline([Step("greet", lambda ctx: "Hello.")], "letters"), store="memory").run_sync(Task("world")).success
    True
    >>> 'agentraft_steps_committed_total{pipeline="letters",step="greet"} 1' in meter.text()
    True
    >>> stop_collecting()
    """
    global _meter  # noqa: PLW0603 - what is collected is the process's, as the log of its lines
    if _meter is None:
        _meter = meter or Meter()
    elif meter is not None and meter is not _meter:
        raise InvalidConfig(
            "this process collects metrics already; use what collect() returned first"
        )
    return _meter


def collecting() -> Meter | None:
    """What this process collects its metrics with, if it does."""
    return _meter


def stop_collecting() -> None:
    """Collect no more; for tests."""
    global _meter  # noqa: PLW0603
    _meter = None


def _labels(labels: Mapping[str, str]) -> str:
    return (
        "{" + ",".join(f'{name}="{_escaped(value)}"' for name, value in labels.items()) + "}"
        if labels
        else ""
    )


def _escaped(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def counter_of(plan: Plan) -> PipelineCounter | None:
    """What counts the runs of a plan in this process, if that collects metrics."""
    meter = collecting()
    return None if meter is None else PipelineCounter(meter, plan)


class PipelineCounter:
    """Counts for the runs of one pipeline in one process. Series of every step are cached."""

    def __init__(self, meter: Meter, plan: Plan) -> None:
        self._meter = meter
        self._pipeline = plan.spec.name
        self._labels = tuple((plan.spec.name, step.name) for step in plan.spec.block)
        self._width = plan.width
        self._committed: list[Series | None] = [None] * plan.width
        self._passed: list[Series | None] = [None] * plan.width
        self._step_seconds: list[Distribution | None] = [None] * plan.width
        self._verdict_seconds: list[Distribution | None] = [None] * plan.width

    def note(self, state: RunState, record: Record) -> None:  # noqa: C901 - one case per record
        """A record was appended to the log of a run; `state` is the run's state after it."""
        if type(record) is StepCommitted:  # most are
            step = record.certificate.step % self._width
            series = self._committed[step]
            if series is None:
                series = self._committed[step] = self._meter.series(
                    STEPS_COMMITTED, *self._labels[step]
                )
            series.value += 1
            if record.cost.tokens or record.cost.usd:
                self._bill(record.cost)
            return
        meter, pipeline = self._meter, self._pipeline
        match record:
            case AttemptRejected():
                labels = self._labels[record.certificate.step % self._width]
                meter.add(ATTEMPTS_REJECTED, 1, *labels, record.certificate.error_type)
                self._bill(record.cost)
            case AttemptFailed():
                meter.add(
                    ATTEMPTS_FAILED, 1, *self._labels[record.step % self._width], record.cause
                )
                self._bill(record.cost)
            case CallRecorded(check=GuardCheck(is_new_block=True) as check):
                first = check.objections[0]
                outcome = "shadow" if check.is_shadow else first.outcome
                meter.add(
                    ACTIONS_BLOCKED,
                    1,
                    *self._labels[record.step % self._width],
                    check.tool,
                    first.rule,
                    outcome,
                )
            case RolledBack():
                meter.add(ROLLBACKS, 1, pipeline)
                self._bill(record.cost)
            case SuspectCleared():
                meter.add(SUSPECTS_CLEARED, 1, pipeline)
                self._bill(record.cost)
            case CostBooked():
                self._bill(record.cost)
            case RunParked():
                for kind in sorted({wait.kind for wait in record.waits}):
                    meter.add(RUNS_PARKED, 1, pipeline, kind)
            case RunFinished():
                meter.add(RUNS_FINISHED, 1, pipeline, record.outcome)
                meter.distribution(RUN_SECONDS, pipeline, record.outcome).observe(
                    max(0.0, record.at - state.admitted_at)
                )
                self._bill(record.late)
            case _:
                pass

    def began(self) -> None:
        """A run was claimed here."""
        self._meter.add(RUNS_STARTED, 1, self._pipeline)

    def ran(self, step: int, seconds: float) -> None:
        """A step function has run."""
        step %= self._width
        found = self._step_seconds[step]
        if found is None:
            found = self._step_seconds[step] = self._meter.distribution(
                STEP_SECONDS, *self._labels[step]
            )
        found.observe(seconds)

    def judged(self, step: int, result: VerificationResult | None) -> None:
        """A verdict has come; None is that of a second opinion which there is not."""
        step %= self._width
        if result is None or result.kind is None:
            return
        if result.passed:
            series = self._passed[step]
            if series is None:
                series = self._passed[step] = self._meter.series(
                    VERDICTS, *self._labels[step], result.kind.value
                )
            series.value += 1
        else:
            self._meter.add(VERDICTS, 1, *self._labels[step], result.kind.value)

    def took(self, step: int, seconds: float) -> None:
        """A verifier has been at work for so long."""
        step %= self._width
        found = self._verdict_seconds[step]
        if found is None:
            found = self._verdict_seconds[step] = self._meter.distribution(
                VERDICT_SECONDS, *self._labels[step]
            )
        found.observe(seconds)

    def _bill(self, cost: Cost) -> None:
        if cost.tokens:
            self._meter.add(TOKENS, cost.tokens, self._pipeline)
        if cost.usd:
            self._meter.add(USD, cost.usd, self._pipeline)
