"""Text that describes a batch, for terminals and notebooks."""

import contextlib
import html
import importlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

from agentraft_ray._util.display import (
    cost_text,
    duration_text,
    format_count,
    html_table,
    in_notebook,
)
from agentraft_ray._util.ray_jobs import in_ray_job
from agentraft_ray._util.terminal import ProgressLine, stderr_is_terminal
from agentraft_ray.batch._results import (
    BOTTLENECK_TEXTS,
    BatchRow,
    BatchStatus,
    ProbeStatus,
    describe_cost,
)

_log = logging.getLogger("agentraft_ray")
_MAX_CAUSES = 10
_QUIET_S = 2.0  # Shorter passes over the rows show no progress.
_UPDATE_S = 0.5  # The interval between updates of such a pass.


def progress_text(status: BatchStatus) -> str:
    """Return one line with the row counts, the estimated time left and the cost."""
    total = "" if status.total is None else f"/{status.total:,}"
    unit = "probes" if isinstance(status, ProbeStatus) else "rows"
    parts = [f"{status.done:,}{total} {unit}"]
    if status.eta_s is not None:
        parts.append(f"ETA {duration_text(status.eta_s)}")
    parts += [
        f"{number:,} {name}" for name in ("failed", "waiting") if (number := getattr(status, name))
    ]
    parts.append(describe_cost(status))
    if status.jobs:
        oldest = duration_text(status.jobs[0].age_s)
        parts.append(f"open jobs: {len(status.jobs):,} (since {oldest})")
    if status.state == "running":
        parts += [f"{status.running:,} running", f"{status.rows_per_s:,.1f} {unit}/s"]
        if status.bottleneck is not None:
            parts.append(f"limited by {BOTTLENECK_TEXTS[status.bottleneck]}")
    return ", ".join(parts)


@contextlib.contextmanager
def default_progress() -> Iterator[Callable[[BatchStatus], None] | None]:
    """Yield a function that shows progress in a notebook, a terminal or a Ray job, or else None."""
    if in_notebook():
        # A kernel may assign the output of another thread to another cell, so create it here.
        bar = _NotebookBar()
        yield lambda it: bar.update(progress_text(it), it.done + it.waiting, it.total)
    elif in_ray_job() or stderr_is_terminal():
        yield from _line_progress()
    else:
        yield None


@contextlib.contextmanager
def counting(
    activity: str, total: int | None, unit: str = "rows", *, is_enabled: bool
) -> Iterator[Callable[[int], None]]:
    """Yield a function that counts units, and shows a long pass like `default_progress`."""
    done = 0
    due_at = time.monotonic() + _QUIET_S
    is_shown = is_enabled and (in_notebook() or in_ray_job() or stderr_is_terminal())
    bar: _NotebookBar | ProgressLine | None = None

    def advance(count: int) -> None:
        nonlocal done, due_at, bar
        done += count
        if is_shown and time.monotonic() >= due_at:
            due_at = time.monotonic() + _UPDATE_S
            bar = bar or (_NotebookBar() if in_notebook() else ProgressLine())
            share = f"{done:,}" if total is None else f"{done:,}/{total:,}"
            bar.update(f"{activity}: {share} {unit}", done, total)

    try:
        yield advance
    finally:
        is_shown = False  # After a cancellation, a thread may still be counting.
        if bar is not None:
            bar.erase()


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
            is_unnamed = last.state == "running" or isinstance(last, ProbeStatus)
            outcome = "" if is_unnamed else f"Batch {last.name} is {last.state}: "
            line.end(outcome + progress_text(last), last.done, last.total)


class _NotebookBar:
    def __init__(self) -> None:
        display = importlib.import_module("IPython.display").display
        self._output = display({"text/plain": ""}, raw=True, display_id=True)

    def update(self, text: str, done: int, total: int | None) -> None:
        share = f' value="{done}" max="{total}"' if total else ""
        bar = f"<progress{share}></progress> {html.escape(text)}"
        self._output.update({"text/plain": text, "text/html": bar}, raw=True)

    def erase(self) -> None:
        self._output.update({"text/plain": ""}, raw=True)


def leftovers(status: BatchStatus) -> Iterator[str]:
    """Describe the rows that do not reflect the latest decisions, input and pipeline."""
    if status.decided and status.state != "running":
        rows = format_count(status.decided, "row is", "rows are")
        yield f"{rows} decided. Run the batch again to apply the decisions."
    if status.input_changed:
        rows = format_count(
            status.input_changed, "row has not run with its", "rows have not run with their"
        )
        yield f"{rows} changed input. Select such rows with changed=True (--changed)."
    if status.stale:
        rows = format_count(status.stale, "row belongs", "rows belong")
        yield (
            f"{rows} to another version of the pipeline or its prompts. Update them with "
            f"retry(stale=True) (batch retry {status.name} --stale). If only checks have changed, "
            "that verifies the stored outputs."
        )
    if status.gone_failed:
        yield f"{status.gone_failed:,} failed or cancelled rows are no longer in the input."
    if status.erased:
        rows = format_count(
            status.erased, "row was erased, and counts", "rows were erased, and count"
        )
        yield f"{rows} as cancelled."
    if status.outdated:
        rows = format_count(status.outdated, "row keeps", "rows keep")
        yield f"{rows} an earlier result, which is marked as outdated."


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
