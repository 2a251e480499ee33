"""The routes under ``/v1/batches``.

An action on a row follows the same rules as that action on the row's run.

Stale rows are found by the pipeline that last ran the batch.

The monitor can pause a batch, and accept, retry or cancel its rows. The server does not run
batches, so retried rows wait for the process that does.
"""

import pathlib
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from tempfile import TemporaryDirectory
from typing import Annotated, Literal

from fastapi import APIRouter, Depends, Path, Query
from fastapi.responses import FileResponse
from pydantic import BaseModel, ConfigDict, Field

from agentraft_ray._batch_table.entry import Entry, Redo
from agentraft_ray._core.protocol.data.values import OnReject
from agentraft_ray._core.protocol.state.waits import DecisionKind
from agentraft_ray.batch import BatchStatus, RowFilter, RowOutcome, RowStatus, list_batches
from agentraft_ray.batch._batch import export_temporary
from agentraft_ray.batch._planning.plan import BatchPlan
from agentraft_ray.batch._rows.bulk import REVIEWABLE, BulkReview
from agentraft_ray.batch._rows.revisions import is_held
from agentraft_ray.client import Decision, WaitView
from agentraft_ray.errors import AgentRaftError, StoreError
from agentraft_ray.serve._auth import Principal, check_pipeline_access
from agentraft_ray.serve._batch_pages import BatchPages, CausePage, CoursePage, RowPage, RowSort
from agentraft_ray.serve._routes import (
    HeavySlot,
    IdempotencyKey,
    Operator,
    Reader,
    Serving,
    deliver,
    key_id,
)
from agentraft_ray.serve._schemas import Refusal, WaitId, problems
from agentraft_ray.serve._services import Services

_MAX_POSITION = 10_000_000_000
_MAX_ROWS = 200  # The maximum number of rows in one page, and in one action request.
_MAX_CAUSE_CHARS = 1_000

Position = Annotated[int, Field(ge=0, le=_MAX_POSITION, strict=True)]

batch_router = APIRouter(prefix="/v1/batches", tags=["batches"])


class RowSelection(BaseModel):
    """The rows for an action, which must match every given field.

    At least one of `positions`, `status`, `cause` and `stale` is required.
    """

    model_config = ConfigDict(extra="forbid")

    positions: list[Position] | None = Field(None, max_length=_MAX_ROWS)
    status: list[RowStatus] | None = Field(None, max_length=10)
    cause: str | None = Field(None, max_length=_MAX_CAUSE_CHARS)
    stale: Literal[True] | None = Field(
        None, description="Selects the rows of other versions than the one that last ran the batch."
    )
    start: Position = Field(0, description="The `next` value of the previous response.")

    def filters(self) -> RowFilter:
        """Return the fields as a filter, or raise Refusal if none is given."""
        filters = RowFilter(
            positions=self.positions, status=self.status, cause=self.cause, stale=self.stale
        )
        if all(value is None for value in filters.values()):
            raise Refusal(
                422,
                "invalid",
                "The request must select rows with positions, status, cause or stale.",
            )
        return filters


class RowRetry(RowSelection):
    """The rows to run again."""

    dry_run: bool = Field(False, description="Whether to only return the plan.")
    on_reject: OnReject = Field(
        "retry", description="Whether a stored output that a new verifier rejects goes to review."
    )


class RowDecision(RowSelection):
    """The rows to accept or reject."""

    digests: list[WaitId] | None = Field(
        None,
        max_length=_MAX_ROWS,
        description="If given, only the waits with these ids are decided.",
    )
    note: str = Field("", max_length=2_000)


class SkippedRow(BaseModel):
    """A selected row that was not changed, and why."""

    position: int
    reason: str


class RowsChanged(BaseModel):
    """The result of an action on up to 200 rows.

    If `next` is not null, repeat the request with that value as `start`.
    """

    rows: int
    skipped: list[SkippedRow]
    next: int | None


class RowsQueued(RowsChanged):
    """The result of a retry, with the plan for the rows that were not skipped."""

    plan: BatchPlan


def _batch(
    name: Annotated[str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$", examples=["november"])],
    services: Serving,
) -> BatchPages:
    return BatchPages(services.client, name)


NamedBatch = Annotated[BatchPages, Depends(_batch)]


@batch_router.get("", name="list_batches", response_model=list[BatchStatus], responses=problems())
async def get_batches(services: Serving, _: Reader) -> list[BatchStatus]:
    """Return the counters of all batches, newest first."""
    return await list_batches(services.client)


@batch_router.get("/{name}", response_model=BatchStatus, responses=problems(404))
async def get_batch(
    principal: Reader,
    batch: NamedBatch,
    services: Serving,
    refresh: Annotated[
        bool,
        Query(
            description=(
                "Whether to first check the runs of the rows that have not succeeded. This is "
                "slower."
            )
        ),
    ] = False,
) -> BatchStatus:
    """Return the progress, cost and estimated time left of a batch."""
    if not refresh:
        return await batch.status(refresh=False)
    async with services.heavy.one(principal.name):
        return await batch.status()


@batch_router.get("/{name}/causes", response_model=CausePage, responses=problems(404))
async def get_batch_causes(_: HeavySlot, batch: NamedBatch) -> CausePage:
    """Return the waiting, failed and cancelled rows grouped by cause, most frequent first."""
    return await batch.read_cause_page()


@batch_router.get("/{name}/course", response_model=CoursePage, responses=problems(404))
async def get_batch_course(_: Reader, batch: NamedBatch) -> CoursePage:
    """Return the outcomes, throughput and cost of a batch over time."""
    return await batch.read_history()


@batch_router.post("/{name}/pause", response_model=BatchStatus, responses=problems(404))
async def pause_batch(principal: Operator, batch: NamedBatch) -> BatchStatus:
    """Stop starting rows in all processes. The rows in progress end, and then `run` returns."""
    check_pipeline_access(principal, (await batch.status(refresh=False)).pipeline)
    await batch.pause(f"The batch was paused by {principal.name}.")
    return await batch.status(refresh=False)


@batch_router.post("/{name}/unpause", response_model=BatchStatus, responses=problems(404, 409))
async def unpause_batch(principal: Operator, batch: NamedBatch) -> BatchStatus:
    """End a pause that was requested. The server starts no rows.

    Callers of `process` and `map_dataset` continue with their next block. A program whose `run` has
    returned must run again, which also ends a pause by a limit such as the budget.
    """
    status = await batch.status(refresh=False)
    check_pipeline_access(principal, status.pipeline)
    if status.pause_kind not in (None, "manual"):
        raise Refusal(409, "conflict", f"A limit has paused the batch. {status.redacted_reason}")
    await batch.unpause()
    return await batch.status(refresh=False)


_TABLE_TYPES = {
    ".csv": "text/csv",
    ".xlsx": "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
}


def private_folder() -> Iterator[pathlib.Path]:
    """Yield a folder that is removed after the response."""
    with TemporaryDirectory(prefix="agentraft-") as folder:
        yield pathlib.Path(folder)


@batch_router.get(
    "/{name}/export",
    response_class=FileResponse,
    responses={
        200: {"content": {kind: {} for kind in _TABLE_TYPES.values()}},
        **problems(404, 410),
    },
)
async def export_batch(
    _: HeavySlot,
    principal: Reader,
    batch: NamedBatch,
    folder: Annotated[pathlib.Path, Depends(private_folder)],
    kind: Annotated[Literal["csv", "xlsx"], Query(alias="format")] = "csv",
) -> FileResponse:
    """Return the table of `agentraft batch export` as a CSV or Excel file."""
    check_pipeline_access(principal, (await batch.status(refresh=False)).pipeline)
    path = folder / f"table.{kind}"
    await export_temporary(batch, path)
    return FileResponse(
        path, media_type=_TABLE_TYPES[path.suffix], filename=batch.name + path.suffix
    )


@batch_router.get("/{name}/rows", response_model=RowPage, responses=problems(404))
async def list_batch_rows(
    _: HeavySlot,
    principal: Reader,
    batch: NamedBatch,
    status: Annotated[list[RowStatus] | None, Query()] = None,
    cause: Annotated[str | None, Query(max_length=_MAX_CAUSE_CHARS)] = None,
    row_id: Annotated[
        str | None, Query(alias="id", max_length=2_000, description="The exact id of a row.")
    ] = None,
    outcome: RowOutcome | None = None,
    blocked: Annotated[bool | None, Query(description="Whether an action was blocked.")] = None,
    changed: Annotated[bool | None, Query(description="Whether the input has changed.")] = None,
    stale: Annotated[bool | None, Query(description="Whether the pipeline has changed.")] = None,
    wrong: Annotated[
        bool | None, Query(description="Whether the output is known to be wrong.")
    ] = None,
    sort: Annotated[
        RowSort,
        Query(
            description=(
                "The sort key. Any order except ascending `position` reads all selected rows."
            )
        ),
    ] = "position",
    descending: bool = False,
    after: Annotated[
        int | None,
        Query(ge=0, le=_MAX_POSITION, description="The `next` value of the previous page."),
    ] = None,
    limit: Annotated[int, Query(ge=1, le=_MAX_ROWS)] = 50,
) -> RowPage:
    """Return a page of rows with their inputs and outputs.

    A row that changes between two requests may move to another page.
    """
    if principal.pipelines:
        check_pipeline_access(principal, (await batch.status(refresh=False)).pipeline)
    filters = RowFilter(
        status=status or None,
        cause=cause,
        ids=None if row_id is None else [row_id],
        outcome=outcome,
        blocked=blocked,
        changed=changed,
        stale=stale,
        wrong=wrong,
    )
    return await batch.read_row_page(filters, sort, descending=descending, after=after, limit=limit)


@batch_router.post(
    "/{name}/retry", status_code=202, response_model=RowsQueued, responses=problems(404)
)
async def retry_batch_rows(
    principal: Operator, batch: NamedBatch, selection: RowRetry, services: Serving
) -> RowsQueued:
    """Queue failed, cancelled and waiting rows to run again.

    An output or question that is waiting for a human is discarded. The process that is running the
    batch starts the rows within its limits. If no process is running it, the next
    `agentraft batch run` starts them. A held row must be selected by its position, and may also
    have succeeded. So may a stale row. If only verifiers have changed, they check its stored
    outputs.
    """
    positions: list[int] = []
    is_named = selection.positions is not None

    async def collect(entry: Entry, run_id: str | None) -> str | None:
        if run_id is None and entry.status == "failed":
            return "The row is invalid. Correct the input, and run the batch again."
        if entry.status == "succeeded" and not (entry.input_changed or selection.stale):
            return "The row has succeeded."
        if is_held(entry, Redo(is_named=is_named)):
            return (
                "The row is held, because its input has changed or is gone. Check it, and select "
                "it directly."
            )
        positions.append(entry.position)
        return None

    among: tuple[RowStatus, ...] = ("waiting", "failed", "cancelled")
    if is_named or selection.stale:
        among += ("succeeded",)
    result = await _for_each(services, principal, batch, selection, among, collect)
    plans: list[BatchPlan] = []
    if selection.dry_run:
        plans.append(await batch.plan("retry", positions=positions, status=among))
    else:
        await batch.retry(
            on_reject=selection.on_reject,
            by=principal.name,
            on_plan=plans.append,
            positions=positions,
            status=among,
        )
        result.rows += await batch.restore_unread(selection.filters())
    return RowsQueued(**dict(result), plan=plans[0])


@batch_router.post(
    "/{name}/cancel", status_code=202, response_model=RowsChanged, responses=problems(404)
)
async def cancel_batch_rows(
    principal: Operator, batch: NamedBatch, selection: RowSelection, services: Serving
) -> RowsChanged:
    """Cancel rows that have not ended.

    Without `positions`, the first request cancels all selected rows that have not started, however
    many they are. The pending rows include those that the batch has not read yet.
    """
    runs: dict[int, str | None] = {}
    unstarted = 0
    if selection.positions is None and not selection.start:
        check_pipeline_access(principal, (await batch.status(refresh=False)).pipeline)
        async with services.heavy.one(principal.name):
            unstarted = await batch.cancel_unstarted(selection.filters())

    async def collect(entry: Entry, run_id: str | None) -> None:
        runs[entry.position] = None if entry.status == "pending" else run_id

    result = await _for_each(
        services, principal, batch, selection, ("pending", "running", "waiting"), collect
    )
    result.rows = unstarted + await batch.cancel(by=principal.name, positions=list(runs))
    for run_id in filter(None, runs.values()):
        if not await services.client.has_ended(run_id):
            await services.notify(run_id)
    return result


@batch_router.post(
    "/{name}/accept", status_code=202, response_model=RowsChanged, responses=problems(404)
)
async def accept_batch_rows(
    principal: Operator,
    batch: NamedBatch,
    selection: RowDecision,
    services: Serving,
    idempotency_key: IdempotencyKey = None,
) -> RowsChanged:
    """Accept the selected rows that are waiting for approval of an output or to start a step.

    The server's `approvers` rule applies. Questions are not answered.
    """
    return await _decide_rows(services, principal, batch, "accept", selection, idempotency_key)


@batch_router.post(
    "/{name}/reject", status_code=202, response_model=RowsChanged, responses=problems(404)
)
async def reject_batch_rows(
    principal: Operator,
    batch: NamedBatch,
    selection: RowDecision,
    services: Serving,
    idempotency_key: IdempotencyKey = None,
) -> RowsChanged:
    """Reject the waiting outputs and step starts of the selected rows."""
    return await _decide_rows(services, principal, batch, "reject", selection, idempotency_key)


async def _decide_rows(
    services: Services,
    principal: Principal,
    batch: BatchPages,
    kind: DecisionKind,
    selection: RowDecision,
    key: str | None,
) -> RowsChanged:
    review = BulkReview(
        client=services.client,
        template=Decision("", "", kind, note=selection.note, is_bulk=True),
        is_by_cause=bool(selection.cause),
        send=partial(_send_decision, services, principal, key),
    )
    found: dict[int, list[WaitView]] = {}

    async def collect(entry: Entry, run_id: str | None) -> str | None:
        if run_id is None:
            return "The row has not run."
        waits = await review.find_waits(entry, run_id)
        if not waits:
            return "The row is not waiting for an approval."
        waits = [
            wait for wait in waits if selection.digests is None or wait.id in selection.digests
        ]
        if not waits:
            return "The row's wait differs from the one that was displayed."
        found[entry.position] = waits
        return None

    async def decide_wait(wait: WaitView) -> str | None:
        if wait.id not in covered:
            return "The wait began after the first request with this idempotency key."
        error = await review.decide(wait)
        return None if error is None else str(error)

    result = await _for_each(services, principal, batch, selection, REVIEWABLE, collect)
    covered = {wait.id for waits in found.values() for wait in waits}
    if request_id := key_id(principal, key, kind, selection.model_dump_json()):
        covered = await batch.pin_waits(request_id, covered)
    async with services.heavy.one(principal.name):
        for position, waits in found.items():
            reasons = [reason for wait in waits if (reason := await decide_wait(wait))]
            if len(reasons) == len(waits):
                result.rows -= 1
                result.skipped.append(SkippedRow(position=position, reason=reasons[0]))
    result.skipped.sort(key=lambda row: row.position)
    return result


async def _send_decision(
    services: Services, principal: Principal, key: str | None, decision: Decision
) -> None:
    """Authorize and deliver one decision. Raises AgentRaftError if its wait remains."""
    command_id = key_id(principal, key, decision.kind, decision.wait_id)
    try:
        missing = (await deliver(services, principal, decision, command_id)).missing
    except Refusal as error:
        raise AgentRaftError(str(error)) from error
    if missing:
        raise AgentRaftError(f"Your approval was recorded, and {missing} more must approve.")


async def _for_each(
    services: Services,
    principal: Principal,
    batch: BatchPages,
    selection: RowSelection,
    among: Collection[RowStatus],
    act: Callable[[Entry, str | None], Awaitable[str | None]],
) -> RowsChanged:
    """Call `act` for each selected row that the client is allowed to operate.

    `act` returns None, or the reason why it skipped the row.
    """
    filters = selection.filters()
    check_pipeline_access(principal, (await batch.status(refresh=False)).pipeline)
    skipped = []
    async with services.heavy.one(principal.name):
        rows = await batch.select(filters, among, selection.start, _MAX_ROWS + 1)
        for entry, run_id in rows[:_MAX_ROWS]:
            try:
                # An earlier pipeline of the batch may have had another name.
                if principal.pipelines and run_id is not None:
                    check_pipeline_access(
                        principal, (await services.client.summary(run_id)).pipeline
                    )
                reason = await act(entry, run_id)
            except StoreError:
                raise
            except (AgentRaftError, Refusal) as error:
                reason = str(error)
            if reason is not None:
                skipped.append(SkippedRow(position=entry.position, reason=reason))
    following = rows[_MAX_ROWS][0].position if len(rows) > _MAX_ROWS else None
    return RowsChanged(rows=len(rows[:_MAX_ROWS]) - len(skipped), skipped=skipped, next=following)
