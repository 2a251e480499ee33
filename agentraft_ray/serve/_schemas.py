"""The request and response bodies of the HTTP API, and errors as RFC 9457 problem documents.

The views of runs are defined in `agentraft_ray.client`.
"""

import json
from http import HTTPStatus
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, StrictInt

from agentraft_ray._core.log.commands import MAX_ANSWER_CHARS
from agentraft_ray._core.protocol.state.effect_questions import MAX_LISTED_EFFECTS
from agentraft_ray._values.cells import NOTATIONS, Cell, NotationName
from agentraft_ray._values.disputes import Choice
from agentraft_ray.client import NodeView
from agentraft_ray.errors import (
    AgentRaftError,
    BatchNotFound,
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
    WaitEnded,
)

PROBLEM_JSON = "application/problem+json"

_KINDS: tuple[tuple[type[AgentRaftError], int, str], ...] = (
    (RunNotFound, 404, "run-not-found"),
    (BatchNotFound, 404, "batch-not-found"),
    (RunExpired, 410, "run-expired"),
    (WaitEnded, 409, "wait-ended"),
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
    400: "Malformed request",
    401: "A valid bearer token is required",
    403: "Not allowed",
    404: "Not found",
    405: "Method not allowed",
    409: "Conflict with the state of the run",
    410: "The run has expired",
    413: "Too large",
    415: "Unsupported media type",
    422: "Invalid value",
    429: "Too many requests",
    500: "Internal server error",
    503: "Service unavailable",
}


class Problem(BaseModel):
    """An RFC 9457 problem document.

    `type` identifies the kind of error, `title` summarizes it, and `detail` describes this
    occurrence and how to fix it.
    """

    type: str
    title: str
    status: int
    detail: str = ""


class Refusal(Exception):
    """An exception that rejects a request with a problem document."""

    def __init__(
        self, status: int, kind: str, detail: str, headers: dict[str, str] | None = None
    ) -> None:
        super().__init__(detail)
        self.problem = _problem(status, kind, detail)
        self.headers = headers or {}


def build_problem(error: AgentRaftError) -> Problem:
    """Convert an AgentRaft exception to a problem document with the matching HTTP status."""
    status, kind = next(
        (status, kind) for known, status, kind in _KINDS if isinstance(error, known)
    )
    return _problem(status, kind, str(error))


def encode_problem(problem: Problem) -> bytes:
    """Serialize a problem document as JSON."""
    return json.dumps(problem.model_dump(), ensure_ascii=True).encode()


def problems(*statuses: int) -> dict[int | str, dict[str, Any]]:
    """Return the OpenAPI responses for these error statuses and those common to all routes."""
    schema = {"schema": {"$ref": "#/components/schemas/Problem"}}
    every = sorted({400, 401, 403, 413, 415, 422, 429, 500, 503, *statuses})
    return {
        status: {"description": _MESSAGES[status], "content": {PROBLEM_JSON: schema}}
        for status in every
    }


def _problem(status: int, kind: str, detail: str) -> Problem:
    title = _MESSAGES.get(status) or HTTPStatus(status).phrase
    return Problem(type=f"urn:agentraft:{kind}", title=title, status=status, detail=detail)


_MAX_NOTE_CHARS = 2_000
_MAX_GOAL_CHARS = 100_000
_MAX_STEP_CHARS = 250

RunId = Annotated[
    str,
    Field(
        pattern=r"^[A-Za-z0-9._-]{1,128}$",
        description="1 to 128 characters from A-Z a-z 0-9 . _ -",
        examples=["memo-17"],
    ),
]
WaitId = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$", description="The `id` of a wait.")]
StepName = Annotated[
    str,
    Field(
        min_length=1,
        max_length=_MAX_STEP_CHARS,
        description="The name of a step in the run's pipeline.",
    ),
]


class _Body(BaseModel):
    model_config = ConfigDict(extra="forbid")


class Submission(_Body):
    """A request to run a served pipeline. With a `run_id`, it is safe to repeat."""

    pipeline: str = Field(max_length=500, description="A pipeline name from GET /v1/pipelines.")
    goal: str = Field(max_length=_MAX_GOAL_CHARS)
    inputs: dict[str, Any] = Field({}, description="The input data for the steps.")
    run_id: RunId | None = None


class StepDecision(_Body):
    """A decision on a step. `digest` is the id of the wait that was reviewed."""

    step: StepName
    digest: WaitId | None = None
    note: str = Field(
        "",
        max_length=_MAX_NOTE_CHARS,
        description="The reason for accepting against a finding, or the hint for the retry.",
    )


RemovedNotes = Annotated[
    tuple[Annotated[str, Field(max_length=_MAX_NOTE_CHARS)], ...],
    Field(max_length=100, description="For a rejection: the earlier notes that no longer apply."),
]


class StepRejection(StepDecision):
    """A rejection of a step's output or start, or of the output of an earlier step."""

    blame: str = Field(
        "", max_length=500, description="An earlier step that runs again with the note."
    )
    remove_notes: RemovedNotes = ()


class PlaceQuery(_Body):
    """A field of a form, as the texts of its inputs."""

    values: list[str] = Field(max_length=100, description="The candidates for the field.")
    row: list[str] = Field([], max_length=100, description="The other cells of its row.")
    label: str = Field("", description="Its name.")


Meaning = Literal[NotationName, "text"]
"""A person's choice among the readings of an entry."""


def _to_cell(text: str, meaning: Meaning | None) -> Cell:
    """Return an entry of a form, with the meaning that its author has chosen."""
    if meaning is None or meaning == "text":
        return Cell(text, meant_type="string" if meaning else "")
    return Cell(text, NOTATIONS[meaning], "any number")


class FormAnswers(_Body):
    """The changes that a reviewer has made in a form, by the names of its fields."""

    fields: dict[str, Any] = Field({}, description="New values. Text is read in the field's type.")
    choices: dict[str, StrictInt] = Field({}, description="The index of a disputed field's value.")
    typed: dict[str, str] = Field({}, description="A person's entries, such as 1.234,50.")
    notations: dict[str, Meaning] = Field(
        {}, description="The meaning of each entry in `typed` that has several."
    )

    @property
    def answers(self) -> dict[str, Any]:
        """The argument for `Draft.with_answers`."""
        typed = {name: _to_cell(it, self.notations.get(name)) for name, it in self.typed.items()}
        return {name: Choice(index) for name, index in self.choices.items()} | typed | self.fields


EffectNames = Annotated[
    tuple[Annotated[str, Field(max_length=500)], ...], Field(max_length=MAX_LISTED_EFFECTS)
]
"""The ids or unique names of effects."""


class AnswerRequest(_Body):
    """The answer to a question: one of its options, or any text if it has no options."""

    answer: str = Field(max_length=MAX_ANSWER_CHARS)
    question: str = Field("", description="The id or text of the question, if the run has several.")
    effects: EffectNames = Field((), description="For same and undone: the listed effects meant.")
    result: str = Field("", description="For yes about an unknown outcome: the effect's result.")


class Forking(_Body):
    """A request to create a run that reuses the results before `step`."""

    step: StepName
    run_id: RunId | None = Field(
        None, description="The id of the new run. With an id, the request is safe to repeat."
    )
    undone: EffectNames = Field((), description="The effects that a human has reversed.")


class Retrying(_Body):
    """A request to retry a failed or cancelled run."""

    budget: dict[str, float] = Field(
        {}, description="New limits for the run: attempts, tokens, usd or seconds."
    )
    undone: EffectNames = Field((), description="The effects that a human has reversed.")
    fresh: bool = Field(
        False,
        description=(
            "If true, the failed step's recorded calls are not replayed. Its effects still do not "
            "run again."
        ),
    )


class Accepted(BaseModel):
    """A submitted run. `created` is true if this request created it."""

    run_id: str
    created: bool


class Forked(BaseModel):
    """A forked or retried run.

    `is_driven` is true if this server is executing it. Otherwise it waits until it is resumed.
    """

    run_id: str
    is_driven: bool


class Done(BaseModel):
    """The response to an accepted decision or cancellation.

    `is_ended` is true if the run has already ended. Otherwise its coordinator applies the decision.
    `missing` is the number of further reviewers who must agree before it takes effect.
    `next_step` describes how to continue the run if no process has taken the decision yet.
    `undo_s` is the number of seconds until the decision takes effect.
    """

    run_id: str
    is_ended: bool = False
    missing: int = 0
    next_step: str = ""
    undo_s: float = 0.0


class PipelineView(BaseModel):
    """A pipeline that clients may submit."""

    name: str
    pipeline: str
    steps: int
    graph: list[NodeView]


class Whoami(BaseModel):
    """The name and scopes of the calling client, and the server's version."""

    name: str
    scopes: list[str]
    version: str
