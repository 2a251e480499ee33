"""The routes that compare two batches, and with which reviewers label the rows that differ."""

import pathlib
from collections import Counter
from dataclasses import dataclass, replace
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Depends, Path, Query
from fastapi.responses import FileResponse
from pydantic import BaseModel, Field

from agentraft_ray._batch_table.statuses import ROW_STATUSES
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.intervals import Estimate
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch import AsyncBatch, BatchComparison, BatchStatus, ComparedBatch, RowFilter
from agentraft_ray.evaluation import ComparisonAudit, ComparisonItem
from agentraft_ray.evaluation._audit.comparison import Choice
from agentraft_ray.serve._audit_routes import BatchName, Session, correction_obstacle, truncate
from agentraft_ray.serve._auth import check_may_correct, check_pipeline_access
from agentraft_ray.serve._batch_pages import BatchPages, preview
from agentraft_ray.serve._batch_routes import private_folder
from agentraft_ray.serve._documents import FormSources
from agentraft_ray.serve._form import Form, FormField, build_context, build_field, with_differences
from agentraft_ray.serve._routes import HeavySlot, Operator, Reader, Serving
from agentraft_ray.serve._schemas import problems

Change = Literal["broken", "repaired", "neutral", "unlabelled"]

_MAX_ROWS = 200
_PAIR = "/comparisons/{new}"

comparison_router = APIRouter(
    prefix="/v1/batches/{name}", tags=["batches"], responses=problems(404)
)


class DifferenceView(BaseModel):
    """A preview of a row that differs. Values have the form of `RowView.output`.

    An output is null if it has not shipped. A grade is "right", "wrong", "not shipped" or null.
    `step` is null, unless the outputs are those of an earlier step that a reviewer has changed.
    A run is null if the row has not run in that batch.
    """

    id: str
    change: Change
    inputs: dict[str, str] | None
    old_output: dict[str, str] | None
    new_output: dict[str, str] | None
    right_answer: dict[str, str] | None
    old_grade: str | None
    new_grade: str | None
    fields: list[str]
    old_effects: list[str]
    new_effects: list[str]
    step: str | None
    old_run: str | None = None
    new_run: str | None = None


class ComparisonView(BaseModel):
    """A `BatchComparison`, with its `summary` and one page of its `differences`.

    `changes` counts all rows that differ. `draw_size` is 0 until rows have been drawn for labels.
    `obstacle` is the reason why the client cannot label them, or "".
    """

    verdict: Literal["better", "worse", "undecided"]
    is_optimistic: bool
    summary: list[str]
    old: ComparedBatch
    new: ComparedBatch
    rows: int
    right_change: Estimate
    p_value: float
    labels: int
    unlabelled: int
    draw_size: int
    changes: dict[Change, int]
    differences: list[DifferenceView]
    obstacle: str


@dataclass(frozen=True, slots=True)
class ShownOutput:
    """One of two outputs, without its origin. `value` is null if the output has not shipped."""

    value: FormField | None
    effects: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ComparisonItemView:
    """A row to label, whose `form` has only the inputs. See `ComparisonItem`."""

    row_id: str
    form: Form
    given: str
    outputs: list[ShownOutput]
    step: str | None


@dataclass(frozen=True, slots=True)
class DrawView:
    """The size of the draw or 0, and the next row that no other auditor holds.

    Only `GET` returns `unlabelled`, because counting reads every drawn row. `obstacle` is the
    reason why the client cannot label, or "".
    """

    size: int = 0
    unlabelled: int | None = None
    next: ComparisonItemView | None = None
    obstacle: str = ""


class ComparisonLabel(BaseModel, extra="forbid"):
    """The right outputs of a drawn row, in the order in which they were shown.

    `step` is that of the shown row, which may need a label for an earlier step and for its results.
    """

    row_id: str = Field(max_length=2_000)
    choice: Choice
    step: str | None = Field(None, max_length=2_000)


@dataclass(frozen=True, slots=True)
class _Pair:
    old: BatchPages
    new: BatchPages
    audit: ComparisonAudit


async def _pair(
    name: BatchName,
    new: Annotated[
        str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$", description="The other batch or experiment.")
    ],
    services: Serving,
    principal: Reader,
) -> _Pair:
    if principal.pipelines:
        for batch in (name, new):
            status = await AsyncBatch(services.client, batch).status(refresh=False)
            check_pipeline_access(principal, status.pipeline)
    client = services.client
    return _Pair(
        BatchPages(client, name), BatchPages(client, new), ComparisonAudit(client, name, new)
    )


_NamedPair = Annotated[_Pair, Depends(_pair)]


@comparison_router.get("/experiments", response_model=list[BatchStatus])
async def list_experiments(name: BatchName, services: Serving, _: Reader) -> list[BatchStatus]:
    """Return the counters of a batch's experiments, the latest to run first."""
    return await AsyncBatch(services.client, name).experiments()


@comparison_router.get(_PAIR, response_model=ComparisonView)
async def compare_batches(
    _: HeavySlot,
    pair: _NamedPair,
    services: Serving,
    principal: Reader,
    change: Annotated[Change | None, Query(description="Selects the listed rows.")] = None,
    start: Annotated[int, Query(ge=0, description="The number of listed rows to skip.")] = 0,
    limit: Annotated[int, Query(ge=1, le=_MAX_ROWS)] = 50,
) -> ComparisonView:
    """Compare a batch, as the old side, with another batch or an experiment. This reads both."""
    comparison = await pair.audit.comparison()
    listed = range(start, start + limit)
    changes, differences = await runtime_threads.run(_page, comparison, change, listed)
    ids = [row.id for row in differences]
    old_runs, new_runs = [await _find_runs(batch, ids) for batch in (pair.old, pair.new)]
    for row in differences:
        row.old_run = old_runs.get(row.id)
        row.new_run = new_runs.get(row.id)
    return ComparisonView(
        verdict=comparison.verdict,
        is_optimistic=bool(comparison.optimism),
        summary=list(comparison.summary()),
        old=comparison.old,
        new=comparison.new,
        rows=comparison.rows,
        right_change=comparison.right_change,
        p_value=comparison.p_value,
        labels=comparison.labels,
        unlabelled=comparison.unlabelled,
        draw_size=await pair.audit.size(),
        changes=changes,
        differences=differences,
        obstacle=correction_obstacle(services, principal),
    )


async def _find_runs(batch: BatchPages, ids: list[str]) -> dict[str | None, str | None]:
    """Return the id of each row's run, by the row's id."""
    rows = await batch.select(RowFilter(ids=ids), ROW_STATUSES, 0, len(ids)) if ids else []
    return {entry.id: run_id for entry, run_id in rows}


def _page(
    comparison: BatchComparison, change: Change | None, listed: range
) -> tuple[Counter[Change], list[DifferenceView]]:
    counts = Counter[Change]()
    page = []
    for row in comparison.differences():
        is_selected = change in (None, row["change"])
        if is_selected and (counts[change] if change else counts.total()) in listed:
            page.append(_difference_view(row))
        counts[row["change"]] += 1
    return counts, page


def _difference_view(row: dict[str, Any]) -> DifferenceView:
    names = ("inputs", "old_output", "new_output", "right_answer")
    previews: dict[str, Any] = {
        name: None if row[name] is None else preview(row[name]) for name in names
    }
    return DifferenceView(**row | previews)


@comparison_router.get(
    f"{_PAIR}/export", response_class=FileResponse, responses={200: {"content": {"text/csv": {}}}}
)
async def export_differences(
    _: HeavySlot, pair: _NamedPair, folder: Annotated[pathlib.Path, Depends(private_folder)]
) -> FileResponse:
    """Return all rows that differ as a CSV file."""
    path = folder / "differences.csv"
    await runtime_threads.run((await pair.audit.comparison()).export, path)
    return FileResponse(path, media_type="text/csv", filename=path.name)


@comparison_router.get(f"{_PAIR}/draw", response_model=DrawView)
async def read_draw(
    _: HeavySlot, pair: _NamedPair, services: Serving, principal: Reader, session: Session = ""
) -> DrawView:
    """Return the next of the drawn rows that differ."""
    if not (size := await pair.audit.size()):
        return DrawView()
    items = await pair.audit.unlabelled(None)
    item = items[0] if items else None
    obstacle = correction_obstacle(services, principal)
    if item and not obstacle:
        item = await pair.audit.claim_next(principal.name, session)
    return DrawView(size, len(items), await _build_item_view(pair, item), obstacle)


@comparison_router.get(f"{_PAIR}/draw/row", response_model=ComparisonItemView)
async def read_drawn_row(
    _: HeavySlot, pair: _NamedPair, row_id: Annotated[str, Query(max_length=2_000)]
) -> ComparisonItemView | None:
    """Return a drawn row, even if it has a label."""
    return await _build_item_view(pair, await pair.audit.item(row_id))


@comparison_router.post(f"{_PAIR}/draw", response_model=DrawView)
async def draw_differences(
    principal: Operator,
    _: HeavySlot,
    pair: _NamedPair,
    services: Serving,
    size: int = 80,
    again: bool = False,
) -> DrawView:
    """Draw random rows that differ. The size cannot change, except in a new draw with `again`."""
    check_may_correct(services.approvers, principal)
    await pair.audit.draw(size, again=again)
    return DrawView(size)


@comparison_router.post(f"{_PAIR}/draw/labels", response_model=DrawView, responses=problems(409))
async def label_difference(
    body: ComparisonLabel,
    principal: Operator,
    _: HeavySlot,
    pair: _NamedPair,
    services: Serving,
    session: Session = "",
) -> DrawView:
    """Record which outputs of a drawn row are right, and return the next row.

    The right output replaces a wrong result, so a label needs the scope `overrule`.
    """
    check_may_correct(services.approvers, principal)
    if "step" in body.model_fields_set:
        pair.audit._note_shown(body.row_id, body.step)
    await pair.audit.label(body.row_id, body.choice, by=principal.name)
    item = await pair.audit.claim_next(principal.name, session)
    return DrawView(await pair.audit.size(), None, await _build_item_view(pair, item))


async def _build_item_view(pair: _Pair, item: ComparisonItem | None) -> ComparisonItemView | None:
    if item is None:
        return None
    form = await _build_inputs_form(pair.old, item)
    outputs = await runtime_threads.run(_shown_outputs, item)
    return ComparisonItemView(item.row_id, form, truncate(item.given), outputs, item.step)


async def _build_inputs_form(batch: BatchPages, item: ComparisonItem) -> Form:
    """Return a form without the outputs of earlier steps, which would reveal the old side."""
    inputs = [(name, it) for name, it in item.inputs.items() if not _is_id(it, item.row_id)]
    sources = FormSources(inputs, [])
    run_id = (await _find_runs(batch, [item.row_id])).get(item.row_id)
    documents = await runtime_threads.run(sources.documents)
    return Form(run_id or "", documents, await runtime_threads.run(build_context, sources), None)


def _is_id(value: object, row_id: str) -> bool:
    return isinstance(value, int) and str(value) == row_id


def _shown_outputs(item: ComparisonItem) -> list[ShownOutput]:
    shape = Shape.decode(item.shape)
    fields = [
        None if encoded is None else build_field(Draft(output, (), shape), encoded)
        for output, encoded in zip(item.outputs, item.encoded, strict=True)
    ]
    if (
        len({field and field.parts for field in fields}) > 1
    ):  # A version may have renamed its class.
        fields = [field and _without_class(field) for field in fields]
    versions = [field for field in fields if field is not None]
    return [
        ShownOutput(field and with_differences(field, versions), tuple(map(truncate, effects)))
        for field, effects in zip(fields, item.effects, strict=True)
    ]


def _without_class(field: FormField) -> FormField:
    return replace(field, text="") if field.kind == "record" else field
