"""What `python -m benchmarks faults` reports: cells to measure, what formulas say about them,
claims, and all of it as text or JSON.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec

from benchmarks.faults.formulas import (
    FAMILY_ALPHA,
    Prediction,
    disagreements,
    interval_of,
    mean_interval,
    p_value,
    predictions_of,
)
from benchmarks.faults.measure import Counts, comparison_of
from benchmarks.faults.scenario import FaultConfig, Scenario
from benchmarks.terminal import Interval, heading, paragraph, percent, share, table, wilson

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
"""What is measured where nothing is named."""

OUTCOMES = """\
Each trial is one run of a pipeline. It ends in one of three ways:
  right     everything that it shipped is right
  wrong     it ended as if all were well, but something that it shipped is wrong
  stopped   it shipped nothing: retries were used up, or a person must decide
without = every first answer is taken; with = verified, and retried if rejected;
formula = what it must come to. [95 % intervals] say where the true share lies."""
"""What the tables speak of."""

_SHARES = ("success", "silent_corruption", "caught_failure")
_HEADERS = ("", "right", "wrong", "stopped")
_WIDTHS = (10, 20, 20, 20)
_SHOWN_MAX = 20


class Claim(NamedTuple):
    """Something that must hold: `holds` None = the intervals do not tell yet; more trials would."""

    text: str
    holds: bool | None


@dataclass(frozen=True)
class Cell:
    """One place of a sweep: what a person reads, its coordinates, and what is measured there."""

    label: str
    at: dict[str, Any]
    scenario: Scenario


@dataclass(frozen=True)
class Result:
    """What a cell came to. `predictions`: what formulas say must come out there."""

    cell: Cell
    counts: Counts
    predictions: tuple[Prediction, ...]

    def share(self, name: str) -> Interval:
        """The share of the trials that ended so."""
        return wilson(self.counts[name], self.counts["trials"])

    def predicted(self, name: str) -> float | None:
        """What is predicted for a quantity, None where there is no formula."""
        return next((one.value for one in self.predictions if one.name == name), None)


@dataclass(frozen=True)
class Report:
    """A named sweep. `what` says what it shows; `note` adds a line to a cell; `limits` are the most
    that shares may be, by cell.
    """

    name: str
    title: str
    what: str
    cells: tuple[Cell, ...]
    note: Callable[[Result], str] = lambda _: ""
    limits: dict[str, dict[str, float]] = field(default_factory=dict)

    def claims(self, results: Sequence[Result]) -> Iterator[Claim]:
        """Whether what must hold does, judged by intervals."""
        for result in results:
            for name, limit in self.limits.get(result.cell.label, {}).items():
                found = result.share(name)
                holds = True if found.high <= limit else False if found.low > limit else None
                yield Claim(
                    f"{result.cell.label}: {name.replace('_', ' ')} {share(found)} is at most "
                    f"{percent(limit)}",
                    holds,
                )


def _worth(result: Result) -> str:
    """What the layer is worth, in two factors."""
    found = comparison_of(result.cell.scenario, result.counts)
    fewer = (
        f"{found.corruption_reduction:,.1f} times fewer wrong results"
        if result.counts["silent_corruption"]
        else "no wrong results"
    )
    return f"{fewer}; {found.cost_vs_full_rerun:,.1f} times cheaper than full reruns"


def _attempts(result: Result) -> str:
    """How often agents were asked, and for whom a person must decide."""
    found, said = mean_interval(result.counts, "generations"), result.predicted("generations")
    text = f"attempts per run: {found.estimate:.2f} [{found.low:.2f}, {found.high:.2f}]" + (
        "" if said is None else f", formula {said:.2f}"
    )
    if not result.cell.scenario.fault.repeats:
        return text
    return (
        f"{text}\n  a person must decide: {share(result.share('parked'))}, formula "
        f"{percent(result.predicted('parked') or 0.0)}"
    )


def _rollbacks(result: Result) -> str:
    found, said = mean_interval(result.counts, "rollbacks"), result.predicted("rollbacks")
    return (
        f"rollbacks per run: {found.estimate:.3f} [{found.low:.3f}, {found.high:.3f}], formula "
        f"{said or 0:.3f}"
    )


_NO_HELP = FaultConfig(p_fail=0.10, retry_improvement=1.0)
_ONE_JUDGE = (
    "One verifier, which sees 90 % of the faults and rejects 3 % of what is right; up to 3 retries"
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
    depth, blame = (0, 0.0) if accuracy is None else (3, accuracy)
    how = "no rollback" if accuracy is None else f"{accuracy:.0%} of rejections blame it"
    scenario = Scenario(12, fault, max_rollback_depth=depth, blame_accuracy=blame, false_blame=0.05)
    return Cell(f"cause {distance} back, {how}", {"distance": distance, "blame": blame}, scenario)


REPORTS: dict[str, Report] = {
    report.name: report
    for report in (
        Report(
            "headline",
            "Without the layer and with it",
            f"{_ONE_JUDGE}. A retry is told what was wrong, and 55 % of the faults are then "
            "assumed to go.",
            (
                _headline("short", 5, 0.05),
                _headline("medium", 10, 0.10),
                _headline("long", 20, 0.10),
            ),
            _worth,
        ),
        Report(
            "length",
            "Longer pipelines, 10 % of answers wrong",
            f"Without the layer n steps are right with 0.9^n. {_ONE_JUDGE}; hints help as above.",
            tuple(
                Cell(f"{steps} steps", {"steps": steps}, Scenario(n_steps=steps))
                for steps in (5, 10, 15, 20)
            ),
        ),
        Report(
            "quality",
            "Better verifiers, 15 steps, 10 % of answers wrong",
            "What is shipped wrong is what the verifier does not see. Up to 3 retries; hints help "
            "as above.",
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
            "Each sees 90 % of the faults and rejects 3 % of what is right; any of them vetoes. "
            "Errors of verifiers of one kind are correlated: by about 0.44 where all are language "
            "models. Every retry draws a new answer.",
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
            "What retries are worth: new answers, similar ones, the same one again",
            "More retries do not help a function that returns the very output that was rejected: "
            "at the first repeat a person decides. First 20 steps that are all right, under one "
            "verifier with 3 % false alarms; then 10 steps with 25 % of answers wrong, under one "
            "that sees 95 % and rejects 10 % of what is right.",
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
            "12 steps. In every block the first step hides a flaw with probability 0.15; the last "
            "one then fails until the first is redone. 5 % of the other rejections blame it "
            "wrongly; judged again, a bad output falls with 0.9.",
            tuple(
                _rollback(distance, accuracy)
                for distance in (1, 2)
                for accuracy in (None, 0.14, 0.5, 0.9)
            ),
            _rollbacks,
        ),
    )
}
"""All reports by their names, in the order in which they are printed."""


@dataclass(frozen=True)
class Check:
    """A prediction beside its measurement. `agrees` is None where there was too little to tell."""

    result: Result
    prediction: Prediction
    p_value: float | None
    agrees: bool | None

    @property
    def measured(self) -> Interval:
        """What was measured of it."""
        return interval_of(self.prediction, self.result.counts)

    def __str__(self) -> str:
        found, likely = self.measured, "" if self.p_value is None else f", p = {self.p_value:.1e}"
        return (
            f"{self.result.cell.label}: {self.prediction.name} measured {found.estimate:.6g} "
            f"[{found.low:.6g}, {found.high:.6g}], the formula says "
            f"{self.prediction.value:.6g}{likely}"
        )


@dataclass(frozen=True)
class Findings:
    """Everything that was found."""

    seed: int
    trials: int
    engine: str
    reports: tuple[tuple[Report, tuple[Result, ...]], ...]
    checks: tuple[Check, ...]
    claims: tuple[Claim, ...]

    @property
    def hold(self) -> bool:
        """Whether measurements and formulas go together, and claims hold."""
        return all(check.agrees is not False for check in self.checks) and all(
            claim.holds is not False for claim in self.claims
        )

    def to_json(self) -> bytes:
        """The findings as a JSON document. Nothing in it depends on when, where or how fast it was
        made.
        """
        document = {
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
        return msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"

    def _cell(self, result: Result) -> dict[str, Any]:
        compared = [
            {
                "quantity": check.prediction.name,
                "formula": check.prediction.value,
                "measured": check.measured,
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
    """Put what was measured (of all cells of all reports, in order) beside what is predicted, and
    judge all of it together.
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
    """All tables, then whether formulas and claims hold."""
    yield OUTCOMES
    for report, results in findings.reports:
        yield report_text(report, results)
    tested = [check for check in findings.checks if check.agrees is not None]
    wrong = [check for check in tested if not check.agrees]
    yield f"\n{len(tested)} comparisons with formulas, {len(wrong)} disagree"
    yield from (paragraph(f"DISAGREES {check}", "  ") for check in wrong[:_SHOWN_MAX])
    for claim in findings.claims:
        held = {True: "HOLDS", False: "DOES NOT HOLD", None: "OPEN, more --trials would tell"}[
            claim.holds
        ]
        yield paragraph(f"{held}: {claim.text}", "  ")


def report_text(report: Report, results: Sequence[Result]) -> str:
    """One report: for each cell what was measured without the layer and with it, and what the
    formula says.
    """
    rows: list[tuple[str, ...]] = []
    for result in results:
        right = result.share("baseline_success")
        wrong = wilson(
            result.counts["trials"] - result.counts["baseline_success"], result.counts["trials"]
        )
        rows += [(result.cell.label,), ("  without", share(right), share(wrong), "-")]
        rows.append(("  with", *(share(result.share(name)) for name in _SHARES)))
        if result.predictions:
            rows.append(
                ("  formula", *(percent(result.predicted(name) or 0.0) for name in _SHARES))
            )
        note = report.note(result)
        rows += [(f"  {note}",)] if note else []
    return f"{heading(report.title, report.what)}\n{table(_HEADERS, rows, _WIDTHS)}"
