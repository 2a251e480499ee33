"""The reports of `python -m benchmarks faults`: their scenarios, claims and output formats."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any, NamedTuple

from agentraft_ray._util.intervals import Estimate, Proportion
from benchmarks.faults.comparison import comparison_of
from benchmarks.faults.formulas import (
    FAMILY_ALPHA,
    Prediction,
    disagreements,
    interval_of,
    mean_interval,
    p_value,
    predictions_of,
)
from benchmarks.faults.measure import Counts
from benchmarks.faults.scenario import FaultConfig, Scenario
from benchmarks.harness.terminal import heading, paragraph, percent, share, table

__all__ = [
    "DEFAULT",
    "OUTCOMES",
    "REPORTS",
    "Cell",
    "Findings",
    "Report",
    "Result",
    "findings_of",
    "text_of",
]

DEFAULT = ("headline", "length", "quality")
"""The reports that run when `--report` is not given."""

OUTCOMES = (
    "Each trial is one run of a pipeline. It ends in one of three ways:\n  right     every output "
    "is correct\n  wrong     the run succeeded, but an output is wrong\n  stopped   no result: "
    "the retries were used up, or a human must decide\nwithout = first answers are accepted; with "
    "= verified, and retried if rejected;\nformula = the predicted value. Brackets show 95 % "
    "confidence intervals."
)
"""The legend of the tables."""

_SHARES = ("success", "silent_corruption", "caught_failure")
_HEADERS = ("", "right", "wrong", "stopped")
_COLUMN_WIDTH = 20
_MAX_SHOWN = 20


class Claim(NamedTuple):
    """A claim about the results. `holds` is None if more trials are needed to decide it."""

    text: str
    holds: bool | None


@dataclass(frozen=True)
class Cell:
    """One point of a parameter sweep: its label, its coordinates and its scenario."""

    label: str
    at: dict[str, Any]
    scenario: Scenario


@dataclass(frozen=True)
class Result:
    """The measured counts and the predictions for one point of a sweep."""

    cell: Cell
    counts: Counts
    predictions: tuple[Prediction, ...]

    def share(self, name: str) -> Estimate:
        """Return the share of trials with the outcome `name`, with its confidence interval."""
        return Proportion(self.counts[name], self.counts["trials"]).estimate

    def predicted(self, name: str) -> float | None:
        """Return the predicted value of a quantity, or None if it has no formula."""
        return next(
            (prediction.value for prediction in self.predictions if prediction.name == name), None
        )


@dataclass(frozen=True)
class Report:
    """A named parameter sweep.

    Attributes:
        what: A description of the sweep.
        note: Returns an extra line to print for a cell.
        limits: Upper limits on the shares of outcomes, by cell label.
    """

    name: str
    title: str
    what: str
    cells: tuple[Cell, ...]
    note: Callable[[Result], str] = lambda _: ""
    limits: dict[str, dict[str, float]] = field(default_factory=dict)

    def claims(self, results: Sequence[Result]) -> Iterator[Claim]:
        """Yield a claim for each limit, decided by the measured confidence interval."""
        for result in results:
            for name, limit in self.limits.get(result.cell.label, {}).items():
                found = result.share(name)
                holds = True if found.high <= limit else False if found.low > limit else None
                yield Claim(
                    f"{result.cell.label}: {name.replace('_', ' ')} {share(found)} is at most "
                    f"{percent(limit)}",
                    holds,
                )


def _benefit(result: Result) -> str:
    """Describe the reduction in wrong results and the saving over full reruns."""
    found = comparison_of(result.cell.scenario, result.counts)
    fewer = (
        f"{found.corruption_reduction:,.1f} times fewer wrong results"
        if result.counts["silent_corruption"]
        else "no wrong results"
    )
    return f"{fewer}; {found.cost_vs_full_rerun:,.1f} times cheaper than full reruns"


def _attempts(result: Result) -> str:
    """Describe the attempts per run and the share of runs that wait for a human."""
    found, predicted_mean = (
        mean_interval(result.counts, "generations"),
        result.predicted("generations"),
    )
    text = f"attempts per run: {found.value:.2f} [{found.low:.2f}, {found.high:.2f}]" + (
        "" if predicted_mean is None else f", formula {predicted_mean:.2f}"
    )
    if not result.cell.scenario.fault.repeats:
        return text
    return (
        f"{text}\n  a human must decide: {share(result.share('parked'))}, formula "
        f"{percent(result.predicted('parked') or 0.0)}"
    )


def _rollbacks(result: Result) -> str:
    found, predicted_mean = mean_interval(result.counts, "rollbacks"), result.predicted("rollbacks")
    return (
        f"rollbacks per run: {found.value:.3f} [{found.low:.3f}, {found.high:.3f}], formula "
        f"{predicted_mean or 0:.3f}"
    )


_NO_HELP = FaultConfig(p_fail=0.10, retry_improvement=1.0)
_ONE_VERIFIER = (
    "One verifier catches 90 % of faults and rejects 3 % of correct outputs; up to 3 retries"
)
_THREE = Scenario(20, _NO_HELP, max_retries=4, verifiers=3)


def _headline(label: str, steps: int, p: float) -> Cell:
    return Cell(
        f"{label}: {steps} steps, {p:.0%} of answers wrong",
        {"steps": steps, "p_fail": p},
        Scenario(steps, FaultConfig(p_fail=p)),
    )


def _verifiers(label: str, scenario: Scenario) -> Cell:
    at = {
        "steps": scenario.n_steps,
        "verifiers": scenario.verifiers,
        "retries": scenario.max_retries,
        "correlation": scenario.verifier_correlation,
    }
    return Cell(label, at, scenario)


_RETRIES = {
    "every retry draws anew": FaultConfig(p_fail=0.25, retry_improvement=1.0),
    "answers to one request alike (0.46)": FaultConfig(
        p_fail=0.25, retry_improvement=1.0, retry_correlation=0.46
    ),
    "every function repeats itself": FaultConfig(p_fail=0.25, repeats=1.0),
}
_RIGHT_STEPS = {
    "draw anew": FaultConfig(0.0, retry_improvement=1.0),
    "repeat themselves": FaultConfig(0.0, repeats=1.0),
}


def _rollback(distance: int, accuracy: float | None) -> Cell:
    fault = FaultConfig(
        p_fail=0.05, retry_improvement=1.0, upstream=0.15, upstream_distance=distance
    )
    blame = accuracy or 0.0
    how = "no rollback" if accuracy is None else f"{accuracy:.0%} of rejections blame it"
    scenario = Scenario(
        12, fault, rolls_back=accuracy is not None, blame_accuracy=blame, false_blame=0.05
    )
    return Cell(f"cause {distance} back, {how}", {"distance": distance, "blame": blame}, scenario)


REPORTS: dict[str, Report] = {
    report.name: report
    for report in (
        Report(
            "headline",
            "Without and with AgentRaft",
            f"{_ONE_VERIFIER}. A retry receives a hint, which is assumed to prevent 55 % of "
            "faults.",
            (
                _headline("short", 5, 0.05),
                _headline("medium", 10, 0.10),
                _headline("long", 20, 0.10),
                # The rates of FaithfulnessVerifier() in `python -m benchmarks verifiers --data`.
                Cell(
                    "medium, with our measured verifier: catches 37.5%, rejects 11.1%",
                    {"recall": 0.375},
                    Scenario(10, FaultConfig(p_fail=0.10), recall=0.375, fpr=0.111),
                ),
            ),
            _benefit,
        ),
        Report(
            "length",
            "Longer pipelines, 10 % of answers wrong",
            f"Without AgentRaft, n steps are all correct with probability 0.9^n. {_ONE_VERIFIER}; "
            "hints help as above.",
            tuple(
                Cell(f"{steps} steps", {"steps": steps}, Scenario(n_steps=steps))
                for steps in (5, 10, 15, 20)
            ),
        ),
        Report(
            "quality",
            "Better verifiers, 15 steps, 10 % of answers wrong",
            "Wrong results come from the faults that the verifier misses. Up to 3 retries; hints "
            "help as above.",
            tuple(
                Cell(
                    f"sees {recall:.0%} of the faults",
                    {"recall": recall},
                    Scenario(15, recall=recall),
                )
                for recall in (0.5, 0.7, 0.9, 0.99)
            ),
        ),
        Report(
            "verifiers",
            "One verifier and three, 10 % of answers wrong, hints do not help",
            "Each verifier catches 90 % of faults and rejects 3 % of correct outputs, and any of "
            "them can reject. Similar verifiers make correlated errors (about 0.44 if all are "
            "language models). Every retry draws a new answer.",
            (
                _verifiers(
                    "one verifier, 3 retries, 20 steps", replace(_THREE, verifiers=1, max_retries=3)
                ),
                *(
                    _verifiers(
                        f"three verifiers, {retries} retries, 20 steps",
                        replace(_THREE, max_retries=retries),
                    )
                    for retries in (2, 3, 4)
                ),
                *(
                    _verifiers(
                        f"three verifiers, 4 retries, {steps} steps", replace(_THREE, n_steps=steps)
                    )
                    for steps in (5, 10)
                ),
                *(
                    _verifiers(
                        f"three correlated by {rho:g}, 4 retries, 20 steps",
                        replace(_THREE, verifier_correlation=rho),
                    )
                    for rho in (0.2, 0.44)
                ),
            ),
            limits={
                "three verifiers, 4 retries, 20 steps": {
                    "silent_corruption": 0.005,
                    "caught_failure": 0.01,
                }
            },
        ),
        Report(
            "retries",
            "Retries that return independent, similar or identical answers",
            "More retries do not help a function that repeats a rejected output, so a human "
            "decides after the first repeat. The first cases have 20 correct steps and a verifier "
            "with 3 % false alarms. The rest have 10 steps with 25 % wrong answers, and a "
            "verifier that catches 95 % of faults and rejects 10 % of correct outputs.",
            (
                *(
                    Cell(
                        f"20 right steps, functions {how}",
                        {"faults": how, "retries": 3},
                        Scenario(20, fault),
                    )
                    for how, fault in _RIGHT_STEPS.items()
                ),
                *(
                    Cell(
                        f"{kind}, {retries} retries",
                        {"faults": kind, "retries": retries},
                        Scenario(10, fault, 0.95, 0.10, retries),
                    )
                    for kind, fault in _RETRIES.items()
                    for retries in (1, 3, 7)
                ),
            ),
            _attempts,
        ),
        Report(
            "rollback",
            "Faults whose cause lies in an earlier step",
            "12 steps. In each block, the first step has a hidden flaw with probability 0.15, and "
            "the last step then fails until the first is redone. 5 % of the other rejections "
            "wrongly blame the first step. Each blame uses one of its retries.",
            tuple(
                _rollback(distance, accuracy)
                for distance in (1, 2)
                for accuracy in (None, 0.14, 0.5, 0.9)
            ),
            _rollbacks,
        ),
    )
}
"""All reports by name, in the order in which they are printed."""


@dataclass(frozen=True)
class Check:
    """A prediction and its measurement. `agrees` is None if there is too little data."""

    result: Result
    prediction: Prediction
    p_value: float | None
    agrees: bool | None

    @property
    def measured(self) -> Estimate:
        """The measured value, with its confidence interval."""
        return interval_of(self.prediction, self.result.counts)

    def __str__(self) -> str:
        found, likely = self.measured, "" if self.p_value is None else f", p = {self.p_value:.1e}"
        return (
            f"{self.result.cell.label}: {self.prediction.name} measured {found.value:.6g} "
            f"[{found.low:.6g}, {found.high:.6g}], predicted {self.prediction.value:.6g}{likely}"
        )


@dataclass(frozen=True)
class Findings:
    """The results, prediction checks and claims of one benchmark run."""

    seed: int
    trials: int
    engine: str
    reports: tuple[tuple[Report, tuple[Result, ...]], ...]
    checks: tuple[Check, ...]
    claims: tuple[Claim, ...]

    @property
    def hold(self) -> bool:
        """Whether no measurement contradicts its prediction and no claim fails."""
        return all(check.agrees is not False for check in self.checks) and all(
            claim.holds is not False for claim in self.claims
        )

    def document(self) -> dict[str, object]:
        """Return the entries of the results file, which are independent of the machine."""
        return {
            "program": "python -m benchmarks faults",
            "version": 2,
            "seed": self.seed,
            "trials": self.trials,
            "engine": self.engine,
            "family_alpha": FAMILY_ALPHA,
            "reports": [
                {
                    "name": report.name,
                    "title": report.title,
                    "cells": [self._cell(result) for result in results],
                }
                for report, results in self.reports
            ],
            "claims": [claim._asdict() for claim in self.claims],
        }

    def _cell(self, result: Result) -> dict[str, Any]:
        compared = [
            {
                "quantity": check.prediction.name,
                "formula": check.prediction.value,
                "measured": astuple(check.measured),
                "p_value": check.p_value,
            }
            | {"agrees": check.agrees}
            for check in self.checks
            if check.result is result
        ]
        settings = result.cell.scenario.settings()
        return {
            "label": result.cell.label,
            "at": result.cell.at,
            "settings": settings,
            "counts": result.counts,
            "comparisons": compared,
        }


def findings_of(
    reports: Sequence[Report], counts: Sequence[Counts], *, seed: int, trials: int, engine: str
) -> Findings:
    """Compare measurements with their predictions, correcting for multiple comparisons.

    `counts` has one entry for each cell of each report, in order.
    """
    left = iter(counts)
    pairs = tuple(
        (
            report,
            tuple(Result(cell, next(left), predictions_of(cell.scenario)) for cell in report.cells),
        )
        for report in reports
    )
    results = [result for _, row in pairs for result in row]
    predicted = [(result, prediction) for result in results for prediction in result.predictions]
    values = [p_value(prediction, result.counts) for result, prediction in predicted]
    wrong = set(disagreements(values))
    checks = tuple(
        Check(*pair, value, None if value is None else index not in wrong)
        for index, (pair, value) in enumerate(zip(predicted, values, strict=True))
    )
    return Findings(
        seed,
        trials,
        engine,
        pairs,
        checks,
        tuple(claim for report, row in pairs for claim in report.claims(row)),
    )


def text_of(findings: Findings) -> Iterator[str]:
    """Yield the tables, followed by the status of the predictions and claims."""
    yield OUTCOMES
    for report, results in findings.reports:
        yield report_text(report, results)
    tested = [check for check in findings.checks if check.agrees is not None]
    wrong = [check for check in tested if not check.agrees]
    yield f"\n{len(tested)} comparisons with formulas, {len(wrong)} disagree"
    yield from (paragraph(f"DISAGREES {check}", "  ") for check in wrong[:_MAX_SHOWN])
    for claim in findings.claims:
        held = {True: "HOLDS", False: "DOES NOT HOLD", None: "UNDECIDED, increase --trials"}[
            claim.holds
        ]
        yield paragraph(f"{held}: {claim.text}", "  ")


def report_text(report: Report, results: Sequence[Result]) -> str:
    """Format a report as a table of baseline, protected and predicted results for each cell."""
    tables = []
    for result in results:
        right = result.share("baseline_success")
        wrong = Proportion(
            result.counts["trials"] - result.counts["baseline_success"], result.counts["trials"]
        ).estimate
        rows: list[tuple[str, ...]] = [("  without", share(right), share(wrong), "-")]
        rows.append(("  with", *(share(result.share(name)) for name in _SHARES)))
        if result.predictions:
            rows.append(
                ("  formula", *(percent(result.predicted(name) or 0.0) for name in _SHARES))
            )
        text = table(_HEADERS, rows, min_width=_COLUMN_WIDTH)
        tables.append(f"{result.cell.label}\n{text}\n  {report.note(result)}".rstrip())
    return f"{heading(report.title, report.what)}\n" + "\n\n".join(tables)
