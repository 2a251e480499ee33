"""The routes of the review inbox, under ``/v1/review``."""

import re
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any

from fastapi import APIRouter, Path, Query
from pydantic import BaseModel, ConfigDict, Field

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.calls import Question, WaitCause
from agentraft_ray._core.protocol.state.waits import DecisionKind, OpenWait
from agentraft_ray._util.blocking import runtime_threads, user_threads
from agentraft_ray._values.cells import STANDARD, read_cell
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.disputes import Draft
from agentraft_ray._values.instances import json_value
from agentraft_ray.client import (
    Decision,
    ProposedDecision,
    ReviewFilter,
    ReviewItem,
    ReviewPage,
    WaitView,
)
from agentraft_ray.client._accepted import Offer
from agentraft_ray.client._answer_fields import AnswerFields
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.client._review_inbox import CLAIM_S, MAX_PAGE_ENTRIES, ReviewOrder
from agentraft_ray.client._run_view import wait_view
from agentraft_ray.errors import InvalidConfig, WaitEnded
from agentraft_ray.serve._auth import Principal, check_pipeline_access
from agentraft_ray.serve._form import (
    Form,
    FormChoice,
    FormField,
    build_field,
    build_form,
    with_descriptions,
    with_differences,
)
from agentraft_ray.serve._form_check import (
    FieldProblem,
    FormCheck,
    check_answer,
    check_output,
    place_problems,
)
from agentraft_ray.serve._routes import (
    HeavySlot,
    IdempotencyKey,
    Operator,
    Reader,
    RunPath,
    Serving,
    deliver,
    key_id,
)
from agentraft_ray.serve._schemas import Done, EffectNames, FormAnswers, RemovedNotes, problems
from agentraft_ray.serve._services import Services

_TEXT_CHARS = 65_536
# The additions to a question that are meant for readers without a form.
_QUESTION = re.compile(
    r"(?P<text>.*?)(?: The function has no return type, [^(]*)?"
    r"""(?: \(['"].* is not valid: (?P<problem>.*)\))?""",
    re.DOTALL,
)

review_router = APIRouter(prefix="/v1/review", tags=["review"], responses=problems(404, 409, 410))

_WaitPath = Annotated[str, Path(pattern=r"^[0-9a-f]{32}$", description="The id of the wait.")]
_Session = Annotated[
    str, Field(max_length=100, description="Distinguishes reviewers who share a token.")
]


class _Selection(BaseModel):
    cause: list[WaitCause] = Field([], max_length=10)
    batch: str = Field("", max_length=64)
    pipeline: str = Field("", max_length=500)
    order: ReviewOrder = Field("oldest", description="`score` starts with the most suspect output.")
    after: str | None = Field(None, max_length=250, description="The cursor to start after.")

    def build_filter(self, principal: Principal) -> ReviewFilter:
        if self.pipeline:
            check_pipeline_access(principal, self.pipeline)
        pipelines = [self.pipeline] if self.pipeline else principal.pipelines
        return ReviewFilter(self.cause, self.batch, pipelines, self.order)


class _Listing(_Selection):
    limit: int = Field(25, ge=1, le=MAX_PAGE_ENTRIES)


class NextClaim(_Selection):
    """A request for the next item that matches the given fields."""

    model_config = ConfigDict(extra="forbid")

    session: _Session = ""


class ClaimChange(BaseModel, extra="forbid"):
    """A request to take, renew or release the claim on an item."""

    session: _Session = ""
    release: bool = False


class FormEntries(FormAnswers):
    """The changes in a form, which may start from a candidate."""

    candidate: str = Field("", max_length=64, description="The id of a vote's candidate.")


class WaitDecision(FormEntries):
    """A decision. Without a value, fields or a candidate, an output is accepted as it is."""

    kind: DecisionKind
    value: Any = Field(None, description="The answer, or the whole accepted value.")
    note: str = Field("", max_length=2_000)
    blame: str = Field(
        "", max_length=500, description="For reject: an earlier step that runs again with the note."
    )
    remove_notes: RemovedNotes = ()
    effects: EffectNames = Field((), description="For same and undone: the listed effects meant.")
    undoable: bool = Field(False, description="Whether to wait for the server's `undo_s`.")


@dataclass(frozen=True, kw_only=True)
class FormItem(ReviewItem):
    """An item with its form, which is never truncated.

    Attributes:
        question: The question, without the reason why the last answer was invalid.
        problems: The reasons why the last answer or edit was invalid.
        decided_fields: The value of each of `decided`.
        proposed_fields: The value of each of `proposed`, or null if it has none.
        has_approvers: Whether the server has a rule `approvers`. An edit then needs approval.
    """

    form: Form
    question: str
    problems: tuple[FieldProblem, ...]
    decided_fields: tuple[FormField, ...]
    proposed_fields: tuple[FormField | None, ...]
    has_approvers: bool


@dataclass(frozen=True, slots=True)
class ClaimedItem:
    """The claimed item, or null if none is free, and the seconds until the claim expires."""

    item: FormItem | None
    expires_s: int = CLAIM_S


@dataclass(frozen=True, slots=True)
class ClaimState:
    """Whether the client holds the claim on an item."""

    is_held: bool


@review_router.get("", response_model=ReviewPage)
async def list_waits(
    query: Annotated[_Listing, Query()], services: Serving, principal: Reader, _: HeavySlot
) -> ReviewPage:
    """List the undecided waits of the pipelines that the client may use, oldest run first."""
    wanted = query.build_filter(principal)
    return await services.client.reviews.page(wanted, limit=query.limit, after=query.after)


@review_router.post("/claim", response_model=ClaimedItem)
async def claim_next_wait(
    posted: NextClaim, services: Serving, principal: Operator, _: HeavySlot
) -> ClaimedItem:
    """Claim and return the first item that no other reviewer holds."""
    item = await services.client.reviews.claim_next(
        f"{principal.name} {posted.session}",
        posted.build_filter(principal),
        after=posted.after,
        max_chars=_TEXT_CHARS,
        by=principal.name,
    )
    return ClaimedItem(await _with_form(services, item, principal) if item else None)


@review_router.get("/{run_id}/{wait_id}", response_model=FormItem)
async def get_wait(
    run_id: RunPath,
    wait_id: _WaitPath,
    services: Serving,
    principal: Reader,
    _: HeavySlot,
    full: Annotated[bool, Query(description="Whether to return long values in full.")] = False,
) -> FormItem:
    """Return a wait with its inputs, output, candidates and effects."""
    item = await services.client.reviews.item(
        run_id, wait_id, max_chars=None if full else _TEXT_CHARS
    )
    check_pipeline_access(principal, item.pipeline)
    return await _with_form(services, item, principal)


@review_router.get("/{run_id}/{wait_id}/same-cause", response_model=list[WaitView])
async def list_same_cause(
    run_id: RunPath, wait_id: _WaitPath, services: Serving, principal: Reader, _: HeavySlot
) -> list[WaitView]:
    """List a question whether an effect has happened, and the others with its cause."""
    run = await RunDecisions.read(services.client.logs, run_id)
    check_pipeline_access(principal, run.state.plan.spec.name)
    return await services.client.reviews.with_same_cause(run_id, wait_id)


@review_router.post("/{run_id}/{wait_id}/claim", response_model=ClaimState)
async def claim_wait(
    run_id: RunPath, wait_id: _WaitPath, posted: ClaimChange, services: Serving, principal: Operator
) -> ClaimState:
    """Take, renew or release the claim on an item."""
    run = await RunDecisions.read(services.client.logs, run_id)
    check_pipeline_access(principal, run.state.plan.spec.name)
    reviewer = f"{principal.name} {posted.session}"
    wait = wait_view(run.state, run.wait(wait_id))
    return ClaimState(await services.client.reviews.claim(reviewer, wait, release=posted.release))


@review_router.post("/{run_id}/{wait_id}/check", response_model=FormCheck)
async def check_form(
    run_id: RunPath,
    wait_id: _WaitPath,
    posted: FormEntries,
    services: Serving,
    principal: Operator,
    _: HeavySlot,
) -> FormCheck:
    """Validate a form without saving it. `wait_id` may be the `digest` of a result's form.

    The validators of an output's type run only if this server can load the pipeline.
    """
    logs = services.client.logs
    run = await RunDecisions.read(logs, run_id)
    check_pipeline_access(principal, run.state.plan.spec.name)
    try:
        wait = run.wait(wait_id)
    except WaitEnded:  # Saving reports this, while the reviewer can keep typing.
        return FormCheck((), {})
    if question := _find_typed_question(wait):
        return await runtime_threads.run(check_answer, AnswerFields(question), posted.answers)
    if not wait.takes_value:
        return FormCheck((), {})
    offer = await Offer.read(logs, run.state, wait)
    if posted.candidate:
        offer = offer.narrow_to(posted.candidate)
    compiled = None if run.state.task.parent else await services.pipeline_of(run_id)
    return await user_threads.run(
        check_output, offer, posted.answers, run.state, wait.step, compiled
    )


@review_router.post("/{run_id}/{wait_id}", status_code=202, response_model=Done)
async def decide_wait(
    run_id: RunPath,
    wait_id: _WaitPath,
    posted: WaitDecision,
    services: Serving,
    principal: Operator,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Accept, reject, answer or release. The server's `approvers` rule applies.

    The run's owner verifies a changed value. If that fails, the step waits again, under a new id.
    """
    value = posted.value if "value" in posted.model_fields_set else ...
    decision = Decision(
        run_id,
        wait_id,
        posted.kind,
        value,
        fields=posted.answers,
        candidate=posted.candidate,
        note=posted.note,
        blame=posted.blame,
        remove_notes=posted.remove_notes,
        effects=posted.effects,
        undo_s=services.settings.undo_s if posted.undoable else 0.0,
    )
    command_id = key_id(principal, idempotency_key, ascii(decision))
    return await deliver(services, principal, decision, command_id)


@review_router.post("/{run_id}/{wait_id}/undo", response_model=Done)
async def undo_decision(
    run_id: RunPath, wait_id: _WaitPath, services: Serving, principal: Operator
) -> Done:
    """Withdraw the client's own decision before it takes effect."""
    await services.client.reviews.undo(run_id, wait_id, by=principal.name)
    return Done(run_id=run_id)


def _find_typed_question(wait: OpenWait) -> Question | None:
    """Return the question of a wait whose answer is typed, and not chosen, or None."""
    question = wait.question.result or wait.question
    return question if wait.about == "question" and not question.options else None


async def _with_form(services: Services, item: ReviewItem, principal: Principal) -> FormItem:
    logs = services.client.logs
    run = await RunDecisions.read(logs, item.wait.run_id)
    wait = run.wait(item.wait.id)
    allowed = tuple(step for step in item.earlier_steps if principal.may_use(step.pipeline))
    item = replace(item, earlier_steps=allowed)
    question = item.wait.question
    problem = item.wait.invalid_edit.problem if item.wait.invalid_edit else ""
    if _find_typed_question(wait) and (found := _QUESTION.fullmatch(question)):
        question, problem = found["text"], found["problem"] or ""
    return FormItem(
        **vars(_as_json(item)),
        form=await _build_form(logs, run, wait, item),
        question=question,
        problems=tuple(place_problems(problem)),
        decided_fields=tuple(build_field(Draft(one.value, ())) for one in item.decided),
        proposed_fields=tuple(_proposed_field(one, wait, item) for one in item.proposed),
        has_approvers=not services.approvers.is_default,
    )


def _proposed_field(
    proposed: ProposedDecision, wait: OpenWait, item: ReviewItem
) -> FormField | None:
    value: Any = item.wait.meanings.get(proposed.value, proposed.value)
    if wait.question.form:
        with suppress(InvalidConfig):
            value = read_cell(value, AnswerFields(wait.question).draft.shape, STANDARD)
    value = next((one.output for one in item.candidates if one.id == proposed.value), value)
    return build_field(Draft(value, ())) if proposed.value else None


async def _build_form(logs: RunLogs, run: RunDecisions, wait: OpenWait, item: ReviewItem) -> Form:
    run_id = item.wait.run_id
    if question := _find_typed_question(wait):
        answer = AnswerFields(question)
        form = await build_form(logs, run_id, answer.draft)
        return replace(form, value=form.value and with_descriptions(form.value, answer.schema))
    if wait.about not in ("output", "failure"):
        return await build_form(logs, run_id, None)
    offer = await Offer.read(logs, run.state, wait)
    # Values that differ only in their class can be told apart only as whole candidates.
    if item.disputes and all(
        len({*map(equality_digest, one.values)}) == len(one.values) for one in item.disputes
    ):
        return await build_form(logs, run_id, Draft(item.merged, item.disputes, offer.shape))
    form = await build_form(logs, run_id, offer.draft._replace(disputes=()), offer.output)
    return await runtime_threads.run(_with_candidates, form, item, offer)


def _with_candidates(form: Form, item: ReviewItem, offer: Offer) -> Form:
    assert form.value is not None
    if not item.candidates or (
        not offer.needs_value and (item.original or len(item.candidates) < 2)
    ):
        return form
    fields = [
        build_field(Draft(one.output, (), offer.shape), offer.candidates[one.id])
        for one in item.candidates
    ]
    choices = tuple(
        FormChoice(one.voters, with_differences(field, fields), one.id)
        for one, field in zip(item.candidates, fields, strict=True)
    )
    value = replace(form.value, choices=choices, is_disputed=offer.needs_value)
    return replace(form, value=value)


def _as_json(item: ReviewItem) -> ReviewItem:
    candidates = [
        replace(one, output=None if one.shown.is_truncated else json_value(one.output))
        for one in item.candidates
    ]
    disputes = [
        replace(one, path=tuple(json_value(one.path)), values=tuple(json_value(one.values)))
        for one in item.disputes
    ]
    return replace(
        item,
        candidates=tuple(candidates),
        merged=json_value(item.merged),
        disputes=tuple(disputes),
        decided=tuple(replace(one, value=json_value(one.value)) for one in item.decided),
    )
