"""The routes with which reviewers label a random sample of a batch's outputs."""

from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query
from pydantic import Field

from agentraft_ray._util.blocking import user_threads
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.shapes import Shape
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.client._accepted import Offer
from agentraft_ray.coordinator._wrap import create_coordinator
from agentraft_ray.errors import RunExpired, RunNotFound
from agentraft_ray.evaluation import Audit, AuditEstimate, AuditItem
from agentraft_ray.evaluation._audit.sample import Judgment
from agentraft_ray.serve._auth import Principal, check_may_correct, check_pipeline_access
from agentraft_ray.serve._form import Form, build_field, build_form
from agentraft_ray.serve._form_check import FormCheck, check_output
from agentraft_ray.serve._routes import HeavySlot, Operator, Reader, RunPath, Serving
from agentraft_ray.serve._schemas import FormAnswers, RunId, problems
from agentraft_ray.serve._services import Services

_MAX_CHARS = 200_000

audit_router = APIRouter(
    prefix="/v1/batches/{name}/audit", tags=["batches"], responses=problems(404)
)

BatchName = Annotated[
    str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$", description="The name of the batch.")
]
Session = Annotated[
    str, Query(max_length=100, description="Distinguishes auditors who share a token.")
]


class AuditLabel(FormAnswers):
    """The label of a sampled row: a judgment, the correct `value`, or the changes in its form."""

    run_id: RunId
    label: Judgment | None = None
    value: Any = None
    earlier_session: str | None = Field(
        None, max_length=100, description="To revise a label: the session that has given it."
    )


@dataclass(frozen=True, slots=True)
class AuditItemView:
    """A row to label. See `AuditItem`."""

    run_id: str
    row_id: str | None
    form: Form
    given: str
    effects: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AuditView:
    """A batch's estimated error rate, a summary of it in `text`, and the next output to label.

    All fields are null or empty until a sample has been drawn. `obstacle` is the reason why the
    client cannot correct a result, or "".
    """

    estimate: AuditEstimate | None = None
    text: str = ""
    next: AuditItemView | None = None
    obstacle: str = ""


def correction_obstacle(services: Services, principal: Principal) -> str:
    """Return the reason why `check_may_correct` rejects a client, in plain words, or ""."""
    if not services.approvers.is_default:
        return "Results cannot be corrected here, because this server has rules for approvals."
    if {"operate", "overrule"} <= principal.scopes:
        return ""
    return "A correction needs a token with the scopes operate and overrule."


async def _audit(name: str, services: Serving, principal: Principal) -> Audit:
    if principal.pipelines:
        check_pipeline_access(
            principal, (await AsyncBatch(services.client, name).status(refresh=False)).pipeline
        )
    return Audit(services.client, name)


@audit_router.get("", response_model=AuditView)
async def read_audit(
    name: BatchName, services: Serving, principal: Reader, _: HeavySlot, session: Session = ""
) -> AuditView:
    """Return the measured errors of a batch, and the next row that no other auditor holds."""
    audit = await _audit(name, services, principal)
    return (
        await _build_view(audit, services, principal, session)
        if await audit.is_drawn()
        else AuditView()
    )


@audit_router.post("", response_model=AuditView)
async def draw_audit_sample(
    name: BatchName,
    services: Serving,
    principal: Operator,
    _: HeavySlot,
    again: bool = False,
    size: int | None = None,
    session: Session = "",
) -> AuditView:
    """Draw a sample, or extend it to `size` rows. With `again`, the sample is replaced."""
    audit = await _audit(name, services, principal)
    await audit.draw(again=again, size=size)
    return await _build_view(audit, services, principal, session)


@audit_router.get("/rows/{run_id}", response_model=AuditItemView)
async def read_sampled_row(
    name: BatchName, run_id: RunPath, services: Serving, principal: Reader, _: HeavySlot
) -> AuditItemView:
    """Return a row of the sample as it was drawn, even if it has a label."""
    audit = await _audit(name, services, principal)
    return await _build_item_view(await audit.item(run_id), services)


@audit_router.post("/labels/check", response_model=FormCheck)
async def check_audit_form(
    name: BatchName, body: AuditLabel, services: Serving, principal: Operator, _: HeavySlot
) -> FormCheck:
    """Validate the changes in the form of a sampled row, without saving them."""
    item = await (await _audit(name, services, principal)).item(body.run_id)
    offer = Offer(item.encoded, {}, b"", False, Shape.decode(item.shape))
    state = compiled = step = None
    with suppress(RunExpired, RunNotFound):
        state = await services.client.logs.fold(item.run_id)
        compiled = await services.pipeline_of(item.run_id)
        step = state.plan.index_of(item.step)
    compiled = None if step is None else compiled
    return await user_threads.run(check_output, offer, body.answers, state, step or 0, compiled)


@audit_router.post("/labels", response_model=AuditView)
async def label_audited_output(
    name: BatchName,
    body: AuditLabel,
    services: Serving,
    principal: Operator,
    _: HeavySlot,
    session: Session = "",
) -> AuditView:
    """Record the label of a sampled row. Only its author can revise it.

    A value corrects the row's result, so it needs the scope `overrule`.
    """
    audit = await _audit(name, services, principal)
    value = body.value if "value" in body.model_fields_set else ...
    client = services.client
    labelling = audit
    async with AsyncExitStack() as stack:
        if body.label is None:
            check_may_correct(services.approvers, principal)
            with suppress(RunExpired, RunNotFound):
                if compiled := await services.pipeline_of(body.run_id):
                    coordinator = create_coordinator(compiled, client.store, client.logs.cipher)
                    labelling = Audit(await stack.enter_async_context(coordinator), name)
        await labelling.label(
            body.run_id,
            body.label,
            value=value,
            fields=body.answers,
            by=principal.name,
            session=session if body.earlier_session is None else body.earlier_session,
        )
    return await _build_view(audit, services, principal, session)


async def _build_view(
    audit: Audit, services: Serving, principal: Principal, session: str
) -> AuditView:
    estimate = await audit.estimate()
    if "operate" in principal.scopes:
        row = await audit.claim_next(principal.name, session)
    else:
        row = next(iter(await audit.unlabelled()), None)
    item = await _build_item_view(row, services) if row else None
    return AuditView(
        estimate, "\n".join(estimate.summary()), item, correction_obstacle(services, principal)
    )


async def _build_item_view(item: AuditItem, services: Serving) -> AuditItemView:
    draft = Draft(item.output, (), Shape.decode(item.shape))
    try:
        form = await build_form(services.client.logs, item.run_id, draft, item.encoded)
    except RunExpired, RunNotFound:
        form = Form(item.run_id, (), (), build_field(draft, item.encoded))
    effects = tuple(map(truncate, item.effects))
    return AuditItemView(item.run_id, item.row_id, form, truncate(item.given), effects)


def truncate(text: str) -> str:
    """Return the start of a long text, with a note on the rest."""
    rest = (
        f"\n[{len(text) - _MAX_CHARS:,} more characters are shown on the run's page]"
        if len(text) > _MAX_CHARS
        else ""
    )
    return text[:_MAX_CHARS] + rest
