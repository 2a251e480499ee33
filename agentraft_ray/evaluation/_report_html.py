"""The report as one HTML page without scripts or external resources.

Outputs of models are untrusted. `_tag` escapes every text and attribute, and the page's content
security policy blocks all requests.
"""

from __future__ import annotations

import html
from collections.abc import Iterator, Sequence

from agentraft_ray.evaluation import _report_text as wording
from agentraft_ray.evaluation._intervals import Estimate, percent
from agentraft_ray.evaluation._summary import Cell, Comparison, EvaluationSummary, Outcomes
from agentraft_ray.evaluation._trials import Evaluation, Trial

__all__ = ["render_html"]

_HEAD = """<meta charset="utf-8">\
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>
:root { color-scheme: light dark; --back: #f6f7f9; --card: #fff; --text: #1b2330; --dim: #5a6577;
  --line: #dde2ea;
  --green: #17713a; --blue: #1f5fbf; --gray: #6b7585; --red: #b3261e;
  font: 15px/1.45 system-ui, sans-serif; }
@media (prefers-color-scheme: dark) { :root { --back: #12161c; --card: #1a2029; --text: #e6eaf0;
  --dim: #9aa6b8; --line: #2d3643;
  --green: #62d08b; --blue: #7db0ff; --gray: #9aa6b8; --red: #ff8a80; } }
* { box-sizing: border-box; }
body { max-width: 72rem; margin: 0 auto; padding: 1rem; background: var(--back);
  color: var(--text); overflow-wrap: anywhere; }
h1 { font-size: 1.4rem; margin: 0; } h2 { font-size: 1.05rem; margin: 0 0 .6rem; }
h3 { font-size: 1rem; margin: .9rem 0 .2rem; }
p, ol, dl { margin: .3rem 0; } small, .dim, dt, th { color: var(--dim); font-weight: normal; }
code { font: 13px/1.6 ui-monospace, Menlo, Consolas, monospace; white-space: pre-wrap; }
section { background: var(--card); border: 1px solid var(--line); border-radius: 8px;
  padding: .9rem 1rem;
  margin-top: .8rem; min-width: 0; }
.columns { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 15rem), 1fr));
  column-gap: .8rem; }
.columns.wide { grid-template-columns: repeat(auto-fit, minmax(min(100%, 30rem), 1fr)); }
.figure { font-size: 1.8rem; font-weight: 600; margin-right: .5rem; }
.warning { border-left: 4px solid var(--red); }
.scroll { overflow-x: auto; overflow-wrap: normal; margin-top: .6rem; font-size: .87rem; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { padding: .2rem .45rem; text-align: left; border-bottom: 1px solid var(--line); }
.matrix td:first-child { width: 12rem; } .heat, tr:has(svg) td { white-space: nowrap; }
.recovered, .detected { --color: var(--green); } .stopped { --color: var(--blue); }
.harmless { --color: var(--gray); } .silent, .missed { --color: var(--red); }
.stack { display: flex; gap: 1px; height: 1.6rem; margin: .1rem 0 .5rem; }
.stack div { background: var(--color); color: var(--card); text-align: center; overflow: hidden;
  white-space: nowrap; flex-basis: 0; }
.key::before { content: ""; display: inline-block; width: .7rem; height: .7rem;
  margin-right: .4rem; background: var(--color); }
.key { display: block; font-size: .87rem; color: var(--dim); }
svg { width: 100%; min-width: 5rem; height: 14px; vertical-align: middle; overflow: visible; }
svg line { stroke: var(--line); stroke-width: 2; } svg .range { stroke: var(--red); }
svg circle { fill: var(--red); }
.heat { background: color-mix(in srgb, var(--red) var(--share), transparent); }
.heat small { color: inherit; margin-left: .6rem; }
dl { display: grid; grid-template-columns: 6rem 1fr; } dd { margin: 0; min-width: 0; }
</style>"""


class _Markup(str):
    """Text that is already HTML."""

    __slots__ = ()


def _tag(name: str, /, *children: str, **attributes: str) -> _Markup:
    pairs = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{html.escape(wording.visible(value))}"'
        for key, value in attributes.items()
    )
    content = "".join(
        child if isinstance(child, _Markup) else html.escape(wording.visible(child))
        for child in children
    )
    return _Markup(f"<{name}{pairs}>{content}</{name}>")


def render_html(
    evaluation: Evaluation, summary: EvaluationSummary, comparison: Comparison | None
) -> str:
    """Return the report as a self-contained page."""
    title, word = f"Evaluation of {evaluation.pipeline}", wording.silent_word(evaluation)
    body = [
        _tag("h1", title),
        _tag("p", wording.scope(evaluation), class_="dim"),
        *(
            _tag("section", warning, class_="warning")
            for warning in wording.warnings_of(evaluation)
        ),
        _tag("div", *_headline_rates(summary, word), class_="columns"),
        *([_comparison(comparison, word)] if comparison else []),
        _tag("div", _outcomes(summary), _weakest(evaluation, summary), class_="columns wide"),
        _section(
            f"{word.capitalize()} faults by step, and the checks that caught the rest",
            _matrix(summary, word),
        ),
        _tag(
            "div",
            _clean_runs(summary),
            _section("Cost", _table(wording.cost_table(summary))),
            class_="columns wide",
        ),
        *(
            [_section(f"Examples of {word} faults", *map(_example, summary.examples))]
            if summary.examples
            else []
        ),
    ]
    return (
        f'<!doctype html>\n<html lang="en"><head>{_HEAD}{_tag("title", title)}</head>\n'
        f"{_tag('body', *body)}</html>\n"
    )


def _section(title: str, *children: str) -> _Markup:
    return _tag("section", _tag("h2", title), *children)


def _table(table: Sequence[Sequence[str]]) -> _Markup:
    rows = [_tag("tr", *(_tag("td", cell) for cell in row)) for row in table[1:]]
    return _tag(
        "div",
        _tag("table", _tag("tr", *(_tag("th", name) for name in table[0])), *rows),
        class_="scroll",
    )


def _headline_rates(summary: EvaluationSummary, word: str) -> Iterator[_Markup]:
    rates = {f"{word.capitalize()} faults with verification": summary.silent_rate}
    if summary.unverified is not None:
        rates[f"{word.capitalize()} faults without verification"] = summary.unverified.rates[word]
    rates["Clean runs with a false alarm"] = summary.false_alarm_rate
    for label, rate in rates.items():
        figure = _tag(
            "span", "-" if rate.value is None else f"{percent(rate.value)} %", class_="figure"
        )
        interval = "" if rate.value is None else f"{percent(rate.low)} to {percent(rate.high)}"
        yield _tag("section", _tag("div", label, class_="dim"), figure, _tag("small", interval))


def _outcomes(summary: EvaluationSummary) -> _Markup:
    bars = [_stack("With verification", summary.verified)]
    bars += [_stack("Without verification", summary.unverified)] if summary.unverified else []
    keys = (
        _tag("span", f"{name}: {wording.MEANINGS[name]}", class_=f"key {name}")
        for name in summary.verified.rates
    )
    return _section(
        "How the faults ended",
        *bars,
        *keys,
        _table(wording.outcome_table("faults", summary.verified, summary.unverified)),
    )


def _clean_runs(summary: EvaluationSummary) -> _Markup:
    natural = (
        [_table(wording.outcome_table("runs", summary.natural, summary.natural_unprotected))]
        if summary.natural
        else []
    )
    return _section(
        "Runs without a fault",
        _tag("p", f"False alarms: {wording.false_alarms(summary)}"),
        *natural,
    )


def _stack(label: str, outcomes: Outcomes) -> _Markup:
    shares = {name: rate.value for name, rate in outcomes.rates.items() if rate.value}
    parts = (
        _tag(
            "div",
            f"{share:.0%}" if share > 0.08 else "",
            class_=name,
            style=f"flex-grow: {100 * share:.2f}",
            title=name,
        )
        for name, share in shares.items()
    )
    description = ", ".join(f"{name} {share:.0%}" for name, share in shares.items())
    return _tag(
        "div", label, _tag("div", *parts, class_="stack", role="img", aria_label=description)
    )


def _interval_plot(rate: Estimate) -> _Markup:
    """Return a dot with its interval on a scale from 0 to 100 %."""
    if rate.value is None:
        return _Markup()
    return _tag(
        "svg",
        _tag("line", x1="0", x2="100%", y1="7", y2="7"),
        _tag("line", x1=f"{rate.low:.1%}", x2=f"{rate.high:.1%}", y1="7", y2="7", class_="range"),
        _tag("circle", cx=f"{rate.value:.1%}", cy="7", r="4"),
        role="img",
        aria_label=str(rate),
    )


def _weakest(evaluation: Evaluation, summary: EvaluationSummary) -> _Markup:
    rows = [
        [cell.step, str(cell.silent_rate), _interval_plot(cell.silent_rate)]
        for cell in summary.steps
    ]
    urgent = summary.suggestions[: wording.MAX_SUGGESTIONS]
    advice = (
        _tag("li", "Add ", _tag("code", finding.check), f", which {wording.advice(finding)}.")
        for finding in urgent
    )
    plot = _table([["step", wording.silent_word(evaluation), "0 to 100 %"], *rows])
    return _section(
        "What to improve",
        _tag("p", wording.weakest_step(evaluation, summary)),
        _tag("ol", *advice),
        plot,
    )


def _matrix(summary: EvaluationSummary, word: str) -> _Markup:
    cells = {(cell.fault, cell.step): cell for cell in summary.matrix}
    steps = [cell.step for cell in summary.steps]
    rows = (
        _tag("tr", _tag("td", fault), *(_heat(cells.get((fault, step)), word) for step in steps))
        for fault in sorted({cell.fault for cell in summary.matrix})
    )
    return _tag(
        "div",
        _tag("table", _tag("tr", *(_tag("th", name) for name in ("fault", *steps))), *rows),
        class_="scroll matrix",
    )


def _heat(cell: Cell | None, word: str) -> _Markup:
    if cell is None or cell.silent_rate.value is None:
        return _tag("td", "not applicable" if cell is None else "inconclusive", class_="dim")
    counts, style = (
        f"{cell.silent:,} of {cell.trials:,}",
        f"--share: {0.4 * cell.silent_rate.value:.0%}",
    )
    return _tag(
        "td",
        counts,
        _tag("small", wording.catchers(cell)),
        class_="heat",
        style=style,
        title=f"{word}: {cell.silent_rate}",
    )


def _example(trial: Trial) -> _Markup:
    fields = (
        part
        for label, text in wording.example_fields(trial)
        for part in (_tag("dt", label), _tag("dd", _tag("code", text)))
    )
    return _tag(
        "div",
        _tag("h3", trial.fault, _tag("small", f" in the {wording.site_text(trial)}")),
        _tag("dl", *fields),
    )


def _comparison(comparison: Comparison, word: str) -> _Markup:
    lines = (_tag("p", line) for line in wording.comparison_lines(comparison, word))
    rows = [
        [name, str(rate), _interval_plot(rate)]
        for name, rate in (("baseline", comparison.before), ("now", comparison.after))
    ]
    changes = [_table(wording.comparison_table(comparison, word))] if comparison.cells else []
    return _section(
        "Compared with the baseline", *lines, _table([["", word, "0 to 100 %"], *rows]), *changes
    )
