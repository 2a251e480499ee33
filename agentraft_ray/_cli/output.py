"""Command output: exit codes, JSON documents, tables and lines of text."""

import json
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from typing import TYPE_CHECKING, Any

import click
import msgspec

from agentraft_ray._cli.basics import APPROVAL, FAILED, INTERRUPTED, OK, STOPPED, SUSPENDED
from agentraft_ray._core.protocol.data.waits import abbreviate, waits_only_for_humans
from agentraft_ray._result import RunResult
from agentraft_ray._util.terminal import table_text
from agentraft_ray._util.untrusted_text import format_code_point, replace_hidden
from agentraft_ray._values.instances import json_value
from agentraft_ray.trace import Action, BlockedAction

if TYPE_CHECKING:
    from agentraft_ray.client import WaitView


_MAX_ARGUMENT_CHARS = 200
_STOPPED_BY = frozenset({"CircuitBreakerOpen", "BudgetExhausted"})
_BY_SEVERITY = (INTERRUPTED, FAILED, STOPPED, SUSPENDED, APPROVAL, OK)


def exit_code(result: RunResult) -> int:
    """Return the exit code for a run's result."""
    if result.success:
        return OK
    if result.status != "waiting":
        return STOPPED if result.error_kind in _STOPPED_BY else FAILED
    kinds = {wait.kind for wait in result.waits}
    if any(waits_only_for_humans([wait]) for wait in result.waits):
        return APPROVAL
    return STOPPED if "breaker" in kinds else SUSPENDED


def worst(codes: Iterable[int]) -> int:
    """Return the most severe of several exit codes."""
    found = set(codes)
    return next((code for code in _BY_SEVERITY if code in found), OK)


# The colours of statuses in a terminal.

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
    """A printer for a command's output, as JSON if `as_json` is true and otherwise as text.

    Text from runs may come from models or third parties, so control characters are always escaped.
    """

    def __init__(self, as_json: bool) -> None:
        self.as_json = as_json

    def document(self, value: Any) -> None:
        """Print a value as one JSON document."""
        plain = msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=str)
        echo(as_json(plain, indent=2 if sys.stdout.isatty() else None))

    def result(self, document: Any, text: str) -> None:
        """Print a command's result, either as `document` or as `text`."""
        if self.as_json:
            self.document(document)
        else:
            self.line(text)

    def line(self, text: str = "") -> None:
        """Print a line of text to standard output."""
        echo(clean(text))

    def note(self, text: str) -> None:
        """Print a message to standard error."""
        with suppress(OSError):  # A log on a full disk must not stop a waiting batch.
            echo(clean(text), err=True)

    def table(self, columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        """Print rows in aligned columns. Colours appear only in a terminal."""
        headings = [name.upper() for name in columns]
        echo(table_text([headings, *rows], _STYLES | dict.fromkeys(headings, "bold")))


def echo(text: str, *, err: bool = False) -> None:
    """Print a line, ignoring a closed pipe.

    If the reader closes the pipe, the command still finishes and reports the outcome in its exit
    code.
    """
    try:
        click.echo(text, err=err)
    except BrokenPipeError:
        null_fd = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null_fd, (sys.stderr if err else sys.stdout).fileno())
        os.close(null_fd)


@contextmanager
def only_results_on_stdout() -> Iterator[None]:
    """Redirect the standard output of steps and their subprocesses to standard error.

    The next program in a pipe then receives only the command's result.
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


@contextmanager
def file_errors() -> Iterator[None]:
    """Report an `OSError` as a failure of the command, without a traceback."""
    try:
        yield
    except OSError as error:
        raise click.ClickException(f"A file cannot be read or written: {error}") from None


def as_json(plain: Any, indent: int | None = None) -> str:
    """Serialize data as JSON that is safe to display in a terminal.

    Control and bidirectional characters are escaped. Non-ASCII letters are kept.
    """
    text = json.dumps(plain, indent=indent, ensure_ascii=False, default=str)
    return replace_hidden(text, lambda char, times: json.dumps(char)[1:-1] * times)


def clean(text: str) -> str:
    """Replace control and invisible characters with their code points, for safe display.

    Newlines and tabs are kept.
    """
    return replace_hidden(text.replace("\r\n", "\n"), format_code_point)


def ago(at: float) -> str:
    """Format the time since `at` as a short string, such as 12s, 5m, 3h or 2d."""
    seconds = max(0.0, time.time() - at)
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= length:
            return f"{seconds / length:.0f}{unit}"
    return f"{seconds:.0f}s"


def item_id(wait: WaitView) -> str:
    """Return the text that identifies a wait among all runs."""
    return f"{wait.run_id}:{wait.id}"


def describe_action(action: Action, run_id: str) -> str:
    """Return one line about an action of the run `run_id` or of one of its child runs."""
    arguments = abbreviate(as_json(json_value(dict(action.arguments))), _MAX_ARGUMENT_CHARS)
    step = action.step if action.run_id == run_id else f"{action.step} of {action.run_id}"
    error = f": {abbreviate(action.error, _MAX_ARGUMENT_CHARS)}" if action.error else ""
    line = f"{action.name} {arguments} in step {step}: {action.status}{error}".replace("\n", " ")
    return f"{line} [{action.id}]" if action.id else line


def describe_block(call: BlockedAction, run_id: str) -> str:
    """Describe in one line a tool call that a guard rule blocked or a human refused."""
    rule = f" [rule {call.rule}]" if call.rule else ""
    return (
        describe_action(call, run_id)
        + rule
        + (" [shadow mode: it ran anyway]" if call.is_shadow else "")
    )
