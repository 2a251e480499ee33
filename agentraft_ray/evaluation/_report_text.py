"""The wording and tables of a report, and their rendering for a terminal."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator

from agentraft_ray._util.intervals import Estimate, percent
from agentraft_ray._util.terminal import one_line, table_text
from agentraft_ray.evaluation._suggestions import Suggestion
from agentraft_ray.evaluation._summary import (
    OUTCOMES,
    Cell,
    Comparison,
    EvaluationSummary,
    Outcomes,
)
from agentraft_ray.evaluation._trials import Evaluation, Trial
from agentraft_ray.taxonomy import CostView

Table = list[list[str]]
"""Rows of cells. The first row holds the headings."""

MEANINGS = {
    "recovered": "caught, and the run ended correctly",
    "stopped": "caught, and the run failed or waits for a human",
    "harmless": "not caught, but output and effects are correct",
    "silent": "a wrong output or effect shipped",
    "detected": "a verifier or guard objected",
    "missed": "no verifier or guard objected",
    "inconclusive": "left out of all rates",
}
_WIDTH = 100
_MAX_EXAMPLES = 3
MAX_SUGGESTIONS = 3
_MAX_MATRIX_ROWS = 40


def silent_word(evaluation: Evaluation) -> str:
    """Return the word for an undetected fault: "silent", or "missed" in the mode "detect"."""
    return OUTCOMES[evaluation.mode][-1]


def scope(evaluation: Evaluation) -> str:
    """Return one sentence about the size and method of an evaluation."""
    tasks = len({trial.task_id for trial in evaluation.trials})
    basis = "A scorer" if evaluation.has_scorer else "Equality with the clean run"
    method = (
        f"{basis} decides what is correct."
        if evaluation.mode == "full"
        else "Only verifiers and guards were called."
    )
    return (
        f"{len(evaluation.trials):,} faults in {tasks:,} tasks, seed {evaluation.seed}. {method} "
        "Intervals are 95 %, clustered by task."
    )


def warnings_of(evaluation: Evaluation) -> list[str]:
    """Return the caveats that apply to the evaluation's results."""
    found = (
        [f"The evaluation is incomplete: {evaluation.incomplete}"] if evaluation.incomplete else []
    )
    if skipped := [run for run in evaluation.clean_runs if run.skipped]:
        first = skipped[0]
        found.append(
            f"{len(skipped):,} of {len(evaluation.clean_runs):,} tasks got no faults, such as "
            f"{first.task_id}: {first.skipped}"
        )
    return [*found, *evaluation.warnings]


def outcome_table(unit: str, verified: Outcomes, unverified: Outcomes | None) -> Table:
    """Return the counts and rates of all outcomes. `unit` names what is counted."""
    arms = [verified, *([unverified] if unverified else [])]
    names = [
        name
        for name in verified.counts
        if name != "inconclusive" or any(arm.counts[name] for arm in arms)
    ]
    rows = [
        [
            name,
            *(
                cell
                for arm in arms
                for cell in (f"{arm.counts[name]:,}", str(arm.rates.get(name, "")))
            ),
        ]
        for name in names
    ]
    return [
        ["outcome", unit, "with verification", unit, "without verification"][: 1 + 2 * len(arms)],
        *rows,
    ]


def catchers(cell: Cell) -> str:
    """Return the verifiers and guard rules that caught the faults in a group of trials."""
    return ", ".join(f"{name} ({count:,})" for name, count in cell.caught_by.items())


def cost_table(summary: EvaluationSummary) -> Table:
    """Return the costs of verification, of recovery and of the evaluation itself."""
    costs = {
        "a clean run": summary.clean_cost,
        "verification, as part of it": summary.verification_cost,
        "extra for a recovered fault": summary.recovery_cost,
        "this evaluation in total": summary.spent,
    }
    return [
        ["cost of", "tokens", "dollars", "seconds"],
        *(
            [name, *_amounts(cost, is_difference=cost is summary.recovery_cost)]
            for name, cost in costs.items()
            if cost is not None
        ),
    ]


def _amounts(cost: CostView, sign: str = "", *, is_difference: bool) -> list[str]:
    usd = f"{cost.usd_at_least:{sign},.5f}"
    if cost.usd is None:
        # The difference between two lower bounds is not a lower bound.
        usd = f"at least {usd}" if cost.usd_at_least and not is_difference else "unknown"
    return [f"{cost.tokens:{sign},}", usd, f"{cost.seconds:{sign},.3f}"]


def false_alarms(summary: EvaluationSummary) -> str:
    """Describe how often verifiers and guards objected in runs without an injected fault."""
    if summary.false_alarm_rate.value is None:
        return "No clean run was checked."
    sources = ", ".join(f"{name} ({count:,})" for name, count in summary.false_alarms.items())
    detail = (
        f": {sources}. Some of these objections may be real errors of the pipeline"
        if sources
        else ""
    )
    return f"{summary.false_alarm_rate} of clean runs had an objection{detail}."


def weakest_step(evaluation: Evaluation, summary: EvaluationSummary) -> str:
    """Return a sentence that names the step that is most likely to let faults go undetected."""
    word = silent_word(evaluation)
    for cell in summary.steps:
        if cell.step == summary.weakest_step:
            return (
                f"The weakest step is {cell.step}: {cell.silent:,} of {cell.trials:,} faults were "
                f"{word}, {cell.silent_rate}."
            )
    if not evaluation.trials:
        return "No fault was injected."
    return (
        "No trial was conclusive." if summary.silent_rate.value is None else f"No fault was {word}."
    )


def advice(suggestion: Suggestion) -> str:
    """Describe the purpose of a suggested check and the faults that it targets."""
    return f"{suggestion.purpose} ({suggestion.silent:,} faults: {', '.join(suggestion.faults)})"


def site_text(trial: Trial) -> str:
    """Return where a fault was injected."""
    return (
        f"{trial.site.replace('_', ' ')}{f' of {trial.call}' if trial.call else ''} in step "
        f"{trial.step}, task {trial.task_id}"
    )


def example_fields(trial: Trial) -> list[tuple[str, str]]:
    """Return the labelled details of a trial whose fault went undetected."""
    fields = {
        "before": trial.before,
        "after": trial.after,
        "result": trial.verified.detail,
        "reproduce": trial.reproduce,
    }
    return [(label, text) for label, text in fields.items() if text]


def comparison_lines(comparison: Comparison, word: str) -> list[str]:
    """Return sentences that compare two evaluations. `word` comes from `silent_word`."""
    change = f"{_points(comparison.change)}, from {comparison.before} to {comparison.after}"
    lines = [
        f"{comparison.verdict.capitalize()}: the {word} rate changed by {change}.",
        (
            f"Of {comparison.pairs:,} paired faults, {comparison.fixed:,} are no longer {word} "
            f"and {comparison.regressed:,} became {word}."
        )
        + (
            (
                f" {comparison.unpaired:,} trials are excluded because they have no conclusive "
                "counterpart."
            )
            if comparison.unpaired
            else ""
        ),
    ]
    if comparison.cost_change is not None:
        tokens, usd, seconds = _amounts(comparison.cost_change, "+", is_difference=True)
        dollars = f", {usd} dollars" if comparison.cost_change.usd else ""
        lines.append(f"False alarms changed by {_points(comparison.false_alarm_change)}.")
        lines.append(
            f"The cost of a clean run changed by {tokens} tokens{dollars} and {seconds} seconds."
        )
    return lines


def _points(change: Estimate) -> str:
    value, low, high = (
        ("+" if rate > 0 else "") + percent(rate)
        for rate in (change.value or 0, change.low, change.high)
    )
    return f"{value} points ({low} to {high})"


def comparison_table(comparison: Comparison, word: str) -> Table:
    """Return the steps and faults whose results changed."""
    rows = [
        [cell.step, cell.fault, f"{cell.pairs:,}", f"{cell.before:,}", f"{cell.after:,}"]
        for cell in comparison.cells
    ]
    return [["step", "fault", "pairs", f"{word} before", f"{word} now"], *rows]


def render_text(
    evaluation: Evaluation, summary: EvaluationSummary, comparison: Comparison | None
) -> str:
    """Return the report for a terminal."""
    word = silent_word(evaluation)
    blocks = [
        _paragraph(f"Evaluation of {evaluation.pipeline}: {scope(evaluation)}"),
        *(_paragraph(f"Warning: {warning}") for warning in warnings_of(evaluation)),
        *(
            [table_text(outcome_table("faults", summary.verified, summary.unverified))]
            if evaluation.trials
            else []
        ),
        *_matrix(summary, word),
        *(
            [table_text(outcome_table("clean runs", summary.natural, summary.natural_unprotected))]
            if summary.natural
            else []
        ),
        _paragraph(f"False alarms: {false_alarms(summary)}"),
        table_text(cost_table(summary)),
        *(_example(trial, word) for trial in summary.examples[:_MAX_EXAMPLES]),
        "\n".join(
            [_paragraph(weakest_step(evaluation, summary))]
            + [
                _paragraph(f"Add {suggestion.check}, which {advice(suggestion)}.", "  ")
                for suggestion in summary.suggestions[:MAX_SUGGESTIONS]
            ]
        ),
    ]
    if comparison is not None:
        blocks.append(
            "\n".join(
                [
                    "Compared with the baseline",
                    *(_paragraph(line, "  ") for line in comparison_lines(comparison, word)),
                ]
            )
        )
        blocks += (
            [table_text(comparison_table(comparison, word)[: _MAX_MATRIX_ROWS + 1])]
            if comparison.cells
            else []
        )
    return "\n\n".join(blocks)


def _matrix(summary: EvaluationSummary, word: str) -> Iterator[str]:
    worst = sorted(summary.matrix, key=lambda cell: -cell.silent)[:_MAX_MATRIX_ROWS]
    shown = [cell for cell in summary.matrix if cell in worst]
    rows = [
        [cell.step, cell.fault, f"{cell.silent:,} of {cell.trials:,}", catchers(cell)]
        for cell in shown
    ]
    if rows:
        yield table_text([["step", "fault", word, "caught by"], *rows])
    if hidden := len(summary.matrix) - len(shown):
        yield f"{hidden:,} more rows with fewer {word} faults are in the HTML and JSON reports."


def _example(trial: Trial, word: str) -> str:
    lines = (f"  {label:<10}{one_line(text)}" for label, text in example_fields(trial))
    return "\n".join(
        [one_line(f"{word.capitalize()}: {trial.fault} in the {site_text(trial)}"), *lines]
    )


def _paragraph(text: str, indent: str = "") -> str:
    unbroken = one_line(text).replace(" %", "\0%")
    return textwrap.fill(
        unbroken,
        _WIDTH,
        initial_indent=indent,
        subsequent_indent=2 * indent,
        break_on_hyphens=False,
    ).replace("\0", " ")
