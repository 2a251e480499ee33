"""The wording and tables of a report, and their rendering for a terminal."""

import re
import textwrap
from collections.abc import Iterator
from difflib import SequenceMatcher

from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._util.display import format_count
from agentraft_ray._util.intervals import Estimate, percent
from agentraft_ray._util.terminal import one_line, table_text
from agentraft_ray.evaluation._faults.summary import (
    OUTCOMES,
    Comparison,
    EvaluationSummary,
    FaultCell,
    NodeResult,
    Outcomes,
    Place,
)
from agentraft_ray.evaluation._faults.trials import Evaluation, Trial, owner_name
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
    "inconclusive": "left out of the rates, and counted against a limit",
}
_WIDTH = 100
_MAX_EXAMPLES = 3
_MAX_MATRIX_ROWS = 40


def silent_word(evaluation: Evaluation) -> str:
    """Return the word for an undetected fault: "silent", or "missed" in the mode "detect"."""
    return OUTCOMES[evaluation.mode][-1]


def scope(evaluation: Evaluation) -> str:
    """Return one sentence about the size and method of an evaluation."""
    tasks = len({trial.task_id for trial in evaluation.trials})
    basis = "A scorer or known answer" if evaluation.has_scorer else "Equality with the clean run"
    method = (
        f"{basis} decides what is correct."
        if evaluation.mode == "full"
        else "Only verifiers and guards were called."
    )
    return (
        f"{format_count(len(evaluation.trials), 'fault')} in {format_count(tasks, 'task')}, seed "
        f"{evaluation.seed}. {method} Intervals are 95 %, clustered by task. Injected faults find "
        "blind spots, and estimate no error rate."
    )


def gaps_of(evaluation: Evaluation) -> Iterator[str]:
    """Yield the reasons for which an evaluation fails every limit."""
    if evaluation.incomplete:
        yield f"The evaluation is incomplete: {evaluation.incomplete}"
    elif evaluation.forecast:
        yield forecast(evaluation)
    elif not evaluation.trials:
        yield "No fault was injected."
    elif all(trial.verified.outcome == "inconclusive" for trial in evaluation.trials):
        yield "No trial was conclusive."
    elif evaluation.untested:
        yield (
            f"No trial tested {abbreviate('; '.join(evaluation.untested), 1_000)}. Add faults "
            "that apply, sample more trials, or select other steps with steps= (--step)."
        )


def skipped_tasks(evaluation: Evaluation) -> str:
    """Describe the tasks whose clean run was unusable, or return ""."""
    if not (skipped := [run for run in evaluation.clean_runs if run.skipped]):
        return ""
    return (
        f"{len(skipped):,} of {format_count(len(evaluation.clean_runs), 'task')} got no faults, "
        f"such as {skipped[0].task_id}: {skipped[0].skipped}"
    )


def alerts(evaluation: Evaluation, summary: EvaluationSummary) -> list[str]:
    """Describe the wrong actions, and the parts that the rates do not cover."""
    wrong = f"Faults that led to a wrong action: {summary.wrong_actions:,}."
    found = [
        wrong if summary.wrong_actions else "",
        *gaps_of(evaluation),
        skipped_tasks(evaluation),
    ]
    return [text for text in found if text]


def category_table(evaluation: Evaluation, summary: EvaluationSummary) -> Table:
    """Return the silent rate of each category, with and without verification."""
    word = silent_word(evaluation)
    rows = [["faults in", word, "rate", "inconclusive", "without verification"]]
    for category, rate in summary.silent_rates.items():
        if (outcomes := summary.verified.get(category)) is None:
            rows.append([category, "", "not measured", "", ""])
            continue
        counts = outcomes.counts
        bare = summary.unverified.get(category)
        share = f"{counts[word]:,} of {sum(counts.values()):,}"
        unverified = str(bare.rates[word]) if bare else ""
        rows.append([category, share, str(rate), f"{counts['inconclusive']:,}", unverified])
    return rows if summary.unverified else [row[:-1] for row in rows]


def counts_text(group: FaultCell | Place | NodeResult) -> str:
    """Return the number of undetected faults among all trials of a group."""
    doubt = f", {group.inconclusive:,} inconclusive" if group.inconclusive else ""
    return f"{group.silent:,} of {group.trials + group.inconclusive:,}{doubt}"


def outcome_table(verified: Outcomes, unverified: Outcomes | None) -> Table:
    """Return the counts and rates of the outcomes of the clean runs."""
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
        ["outcome", "clean runs", "with verification", "clean runs", "without verification"][
            : 1 + 2 * len(arms)
        ],
        *rows,
    ]


def catchers(cell: FaultCell | NodeResult) -> str:
    """Return the verifiers and guard rules that caught the faults in a group of trials."""
    return ", ".join(f"{name} ({count:,})" for name, count in cell.caught_by.items())


def node_table(summary: EvaluationSummary, word: str) -> Table:
    """Return the results in each node of a graph."""
    rows = [
        [it.step, it.node, "yes" if it.has_check else "no", counts_text(it), catchers(it)]
        for it in summary.nodes
    ]
    return [["step", "node", "check", word, "caught by"], *rows]


def node_advice(summary: EvaluationSummary) -> Iterator[tuple[str, str]]:
    """Yield sentences on the nodes that need a check, each with a line to paste or ""."""
    for step, line in summary.missing_checks.items():
        yield f"These nodes of step {step} need a check. Add them to langgraph():", line
    if summary.missing_checks:
        yield "A check such as def check(output, state) receives the node's update and input.", ""
    if weak := [it.node for it in summary.nodes if it.is_blind and it.has_check]:
        yield f"The checks of these nodes let faults through: {', '.join(weak)}.", ""
    if unsure := [it.node for it in summary.nodes if it.unnoticed and not it.silent]:
        yield (
            (
                f"No check objected to faults in {', '.join(unsure)}, but the trials cannot tell "
                "whether they did harm."
            ),
            "",
        )


def place_owner(place: Place) -> str:
    """Return the step of a place, and its node if it has one."""
    return f"{place.step}/{place.node}" if place.node else place.step


def unchecked_steps(summary: EvaluationSummary) -> str:
    """Explain the steps whose outputs have let every fault through, or return "" if none has."""
    outputs = (place for place in summary.places if place.name == "step output" and not place.node)
    if not any(place.silent == place.trials > 0 for place in outputs):
        return ""
    return (
        "A step without a check lets every fault through, however rarely its model errs. To find "
        "the steps that err, run a batch and then `agentraft batch diagnose`."
    )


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
    return (
        f"{summary.false_alarm_rate} of the clean runs without a known error had an "
        f"objection{detail}."
    )


def real_errors(evaluation: Evaluation, summary: EvaluationSummary) -> Iterator[str]:
    """Describe the share of each population's labelled wrong outputs that the checks stop."""
    for population, found in summary.real_errors.items():
        stopped, missed, unknown = found.counts.values()
        yield (
            f"Real errors in {population}: the checks stop {stopped:,} of {stopped + missed:,}, "
            f"or {found.rates['detected']}."
        )
        if unknown:
            runs = (it.run for it in evaluation.real_errors if it.population == population)
            detail = next(run.detail for run in runs if run.outcome == "inconclusive")
            yield f"Another {unknown:,} are inconclusive. {detail}"


def blame(summary: EvaluationSummary) -> str:
    """Describe how often blame found the step of a fault."""
    right, wrong, none = (summary.blame.get(name, 0) for name in ("right", "wrong", "none"))
    faults = format_count(right + wrong + none, "fault that was", "faults that were")
    return (
        f"Blame found the faulty step for {right:,} of {faults} caught later or blamed. It named "
        f"another step for {wrong:,}, and no step for {none:,}."
    )


def pass_k(summary: EvaluationSummary) -> str:
    """Describe how often several runs of a task are all right."""
    rates = ", ".join(f"pass^{k} {percent(rate)} %" for k, rate in summary.pass_k.items())
    ungraded = summary.natural.counts["inconclusive"] if summary.natural else 0
    note = f" Tasks that are left out for lack of a grade: {ungraded:,}." if ungraded else ""
    return f"The chance that k runs of a task are all right: {rates}.{note}"


def forecast(evaluation: Evaluation) -> str:
    """Describe the result of a dry run."""
    assert evaluation.forecast is not None
    size = evaluation.forecast
    tasks = format_count(size.tasks, "task needs", "tasks need")
    calls = format_count(size.model_calls, "model call")
    if any(run.cost.usd is None and not run.cost.tokens for run in evaluation.clean_runs):
        calls = "an unknown number of model calls"
    return (
        f"Dry run: {tasks} about {format_count(size.trials, 'trial')} and {calls}, judging by "
        f"{format_count(len(evaluation.clean_runs), 'clean run')}. Retries that change the output "
        "can double the calls, and the calls of verifiers are not counted."
    )


def differences(text: str, other: str) -> list[tuple[str, bool]]:
    """Return the parts of a text, and whether each part differs from another text.

    >>> differences("Pay 120 EUR.", "Pay 130 EUR.")
    [('Pay ', False), ('120', True), (' EUR.', False)]
    """
    words, others = (re.findall(r"\w+|\W", item) for item in (text, other))
    parts = SequenceMatcher(None, words, others).get_opcodes()
    return [("".join(words[start:end]), tag != "equal") for tag, start, end, _, _ in parts]


def site_text(trial: Trial) -> str:
    """Return where a fault was injected."""
    site = "output" if trial.node and trial.site == "step_output" else trial.site.replace("_", " ")
    owner = owner_name(trial.step, trial.child, trial.node)
    child = f"/{trial.child}" if trial.child and not trial.node else ""
    return f"{site}{trial.call and f' of {trial.call}'} in {owner}{child}, task {trial.task_id}"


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
    worse = abbreviate("; ".join(comparison.worse_places), 1_000)
    trials = format_count(
        comparison.unpaired,
        "trial is excluded because it has",
        "trials are excluded because they have",
    )
    lines = [
        f"Verdict: {comparison.verdict}.",
        *(
            f"{category.capitalize()}: the {word} rate changed by {_points(rate.change)}, from "
            f"{rate.before} to {rate.after}."
            for category, rate in comparison.rates.items()
        ),
        *([f"Worse or no longer measured: {worse}."] if worse else []),
        (
            f"Of {format_count(comparison.pairs, 'paired fault')}, {comparison.fixed:,} are no "
            f"longer {word} and {comparison.regressed:,} became {word}."
        )
        + (f" {trials} no conclusive counterpart." if comparison.unpaired else ""),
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
    if evaluation.forecast:
        return "\n\n".join(map(_paragraph, alerts(evaluation, summary)))
    word = silent_word(evaluation)
    blocks = [
        _paragraph(f"Evaluation of {evaluation.pipeline}: {scope(evaluation)}"),
        table_text(category_table(evaluation, summary)),
        *map(_paragraph, alerts(evaluation, summary)),
        *map(_paragraph, real_errors(evaluation, summary)),
        *([_paragraph(blame(summary))] if summary.blame else []),
        *_nodes(summary, word),
        *_weak_places(summary, word),
        *_matrix(summary, word),
        *(
            [table_text(outcome_table(summary.natural, summary.natural_unprotected))]
            if summary.natural
            else []
        ),
        *([_paragraph(pass_k(summary))] if summary.pass_k else []),
        _paragraph(f"Possible false alarms: {false_alarms(summary)}"),
        table_text(cost_table(summary)),
        *(_example(trial, word) for trial in summary.examples[:_MAX_EXAMPLES]),
        *(_paragraph(f"Note: {warning}") for warning in evaluation.warnings),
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


def _nodes(summary: EvaluationSummary, word: str) -> Iterator[str]:
    if summary.nodes:
        yield table_text(node_table(summary, word))
    lines = []
    for sentence, code in node_advice(summary):
        lines.append(_paragraph(sentence))
        if code:
            lines.append(f"  {one_line(code)}")
    if lines:
        yield "\n".join(lines)


def _weak_places(summary: EvaluationSummary, word: str) -> Iterator[str]:
    rows = [
        [place_owner(place), place.name, counts_text(place)]
        for place in summary.places
        if place.category == "actions" or place.silent or place.inconclusive
    ]
    if rows:
        yield table_text([["step", "place", word], *rows[:_MAX_MATRIX_ROWS]])
    if hidden := rows[_MAX_MATRIX_ROWS:]:
        places = format_count(len(hidden), "more place is", "more places are")
        yield f"{places} in the HTML and JSON reports."
    if sentence := unchecked_steps(summary):
        yield _paragraph(sentence)


def _matrix(summary: EvaluationSummary, word: str) -> Iterator[str]:
    worst = sorted(summary.matrix, key=lambda cell: -cell.silent)[:_MAX_MATRIX_ROWS]
    shown = [cell for cell in summary.matrix if cell in worst]
    rows = [[cell.step, cell.fault, counts_text(cell), catchers(cell)] for cell in shown]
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
