"""The output of commands: exit codes, JSON documents for programs, tables and lines for people,
colours only on a terminal.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from typing import TYPE_CHECKING, Any

import click
import msgspec

from agentraft_ray._protocol.records import abbreviated
from agentraft_ray._values.instances import json_value
from agentraft_ray.result import RunResult
from agentraft_ray.trace import Action, BlockedAction
from agentraft_ray.verifier._untrusted_text import coded, written_out

if TYPE_CHECKING:
    from agentraft_ray.client._views import ActionView, BlockedView

__all__ = [
    "APPROVAL",
    "EXIT_CODES",
    "FAILED",
    "INTERRUPTED",
    "OK",
    "USAGE",
    "Printer",
    "ago",
    "as_json",
    "clean",
    "count",
    "describe_action",
    "describe_block",
    "echo",
    "exit_of",
    "only_results_on_stdout",
    "worst",
]

OK = 0
FAILED = 1
USAGE = 2
APPROVAL = 3
STOPPED = 4
SUSPENDED = 5
INTERRUPTED = 130

EXIT_CODES = """\b
Exit codes:
  0    it succeeded
  1    a run failed or was cancelled, or an audit or a check found something
  2    the command cannot be understood, or a setting cannot be
  3    a run waits for an approval
  4    a breaker or a budget has stopped a run
  5    a run was suspended: it waits for a verifier or the store; resume it
  130  interrupted; the runs in progress were suspended
"""

_MAX_ARGUMENT_CHARS = 200
_STOPPED_BY = frozenset({"CircuitBreakerOpen", "BudgetExhausted"})
_BY_SEVERITY = (INTERRUPTED, FAILED, STOPPED, SUSPENDED, APPROVAL, OK)


def exit_of(result: RunResult) -> int:
    """The exit code that says how a run ended."""
    if result.success:
        return OK
    if result.status != "waiting":
        return STOPPED if result.error_kind in _STOPPED_BY else FAILED
    kinds = {wait.kind for wait in result.waits}
    if kinds & {"approval", "answer"}:
        return APPROVAL
    return STOPPED if "breaker" in kinds else SUSPENDED


def worst(codes: Iterable[int]) -> int:
    """The one that says most of several runs."""
    found = set(codes)
    return next((code for code in _BY_SEVERITY if code in found), OK)


# What commands print: JSON documents for programs, tables and lines for people, colours only on a
# terminal.
#
# Texts of runs come from models and other people; none of their control characters reaches a
# terminal.

_STYLES = {
    "succeeded": "green",
    "committed": "green",
    "ok": "green",
    "running": "cyan",
    "waiting": "yellow",
    "warning": "yellow",
    "failed": "red",
    "missing": "red",
    "rejected": "red",
    "cancelled": "magenta",
}


class Printer:
    """Prints what one command has to say: `as_json` decides for whom."""

    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json

    def document(self, value: Any) -> None:
        """One JSON document."""
        plain = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=str)
        echo(as_json(plain, indent=2 if sys.stdout.isatty() else None))

    def line(self, text: str = "") -> None:
        """A line for people."""
        echo(clean(text))

    def note(self, text: str) -> None:
        """A line beside the result, on standard error."""
        echo(clean(text), err=True)

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Print rows in aligned columns. click removes the colours unless the output is a terminal."""
        texts = [[_cell(one) for one in row] for row in rows]
        widths = [
            max(len(row[place]) for row in [list(columns), *texts]) for place in range(len(columns))
        ]
        echo(
            click.style(
                "  ".join(
                    name.upper().ljust(width) for name, width in zip(columns, widths, strict=True)
                ).rstrip(),
                bold=True,
            )
        )
        for row in texts:
            echo(
                "  ".join(
                    _coloured(text) + " " * (width - len(text))
                    for text, width in zip(row, widths, strict=True)
                ).rstrip()
            )


def echo(text: str, *, err: bool = False) -> None:
    """Print a line. A reader that closes the pipe changes nothing: the command continues, and its
    exit code gives the outcome.
    """
    try:
        click.echo(text, err=err)
    except BrokenPipeError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, (sys.stderr if err else sys.stdout).fileno())
        os.close(nowhere)


@contextmanager
def only_results_on_stdout() -> Iterator[None]:
    """What steps print, and the programs that they call, goes to standard error: the next program
    in a pipe expects the result alone.
    """
    sys.stdout.flush()
    kept = os.dup(1)
    os.dup2(2, 1)
    try:
        with redirect_stdout(sys.stderr):
            yield
    finally:
        os.dup2(kept, 1)
        os.close(kept)


def as_json(plain: Any, indent: int | None = None) -> str:
    """JSON for programs that a terminal can show as well: control and direction characters are
    escaped, letters stay as they are.
    """
    text = json.dumps(plain, indent=indent, ensure_ascii=False, default=str)
    return written_out(text, lambda char, times: json.dumps(char)[1:-1] * times)


def clean(text: str) -> str:
    """A text for people: what a terminal would take for a command, and what hides, is written as
    its code point. Lines and tabs stay.
    """
    return written_out(text.replace("\r\n", "\n"), coded)


def ago(at: float) -> str:
    """How long ago something was, shortly: 12s, 5m, 3h, 2d."""
    seconds = max(0.0, time.time() - at)
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= length:
            return f"{seconds / length:.0f}{unit}"
    return f"{seconds:.0f}s"


def count(number: int, what: str) -> str:
    """A number of things in words."""
    return f"{number:,} {what}" + ("" if number == 1 else "s")


def describe_action(action: Action | ActionView, run_id: str) -> str:
    """Return one line about an action of the run `run_id` or of one of its child runs."""
    arguments = abbreviated(as_json(json_value(dict(action.arguments))), _MAX_ARGUMENT_CHARS)
    place = action.step if action.run_id == run_id else f"{action.step} of {action.run_id}"
    error = f": {abbreviated(action.error, _MAX_ARGUMENT_CHARS)}" if action.error else ""
    return f"{action.name} {arguments} in step {place}: {action.status}{error}".replace("\n", " ")


def describe_block(call: BlockedAction | BlockedView, run_id: str) -> str:
    """Return one line about a blocked or refused call."""
    rule = f" [rule {call.rule}]" if call.rule else ""
    return (
        describe_action(call, run_id)
        + rule
        + (" [shadow mode: it ran anyway]" if call.is_shadow else "")
    )


def _cell(value: Any) -> str:
    return clean("" if value is None else str(value)).replace("\n", " ")


def _coloured(text: str) -> str:
    return click.style(text, fg=_STYLES[text]) if text in _STYLES else text
