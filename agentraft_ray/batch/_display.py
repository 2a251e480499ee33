"""Text that describes a batch, for terminals and notebooks."""

from __future__ import annotations

import contextlib
import html
import importlib
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence

from agentraft_ray._util.display import cost_text, duration_text, html_table, in_notebook
from agentraft_ray._util.ray_jobs import in_ray_job
from agentraft_ray._util.terminal import ProgressLine, stderr_is_terminal
from agentraft_ray.batch._results import BatchRow, BatchStatus

__all__ = ["batch_html", "default_progress", "leftovers", "progress_text"]

_log = logging.getLogger("agentraft_ray")
_MAX_CAUSES = 10


def progress_text(status: BatchStatus) -> str:
    """Return one line with the row counts, the estimated time left and the cost."""
    total = "" if status.total is None else f"/{status.total:,}"
    parts = [f"{status.done:,}{total} rows"]
    if status.eta_s is not None:
        parts.append(f"ETA {duration_text(status.eta_s)}")
    parts += [
        f"{number:,} {name}" for name in ("failed", "waiting") if (number := getattr(status, name))
    ]
    parts.append(cost_text(status.cost))
    if status.state == "running":
        parts += [f"{status.running:,} running", f"{status.rows_per_s:,.1f} rows/s"]
        if status.bottleneck is not None:
            parts.append(f"bottleneck: {status.bottleneck}")
    return ", ".join(parts)


@contextlib.contextmanager
def default_progress() -> Iterator[Callable[[BatchStatus], None] | None]:
    """Yield a function that shows progress in a notebook, a terminal or a Ray job, or else None."""
    if in_notebook():
        yield _notebook_progress()
    elif in_ray_job() or stderr_is_terminal():
        yield from _line_progress()
    else:
        yield None


def _line_progress() -> Iterator[Callable[[BatchStatus], None]]:
    line = ProgressLine()
    last: BatchStatus | None = None

    def show(status: BatchStatus) -> None:
        nonlocal last
        last = status
        line.update(progress_text(status), status.done, status.total)

    def make_room(_: logging.LogRecord) -> bool:
        line.erase()
        return True

    _log.addFilter(make_room)
    try:
        yield show
    finally:
        _log.removeFilter(make_room)
        if last is not None:
            outcome = "" if last.state == "running" else f"Batch {last.name} is {last.state}: "
            line.end(outcome + progress_text(last), last.done, last.total)


def _notebook_progress() -> Callable[[BatchStatus], None]:
    # Create the output here, because a kernel may assign that of another thread to another cell.
    display = importlib.import_module("IPython.display").display
    output = display({"text/plain": ""}, raw=True, display_id=True)

    def show(status: BatchStatus) -> None:
        text = progress_text(status)
        share = f' value="{status.done + status.waiting}" max="{status.total}"'
        bar = f"<progress{share if status.total else ''}></progress> {html.escape(text)}"
        output.update({"text/plain": text, "text/html": bar}, raw=True)

    return show


def leftovers(status: BatchStatus) -> Iterator[str]:
    """Describe the rows that do not reflect the latest decisions, input and pipeline."""
    if status.decided and status.state != "running":
        yield f"{status.decided:,} rows are decided. Run the batch again to apply the decisions."
    if status.input_changed:
        yield (
            f"{status.input_changed:,} rows have not run with their changed input. Select them "
            "with changed=True (--changed)."
        )
    if status.stale:
        yield (
            f"{status.stale:,} rows belong to another version of the pipeline or its prompts. "
            f"Run them again with retry(stale=True) (batch retry {status.name} --stale)."
        )
    if status.erased:
        yield f"{status.erased:,} rows were erased, and count as cancelled."
    if status.outdated:
        yield f"{status.outdated:,} rows keep an earlier result, which is marked as outdated."


def batch_html(status: BatchStatus, causes: Mapping[str, int], rows: Sequence[BatchRow]) -> str:
    """Return the status, the most frequent causes and some rows as HTML tables."""
    cells = [
        (
            row.position,
            row.id,
            row.status,
            row.output if row.status == "succeeded" else row.reason,
            row.attempts,
            cost_text(row.cost),
        )
        for row in rows
    ]
    return (
        status._repr_html_()
        + html_table(
            ("cause", "rows"), list(causes.items())[:_MAX_CAUSES], "Why rows have not succeeded"
        )
        + html_table(
            ("position", "id", "status", "output or reason", "attempts", "cost"),
            cells,
            "First rows; to_pandas() returns all",
        )
    )
