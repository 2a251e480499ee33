"""The result of `Batch.diagnose`: `Diagnosis`."""

import os
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from agentraft_ray._util.display import cost_text, format_count
from agentraft_ray._util.intervals import Proportion
from agentraft_ray._util.plots import check_plot
from agentraft_ray._util.terminal import one_line, table_text
from agentraft_ray.batch._diagnosis.confirmation import ConfirmedRates, StepChanges
from agentraft_ray.batch._diagnosis.subjects import Protection
from agentraft_ray.batch._planning.cache_misses import MISSED_CACHE
from agentraft_ray.batch._quality.comparison import BatchComparison
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.taxonomy import CostView

_MAX_FIELDS = 3
_MAX_DRAWN_STEPS = 30


@dataclass(frozen=True, slots=True, kw_only=True)
class StepDiagnosis:
    """The measurements of one step. For free text, the judge takes the place of both models.

    Attributes:
        name: The name of the step, or "step/node" for a checked node.
        rows: The number of rows that the second model has answered.
        disputed: The share of those rows in which it disagrees with the stored output.
        overruled: The estimated share in which the strong model disagrees with it.
        is_suspect: Whether at least two outputs were overruled.
        followed: The number of overruled outputs that were replaced and followed. It is 0 for
            free text and in a graph with `Node(acts=True)`, and unless the step is suspect.
        harmful: The number of those that change the row's result or its effects.
        fields: The fields of a record that were overruled, most frequent first.
        refuted: The votes that would break more rows than they repair, according to known answers.
        advice: "escalate", "strong", "review", "judge", or None to leave the step as it is.
        added_cost: The estimated cost of the advice, as a share of a row's cost.
    """

    name: str
    rows: int
    disputed: float
    overruled: float
    is_suspect: bool
    followed: int = 0
    harmful: int = 0
    fields: tuple[str, ...] = ()
    refuted: tuple[Protection, ...] = ()
    advice: Protection | Literal["judge"] | None
    added_cost: float


@dataclass(frozen=True, kw_only=True)
class Diagnosis:
    """The steps of a batch that err, and the cheapest votes that protect them. Print it.

    These steps and nodes are listed as unmeasured:

    - a step without recorded model calls, with several models, or with a function that ignores
      `ctx.voter`;
    - a step whose model is the second or the strong one;
    - a step with effects, child runs, a vote, `candidates=` or a worker of its own;
    - a graph with `checks=`, apart from its checked nodes, and a node that acts or edits files;
    - a step on which an error bound depends;
    - free text, unless a prompt returns it and you pass a `judge`;
    - a step whose first probe fails, or for which over a quarter of the strong model's replies are
      unusable.

    Attributes:
        forecast: The sentences that forecast the cost.
        steps: The measured steps, first those whose overruled outputs most often change the result.
            Each has a `name`, the number of probed `rows`, the shares that are `disputed` by the
            second model and `overruled` by the strong one, the number of `followed` outputs and of
            the `harmful` ones among them, the overruled `fields`, the votes that known answers have
            `refuted`, an `advice` and its `added_cost`.
        unmeasured: The reason for each step or field that could not be measured, by name.
        plan: The arguments to add to each `Step` or `Node`, as source code, by name. It is
            kept if the confirmation shows a loss, so check the `gain` and the `changes`.
        pipeline: The pipeline with these arguments, or None if the plan is empty.
        comparison: The experiment that has tried `pipeline` on other rows, or None.
        confirmed: Its rates, or None. They need an answer or a label for each of its rows, or for
            each one in the batch's audit. It has the proportions `right_before`, `right`, `wrong`
            and `in_review`, and the `gain`.
        changes: The numbers of its judged rows that are `repaired` and `broken`, by the first step
            whose output differs. It has only steps of the plan, and no checked nodes.
        target: The `target` of the call.
        probes: The number of times that a step or the judge has run alone.
        cost: The cost of the probes and of the confirmation, including earlier calls.
        is_cost_estimated: Whether `cost` includes estimates, as for replies that a kill has lost.
        pause: The reason why the diagnosis has stopped before its end, or "".
    """

    forecast: str
    steps: tuple[StepDiagnosis, ...] = ()
    unmeasured: dict[str, str] = field(default_factory=dict)
    plan: dict[str, str] = field(default_factory=dict)
    pipeline: Pipeline | None = field(default=None, repr=False)
    comparison: BatchComparison | None = field(default=None, repr=False)
    confirmed: ConfirmedRates | None = None
    changes: dict[str, StepChanges] = field(default_factory=dict)
    target: float | None = None
    probes: int = 0
    cost: CostView = CostView()
    is_cost_estimated: bool = False
    pause: str = ""
    # The relative cost and the share of overruled rows, after each further vote.
    _curve: tuple[tuple[float, float], ...] = field(default=(), repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the diagnosis as plain data for JSON, without its pipeline."""
        return {
            "forecast": self.forecast,
            "steps": [asdict(step) for step in self.steps],
            "unmeasured": self.unmeasured,
            "plan": self.plan,
            "comparison": self.comparison and self.comparison.to_dict(),
            "confirmed": self.confirmed and asdict(self.confirmed),
            "changes": {name: counts._asdict() for name, counts in self.changes.items()},
            "target": self.target,
            "probes": self.probes,
            "cost": asdict(self.cost),
            "is_cost_estimated": self.is_cost_estimated,
            "pause": self.pause,
        }

    def plot(self, path: str | os.PathLike[str]) -> None:
        """Draw the steps, and the gain against the cost, as an SVG, PNG or PDF file.

        Raises:
            InvalidConfig: The path is invalid.
            MissingExtra: The extra `report` is not installed.
        """
        check_plot(Path(path), "The path")
        from matplotlib.figure import Figure  # noqa: PLC0415 - optional dependency

        steps = self.steps[:_MAX_DRAWN_STEPS]
        figure = Figure(figsize=(10, 4.5), layout="constrained")
        bars, curve = figure.subplots(1, 2)
        names = [one_line(step.name)[:30].replace("$", r"\$") for step in steps]
        colors = ["C1" if step.advice else "C0" for step in steps]
        rates = [100 * step.overruled for step in steps]
        bars.barh(range(len(steps)), rates, color=colors, tick_label=names)
        bars.invert_yaxis()
        bars.set(xlabel="overruled outputs (%)", title="Steps (orange: protected by the plan)")
        costs = [cost for cost, _ in self._curve]
        curve.plot(costs, [100 * rate for _, rate in self._curve], marker="o")
        curve.set(xlabel="cost, relative to the batch", ylabel="overruled results (%)")
        curve.set(title="Each further vote (an estimate, not an error rate)", ylim=(0, None))
        figure.savefig(path)

    def __str__(self) -> str:
        return "\n".join(self._lines())

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))

    def _lines(self) -> Iterator[str]:
        if self.probes:
            probes = format_count(self.probes, "probe")
            cost = cost_text(self.cost, is_estimated=self.is_cost_estimated)
            yield f"{probes}. Total cost: {cost}. No effect has run."
        else:
            yield self.forecast
        yield from self._step_lines()
        for name, reason in self.unmeasured.items():
            yield one_line(f"Unmeasured: {name}, because {reason.rstrip('.')}.")
        if self.plan:
            yield from self._plan_lines()
            yield ""
            yield from self._confirmation_lines()
            for name, (repaired, broken) in self.changes.items():
                yield one_line(f"  Changed first at {name}: {repaired} repaired, {broken} broken.")
        elif self.steps:
            goal = "" if self.target is None else " The target was not tested."
            yield f"\nNo protection promises a gain with these models.{goal}"
        if self.steps and self.confirmed is None:
            yield "The overruled share is not an error rate: the strong model may be wrong too."
            yield "Errors that the models share are invisible here."
        if self.pause:
            yield one_line(f"The diagnosis is paused: {self.pause}")
            yield "Repeat it to continue. No reply is paid for twice."

    def _plan_lines(self) -> Iterator[str]:
        # The strong model may be better at one step, and worse at another.
        harmful = [name for name, counts in self.changes.items() if counts.broken > counts.repaired]
        helps = any(counts.repaired > counts.broken for counts in self.changes.values())
        if self._is_plan_worse and not (harmful and helps):
            harmful = list(self.plan)
        useful = [name for name in self.plan if name not in harmful]
        advice = "Add these arguments to the steps:"
        # Reviews lower the share of right rows, so a target is judged by its own line.
        if self.confirmed is not None and self.confirmed.gain.low <= 0 and self.target is None:
            advice = "These arguments may help, but their gain is not confirmed:"
        for title, names in (
            (advice, useful),
            ("Do not add these arguments, because they have made the results worse:", harmful),
        ):
            if names:
                yield f"\n{title}"
                yield from (one_line(f"  {name}: {self.plan[name]}") for name in names)
        if useful and harmful:
            yield "The figures below are for all of these lines."
            yield "To measure only the added ones, run `agentraft batch experiment` afterwards."

    @property
    def _is_plan_worse(self) -> bool:
        if (rates := self.confirmed) is None:
            return self.comparison is not None and self.comparison.verdict == "worse"
        # Reviews hold back right rows too, which is the price of a target that the batch misses.
        misses_target = (rates.right_before.rate or 0) < (self.target or 0)
        return rates.gain.high < 0 and not (misses_target and rates.in_review.count)

    def _step_lines(self) -> Iterator[str]:
        shown = [step for step in self.steps if step.is_suspect or step.advice]
        header = (
            "Step",
            "Rows",
            "Disputed",
            "Overruled",
            "Changes result",
            "Advice",
            "Cost",
            "Fields",
        )
        if shown:
            yield "\n" + table_text([header, *map(_cells, shown)])
        if others := [step for step in self.steps if step not in shown]:
            steps = format_count(len(others), "other step" if shown else "step")
            rows = min(step.rows for step in others)
            yield f"{steps}: at most one overruled output each, in {rows} or more rows."
        for step in self.steps:
            if step.refuted:
                yield one_line(
                    f"Not advised for {step.name}: {' or '.join(step.refuted)}, because the known "
                    "answers show that the strong model overrules too many right outputs."
                )

    def _confirmation_lines(self) -> Iterator[str]:
        comparison = self.comparison
        if comparison is None:
            yield "These lines are not confirmed on other rows."
            return
        old, new = comparison.old.cost_per_row.usd, comparison.new.cost_per_row.usd
        cost = f", at {new / old:.2f} times the cost" if old and new else ""
        yield f"Tried on {format_count(comparison.rows, 'other row')}{cost}:"
        if (rates := self.confirmed) is None:
            yield from (f"  {sentence}" for sentence in comparison.summary())
            if comparison.differing and comparison.basis is None:
                names = f"{comparison.old.name} {comparison.new.name}"
                yield f"  To label them: agentraft batch compare {names} --draw 80 --label"
            yield f"  For the share of right rows too: agentraft batch audit {comparison.old.name}"
            if self.target is not None:
                yield "  The target was not tested, because some rows are not judged."
            return
        yield f"  Right now: {_rate_text(rates.right_before)}"
        yield f"  Right with these lines: {_rate_text(rates.right)}"
        if rates.in_review.count:
            yield f"  A human must read: {_rate_text(rates.in_review)}"
            yield f"  Wrong, and read by no human: {_rate_text(rates.wrong)}"
        gain = rates.gain
        verdict = "A gain" if gain.low > 0 else "A loss" if gain.high < 0 else "No gain"
        yield (
            f"  {verdict} is confirmed: {100 * (gain.value or 0):+.0f} points of right rows "
            f"({100 * gain.low:+.0f} to {100 * gain.high:+.0f}). Intervals are 95 %."
        )
        if comparison.has_missed_cache:
            yield f"  {MISSED_CACHE}"
        if self.target is not None:
            reached = 1 - (rates.wrong.rate or 0)
            outcome = "meets" if reached >= self.target else "misses"
            yield (
                f"  Rows that ship no wrong result unread: {reached:.0%}, which {outcome} the "
                f"target of {self.target:.0%}."
            )


def _rate_text(rate: Proportion) -> str:
    interval = f"{100 * rate.low:.0f} to {100 * rate.high:.0f}"
    return f"{rate.count:,} of {rate.of:,} rows, {rate.rate or 0:.0%} ({interval})"


def _cells(step: StepDiagnosis) -> tuple[object, ...]:
    return (
        step.name,
        step.rows,
        f"{step.disputed:.0%}",
        f"{step.overruled:.0%}",
        f"{step.harmful} of {step.followed}" if step.followed else "not tested",
        step.advice or "leave",
        f"{step.added_cost:+.0%}" if step.advice else "",
        ", ".join(step.fields[:_MAX_FIELDS]),
    )
