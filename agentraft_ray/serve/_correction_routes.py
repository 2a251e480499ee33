"""The routes that correct the result of a run, or enter the output of its failed step."""

from dataclasses import dataclass
from typing import Any

from fastapi import APIRouter
from pydantic import Field

from agentraft_ray._core.protocol.state.decisions import describe
from agentraft_ray.batch._quality.corrections import correct
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._corrections import NO_PIPELINE, refusals_of_failed_step
from agentraft_ray.client._decisions import Decision, RunDecisions
from agentraft_ray.serve._audit_routes import correction_obstacle
from agentraft_ray.serve._auth import authorize, check_pipeline_access
from agentraft_ray.serve._form import Form, build_form
from agentraft_ray.serve._routes import Decider, HeavySlot, Reader, RunPath, Serving, deliver
from agentraft_ray.serve._schemas import Done, FormAnswers, Refusal, problems

correction_router = APIRouter(prefix="/v1/runs", tags=["review"], responses=problems(404, 409, 410))


@dataclass(frozen=True, slots=True)
class ResultForm:
    """A result to correct, or the empty output of a failed step.

    Attributes:
        digest: A digest of the result or failure.
        obstacle: The reason why this server cannot correct the run, or "".
        failure: The failed step with its error and any refusal, or "" for a result.
    """

    form: Form
    digest: str
    obstacle: str
    failure: str


class ResultCorrection(FormAnswers):
    """The correct output, as a whole `value` or as changed fields."""

    value: Any = None
    note: str = Field(pattern=r"\S", max_length=2_000, description="The reason.")
    digest: str = Field("", description="The digest that the current form must have.")


@correction_router.get("/{run_id}/result", response_model=ResultForm)
async def get_result_form(
    run_id: RunPath, services: Serving, principal: Reader, _: HeavySlot
) -> ResultForm:
    """Return the result of a run, or the output of its failed step, as a form."""
    logs = services.client.logs
    run = await RunDecisions.read(logs, run_id)
    check_pipeline_access(principal, run.state.plan.spec.name)
    wait = run.to_correct()
    offer = await Offer.read(logs, run.state, wait)
    form = await build_form(logs, run_id, offer.draft, offer.output)
    if wait.about == "result":
        obstacle = "" if await services.pipeline_of(run_id) else NO_PIPELINE
        return ResultForm(form, wait.id, correction_obstacle(services, principal) or obstacle, "")
    refusals = [] if wait.subject else await refusals_of_failed_step(logs, run.state, wait.step)
    notes = [f"Step {run.state.plan.name(wait.step)} has failed", wait.question.text]
    notes += map(describe, refusals[-1:])
    return ResultForm(form, wait.id, "", ": ".join(filter(None, notes)))


@correction_router.post("/{run_id}/correct", response_model=Done)
async def correct_result(
    run_id: RunPath, posted: ResultCorrection, services: Serving, principal: Decider
) -> Done:
    """Replace the result of a run, or let a failed run continue from an entered output.

    No verifier checks a replaced result, so that needs the scope `overrule`. An entered output is
    verified, and needs this scope only to override a refusal.
    """
    client = services.client
    value = posted.value if "value" in posted.model_fields_set else ...
    if (value is not ...) == bool(posted.answers):
        raise Refusal(422, "invalid", "A correction must have either a value or changed fields.")
    wait = (await RunDecisions.read(client.logs, run_id)).to_correct()
    if posted.digest not in ("", wait.id):
        raise Refusal(409, "conflict", "The result has changed. Open it again.")
    decision = Decision(run_id, wait.id, "accept", value, fields=posted.answers, note=posted.note)
    if wait.about == "output":  # The run has failed instead of waiting in the inbox.
        return await deliver(services, principal, decision, "")
    decision, _ = await authorize(client, services.approvers, principal, decision, "")
    if (compiled := await services.pipeline_of(run_id)) is None and wait.about == "result":
        raise Refusal(409, "conflict", NO_PIPELINE)
    await correct(client, decision, compiled)
    if wait.about == "result":
        return Done(run_id=run_id, is_ended=True)
    await services.notify(run_id)
    return Done(run_id=run_id, next_step=await services.next_step(run_id))
