"""The routes under ``/v1`` for runs, the store, and streams of server-sent events."""

import asyncio
import dataclasses
import hashlib
import json
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Header, Path, Query, Request, Response
from fastapi.responses import StreamingResponse
from fastapi.security import HTTPBearer
from pydantic import AfterValidator

from agentraft_ray import __version__
from agentraft_ray._core.engine.observers import parse_event_id
from agentraft_ray._core.log.commands import push, wake_command
from agentraft_ray._core.protocol.data.plan import PlanSpec
from agentraft_ray._core.protocol.state.waits import DecisionKind
from agentraft_ray._result import RunStatusName
from agentraft_ray.client import (
    AuditReport,
    Decision,
    FeedUpdate,
    NodeView,
    OutputView,
    RunFilter,
    RunTree,
    Timeline,
    Transcript,
)
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.client._pending_decisions import PendingDecisions
from agentraft_ray.cluster._pipeline_references import build_budget
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.events import Event, EventType
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._auth import (
    Principal,
    Scope,
    check_may_mark_undone,
    check_pipeline_access,
    check_scope,
    decide,
)
from agentraft_ray.serve._schemas import (
    Accepted,
    AnswerRequest,
    Done,
    Forked,
    Forking,
    PipelineView,
    Refusal,
    Retrying,
    RunId,
    StepDecision,
    StepRejection,
    Submission,
    Whoami,
    build_problem,
    problems,
)
from agentraft_ray.serve._services import BreakerView, Services
from agentraft_ray.serve._shown_runs import ShownList, ShownRun, show_list, show_run

_HEARTBEAT_S = 15.0  # Keeps proxies from closing an idle event stream.

# Only for the OpenAPI document. `RequestGuard` checks the token.
_bearer = HTTPBearer(auto_error=False, description="An access token for this server.")


def _services(request: Request) -> Services:
    services: Services = request.app.state.services
    return services


def _require_scope(scope: Scope) -> Callable[..., Principal]:
    def principal(request: Request, _: Annotated[Any, Depends(_bearer)]) -> Principal:
        client_principal: Principal = request.state.principal
        check_scope(client_principal, scope)
        return client_principal

    return principal


Serving = Annotated[Services, Depends(_services)]
Reader = Annotated[Principal, Depends(_require_scope("read"))]
Submitter = Annotated[Principal, Depends(_require_scope("submit"))]
Operator = Annotated[Principal, Depends(_require_scope("operate"))]


async def _stream_slot(services: Serving, principal: Reader) -> AsyncIterator[None]:
    with services.streams.one(principal.name):
        yield


async def _heavy_slot(
    request: Request, services: Serving, principal: Reader
) -> AsyncIterator[None]:
    async with services.heavy.one(principal.name):
        if await request.is_disconnected():
            raise Refusal(400, "gone", "The client disconnected.")
        yield


Streaming = Annotated[None, Depends(_stream_slot)]
"""A dependency that holds one of the server's event stream slots until the stream closes."""

HeavySlot = Annotated[None, Depends(_heavy_slot)]
"""A dependency that queues an expensive request, and holds its slot until the response is read."""

RunPath = Annotated[
    str,
    Path(
        pattern=r"^~?[A-Za-z0-9._-]{1,128}$",
        description="The id of the run. Write ~. and ~.. for the ids . and ..",
        examples=["memo-17"],
    ),
    AfterValidator(lambda run_id: run_id.removeprefix("~")),
]
"""A run id in a URL path. The ``~`` prefix stops clients from normalizing ``.`` and ``..``."""


async def _decider(run_id: RunPath, services: Serving, principal: Operator) -> Principal:
    if principal.pipelines:
        check_pipeline_access(principal, (await services.client.summary(run_id)).pipeline)
    return principal


async def deliver(
    services: Services, principal: Principal, decision: Decision, command_id: str
) -> Done:
    """Store a client's decision, and continue its run if this server has the pipeline."""
    client = services.client
    run_id = decision.run_id
    missing = await decide(client, services.approvers, principal, decision, command_id)
    is_pending = decision.wait_id in await PendingDecisions(client.logs).read()
    if not is_pending:
        await services.notify(run_id)
    next_step = "" if missing else await services.next_step(run_id)
    return Done(
        run_id=run_id,
        missing=missing,
        next_step=next_step,
        undo_s=decision.undo_s if is_pending else 0.0,
    )


Decider = Annotated[Principal, Depends(_decider)]
"""An operator who is allowed to manage the run in the path."""

IdempotencyKey = Annotated[
    str | None,
    Header(
        alias="Idempotency-Key",
        pattern=r"^[\x21-\x7e]{1,255}$",
        description=(
            "A unique key for each action. Repeating a request with the same key does not repeat "
            "the action."
        ),
    ),
]


def key_id(principal: Principal, key: str | None, *about: str) -> str:
    """Derive a command or run id from a client's idempotency key, or return "" without one.

    The same key gives a different id for another client or another action.
    """
    if key is None:
        return ""
    return "k-" + hashlib.sha256("\n".join((principal.name, *about, key)).encode()).hexdigest()[:24]


EVENT_STREAM = "text/event-stream"
_RETRY_MS = 1_000
_END = object()


def frame(kind: str, data: Any, event_id: str | None = None) -> bytes:
    """Encode one server-sent event, with its data as a single line of JSON."""
    head = f"id: {event_id}\n" if event_id is not None else ""
    return (
        f"{head}event: {kind}\ndata: "
        f"{json.dumps(data, ensure_ascii=True, separators=(',', ':'))}\n\n"
    ).encode()


async def frames[T](
    source: AsyncIterator[T],
    encode: Callable[[T], bytes],
    heartbeat_s: float,
    closing: asyncio.Event,
) -> AsyncIterator[bytes]:
    """Yield the items of `source` as server-sent events, with heartbeats in between.

    The stream finishes with an
    ``end`` event, or with a ``problem`` event if the source fails. When `closing` is set, the
    stream stops without either, so that the client reconnects.
    """
    yield f"retry: {_RETRY_MS}\n\n".encode()
    closed = asyncio.create_task(closing.wait())
    next_item: asyncio.Task[Any] | None = None
    try:
        while True:
            next_item = next_item or asyncio.create_task(_next(source))
            await asyncio.wait(
                {next_item, closed}, timeout=heartbeat_s, return_when=asyncio.FIRST_COMPLETED
            )
            if closed.done():
                return
            if not next_item.done():
                yield b": still here\n\n"
                continue
            item = next_item.result()
            next_item = None
            if item is _END:
                yield frame("end", {})
                return
            yield encode(item)
    except AgentRaftError as error:
        yield frame("problem", build_problem(error).model_dump())
    finally:
        tasks = [task for task in (next_item, closed) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        if next_item is not None and not next_item.cancelled():
            # Mark the exception as retrieved, because the client has disconnected.
            next_item.exception()
        close = getattr(source, "aclose", None)
        if close is not None:
            await close()


async def _next(source: AsyncIterator[Any]) -> Any:
    try:
        return await anext(source)
    except StopAsyncIteration:
        return _END


_TEXT_CHARS = 65_536  # The characters of an output in one response.
# The character limit for the arguments of all calls in a page. Their results have the same limit.
_TRACE_PAGE_CHARS = 2_000_000

run_router = APIRouter(prefix="/v1/runs", tags=["runs"])


@run_router.post(
    "",
    status_code=201,
    response_model=Accepted,
    responses={
        200: {"model": Accepted, "description": "The run already exists"},
        **problems(409, 410),
    },
)
async def submit_run(
    payload: Submission,
    response: Response,
    services: Serving,
    principal: Submitter,
    idempotency_key: IdempotencyKey = None,
) -> Accepted:
    """Start a run, and respond as soon as it is durably stored.

    With an `Idempotency-Key` or a `run_id`, the request is safe to repeat and never creates a
    second run.
    """
    if (
        principal.pipelines
        and (served := services.host.pipelines.get(payload.pipeline)) is not None
    ):
        check_pipeline_access(principal, served.plan.spec.name)
    run_id = payload.run_id or key_id(principal, idempotency_key, "submit") or uuid.uuid4().hex
    created = await services.host.start(
        payload.pipeline, Task(payload.goal, payload.inputs, run_id), run_id
    )
    response.status_code = 201 if created else 200
    response.headers["location"] = _path(run_id)
    return Accepted(run_id=run_id, created=created)


@run_router.get("", response_model=ShownList, responses=problems())
async def list_runs(
    services: Serving,
    _: Reader,
    status: Annotated[
        list[RunStatusName] | None, Query(description="Return only runs with these statuses.")
    ] = None,
    pipeline: Annotated[str, Query(max_length=500)] = "",
    text: Annotated[
        str,
        Query(max_length=200, description="Text to search for in the id, row id, goal or error."),
    ] = "",
    limit: Annotated[int, Query(ge=1, le=500)] = 50,
    after: Annotated[
        str | None, Query(max_length=200, description="The `next` value of the previous page.")
    ] = None,
    run_id: Annotated[
        list[RunId] | None,
        Query(
            alias="id",
            max_length=100,
            description="Return exactly these runs, ignoring the other filters.",
        ),
    ] = None,
) -> ShownList:
    """List unfinished runs and then finished runs, newest first.

    A page may be short even if it has a `next` cursor. The runs of an evaluation are listed only if
    `pipeline` names theirs.
    """
    if run_id:
        return await show_list(services.client, await services.client.summaries(run_id))
    wanted = RunFilter(frozenset(status or ()), pipeline, text, has_evaluations=bool(pipeline))
    page = await services.client.page(wanted, limit=limit, after=after)
    return await show_list(services.client, page.runs, page.next)


@run_router.get("/{run_id}", response_model=ShownRun, responses=problems(404, 410))
async def get_run(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    steps_from: Annotated[int, Query(ge=0, le=10_000_000)] = 0,
    steps_count: Annotated[int, Query(ge=0, le=500)] = 100,
) -> ShownRun:
    """Return the details of a run, with one page of its steps."""
    run = await services.client.view(run_id, steps_from=steps_from, steps_count=steps_count)
    return await show_run(services.client, run)


@run_router.get("/{run_id}/timeline", response_model=Timeline, responses=problems(404, 410))
async def get_timeline(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    start: Annotated[int, Query(ge=0, le=10_000_000_000)] = 0,
    count: Annotated[int, Query(ge=1, le=1_000)] = 200,
) -> Timeline:
    """Return a page of the records in a run's log."""
    return await services.client.timeline(run_id, start=start, count=count)


@run_router.get("/{run_id}/output", response_model=OutputView, responses=problems(404, 409, 410))
async def get_output(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    __: HeavySlot,
    step: Annotated[str, Query(max_length=250)] = "",
    position: Annotated[
        int,
        Query(ge=-1, le=10_000_000_000, description="The position of a record in the timeline."),
    ] = -1,
    start: Annotated[
        int, Query(ge=0, le=10_000_000_000, description="The `next` value of the previous part.")
    ] = 0,
) -> OutputView:
    """Return a step's output that is waiting for review, or else its committed output.

    With `position`, return the output in that record instead. Position 0 holds the task's inputs,
    and rejected outputs are available if the run keeps them. `text` is the form for reviewers, in
    parts of 65,536 characters. The `position` of a wait selects exactly its output.
    """
    return await services.client.output(
        run_id, step, position=position, start=start, count=_TEXT_CHARS
    )


@run_router.get("/{run_id}/tree", response_model=RunTree, responses=problems(404, 410))
async def get_tree(run_id: RunPath, services: Serving, _: Reader, __: HeavySlot) -> RunTree:
    """Return the steps, attempts, agents, calls and verdicts of a run, with times and costs."""
    return await services.client.tree(run_id)


@run_router.get("/{run_id}/trace", response_model=Transcript, responses=problems(404, 409, 410))
async def get_trace(
    run_id: RunPath,
    services: Serving,
    _: Reader,
    __: HeavySlot,
    step: Annotated[str, Query(min_length=1, max_length=250)],
    attempt: Annotated[
        int | None,
        Query(
            ge=0,
            le=10_000_000_000,
            description="The number of the attempt, starting at 0. Defaults to the latest attempt.",
        ),
    ] = None,
    start: Annotated[
        int, Query(ge=0, le=10_000_000_000, description="The `next` value of the previous page.")
    ] = 0,
    count: Annotated[int, Query(ge=1, le=500)] = 100,
) -> Transcript:
    """Return a page of one attempt's calls, with guard verdicts and the attempt's outcome.

    The arguments and the result of each call are shortened to 2,000,000 / `count` characters. If a
    call has `is_truncated` set, request it alone, with its `index` as `start` and a `count` of 1.
    """
    return await services.client.transcript(
        run_id, step, attempt, start=start, count=count, max_chars=_TRACE_PAGE_CHARS // count
    )


@run_router.get("/{run_id}/audit", response_model=AuditReport, responses=problems(404, 410))
async def audit_run(run_id: RunPath, services: Serving, _: Reader, __: HeavySlot) -> AuditReport:
    """Check that a run's log is intact, and that every commit has a matching verdict."""
    return await services.client.audit(run_id)


@run_router.post(
    "/{run_id}/accept", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def accept_step(
    run_id: RunPath,
    posted: StepDecision,
    services: Serving,
    principal: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Accept the output, or the start, of a step that is waiting for review.

    If several reviewers are required, the approval takes effect once enough have approved.
    """
    return await _decide_step(services, principal, run_id, "accept", posted, idempotency_key)


@run_router.post(
    "/{run_id}/reject", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def reject_step(
    run_id: RunPath,
    posted: StepRejection,
    services: Serving,
    principal: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Reject the output, or the start, of a step that is waiting for review.

    A rejected output is discarded, and the step runs again if it has retries left. Rejecting the
    start of a step ends the run. With `blame`, the run goes back to that earlier step instead.
    """
    return await _decide_step(services, principal, run_id, "reject", posted, idempotency_key)


async def _decide_step(
    services: Services,
    principal: Principal,
    run_id: str,
    kind: DecisionKind,
    posted: StepDecision,
    key: str | None,
) -> Done:
    command_id = key_id(principal, key, kind, run_id)
    if await _is_repeated(services, run_id, command_id):
        return Done(run_id=run_id)
    blame = posted.blame if isinstance(posted, StepRejection) else ""
    find = services.client.wait_under if blame else services.client.wait_at
    wait = await find(run_id, posted.step, posted.digest or "")
    decision = Decision(wait.run_id, wait.id, kind, note=posted.note, blame=blame)
    if isinstance(posted, StepRejection):
        decision = dataclasses.replace(decision, remove_notes=posted.remove_notes)
    return await deliver(services, principal, decision, command_id)


async def _is_repeated(services: Services, run_id: str, command_id: str) -> bool:
    if not command_id or not (await RunDecisions.read(services.client.logs, run_id)).has(
        command_id
    ):
        return False
    await services.notify(run_id)
    return True


@run_router.post(
    "/{run_id}/answer", status_code=202, response_model=Done, responses=problems(404, 409, 410)
)
async def answer_question(
    run_id: RunPath,
    posted: AnswerRequest,
    services: Serving,
    principal: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Done:
    """Answer a question from a run or one of its child runs.

    `question` is the `id` that the run's view shows with the question. The first answer is used
    or, if several reviewers are required, the first answer on which enough of them agree.
    Permissions are checked against the run that asked the question.
    """
    command_id = key_id(principal, idempotency_key, "answer", run_id)
    if await _is_repeated(services, run_id, command_id):
        return Done(run_id=run_id)
    wait = await services.client.question(run_id, posted.question)
    decision = Decision(
        wait.run_id,
        wait.id,
        "answer",
        posted.answer,
        effects=posted.effects,
        result=posted.result or ...,
    )
    done = await deliver(services, principal, decision, command_id)
    # Record the id in the parent too, so that a repeated request cannot answer another child.
    if command_id and wait.run_id != run_id and not done.missing:
        await push(services.client.logs, run_id, wake_command()._replace(id=command_id))
    return done.model_copy(update={"run_id": run_id})


@run_router.post(
    "/{run_id}/cancel", status_code=202, response_model=Done, responses=problems(404, 410)
)
async def cancel_run(
    run_id: RunPath, services: Serving, principal: Decider, idempotency_key: IdempotencyKey = None
) -> Done:
    """Cancel a run. A finished run is left unchanged."""
    command_id = key_id(principal, idempotency_key, "cancel", run_id)
    is_ended = await services.client.cancel(run_id, by=principal.name, command_id=command_id)
    if not is_ended:
        await services.notify(run_id)
    return Done(run_id=run_id, is_ended=is_ended)


@run_router.post(
    "/{run_id}/retry", status_code=202, response_model=Forked, responses=problems(404, 409, 410)
)
async def retry_run(
    run_id: RunPath, services: Serving, principal: Decider, payload: Retrying | None = None
) -> Forked:
    """Retry a failed or cancelled run from the failed step, keeping its id and idempotency keys."""
    payload = payload or Retrying.model_validate({})
    await check_may_mark_undone(
        services.client, services.approvers, principal, run_id, payload.undone
    )
    await services.client.retry(
        run_id,
        budget=build_budget(payload.budget),
        by=principal.name,
        fresh=payload.fresh,
        undone=payload.undone,
    )
    return Forked(run_id=run_id, is_driven=await services.host.resume(run_id))


@run_router.post(
    "/{run_id}/fork", status_code=201, response_model=Forked, responses=problems(404, 409, 410)
)
async def fork_run(
    run_id: RunPath,
    payload: Forking,
    response: Response,
    services: Serving,
    principal: Decider,
    idempotency_key: IdempotencyKey = None,
) -> Forked:
    """Create a run that reuses the results before a step, and continues from that step.

    The new run shares the original's effects and idempotency keys, so no effect is repeated.
    """
    await check_may_mark_undone(
        services.client, services.approvers, principal, run_id, payload.undone
    )
    new_id = payload.run_id or key_id(principal, idempotency_key, "fork", run_id) or None
    compiled = await services.pipeline_of(run_id)
    code = compiled.code_marks if compiled else None
    fork_id = await services.client.fork(
        run_id, payload.step, new_id=new_id, code=code, undone=payload.undone, by=principal.name
    )
    response.headers["location"] = _path(fork_id)
    return Forked(run_id=fork_id, is_driven=await services.host.resume(fork_id))


def _path(run_id: str) -> str:
    return f"/v1/runs/{'~' if run_id in {'.', '..'} else ''}{run_id}"


store_router = APIRouter(prefix="/v1", tags=["store"])


@store_router.get("/pipelines", response_model=list[PipelineView], responses=problems())
async def list_pipelines(services: Serving, _: Reader) -> list[PipelineView]:
    """List the pipelines that clients may submit."""
    return [
        _pipeline(name, compiled.plan.spec)
        for name, compiled in sorted(services.host.pipelines.items())
    ]


@store_router.get("/breakers", response_model=list[BreakerView], responses=problems())
async def list_breakers(services: Serving, _: Reader) -> list[BreakerView]:
    """List the circuit breakers of this server's runs, open breakers first."""
    return await services.host.breakers()


@store_router.get("/me", response_model=Whoami, responses=problems())
async def who_am_i(principal: Reader) -> Whoami:
    """Return the name and scopes of the calling client."""
    return Whoami(
        name=principal.name,
        scopes=sorted(principal.scopes),
        version=__version__,
    )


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
    """Return the OpenAPI 3.2 description of a stream with these kinds of events."""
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
        204: {"description": "The run has finished, and there are no later events"},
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
        Query(max_length=200, description="An alternative to the Last-Event-ID header."),
    ] = None,
) -> Response:
    """Stream a run's past and future events in order, followed by an `end` event.

    A client that reconnects with the id of its last event neither misses nor repeats an event, on
    any server that uses the same store.
    """
    known = last_event_id or after
    location = parse_event_id(run_id, known)
    summary = await services.client.summary(run_id)
    is_over = summary.status not in {"running", "waiting"}
    if (
        is_over
        and location[0] == summary.records - 1
        and not [event async for event in services.client.events(run_id, known)]
    ):
        return Response(status_code=204)
    return _stream_events(services, services.client.follow(run_id, known), _event_frame)


@stream_router.get(
    "/changes", response_class=Response, responses={**_stream("update"), **problems()}
)
async def follow_changes(services: Serving, _: Reader, __: Streaming) -> Response:
    """Stream `update` events that list the runs that have changed.

    After a disconnection, or if `is_partial` is true, list the runs again.
    """
    return _stream_events(services, services.client.change_feed.updates(), _update_frame)


def _stream_events[T](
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
