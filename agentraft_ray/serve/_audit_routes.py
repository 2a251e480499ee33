"""The routes with which reviewers label a random sample of a batch's outputs."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated

from fastapi import APIRouter, Depends, Path
from pydantic import BaseModel, ConfigDict

from agentraft_ray.evaluation._batch_audit import AuditItem, BatchAudit
from agentraft_ray.evaluation._sampling import AuditEstimate, Judgment
from agentraft_ray.serve._auth import refuse_pipeline
from agentraft_ray.serve._routes import InTurn, Operator, Reader, Serving
from agentraft_ray.serve._schemas import RunId, problems

__all__ = ["audit_router"]

_MAX_CHARS = 200_000

audit_router = APIRouter(
    prefix="/v1/batches/{name}/audit", tags=["batches"], responses=problems(404)
)

_Name = Annotated[str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$", description="the name of a batch")]


class AuditLabel(BaseModel):
    """A reviewer's label for a sampled output."""

    model_config = ConfigDict(extra="forbid")

    run_id: RunId
    label: Judgment


@dataclass(frozen=True, slots=True)
class AuditView:
    """The estimate, also as `text`, and the next output to label. They are null or empty until a
    sample has been drawn.
    """

    estimate: AuditEstimate | None = None
    text: str = ""
    next: AuditItem | None = None


async def _changeable(name: _Name, services: Serving, who: Operator) -> BatchAudit:
    if who.pipelines:
        refuse_pipeline(who, (await services.client.batch(name).status(refresh=False)).pipeline)
    return BatchAudit(services.client, name)


_Changeable = Annotated[BatchAudit, Depends(_changeable)]


@audit_router.get("", response_model=AuditView)
async def read_audit(name: _Name, services: Serving, _: Reader, __: InTurn) -> AuditView:
    """Return the measured error rate of a batch, and the next output to label."""
    audit = BatchAudit(services.client, name)
    return await _view(audit) if await audit.is_drawn() else AuditView()


@audit_router.post("", response_model=AuditView)
async def draw_audit_sample(audit: _Changeable, _: InTurn, again: bool = False) -> AuditView:
    """Draw a sample of the rows that have succeeded, unless there is one. `again` replaces it, and
    keeps the labels.
    """
    await audit.draw(again=again)
    return await _view(audit)


@audit_router.post("/labels", response_model=AuditView)
async def label_audited_output(body: AuditLabel, audit: _Changeable, _: InTurn) -> AuditView:
    """Record whether a sampled output is right. The last label counts."""
    await audit.label(body.run_id, body.label)
    return await _view(audit)


async def _view(audit: BatchAudit) -> AuditView:
    estimate, item = await audit.estimate(), next(iter(await audit.unlabelled()), None)
    if item is not None:
        item = replace(
            item,
            given=_shown(item.given),
            effects=tuple(map(_shown, item.effects)),
            output=_shown(item.output),
        )
    return AuditView(estimate, str(estimate), item)


def _shown(text: str) -> str:
    rest = (
        f"\n[{len(text) - _MAX_CHARS:,} more characters are on the page of the run]"
        if len(text) > _MAX_CHARS
        else ""
    )
    return text[:_MAX_CHARS] + rest
