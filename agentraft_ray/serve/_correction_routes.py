"""The routes that correct the result of a run that has succeeded."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fastapi import APIRouter
from pydantic import Field

from agentraft_ray._util.identity import digest
from agentraft_ray.batch._corrected_rows import shipped_output
from agentraft_ray.coordinator._wrap import coordinator_of
from agentraft_ray.serve._auth import check_pipeline_access, check_scope
from agentraft_ray.serve._form import Form, form_of
from agentraft_ray.serve._routes import Decider, HeavySlot, Reader, RunPath, Serving
from agentraft_ray.serve._schemas import Done, FormAnswers, Refusal, problems

correction_router = APIRouter(prefix="/v1/runs", tags=["review"], responses=problems(404, 409, 410))


@dataclass(frozen=True, slots=True)
class ResultForm:
    """A result and its digest. `obstacle` is the reason why this server cannot correct it."""

    form: Form
    digest: str
    obstacle: str


class ResultCorrection(FormAnswers):
    """The correct result, as a whole `value` or as changed fields."""

    value: Any = None
    note: str = Field(pattern=r"\S", max_length=2_000, description="The reason.")
    digest: str = Field("", description="The digest that the current result must have.")


_NO_PIPELINE = (
    "This server cannot load the pipeline, which has the result's type. Call Coordinator.correct "
    "in its program, or move the pipeline to an importable module."
)


@correction_router.get("/{run_id}/result", response_model=ResultForm)
async def get_result_form(
    run_id: RunPath, services: Serving, principal: Reader, _: HeavySlot
) -> ResultForm:
    """Return the result of a run as a form."""
    client = services.client
    check_pipeline_access(principal, (await client.logs.admitted_plan(run_id)).spec.name)
    draft, data = await shipped_output(client, run_id)
    form = await form_of(client.logs, run_id, draft, data)
    obstacle = "" if await services.pipeline_of(run_id) else _NO_PIPELINE
    return ResultForm(form, digest(data).hex(), obstacle)


@correction_router.post("/{run_id}/correct", response_model=Done)
async def correct_result(
    run_id: RunPath, posted: ResultCorrection, services: Serving, principal: Decider
) -> Done:
    """Replace the result of a run. No verifier checks it, so this needs the scope `overrule`."""
    check_scope(principal, "overrule")
    if not services.approvers.is_default:
        raise Refusal(403, "not-allowed", "A correction would bypass the server's approvers rule.")
    if ("value" in posted.model_fields_set) == bool(posted.answers):
        raise Refusal(422, "invalid", "A correction must have either a value or changed fields.")
    if (compiled := await services.pipeline_of(run_id)) is None:
        raise Refusal(409, "conflict", _NO_PIPELINE)
    client = services.client
    draft, data = await shipped_output(client, run_id)
    if posted.digest not in ("", digest(data).hex()):
        raise Refusal(409, "conflict", "The result has changed. Open it again.")
    value = draft.answered(posted.answers) if posted.answers else posted.value
    async with coordinator_of(compiled, client.store, client.logs.cipher) as coordinator:
        await coordinator.correct(run_id, value, by=principal.name, note=posted.note)
    return Done(run_id=run_id, is_ended=True)
