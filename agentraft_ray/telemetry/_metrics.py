"""Prometheus metrics: their definitions, the per-process registry, and counters for runs."""

import copy
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, Literal

from agentraft_ray._core.protocol.data.calls import GuardCheck
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    Record,
    RolledBack,
    RunFinished,
    RunParked,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.nodes import node_key
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import Cost, VerificationResult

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
"""Histogram buckets that span rules (milliseconds), models (seconds) and agents (minutes)."""


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric.

    Attributes:
        name: The name, without Ray's prefix or a Prometheus suffix.
        kind: "counter", "gauge" or "histogram".
        about: The help text.
        labels: The names of the labels.
        buckets: The upper bounds of a histogram's buckets.
        stats_key: For a metric that actors report, its key in their `stats`.
        roles: The roles of the actors that report it.
    """

    name: str
    kind: Kind
    about: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()
    stats_key: str = ""
    roles: tuple[str, ...] = ()


def _counter(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"agentraft_{name}", "counter", about, labels)


def _seconds(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"agentraft_{name}_seconds", "histogram", about, labels, _SECONDS)


def _actor_metric(kind: Kind, name: str, roles: str, stats_key: str, about: str) -> Metric:
    return Metric(f"agentraft_{name}", kind, about, stats_key=stats_key, roles=tuple(roles.split()))


# These are counted from records, in the process that appends them.
RUNS_STARTED = _counter("runs_started", "runs that this process started or took over", "pipeline")
RUNS_FINISHED = _counter(
    "runs_finished",
    "finished runs, by outcome: succeeded, failed, cancelled",
    "pipeline",
    "outcome",
)
RUNS_PARKED = _counter(
    "runs_parked",
    "times that a run started to wait, by reason, such as approval, breaker or verifier",
    "pipeline",
    "reason",
)
STEPS_COMMITTED = _counter(
    "steps_committed", "outputs that were verified and committed", "pipeline", "step"
)
ATTEMPTS_REJECTED = _counter(
    "attempts_rejected",
    "rejected outputs, by error class",
    "pipeline",
    "step",
    "error_class",
)
ATTEMPTS_FAILED = _counter(
    "attempts_failed",
    "attempts that produced no output, by cause, such as raised or timed_out",
    "pipeline",
    "step",
    "cause",
)
ROLLBACKS = _counter("rollbacks", "rollbacks of a committed step and its dependents", "pipeline")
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
USD_AT_LEAST = _counter("usd_at_least", "US dollars spent, where prices are known", "pipeline")

# These are counted where the work happens.
VERDICTS = _counter(
    "verdicts", "verdicts, by kind: pass, reject, abstain, fault", "pipeline", "step", "verdict"
)
RUN_SECONDS = _seconds(
    "run", "time from a run's submission to its end, including waits", "pipeline", "outcome"
)
STEP_SECONDS = _seconds("step", "time spent in a step function", "pipeline", "step")
VERDICT_SECONDS = _seconds(
    "verdict",
    "time spent in a verifier; on a cluster, fast inline rules are excluded",
    "pipeline",
    "step",
)
RESTARTS = _counter("actor_restarts", "restarts of actors, by role", "role")

# The statistics that the actors of a cluster report.
ACTOR_METRICS: Final = (
    _actor_metric("gauge", "runs_live", "coordinator", "runs", "runs that a coordinator holds"),
    _actor_metric(
        "gauge",
        "runs_waiting",
        "coordinator",
        "waiting",
        "runs in memory that are waiting for an external condition",
    ),
    _actor_metric(
        "gauge", "runs_arriving", "coordinator", "arriving", "runs that are being recovered"
    ),
    _actor_metric("gauge", "runs_stuck", "coordinator", "stuck", "runs whose pipeline is unknown"),
    _actor_metric(
        "gauge",
        "requests_open",
        "coordinator",
        "open_requests",
        "steps and verifications that are queued or running on workers and verifiers",
    ),
    _actor_metric(
        "gauge",
        "appends_waiting",
        "coordinator",
        "waiting_appends",
        "runs whose next append is queued",
    ),
    _actor_metric("gauge", "worker_queued", "worker", "queued", "steps queued in a worker"),
    _actor_metric("gauge", "worker_running", "worker", "running", "steps running in a worker"),
    _actor_metric(
        "gauge",
        "worker_overdue_threads",
        "worker",
        "overdue_threads",
        "threads still running an abandoned step",
    ),
    _actor_metric(
        "gauge", "verifier_queued", "verifier", "queued", "verifications queued in a verifier"
    ),
    _actor_metric("gauge", "verifier_running", "verifier", "running", "verifications in progress"),
    _actor_metric(
        "counter", "store_appends", "coordinator", "items", "appends that coordinators sent to logs"
    ),
    _actor_metric(
        "counter",
        "store_batches",
        "coordinator store",
        "batches",
        "batches of appends and submissions sent to the server",
    ),
    _actor_metric(
        "counter",
        "store_refused",
        "coordinator",
        "refused",
        "appends that were rejected",
    ),
    _actor_metric(
        "counter", "store_sent_bytes", "coordinator store", "sent_bytes", "bytes sent to the server"
    ),
    _actor_metric(
        "counter",
        "store_server_seconds",
        "coordinator store",
        "server_s",
        "total time that the server spent on batches",
    ),
    _actor_metric(
        "gauge",
        "breaker_scopes_open",
        "breaker",
        "scopes_open",
        "breakers that are open or half-open",
    ),
    _actor_metric(
        "counter",
        "breaker_outcomes",
        "breaker",
        "outcomes",
        "outcomes that breakers counted; successes of healthy scopes are mostly not reported",
    ),
    _actor_metric(
        "counter",
        "breaker_store_failures",
        "breaker",
        "store_failures",
        "failed writes of the breakers' snapshot",
    ),
    *(
        _actor_metric("gauge", f"{role}_lag_seconds", role, "lag_s", f"event loop lag of a {role}")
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
    ACTIONS_BLOCKED,
    TOKENS,
    USD_AT_LEAST,
    VERDICTS,
    RUN_SECONDS,
    STEP_SECONDS,
    VERDICT_SECONDS,
    RESTARTS,
    *ACTOR_METRICS,
)
"""All metrics that AgentRaft exports."""


def exported_names(metric: Metric, prefix: str = "ray_") -> tuple[str, ...]:
    """Return the names of the Prometheus series for a metric.

    Args:
        metric: The metric.
        prefix: The prefix of the names. Ray adds "ray_".
    """
    name = prefix + metric.name
    if metric.kind == "counter":
        return (f"{name}_total",)
    return (
        (f"{name}_bucket", f"{name}_sum", f"{name}_count")
        if metric.kind == "histogram"
        else (name,)
    )


# The maximum number of series in one process. Further series are counted under OTHER.
MAX_SERIES: Final = 2_000
OTHER: Final = "other"


class Series:
    """The current value of a counter or gauge for one set of labels."""

    __slots__ = ("labels", "metric", "value")

    def __init__(self, metric: Metric, labels: tuple[str, ...]) -> None:
        self.metric = metric
        self.labels = labels
        self.value = 0.0


class Distribution:
    """The bucket counts and sum of a histogram for one set of labels.

    Args:
        metric: The histogram's definition.
        labels: The label values, in the order of `metric.labels`.

    Attributes:
        counts: The number of values in each bucket, with a final bucket for larger values.
        total: The sum of all values.
    """

    __slots__ = ("counts", "labels", "metric", "total")

    def __init__(self, metric: Metric, labels: tuple[str, ...]) -> None:
        self.metric = metric
        self.labels = labels
        self.counts = [0] * (len(metric.buckets) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Add a value to the histogram."""
        self.counts[bisect_left(self.metric.buckets, value)] += 1
        self.total += value

    def samples(self) -> Iterator[tuple[str, dict[str, str], float]]:
        """Yield the name, labels and value of each cumulative bucket, the sum and the count."""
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
    """The registry of the counters, gauges and histograms of one process.

    Update it from one event loop. Other threads may read it. Pass label values in the order of
    `Metric.labels`. In hot paths, look up a series once and keep it.
    """

    def __init__(self) -> None:
        self._series: dict[tuple[str, tuple[str, ...]], Series] = {}
        self._distributions: dict[tuple[str, tuple[str, ...]], Distribution] = {}

    def series(self, metric: Metric, *labels: str) -> Series:
        """Return the series of a counter or gauge for these label values.

        Once there are `MAX_SERIES` series, new label values are replaced with `OTHER`.
        """
        return self._get_or_create(self._series, metric, labels, Series)

    def distribution(self, metric: Metric, *labels: str) -> Distribution:
        """Return the series of a histogram for these label values.

        Once there are `MAX_SERIES` series, new label values are replaced with `OTHER`.
        """
        return self._get_or_create(self._distributions, metric, labels, Distribution)

    def add(self, metric: Metric, amount: float, *labels: str) -> None:
        """Increase a counter.

        Args:
            metric: The counter.
            amount: The amount to add.
            *labels: The label values.
        """
        self.series(metric, *labels).value += amount

    def set(self, metric: Metric, value: float, *labels: str) -> None:
        """Set a gauge, or the total of a counter that is accumulated elsewhere.

        Args:
            metric: The gauge or counter.
            value: The new value.
            *labels: The label values.
        """
        self.series(metric, *labels).value = value

    def text(self, labels: Mapping[str, str] | None = None) -> str:
        """Return all metrics in the Prometheus text format, with `labels` added to each series."""
        lines: list[str] = []
        for metric in METRICS:
            series = list(self._lines(metric, dict(labels or {})))
            if series:
                name = exported_names(metric, "")[0].removesuffix("_bucket")
                lines += [f"# HELP {name} {metric.about}", f"# TYPE {name} {metric.kind}", *series]
        return "\n".join(lines) + "\n" if lines else ""

    def _get_or_create[S](
        self,
        known: dict[tuple[str, tuple[str, ...]], S],
        metric: Metric,
        labels: tuple[str, ...],
        make: Callable[[Metric, tuple[str, ...]], S],
    ) -> S:
        found = known.get((metric.name, labels))
        if found is None:
            if len(self._series) + len(self._distributions) >= MAX_SERIES:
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
                tags = dict(zip(metric.labels, labels, strict=True))
                yield f"{exported}{_labels(fixed | tags)} {series.value:.17g}"


_meter: Meter | None = None


def collect(meter: Meter | None = None) -> Meter:
    """Start collecting metrics in this process, and return the meter.

    Coordinators that were created before this call do not report metrics.

    Examples:
        >>> from agentraft_ray.telemetry.metrics import collect, stop_collecting
        >>> meter = collect()
        >>> from agentraft_ray import Pipeline, Step, Task, wrap
        >>> pipeline = Pipeline([Step("greet", lambda ctx: "Hello.")], "letters")
        >>> wrap(pipeline, store="memory").run_sync(Task("world")).success
        True
        >>> 'agentraft_steps_committed_total{pipeline="letters",step="greet"} 1' in meter.text()
        True
        >>> stop_collecting()
    """
    global _meter  # noqa: PLW0603 - metrics are process-wide, like logging
    if _meter is None:
        _meter = meter or Meter()
    elif meter is not None and meter is not _meter:
        raise InvalidConfig(
            "This process already collects metrics with another meter. Use the meter that "
            "collect() returned."
        )
    return _meter


def collecting() -> Meter | None:
    """Return this process's meter, or None if it does not collect metrics."""
    return _meter


def stop_collecting() -> None:
    """Stop collecting metrics in this process. This is mainly useful in tests."""
    global _meter  # noqa: PLW0603
    _meter = None


def _labels(labels: Mapping[str, str]) -> str:
    return (
        "{" + ",".join(f'{name}="{_escape_label(value)}"' for name, value in labels.items()) + "}"
        if labels
        else ""
    )


def _escape_label(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def counter_of(plan: Plan) -> PipelineCounter | None:
    """Return the counter for a pipeline's runs, or None if metrics are not collected."""
    meter = collecting()
    return None if meter is None else PipelineCounter(meter, plan)


class PipelineCounter:
    """The metrics recorder for the runs of one pipeline in one process.

    Args:
        meter: The process's meter.
        plan: The plan of the pipeline.
    """

    def __init__(self, meter: Meter, plan: Plan) -> None:
        self._meter = meter
        self._pipeline = plan.spec.name
        self._labels = tuple((plan.spec.name, step.name) for step in plan.spec.block)
        self._width = plan.width
        self._counts_runs = True

    def for_task(self, task: TaskRecord) -> PipelineCounter:
        """Return the recorder for one run. A checked node counts as a step of its graph's pipeline.

        Args:
            task: The run's task.
        """
        if not task.node:
            return self
        counter = copy.copy(self)
        counter._pipeline = task.node_of
        counter._labels = ((task.node_of, node_key(task.node)),)
        counter._counts_runs = False
        return counter

    def note(self, state: RunState, record: Record) -> None:
        """Count a record that was appended to a run's log.

        Args:
            state: The state of the run after the record.
            record: The record.
        """
        meter = self._meter
        pipeline = self._pipeline
        match record:
            case StepCommitted():
                meter.add(STEPS_COMMITTED, 1, *self._labels[record.certificate.step % self._width])
            case AttemptRejected():
                labels = self._labels[record.certificate.step % self._width]
                meter.add(ATTEMPTS_REJECTED, 1, *labels, record.certificate.error_type)
            case AttemptFailed() if not record.is_abstention:
                meter.add(
                    ATTEMPTS_FAILED, 1, *self._labels[record.step % self._width], record.cause
                )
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
            case RunParked() if self._counts_runs:
                for kind in sorted({wait.kind for wait in record.waits}):
                    meter.add(RUNS_PARKED, 1, pipeline, kind)
            case RunFinished() if self._counts_runs:
                meter.add(RUNS_FINISHED, 1, pipeline, record.outcome)
                meter.distribution(RUN_SECONDS, pipeline, record.outcome).observe(
                    max(0.0, record.at - state.admitted_at)
                )
            case _:
                pass

    def began(self) -> None:
        """Count a run that this process has started or taken over."""
        if self._counts_runs:
            self._meter.add(RUNS_STARTED, 1, self._pipeline)

    def ran(self, step: int, seconds: float) -> None:
        """Record the duration of a step function.

        Args:
            step: The position of the step.
            seconds: The duration.
        """
        self._meter.distribution(STEP_SECONDS, *self._labels[step % self._width]).observe(seconds)

    def count_verdict(self, step: int, result: VerificationResult | None) -> None:
        """Count a verdict.

        Args:
            step: The position of the step.
            result: The verdict, or None if a second opinion was requested but is not available.
        """
        if result is not None and result.kind is not None:
            self._meter.add(VERDICTS, 1, *self._labels[step % self._width], result.kind.value)

    def took(self, step: int, seconds: float) -> None:
        """Record the duration of a verification.

        Args:
            step: The position of the step.
            seconds: The duration.
        """
        self._meter.distribution(VERDICT_SECONDS, *self._labels[step % self._width]).observe(
            seconds
        )

    def count_cost(self, before: Cost, after: Cost) -> None:
        """Count the tokens and US dollars that an append added to a run's cost.

        Args:
            before: The run's total cost before the append.
            after: The run's total cost after the append.
        """
        if (tokens := after.tokens - before.tokens) > 0:
            self._meter.add(TOKENS, tokens, self._pipeline)
        if (usd := after.usd_at_least - before.usd_at_least) > 0:
            self._meter.add(USD_AT_LEAST, usd, self._pipeline)
