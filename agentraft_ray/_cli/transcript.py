"""Printing of transcripts for ``agentraft show``.

Every line of a value starts with a bar, so that a value cannot imitate the command's own output.
"""

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.output import Printer, as_json, clean, echo
from agentraft_ray._util.display import format_count, price_text
from agentraft_ray.taxonomy import CostView

if TYPE_CHECKING:
    from agentraft_ray.client import OutputView, Transcript, TranscriptCall


_MAX_CHARS = 1_000
_MAX_LINES = 12
_BAR_WIDTH = 20
_MAX_INDENT = 6
_LABEL_WIDTH = 10


def print_transcript(
    printer: Printer, transcript: Transcript, output: OutputView | None, *, full: bool
) -> None:
    """Print the calls and outcome of one attempt, shortening long values unless `full`."""
    totals = ", ".join([format_count(transcript.total, "call"), *_usage(transcript.cost)])
    printer.line(
        f"\n--- {transcript.step}, attempt {transcript.attempt}: "
        f"{transcript.status.replace('_', ' ')}, {totals}"
    )
    for call in transcript.calls:
        indent = "  " * min(call.depth, _MAX_INDENT)
        printer.line(
            (
                f"{call.index + 1:>3} {_bar(call.span)} "
                f"{indent}{_heading(call, transcript.attempt)}"
            ).replace("\n", " ")
        )
        for label, value in _parts(call):
            print_value(printer, label, value, full=full, indent="    " + indent)
    for question in transcript.questions:
        print_value(printer, "waiting on", question, full=True, indent="    ")
    _print_outcome(printer, transcript, output, full=full)
    if others := [
        f"{attempt.attempt} ({attempt.status})"
        for attempt in transcript.attempts
        if attempt.attempt != transcript.attempt
    ]:
        printer.line(
            f"    Other attempts: {', '.join(others)}. Use --step {shlex.quote(transcript.step)} "
            "--attempt N."
        )


def print_value(printer: Printer, label: str, value: Any, *, full: bool, indent: str = "") -> None:
    """Print a labelled value: a string as it is, and other data as JSON."""
    text = value if isinstance(value, str) else as_json(value)
    shown = text if full else "\n".join(text[:_MAX_CHARS].split("\n")[:_MAX_LINES])
    _print_lines(label, clean(shown), indent)
    if len(shown) < len(text):
        omitted = format_count(len(text) - len(shown), "more character")
        printer.line(f"{indent}{'':<{_LABEL_WIDTH}}({omitted}; use --full)")


def highlight_ranges(text: str, ranges: Sequence[tuple[int, int]]) -> str:
    """Return a text with some of its ranges highlighted.

    Control characters are escaped. The highlighting appears only in a terminal.
    """
    pieces = []
    end = 0
    for start, stop in ranges:
        marked = [
            click.style(line, fg="red", reverse=True)
            for line in clean(text[start:stop]).split("\n")
        ]
        pieces += [clean(text[end:start]), "\n".join(marked)]
        end = stop
    return "".join(pieces) + clean(text[end:])


def _print_lines(label: str, text: str, indent: str) -> None:
    label = clean(label).replace("\n", " ")
    for number, line in enumerate(text.split("\n")):
        echo(f"{indent}{'' if number else label:<{_LABEL_WIDTH - 1}} | {line}")


def _print_outcome(
    printer: Printer, transcript: Transcript, output: OutputView | None, *, full: bool
) -> None:
    if transcript.calls:
        printer.line()
    # Never shortened, because that could hide the offending words.
    if output is not None and output.highlights:
        _print_lines("output", highlight_ranges(output.text, output.highlights), "    ")
    elif output is not None:
        print_value(printer, "output", output.text, full=full, indent="    ")
    elif transcript.status == "rejected":
        has_reply = any(call.kind == "model" for call in transcript.calls)
        purpose = (
            "Model replies are always stored. To store the step's rejected return value too"
            if has_reply
            else "To store rejected outputs in new runs"
        )
        printer.line(f"    {purpose}, use wrap(keep_rejected=True) or --set keep_rejected=true.")
    parts = [("error", transcript.traceback or transcript.error)]
    if verdict := transcript.verdict:
        summary = (
            f"{verdict.verifier}: "
            f"{verdict.error_type if verdict.kind == 'reject' else verdict.kind}"
        )
        parts += [
            ("verdict", summary),
            ("reason", verdict.reasoning),
            ("evidence", "\n".join(verdict.evidence)),
            ("hint", verdict.hint),
        ]
    for label, text in parts:
        if text:
            print_value(printer, label, text, full=True, indent="    ")


def _bar(span: tuple[float, float]) -> str:
    start = min(int(span[0] * _BAR_WIDTH), _BAR_WIDTH - 1)
    return ("·" * start + "█" * max(1, round(span[1] * _BAR_WIDTH) - start)).ljust(_BAR_WIDTH, "·")


def _usage(cost: CostView) -> list[str]:
    if not cost.tokens and cost.usd == 0:
        return []
    return [format_count(cost.tokens, "token"), price_text(cost)]


def _heading(call: TranscriptCall, attempt: int) -> str:
    facts = [
        f"{call.seconds * 1e3:,.0f} ms" if call.seconds < 1 else f"{call.seconds:,.1f} s",
        *_usage(call.cost),
    ]
    if call.attempt < attempt:
        facts.append(f"from attempt {call.attempt}")
    if call.is_repeat:
        facts.append("repeat, not run again")
    name = "" if call.kind == "question" else f" {call.name}"
    status = "" if call.status == "succeeded" else f" {call.status.upper().replace('_', ' ')}"
    return f"{call.kind.replace('_', ' ')}{name}{status}  ({', '.join(facts)})"


def _parts(call: TranscriptCall) -> list[tuple[str, Any]]:
    """Return the labelled values that show a call as part of a conversation."""
    parts = _request(call)
    if call.child_run_id and call.kind != "node":
        parts.append(("run", f"agentraft show {call.child_run_id} --transcript"))
    for rule in call.rules:
        outcome = (
            f"{rule.outcome} (shadow mode: the call ran)"
            if call.is_shadow and rule.outcome != "pass"
            else rule.outcome
        )
        parts.append(
            (
                "guard",
                f"{rule.rule or 'approval'}: {outcome}" + (f". {rule.hint}" if rule.hint else ""),
            )
        )
    if call.status == "succeeded":
        parts += _response(call)
    elif call.error and call.status not in ("blocked", "refused"):
        parts.append(("error", call.error))
    return parts


def _request(call: TranscriptCall) -> list[tuple[str, Any]]:
    match call.kind, call.arguments:
        case "model", {"messages": list(messages), **rest} if not rest and (
            _have_keys(messages, "role", "content")
            or _have_keys(messages, "role", "content", "origin")
        ):
            return [
                (str(message["role"])[: _LABEL_WIDTH - 1], message["content"])
                for message in messages
            ]
        case "question", {"question": question}:
            return [("question", question)]
        case _:
            return [("arguments", call.arguments)] if call.arguments else []


def _response(call: TranscriptCall) -> list[tuple[str, Any]]:
    match call.kind, call.result:
        case "model", {"content": content, "tool_calls": list(tools), **rest} if (
            not rest and _have_keys(tools, "name", "arguments")
        ):
            requests = [
                ("requests", f"{tool['name']} {as_json(tool['arguments'])}") for tool in tools
            ]
            return [("assistant", content), *requests] if content else requests
        case _:
            return [("answer" if call.kind == "question" else "result", call.result)]


def _have_keys(items: Sequence[Any], *keys: str) -> bool:
    return all(isinstance(item, dict) and item.keys() == set(keys) for item in items)
