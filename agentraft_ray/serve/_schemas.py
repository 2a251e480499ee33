"""The bodies of the HTTP API: requests, short answers, and errors as RFC 9457 problem documents.
The client makes the views of runs.
"""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from agentraft_ray._runtime.commands import MAX_ANSWER_CHARS
from agentraft_ray.client import NodeView
from agentraft_ray.errors import (
    AgentRaftError,
    BatchNotFound,
    ErrorType,
    FingerprintMismatch,
    InvalidConfig,
    LogCorrupted,
    LogRewound,
    OutputNotEncodable,
    PayloadTooLarge,
    RunExpired,
    RunIdConflict,
    RunNotFound,
    StoreError,
    StoreFull,
    StoreUnavailable,
)

__all__ = [
    "PROBLEM_JSON",
    "Accepted",
    "AnswerRequest",
    "Decision",
    "Done",
    "Forked",
    "Forking",
    "Label",
    "PipelineView",
    "Problem",
    "Refusal",
    "Retrying",
    "RunId",
    "Submission",
    "Whoami",
    "encoded",
    "problem_of",
    "problems",
]

PROBLEM_JSON = "application/problem+json"

_KINDS: tuple[tuple[type[AgentRaftError], int, str], ...] = (
    (RunNotFound, 404, "run-not-found"),
    (BatchNotFound, 404, "batch-not-found"),
    (RunExpired, 410, "run-expired"),
    (RunIdConflict, 409, "run-id-conflict"),
    (FingerprintMismatch, 409, "pipeline-changed"),
    (LogRewound, 409, "log-rewound"),
    (OutputNotEncodable, 422, "not-plain-data"),
    (PayloadTooLarge, 413, "too-large"),
    (InvalidConfig, 422, "invalid"),
    (StoreUnavailable, 503, "store-unavailable"),
    (StoreFull, 503, "store-full"),
    (LogCorrupted, 500, "log-corrupted"),
    (StoreError, 503, "store"),
    (AgentRaftError, 409, "conflict"),
)
_MESSAGES = {
    400: "The request cannot be read",
    401: "A valid bearer token is needed",
    403: "Not allowed",
    404: "Not found",
    405: "Not with this method",
    408: "The request took too long to arrive",
    409: "The state of the run does not allow it",
    410: "Only its outcome is left",
    413: "Too large",
    415: "Send application/json",
    422: "A value cannot be what it is",
    429: "Too many requests",
    500: "The server cannot do this",
    503: "Not now",
}


class Problem(BaseModel):
    """An RFC 9457 problem: `type` names its kind, `title` says what that is, `detail` what happened
    here and what to do next.
    """

    type: str
    title: str
    status: int
    detail: str = ""


class Refusal(Exception):
    """A request that is answered with a problem before or instead of what it asks for."""

    def __init__(
        self, status: int, kind: str, detail: str, headers: dict[str, str] | None = None
    ) -> None:
        super().__init__(detail)
        self.problem = _problem(status, kind, detail)
        self.headers = headers or {}


def problem_of(error: AgentRaftError) -> Problem:
    """The problem that an error of ours is to a client."""
    status, kind = next(
        (status, kind) for known, status, kind in _KINDS if isinstance(error, known)
    )
    return _problem(status, kind, str(error))


def encoded(problem: Problem) -> bytes:
    """As it is sent."""
    return json.dumps(problem.model_dump(), ensure_ascii=True).encode()


def problems(*statuses: int) -> dict[int | str, dict[str, Any]]:
    """For the OpenAPI document: that these problems can be answered, besides those of every
    request.
    """
    schema = {"schema": {"$ref": "#/components/schemas/Problem"}}
    every = sorted({400, 401, 403, 408, 413, 415, 422, 429, 500, 503, *statuses})
    return {
        status: {"description": _MESSAGES[status], "content": {PROBLEM_JSON: schema}}
        for status in every
    }


def _problem(status: int, kind: str, detail: str) -> Problem:
    title = _MESSAGES.get(status) or HTTPStatus(status).phrase
    return Problem(type=f"urn:agentraft:{kind}", title=title, status=status, detail=detail)


_NOTE_CHARS_MAX = 2_000
_GOAL_CHARS_MAX = 100_000
_STEP_CHARS_MAX = 250

RunId = Annotated[
    str,
    Field(
        pattern=r"^[A-Za-z0-9._-]{1,128}$",
        description="1 to 128 of A-Z a-z 0-9 . _ -",
        examples=["memo-17"],
    ),
]
StepName = Annotated[
    str,
    Field(
        min_length=1,
        max_length=_STEP_CHARS_MAX,
        description="the name of a step of the run's pipeline",
    ),
]


class _Body(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Submission(_Body):
    """A task for a pipeline that is served here. With a `run_id` of your own it is safe to send it
    again.
    """

    pipeline: str = Field(
        max_length=500, description="one of the names that GET /v1/pipelines lists"
    )
    goal: str = Field(max_length=_GOAL_CHARS_MAX)
    inputs: dict[str, Any] = Field({}, description="plain data for the steps")
    run_id: RunId | None = None


class Decision(_Body):
    """A decision about what a run waits for at a step; with `digest` only if it is about exactly
    that output.
    """

    step: StepName
    digest: str | None = Field(
        None, pattern=r"^[0-9a-f]{64}$", description="of the output that was looked at"
    )
    note: str = Field(
        "", max_length=_NOTE_CHARS_MAX, description="of a denial: the hint for the next attempt"
    )


class AnswerRequest(_Body):
    """The answer to a question of a run: one of its options, or any text where it has none."""

    answer: str = Field(max_length=MAX_ANSWER_CHARS)
    question: str = Field("", description="its id or text, where the run asks several")


class Label(_Body):
    """What a person says of an output: NONE where it is right, else what is wrong with it."""

    step: StepName
    attempt: int = Field(ge=0, le=10_000_000_000, description="the one that made the output")
    label: ErrorType


class Forking(_Body):
    """A new run that shares everything before `step`."""

    step: StepName
    run_id: RunId | None = Field(
        None, description="of the new run; with one of your own it is safe to send it again"
    )
    new_keys: bool = Field(
        False, description="new idempotency keys: the effects of its steps happen again"
    )


class Retrying(_Body):
    """Another try of a run that has failed."""

    budget: dict[str, float] = Field(
        {}, description="limits that replace those of the run: attempts, tokens, usd, seconds"
    )
    fresh: bool = Field(
        False,
        description=(
            "replay no recorded call of the failed step; its effects still do not run again"
        ),
    )


class Accepted(BaseModel):
    """A stored run. `created`: by this very request."""

    run_id: str
    created: bool


class Forked(BaseModel):
    """A run that shall resume; `is_driven`: it does so here. Else it waits until it is resumed."""

    run_id: str
    is_driven: bool


class Done(BaseModel):
    """An accepted decision. `is_ended`: the run has ended; else its coordinator acts on it.
    `missing` = how many other people must approve the same before it counts.
    """

    run_id: str
    is_ended: bool = False
    missing: int = 0


class PipelineView(BaseModel):
    """A pipeline that may be submitted."""

    name: str
    pipeline: str
    steps: int
    graph: list[NodeView]


class Whoami(BaseModel):
    """Who asks, as the server sees it, and what he may."""

    name: str
    scopes: list[str]
    version: str
