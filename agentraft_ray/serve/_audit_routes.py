"""The routes with which reviewers label a random sample of a batch's outputs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated

from fastapi import APIRouter, Depends, Path
from pydantic import BaseModel, ConfigDict

from agentraft_ray.batch import AsyncBatch
from agentraft_ray.evaluation import Audit, AuditEstimate, AuditItem
from agentraft_ray.evaluation._audit.sample import Judgment
from agentraft_ray.serve._auth import check_pipeline_access
from agentraft_ray.serve._routes import HeavySlot, Operator, Reader, Serving
from agentraft_ray.serve._schemas import RunId, problems

__all__ = ["audit_router"]

_MAX_CHARS = 200_000

audit_router = APIRouter(
    prefix="/v1/batches/{name}/audit", tags=["batches"], responses=problems(404)
)

_Name = Annotated[str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$", description="The name of the batch.")]


class AuditLabel(BaseModel):
    """A reviewer's label for a sampled output."""

    model_config = ConfigDict(extra="forbid")

    run_id: RunId
    label: Judgment


@dataclass(frozen=True, slots=True)
class AuditView:
    """A batch's estimated error rate, a summary of it in `text`, and the next output to label.

    All fields are null or empty until a sample has been drawn.
    """

    estimate: AuditEstimate | None = None
    text: str = ""
    next: AuditItem | None = None


async def _writable_audit(name: _Name, services: Serving, principal: Operator) -> Audit:
    if principal.pipelines:
        check_pipeline_access(
            principal, (await AsyncBatch(services.client, name).status(refresh=False)).pipeline
        )
    return Audit(services.client, name)


_WritableAudit = Annotated[Audit, Depends(_writable_audit)]


@audit_router.get("", response_model=AuditView)
async def read_audit(name: _Name, services: Serving, _: Reader, __: HeavySlot) -> AuditView:
    """Return the measured error rate of a batch, and the next output to label."""
    audit = Audit(services.client, name)
    return await _view(audit) if await audit.is_drawn() else AuditView()


@audit_router.post("", response_model=AuditView)
async def draw_audit_sample(audit: _WritableAudit, _: HeavySlot, again: bool = False) -> AuditView:
    """Draw a sample of the successful rows, unless a sample exists.

    With `again`, or after sampled rows were repaired, the sample is replaced. Labels are kept.
    """
    await audit.draw(again=again)
    return await _view(audit)


@audit_router.post("/labels", response_model=AuditView)
async def label_audited_output(body: AuditLabel, audit: _WritableAudit, _: HeavySlot) -> AuditView:
    """Record whether a sampled output is correct. A new label replaces an earlier one."""
    await audit.label(body.run_id, body.label)
    return await _view(audit)


async def _view(audit: Audit) -> AuditView:
    estimate, item = await audit.estimate(), next(iter(await audit.unlabelled()), None)
    if item is not None:
        item = replace(
            item,
            given=_truncated(item.given),
            effects=tuple(map(_truncated, item.effects)),
            output=_truncated(str(item.output)),
            inputs={},
        )
    return AuditView(estimate, str(estimate), item)


def _truncated(text: str) -> str:
    rest = (
        f"\n[{len(text) - _MAX_CHARS:,} more characters are shown on the run's page]"
        if len(text) > _MAX_CHARS
        else ""
    )
    return text[:_MAX_CHARS] + rest
