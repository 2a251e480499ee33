"""The routes under ``/v1``: runs, information about a store and its server, and streams of
server-sent events.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Annotated, Any, TypeVar

from fastapi import APIRouter, Depends, Header, Path, Query, Request, Response
from fastapi.responses import StreamingResponse
from fastapi.security import HTTPBearer
from pydantic import AfterValidator

from agentraft_ray import __version__
from agentraft_ray._protocol.plan import PlanSpec
from agentraft_ray._runtime.observers import place_of
from agentraft_ray.client import (
    AuditReport,
    FeedUpdate,
    NodeView,
    OutputView,
    RunFilter,
    RunPage,
    RunView,
    Timeline,
    Transcript,
)
from agentraft_ray.cluster._pipeline_references import budget_of
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.events import Event, EventType
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunStatusName
from agentraft_ray.serve._auth import Principal, Scope, answer, approve, refuse_pipeline
from agentraft_ray.serve._schemas import (
    Accepted,
    AnswerRequest,
    Decision,
    Done,
    Forked,
    Forking,
    Label,
    PipelineView,
    Refusal,
    Retrying,
    RunId,
    Submission,
    Whoami,
    problem_of,
    problems,
)
from agentraft_ray.serve._services import BreakerView, Services
from agentraft_ray.serve._verifiers import CasePage, MeasuredScore, doubtful, label, measured_scores
from agentraft_ray.verifier.calibration import Calibration

__all__ = [
    "IdempotencyKey",
    "InTurn",
    "Operator",
    "Reader",
    "Serving",
    "key_id",
    "notify",
    "run_router",
    "store_router",
    "stream_router",
]

_HEARTBEAT_S = 15.0  # keeps proxies from closing a silent event stream

# For the document.
_bearer = HTTPBearer(
    auto_error=False, description="a token of this server; the guard has looked at it before"
)


def _services(request: Request) -> Services:
    services: Services = request.app.state.services
    return services


def _measured(request: Request) -> Mapping[str, Calibration]:
    measured: Mapping[str, Calibration] = request.app.state.calibrations
    return measured


def _needs(scope: Scope) -> Callable[..., Principal]:
    def principal(request: Request, _: Annotated[Any, Depends(_bearer)]) -> Principal:
        asks: Principal = request.state.principal
        if scope not in asks.scopes:
            raise Refusal(
                403,
                "scope",
                f"token {asks.name!r} may {', '.join(sorted(asks.scopes))}, but this takes "
                f"{scope!r}",
            )
        return asks

    return principal


Serving = Annotated[Services, Depends(_services)]
Calibrations = Annotated[Mapping[str, Calibration], Depends(_measured)]
Reader = Annotated[Principal, Depends(_needs("read"))]
Submitter = Annotated[Principal, Depends(_needs("submit"))]
Operator = Annotated[Principal, Depends(_needs("operate"))]


async def _stream_slot(services: Serving, who: Reader) -> AsyncIterator[None]:
    with services.streams.one(who.name):
        yield


async def _turn(request: Request, services: Serving, who: Reader) -> AsyncIterator[None]:
    async with services.heavy.one(who.name):
        if await request.is_disconnected():
            raise Refusal(400, "gone", "the client has gone")
        yield


Streaming = Annotated[None, Depends(_stream_slot)]
"""Holds one of the server's slots for event streams until the stream closes."""

InTurn = Annotated[None, Depends(_turn)]
"""The request takes much memory or time, so it waits for a slot, and keeps it until the answer is
read.
"""

RunPath = Annotated[
    str,
    Path(
        pattern=r"^~?[A-Za-z0-9._-]{1,128}$",
        description="the id of a run; write ~. and ~.. for . and ..",
        examples=["memo-17"],
    ),
    AfterValidator(lambda run_id: run_id.removeprefix("~")),
]
"""Browsers and clients take the ids ``.`` and ``..`` for parts of the path."""


async def _decider(run_id: RunPath, services: Serving, who: Operator) -> Principal:
    if who.pipelines:
        refuse_pipeline(who, (await services.client.summary(run_id)).pipeline)
    return who


async def notify(services: Services, run_id: str) -> None:
    """Resume a run that has received a command and has no owner. A child run continues only when
    its ancestors do, so check them too.
    """
    for one in (run_id, *await services.client.ancestors(run_id)):
        await services.host.look(one)


Decider = Annotated[Principal, Depends(_decider)]
"""An operator who may decide about the run in the path."""

IdempotencyKey = Annotated[
    str | None,
    Header(
        alias="Idempotency-Key",
        pattern=r"^[\x21-\x7e]{1,255}$",
        description=(
            "a new one for every action; repeating a request with the same one never repeats the "
            "action"
        ),
    ),
]


def key_id(principal: Principal, key: str | None, *about: str) -> str:
    """The id for a client's idempotency key, "" without one: the same key of another client, or for
    another action, gives another id.
    """
    if key is None:
        return ""
    return "k-" + hashlib.sha256("\n".join((principal.name, *about, key)).encode()).hexdigest()[:24]


T = TypeVar("T")

EVENT_STREAM = "text/event-stream"
_RETRY_MS = 1_000
_END = object()


def frame(kind: str, data: Any, event_id: str | None = None) -> bytes:
    """One event as it is sent; JSON has no line breaks, so it is one line of data."""
    head = f"id: {event_id}\n" if event_id is not None else ""
    return (
        f"{head}event: {kind}\ndata: "
        f"{json.dumps(data, ensure_ascii=True, separators=(',', ':'))}\n\n"
    ).encode()


async def frames(
    source: AsyncIterator[T],
    encode: Callable[[T], bytes],
    heartbeat_s: float,
    closing: asyncio.Event,
) -> AsyncIterator[bytes]:
    """The frames of a source. An
    ``end`` comes when it has ended, a ``problem`` when it failed; at `closing` the stream just
    stops, and its client connects again elsewhere or later.
    """
    yield f"retry: {_RETRY_MS}\n\n".encode()
    closed = asyncio.create_task(closing.wait())
    coming: asyncio.Task[Any] | None = None
    try:
        while True:
            coming = coming or asyncio.create_task(_next(source))
            await asyncio.wait(
                {coming, closed}, timeout=heartbeat_s, return_when=asyncio.FIRST_COMPLETED
            )
            if closed.done():
                return
            if not coming.done():
                yield b": still here\n\n"
                continue
            item, coming = coming.result(), None
            if item is _END:
                yield frame("end", {})
                return
            yield encode(item)
    except AgentRaftError as error:
        yield frame("problem", problem_of(error).model_dump())
    finally:
        tasks = [task for task in (coming, closed) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        if coming is not None and not coming.cancelled():
            coming.exception()  # the client has left
        close = getattr(source, "aclose", None)
        if close is not None:
            await close()


async def _next(source: AsyncIterator[Any]) -> Any:
    try:
        return await anext(source)
    except StopAsyncIteration:
        return _END


_TEXT_CHARS = 65_536  # of an output, at a time
# For the arguments of all calls in a page, and again for their results.
_TRACE_PAGE_CHARS = 2_000_000

run_router = APIRouter(prefix="/v1/runs", tags=["runs"])


@run_router.post(
    "",
    status_code=201,
    response_model=Accepted,
    responses={
        200: {"model": Accepted, "description": "The run was there before"},
        **problems(409, 410),
    },
)
async def submit_run(
    asked: Submission,
    response: Response,
    services: Serving,
    who: Submitter,
    idempotency_key: IdempotencyKey = None,
) -> Accepted:
    """Start a run. The answer comes when the run is stored; from then on it is not lost.

    With an `Idempotency-Key` or a `run_id` the same request can be sent again at any time, by a
    client that missed the answer: it never makes a second run.
    """
    if who.pipelines and (plan := services.host.plans().get(asked.pipeline)) is not None:
        refuse_pipeline(who, plan.name)
    run_id = asked.run_id or key_id(who, idempotency_key, "submit") or uuid.uuid4().hex
    created = await services.host.start(
        asked.pipeline, Task(asked.goal, asked.inputs, run_id), run_id
    )
    response.status_code = 201 if created else 200
    response.headers["location"] = _path(run_id)
    return Accepted(run_id=run_id, created=created)


@run_router.get("", response_model=RunPage, responses=problems())
async def list_runs(
    services: Serving,
    _: Reader,
    status: Annotated[
        list[RunStatusName] | None, Query(description="only runs of these statuses")
    ] = None,
    pipeline: Annotated[str, Query(max_length=500)] = "",
    text: Annotated[str, Query(max_length=200, description="in the id or the goal")] = "",
    limit: Annotated[int, Query(ge=1, le=500)] = 50,
    after: Annotated[
        str | None, Query(max_length=200, description="`next` of the page before")
    ] = None,
    run_id: Annotated[
        list[RunId] | None,
        Query(alias="id", max_length=100, description="these runs, and no filter"),
    ] = None,
) -> RunPage:
    """Runs, newest first: those that have not finished, then the others. A page may be short and
    still have a `next`.
    """
    if run_id:
        return RunPage(tuple(await services.client.summaries(run_id)))
    wanted = RunFilter(frozenset(status or ()), pipeline, text)
    return await services.client.page(wanted, limit=limit, after=after)


@run_router.get("/{run_id}", response_model=RunView, responses=problems(404, 410))
async def get_run(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    steps_from: Annotated[int, Query(ge=0, le=10_000_000)] = 0,
    steps_count: Annotated[int, Query(ge=0, le=500)] = 100,
) -> RunView:
    """One run in full, with some of its steps."""
    return await services.client.view(run_id, steps_from=steps_from, steps_count=steps_count)


@run_router.get("/{run_id}/timeline", response_model=Timeline, responses=problems(404, 410))
async def get_timeline(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    start: Annotated[int, Query(ge=0, le=10_000_000_000)] = 0,
    count: Annotated[int, Query(ge=1, le=1_000)] = 200,
) -> Timeline:
    """The records of its log, one entry each."""
    return await services.client.timeline(run_id, start=start, count=count)


@run_router.get("/{run_id}/output", response_model=OutputView, responses=problems(404, 409, 410))
async def get_output(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    __: InTurn,
    step: Annotated[str, Query(max_length=250)] = "",
    position: Annotated[
        int, Query(ge=-1, le=10_000_000_000, description="of a record in the timeline")
    ] = -1,
    start: Annotated[
        int, Query(ge=0, le=10_000_000_000, description="`next` of the part before")
    ] = 0,
) -> OutputView:
    """What a step has made: the output that waits for a decision, else the one that is committed.

    With `position` instead the output that this record is about, also one that was rejected, where
    the run keeps those; at 0 the inputs of the task. `text` is what people decide about, in parts
    of 65,536 characters; a decision with the `digest` is about exactly that.
    """
    return await services.client.output(
        run_id, step, position=position, start=start, count=_TEXT_CHARS
    )


@run_router.get("/{run_id}/trace", response_model=Transcript, responses=problems(404, 409, 410))
async def get_trace(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    __: InTurn,
    step: Annotated[str, Query(min_length=1, max_length=250)],
    attempt: Annotated[
        int | None,
        Query(
            ge=0, le=10_000_000_000, description="starts at 0; the default is the latest attempt"
        ),
    ] = None,
    start: Annotated[
        int, Query(ge=0, le=10_000_000_000, description="`next` of the previous page")
    ] = 0,
    count: Annotated[int, Query(ge=1, le=500)] = 100,
) -> Transcript:
    """Return a page of the calls that one attempt at a step made, with the verdicts of guards and
    the attempt's outcome.

    The arguments and the result of each call are shortened to 2,000,000 / `count` characters. If a
    call has `is_truncated` set, request it alone, with its `index` as `start` and a `count` of 1.
    """
    return await services.client.transcript(
        run_id, step, attempt, start=start, count=count, max_chars=_TRACE_PAGE_CHARS // count
    )


@run_router.get("/{run_id}/audit", response_model=AuditReport, responses=problems(404, 410))
async def audit_run(run_id: RunPath, services: Serving, _: Reader, __: InTurn) -> AuditReport:
    """Whether its log is whole, and every commit carries a passing verdict about exactly its
    output.
    """
    return await services.client.audit(run_id)


@run_router.post(
    "/{run_id}/approve", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def approve_step(
    run_id: RunPath,
    decision: Decision,
    services: Serving,
    who: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Approve what the run waits for at a step. Where several people must, it counts with the last
    of them.
    """
    words = {"by": who.name, "note": decision.note, "digest": decision.digest or ""}
    command_id = key_id(who, idempotency_key, "approve", run_id)
    missing = await approve(
        services.client, services.approvers, run_id, decision.step, command_id=command_id, **words
    )
    await notify(services, run_id)
    return Done(run_id=run_id, missing=missing)


@run_router.post(
    "/{run_id}/deny", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def deny_step(
    run_id: RunPath,
    decision: Decision,
    services: Serving,
    who: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Refuse it: the output is discarded and the step tries again, within its retries; refusing to
    start a step ends the run.
    """
    words = {"by": who.name, "note": decision.note, "digest": decision.digest or ""}
    await services.client.deny(
        run_id, decision.step, command_id=key_id(who, idempotency_key, "deny", run_id), **words
    )
    await notify(services, run_id)
    return Done(run_id=run_id)


@run_router.post(
    "/{run_id}/answer", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def answer_question(
    run_id: RunPath,
    said: AnswerRequest,
    services: Serving,
    who: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Answer a question of the run or of one of its child runs. `question` is the `digest` that the
    run shows with it. The first answer counts; if several reviewers must decide, the first answer
    that enough of them give. The rules of the run that asks apply.
    """
    command_id = key_id(who, idempotency_key, "answer", run_id)
    missing = await answer(
        services.client,
        services.approvers,
        run_id,
        said.answer,
        question=said.question,
        who=who,
        command_id=command_id,
    )
    await notify(services, run_id)
    return Done(run_id=run_id, missing=missing)


@run_router.post("/{run_id}/label", response_model=Label, responses=problems(404, 409, 410))
async def label_output(run_id: RunPath, said: Label, services: Serving, who: Decider) -> Label:
    """Say whether an output is right, in the server's file of cases: judges are fitted to such
    labels, and verifiers measured with them. The run stays as it is. The last label counts.
    """
    async with services.heavy.one(who.name):
        await label(services.settings.cases, run_id, said)
    return said


@run_router.post(
    "/{run_id}/cancel", status_code=202, response_model=Done, responses=problems(404, 410)
)
async def cancel_run(
    run_id: RunPath, services: Serving, who: Decider, idempotency_key: IdempotencyKey = None
) -> Done:
    """Cancel a run in any state. One that has finished stays as it is."""
    command_id = key_id(who, idempotency_key, "cancel", run_id)
    is_ended = await services.client.cancel(run_id, by=who.name, command_id=command_id)
    if not is_ended:
        await notify(services, run_id)
    return Done(run_id=run_id, is_ended=is_ended)


@run_router.post(
    "/{run_id}/retry", status_code=202, response_model=Forked, responses=problems(404, 409, 410)
)
async def retry_run(
    run_id: RunPath, services: Serving, who: Decider, asked: Retrying | None = None
) -> Forked:
    """Try a run again that has failed or was cancelled: under its own id and keys, from where it
    failed, with fresh retries.
    """
    asked = asked or Retrying.model_validate({})
    await services.client.retry(
        run_id, budget=budget_of(asked.budget), by=who.name, fresh=asked.fresh
    )
    return Forked(run_id=run_id, is_driven=await services.host.resume(run_id))


@run_router.post(
    "/{run_id}/fork", status_code=201, response_model=Forked, responses=problems(404, 409, 410)
)
async def fork_run(
    run_id: RunPath,
    asked: Forking,
    response: Response,
    services: Serving,
    who: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Forked:
    """A new run of the same pipeline that shares everything before a step, and continues from
    there.
    """
    new_id = asked.run_id or key_id(who, idempotency_key, "fork", run_id) or None
    made = await services.client.fork(run_id, asked.step, new_id=new_id, new_keys=asked.new_keys)
    response.headers["location"] = _path(made)
    return Forked(run_id=made, is_driven=await services.host.resume(made))


def _path(run_id: str) -> str:
    return f"/v1/runs/{'~' if run_id in {'.', '..'} else ''}{run_id}"


_COUNTING_S = 5.0  # before an answer with what is counted so far

store_router = APIRouter(prefix="/v1", tags=["store"])


@store_router.get("/pipelines", response_model=list[PipelineView], responses=problems())
async def list_pipelines(services: Serving, _: Reader) -> list[PipelineView]:
    """What may be submitted here, by name."""
    return [_pipeline(name, spec) for name, spec in sorted(services.host.plans().items())]


@store_router.get("/verifiers", response_model=list[MeasuredScore], responses=problems())
async def list_verifiers(
    services: Serving, measured: Calibrations, _: Reader
) -> list[MeasuredScore]:
    """What verifiers did, counted from all logs of the store, and what their calibrations measured,
    where this server has these. Reading many logs takes a while: until all are read, the counts are
    too low and `is_complete` is false.
    """
    scores, is_complete = await services.client.scores.current(_COUNTING_S)
    return measured_scores(scores, measured, is_complete=is_complete)


@store_router.get("/cases", response_model=CasePage, responses=problems())
async def list_doubtful_cases(
    services: Serving,
    _: Reader,
    __: InTurn,
    start: Annotated[
        int, Query(ge=0, le=10_000_000_000, description="`next` of the page before")
    ] = 0,
    limit: Annotated[int, Query(ge=1, le=100)] = 20,
) -> CasePage:
    """Outputs that a person should check: a verifier was unsure, two of them disagreed, or a person
    decided otherwise. They are in the server's file of cases, which `agentraft verifier logs`
    writes, until a person has labelled them.
    """
    return await doubtful(services.settings.cases, start, limit)


@store_router.get("/breakers", response_model=list[BreakerView], responses=problems())
async def list_breakers(services: Serving, _: Reader) -> list[BreakerView]:
    """The state of the breakers that runs of this server use, the open ones first."""
    return await services.host.breakers()


@store_router.get("/me", response_model=Whoami, responses=problems())
async def who_am_i(who: Reader) -> Whoami:
    """Who asks, and what he may."""
    return Whoami(name=who.name, scopes=sorted(who.scopes), version=__version__)


def _pipeline(name: str, spec: PlanSpec) -> PipelineView:
    graph = [
        NodeView(
            name=step.name,
            after=tuple(spec.block[parent].name for parent in step.parents),
            status="pending",
            total=spec.repeats,
            committed=0,
            goal=step.goal,
            criticality=step.criticality,
            needs_approval=bool(step.needs_approval or step.approve_before),
        )
        for step in spec.block
    ]
    return PipelineView(
        name=name, pipeline=spec.name, steps=len(spec.block) * spec.repeats, graph=graph
    )


stream_router = APIRouter(prefix="/v1", tags=["streams"])

_LIVE_ONLY = {EventType.STEP_START, EventType.STEP_VERIFYING, EventType.STEP_WAITING}
_KINDS = [kind.value for kind in EventType if kind not in _LIVE_ONLY]


def _stream(*kinds: str) -> dict[int | str, dict[str, Any]]:
    """For the OpenAPI document: a stream of events of these kinds. Each is described as FastAPI and
    OpenAPI 3.2 do it.
    """
    item = {
        "type": "object",
        "properties": {
            "id": {"type": "string", "description": "for Last-Event-ID"},
            "event": {"enum": [*kinds, "end", "problem"]},
            "data": {"type": "string", "contentMediaType": "application/json"},
        },
        "required": ["event", "data"],
    }
    return {
        200: {"description": "Server-sent events", "content": {EVENT_STREAM: {"itemSchema": item}}}
    }


@stream_router.get(
    "/runs/{run_id}/events",
    response_class=Response,
    responses={
        **_stream(*_KINDS),
        204: {"description": "The run has ended, and nothing comes after that event"},
        **problems(404, 409, 410),
    },
)
async def follow_run(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    __: Streaming,
    last_event_id: Annotated[str | None, Header(alias="Last-Event-ID", max_length=200)] = None,
    after: Annotated[
        str | None,
        Query(max_length=200, description="the same, for clients that cannot send that header"),
    ] = None,
) -> Response:
    """The events of a run that derive from its log, each once and in order, and further ones as
    they come; then an `end`.

    Who connects again with the id of the last event that came misses none and gets none twice, from
    any server over this store.
    """
    known = last_event_id or after
    place = place_of(run_id, known)
    summary = await services.client.summary(run_id)
    is_over = summary.status not in {"running", "waiting"}
    if (
        is_over
        and place[0] == summary.records - 1
        and not [event async for event in services.client.events(run_id, known)]
    ):
        return Response(status_code=204)
    return _streamed(services, services.client.follow(run_id, known), _event_frame)


@stream_router.get(
    "/changes", response_class=Response, responses={**_stream("update"), **problems()}
)
async def follow_changes(services: Serving, _: Reader, __: Streaming) -> Response:
    """The change feed of the store: each `update` event lists the runs that changed. After a gap,
    or if `is_partial`, list again.
    """
    return _streamed(services, services.client.change_feed.updates(), _update_frame)


def _streamed(
    services: Services, source: AsyncIterator[T], encode: Callable[[T], bytes]
) -> Response:
    body = frames(source, encode, _HEARTBEAT_S, services.closing)
    return StreamingResponse(
        body,
        media_type=EVENT_STREAM,
        headers={"cache-control": "no-store", "x-accel-buffering": "no"},
    )


def _event_frame(event: Event) -> bytes:
    return frame(event.type.value, event.to_dict(), event.id)


def _update_frame(update: FeedUpdate) -> bytes:
    data = {name: getattr(update, name) for name in FeedUpdate.__dataclass_fields__}
    return frame("update", data)
