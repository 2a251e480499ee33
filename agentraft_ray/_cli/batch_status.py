"""The printed status of a batch, with its advice and its exit code."""

from collections.abc import Iterator, Mapping

from agentraft_ray._batch_table.statuses import ROW_STATUSES
from agentraft_ray._cli.basics import APPROVAL, FAILED, OK, STOPPED, SUSPENDED
from agentraft_ray._cli.options import store_suffix
from agentraft_ray._cli.output import Printer
from agentraft_ray.batch import AsyncBatch, BatchReport, BatchStatus
from agentraft_ray.batch._display import progress_text
from agentraft_ray.batch._results import describe_cost
from agentraft_ray.batch._rows.outcomes import GONE

BatchSummary = tuple[BatchStatus, dict[str, int], BatchReport]

_MAX_CAUSES = 10

EXIT_CODES = """\b
Exit codes of run, retry and status --wait:
  0    every row has succeeded
  1    rows have failed or were cancelled
  2    invalid arguments or configuration, or a rejected plan
  3    the remaining rows are held, or are waiting for a human or a service
  4    the batch is paused, for example by its budget or failure rate
  5    rows remain, and no process is running the batch
  130  interrupted; repeat the command to continue
"""


async def read_summary(opened: AsyncBatch) -> BatchSummary:
    """Return a batch's status, with the causes of its rows that have not succeeded."""
    return await opened.status(), await opened.causes(), await opened.report(refresh=False)


def _has_failures(status: BatchStatus) -> bool:
    return status.failed + status.cancelled > status.gone_failed + status.erased


def status_exit_code(status: BatchStatus) -> int:
    """Return the exit code for a status. See `EXIT_CODES`."""
    if status.state == "paused":
        return STOPPED
    if status.state in ("running", "interrupted"):
        return SUSPENDED
    if _has_failures(status):
        return FAILED
    return APPROVAL if status.waiting or status.input_changed else OK


def print_status(
    printer: Printer,
    status: BatchStatus,
    causes: Mapping[str, int],
    report: BatchReport,
    *,
    with_advice: bool = True,
) -> None:
    """Print a batch's counts, costs and warnings, and the next commands to run."""
    if printer.as_json:
        printer.document(status.to_dict() | {"causes": causes, "report": report.to_dict()})
        return
    state = "stalled" if status.state == "running" and status.reason else status.state
    printer.line(f"Batch {status.name} is {state}: {describe_counts(status)}")
    printer.line(
        progress_text(status) if status.state == "running" else f"Cost: {describe_cost(status)}"
    )
    if status.reason:
        printer.line(status.reason)
    if status.collection:
        printer.line(status.collection)
    for job in status.jobs:
        printer.line(f"Job {job}")
    if status.jobs and status.state != "running":
        printer.line("The jobs continue at their providers. The batch's next run collects them.")
    for warning in status.warnings:
        printer.line(f"Warning: {warning}")
    if causes:
        printer.table(
            ("rows", "cause"),
            [(f"{number:,}", cause) for cause, number in list(causes.items())[:_MAX_CAUSES]],
        )
    if len(causes) > _MAX_CAUSES:
        printer.note(f"--json lists all {len(causes):,} causes.")
    for line in str(report).splitlines():
        printer.line(line)
    if with_advice:
        for line in _advice(status, causes):
            printer.note(line)


def describe_counts(status: BatchStatus) -> str:
    """Return the number of rows with each status, as one line."""
    counts = (f"{number:,} {name}" for name in ROW_STATUSES if (number := getattr(status, name)))
    return ", ".join(counts) or "no rows"


def _advice(status: BatchStatus, causes: Mapping[str, int]) -> Iterator[str]:
    name = status.name
    store = store_suffix()
    if status.state in ("paused", "interrupted"):
        yield "To continue: repeat the command or the program that started the batch."
    if status.failed and _has_failures(status):
        yield f"To see the failed rows: agentraft batch rows {name} --status failed{store}"
        if not status.collection:
            yield f"To run them again: agentraft batch retry {name}{store}"
    if status.waiting > status.decided:
        yield f"To see the waiting rows: agentraft batch rows {name} --status waiting{store}"
    if status.waiting > status.decided and status.outcomes["waiting_for_review"]:
        yield f"To decide them: agentraft review --batch {name}{store} (add --web for a browser)"
    if status.waiting and GONE in causes:
        yield (
            f"Rows with the cause {GONE} have left the input and the inbox. To end those that "
            f"wait: agentraft batch cancel {name} --status waiting --cause {GONE}{store}"
        )
