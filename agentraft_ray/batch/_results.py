"""The values that a batch returns: its status, its jobs, and its rows with their causes."""

import time
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, NotRequired, TypedDict

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.jobs import JobState
from agentraft_ray._batch_table.statuses import (
    ROW_OUTCOMES,
    ROW_STATUSES,
    Bottleneck,
    PauseKind,
    RowOutcome,
    RowStatus,
)
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._util.display import cost_text, duration_text, format_count, html_facts
from agentraft_ray._values.codec import output_as_json
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.taxonomy import CostView
from agentraft_ray.trace import Action

__all__ = [
    "BOTTLENECK_TEXTS",
    "ROW_OUTCOMES",
    "ROW_STATUSES",
    "BatchRow",
    "BatchState",
    "BatchStatus",
    "Cause",
    "PauseKind",
    "ProbeStatus",
    "ProviderJob",
    "RowOutcome",
    "RowStatus",
    "describe_cost",
    "error_cause",
    "list_jobs",
    "shorten",
]

BatchState = Literal["running", "paused", "interrupted", "waiting", "finished"]

BOTTLENECK_TEXTS: dict[Bottleneck, str] = {
    "ramp_up": "a gradual start",
    "overload": "an overloaded service",
    "latency": "the speed of replies",
    "max_concurrency": "the limit on parallel rows",
    "effects": "the limit for rows with effects",
    "input": "the reading of the input",
    "canary": "the trial of the first rows",
    "budget": "the budget",
    "resources": "a lack of machines",
    "provider_jobs": "the provider's jobs",
    "outage": "an unavailable service",
}
"""The words that follow "limited by". `serve/static/batches.js` has the same ones."""

_MAX_TEXT_CHARS = 2_000


class Cause(TypedDict):
    """The fields of an `Entry` that explain why the row has no good result."""

    cause_kind: str
    cause: str
    reason: str
    culprit: NotRequired[str]


def error_cause(error: AgentRaftError) -> Cause:
    """Return the cause of a row that failed outside its run."""
    kind = type(error).__name__
    return Cause(cause_kind=kind, cause=kind, reason=shorten(f"{kind}: {error}"))


def shorten(text: str) -> str:
    """Return plain text that is short enough to store in an entry."""
    return abbreviate(plain_text(text), _MAX_TEXT_CHARS)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProviderJob:
    """A job in which a provider answers the first requests of a batch's rows.

    Attributes:
        id: The provider's id of the job, or None while it is being submitted.
        model: The model, as ``provider:name``.
        state: "submitting" until the provider has accepted the job, and then "running" until a run
            of the batch collects it. A "cancelled" job is still to be booked, and the provider's
            copies of a "collected" job are still to be deleted.
        rows: The number of rows that await a reply from the job.
        age_s: The seconds since the job was submitted.
    """

    id: str | None
    model: str
    state: JobState
    rows: int
    age_s: float

    def __str__(self) -> str:
        return (
            f"{self.id or 'without an id'} of {self.model} is {self.state}: "
            f"{format_count(self.rows, 'row')}, submitted {duration_text(self.age_s)} ago"
        )


def list_jobs(head: Head) -> tuple[ProviderJob, ...]:
    """Return the jobs of a batch, oldest first."""
    return tuple(
        ProviderJob(
            id=job.id or None,
            model=f"{job.provider}:{job.model}",
            state=job.state,
            rows=head.awaited.get(token, 0),
            age_s=max(0.0, time.time() - job.created_at),
        )
        for token, job in head.jobs.items()
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRow:
    """The result of one input row.

    If voters differ, the culprit in `cause` is the check that has rejected one of their answers, or
    "different answers" if each answer passes the checks. The culprit "declared type" means that the
    last reply did not fit the output type, for example with an unknown class.

    Attributes:
        id: The id as text, or None if it is missing. A row without an id column has a digest.
        position: The row's index in the order in which the batch first read its input.
        status: "waiting" means that the row needs a human's decision, a fix such as a valid API
            key, or another `Batch.run`.
        cause: A short key by which to group rows that did not succeed, or "". It has the kind, the
            step, and in brackets the check or other culprit, as in "rejected:reply (is_polite)" or
            "disagreement:sort (no vote from small)".
        reason: Why the row failed or waits, or "".
        attempts: The number of attempts at all steps, including retries of the row.
        cost: The cost of the row, including its retries.
        effects: The effects that the row has started, whatever its status. Their values are JSON
            data. A result or arguments of more than 2,000 characters become abbreviated text, the
            arguments under the key "...".
        output: The output of the last step in the latest run that has succeeded, or None.
        run_id: The row's current run, or None if it has not started or is invalid.
        input_changed: Whether the latest input has different content under this id. The result
            belongs to the earlier content.
        outdated: Whether `output` belongs to an earlier input, or a retry or fork that should
            replace it has not succeeded.
        accepted: How `output` was accepted: "at once", "agreed" (by a vote), "retried" (with an
            unchanged output), "human", "redrawn" (after a `discard`, or after an operator's retry
            or a rollback under an error bound, which does not cover the row), "rollback", or its
            last repair, such as "extract: retry 1". None without an output.
        edited_by: The steps whose outputs reviewers wrote, with the authors, such as "reply: ann".
        pipeline_version: The version that produced `output`, or else that ran the row. If the row
            continued under another version, the versions are joined by "+".
        code_digest: A digest of the source code with which the row last ran.
        score: How suspect the row's latest outputs are, from 0 to 1: the highest score of its steps
            and their child runs. None without a verdict.
        finding: The verifiers' reasons for not passing those outputs, or None.
        model: The `StepRun.model` of the steps and child runs that produced `output`, joined by
            "; ", or None.
        probability: Their lowest `StepRun.probability`, or None.
        inputs: The inputs of that run, if they were requested and its log still exists.
        answer: The row's right answer, or None if it is unknown. It is the latest value that an
            auditor or reviewer has supplied, or else the value in `answer_column`, unless an
            auditor has marked that value as wrong.
    """

    id: str | None
    position: int
    status: RowStatus
    cause: str = ""
    reason: str = ""
    attempts: int = 0
    cost: CostView = CostView()
    effects: tuple[Action, ...] = ()
    output: Any = None
    run_id: str | None = None
    input_changed: bool = False
    outdated: bool = False
    accepted: str | None = None
    edited_by: str | None = None
    pipeline_version: str | None = None
    code_digest: str | None = None
    score: float | None = None
    finding: str | None = None
    model: str | None = None
    probability: float | None = None
    inputs: Any = field(default=None, repr=False)
    answer: Any = field(default=None, repr=False)

    def to_dict(self) -> dict[str, Any]:
        """Return the row as plain data for JSON."""
        return {attribute.name: getattr(self, attribute.name) for attribute in fields(self)} | {
            "cost": asdict(self.cost),
            "effects": [effect.to_dict() for effect in self.effects],
            "output": output_as_json(self.output),
            "inputs": output_as_json(self.inputs),
            "answer": output_as_json(self.answer),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchStatus:
    """The progress of a batch.

    `bottleneck` reports a step without a node after 20 seconds. It reports a silent model server
    after 6 seconds or three times its slowest recent reply, and after 30 seconds before the first
    reply. A blocking SDK client is reported only after its timeout.

    Attributes:
        name: The name of the batch.
        pipeline: The name of the pipeline that ran it last.
        fingerprint: The fingerprint of that pipeline, in hexadecimal.
        pipeline_version: A digest of the declared settings of the steps and verifiers.
        state: "running" while a process runs it. "paused" after a limit or `Batch.pause` stopped
            it. "interrupted" if rows remain and no process runs it. "waiting" if only waiting rows
            remain. Otherwise "finished", even if rows have failed.
        pause_kind: The limit that paused the batch, or None. "blocked" means that rows cannot
            continue until an error, such as an invalid API key, is fixed.
        reason: Why the batch is paused, interrupted, or waiting for a node or a service, or "".
        redacted_reason: The reason without the last failure, which may quote a row.
        warnings: Findings that do not stop the batch, such as the drift of a first stage.
        collection: For a collected batch, the runs that its rows represent and omit. Otherwise "".
        jobs: The providers' jobs that the batch has not finished collecting, oldest first.
        total: The number of rows, or None until an input of unknown length has been read.
        done: The number of rows that have succeeded, failed or been cancelled.
        pending: The number of rows that have not started, as far as they are known.
        running: The number of rows in progress.
        waiting: The number of rows that need a human's decision, a fix or another `Batch.run`.
        decided: The number of rows with a decision that the next `Batch.run` applies. Only
            `Batch.status` with `refresh` counts them.
        succeeded: The number of rows that have succeeded.
        failed: The number of rows that have failed, including invalid rows.
        cancelled: The number of rows that were cancelled.
        outcomes: The number of rows with each `RowOutcome`.
        blocked_actions: The calls that a guard blocked or a human refused in the rows' latest runs.
        blocked_rows: The number of rows with such a call.
        input_changed: The number of rows whose content has changed since they ran.
        stale: The number of rows whose result or unfinished run has another pipeline version,
            without the ended rows that the latest input lacks.
        gone_failed: The number of failed or cancelled rows that the latest input lacks, such as
            invalid rows that were corrected. They stay in `failed` and `cancelled`.
        erased: The number of cancelled rows that were erased.
        outdated: The number of rows with `BatchRow.outdated`.
        cost: The cost so far. A row in progress is counted when it ends or waits.
        is_cost_estimated: Whether `cost` includes estimates for model calls whose response was
            lost or had no usage. The provider may bill another amount.
        budget_tokens: The budget in tokens, or None.
        budget_usd: The budget in US dollars, or None.
        rows_per_s: The rate at which rows have ended since the batch was last started, or 0 while
            they wait for a node or a service.
        eta_s: The estimated seconds until a running batch ends, or None.
        concurrency: The current limit on the rows in progress in one process, or None unless the
            batch is running.
        bottleneck: Why a running batch does not run more rows at once, or None. "ramp_up": the
            limit is still growing. "overload": calls were refused or timed out. "latency": more
            rows gained too little throughput. "input": rows are not read and started fast enough.
            "resources": no node has room for a step or model, which `reason` names.
            "provider_jobs": the rows wait for `jobs`. "outage": the rows wait for a service or a
            breaker, which `reason` names.
            Otherwise the name of a limit: "max_concurrency", "effects", "canary" or "budget".
        created_at: When the batch was created, in seconds since the epoch.
        updated_at: When it last changed or was running, in seconds since the epoch.
    """

    name: str
    pipeline: str
    fingerprint: str
    pipeline_version: str
    state: BatchState
    pause_kind: PauseKind | None
    reason: str
    redacted_reason: str = ""
    warnings: tuple[str, ...] = ()
    collection: str = ""
    jobs: tuple[ProviderJob, ...] = ()
    total: int | None
    done: int
    pending: int
    running: int
    waiting: int
    decided: int = 0
    succeeded: int
    failed: int
    cancelled: int
    outcomes: dict[RowOutcome, int]
    blocked_actions: int
    blocked_rows: int
    input_changed: int
    stale: int
    gone_failed: int = 0
    erased: int = 0
    outdated: int
    cost: CostView
    is_cost_estimated: bool = False
    budget_tokens: int | None
    budget_usd: float | None
    rows_per_s: float
    eta_s: float | None
    concurrency: int | None
    bottleneck: Bottleneck | None
    created_at: float
    updated_at: float

    def to_dict(self) -> dict[str, Any]:
        """Return the status as plain data for JSON."""
        lists = {"warnings": list(self.warnings), "jobs": list(map(asdict, self.jobs))}
        return asdict(self) | lists

    def _repr_html_(self) -> str:
        counts = [(name, f"{number:,}") for name in ROW_STATUSES if (number := getattr(self, name))]
        ended = (
            f"{self.done:,} of "
            f"{'an unknown number' if self.total is None else format(self.total, ',')}"
        )
        return html_facts(
            [
                ("batch", self.name),
                ("state", self.state),
                ("reason", self.reason),
                ("collection", self.collection),
                *(("warning", warning) for warning in self.warnings),
                *(("job", str(job)) for job in self.jobs),
                ("rows ended", ended),
                *counts,
                ("cost", describe_cost(self)),
                ("limited by", self.bottleneck and BOTTLENECK_TEXTS[self.bottleneck]),
                ("time left", None if self.eta_s is None else f"about {self.eta_s:,.0f} s"),
            ]
        )


class ProbeStatus(BatchStatus):
    """The progress of a diagnosis's probes, which are stored as the rows of a batch."""

    __slots__ = ()


def describe_cost(status: BatchStatus) -> str:
    """Return the cost of a batch, with a note if it is not exact."""
    return cost_text(status.cost, is_estimated=status.is_cost_estimated)
