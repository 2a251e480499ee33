"""`evaluate`: plans the jobs of an evaluation, runs them as a batch, and collects their records."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import re
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypedDict, Unpack

import msgspec

from agentraft_ray._engine.definitions import step_modules
from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.identity import check_run_id, digest_of_parts
from agentraft_ray._util.import_paths import import_object, path_of
from agentraft_ray._util.in_evaluation import JOBS_PIPELINE, evaluation_process, job_prefix
from agentraft_ray._util.source_digests import running_digests
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray._worker.versions import code_digests
from agentraft_ray.batch._batch import AsyncBatch
from agentraft_ray.batch._input import BatchInput, RowReader
from agentraft_ray.batch._plan import RISKS
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.checkpoint._batches.table import (
    BatchSettings,
    BatchTable,
    Transaction,
    checked_settings,
)
from agentraft_ray.checkpoint._holds import expire_copies
from agentraft_ray.checkpoint._log.lease import Owner
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint._run_store import ERASED
from agentraft_ray.checkpoint.base import CheckpointStore
from agentraft_ray.checkpoint.encryption import EncryptingCipher, NoCipher
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._client import Client
from agentraft_ray.config import AgentRaftConfig
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.coordinator._wrap import ClusterPort, wrap
from agentraft_ray.errors import (
    AgentRaftError,
    BatchNotFound,
    FingerprintMismatch,
    InvalidConfig,
    RunExpired,
)
from agentraft_ray.evaluation._faults.fault import Fault
from agentraft_ray.evaluation._faults.injection import Safety
from agentraft_ray.evaluation._faults.jobs import (
    MAX_JOB_BYTES,
    CleanJob,
    Experiment,
    JobResult,
    JobStep,
    TrialJob,
)
from agentraft_ray.evaluation._faults.library import FAULTS
from agentraft_ray.evaluation._faults.recording import read_recording
from agentraft_ray.evaluation._faults.report import EvaluationReport
from agentraft_ray.evaluation._faults.sandbox import Answer, NoVerifier, check_placement
from agentraft_ray.evaluation._faults.scoring import Scorer, scorer_parameters
from agentraft_ray.evaluation._faults.tools import known_tools
from agentraft_ray.evaluation._faults.trials import CleanRun, Evaluation, Mode, Trial, parts_at
from agentraft_ray.limits import Budget, Limits, OnUndecided, Price, RateLimit
from agentraft_ray.pipeline import Pipeline, Step, Task
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._pipeline import as_pipeline

__all__ = ["Campaign", "Confirm", "evaluate", "faults_named", "new_name", "run_campaign"]

Job = CleanJob | TrialJob

Confirm = Callable[[Sequence[str]], bool]
"""A function that receives the names of undeclared tools, and returns whether they may run."""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,48}")
_MIN_JOBS_RETENTION_S = 3600  # The batch of jobs must not expire between its rounds.
_TRIALS_PER_JOB = 8
# The job size if the trials only run rule-based verifiers, which are fast and free.
_FREE_TRIALS_PER_JOB = 2_000
_log = logging.getLogger("agentraft_ray")

_OTHER_TASKS = 3  # The number of other tasks from which a fault may borrow values.
_MAX_LISTED = 25
_FINISHED = "evaluation.finished"  # A field of the batch's table.
_NEVER = 1_000_000_000  # A failure threshold so high that the breaker never opens.


class PipelineOptions(TypedDict, total=False):
    """The keyword arguments of `wrap` that `evaluate` accepts."""

    verifier: VerifierLike | str | None
    max_retries: int
    rollback_on_failure: bool
    config: AgentRaftConfig | None
    outage_timeout_s: float
    prices: Mapping[str, Price] | None
    rate_limits: Mapping[str, RateLimit] | None
    on_undecided: OnUndecided | None
    limits: Limits | None


async def evaluate(
    pipeline: Pipeline | str,
    tasks: BatchInput = (),
    *,
    id_column: str | None = None,
    answer_column: str | None = None,
    goal: str | None = None,
    runs: Iterable[str] = (),
    source: Client | None = None,
    faults: Iterable[Fault | str] | None = None,
    steps: Collection[str] | None = None,
    mode: Mode = "full",
    scorer: Scorer | None = None,
    controls: int = 1,
    unprotected: bool = False,
    seed: int = 0,
    repeats: int = 1,
    trial: str = "",
    read_only: Collection[str | Callable[..., Any]] = (),
    independent_reads: Collection[str | Callable[..., Any]] = (),
    confirm: bool | Confirm = False,
    stubs: Mapping[str, Any] | None = None,
    answer: Answer | None = None,
    budget: Budget | None = None,
    run_budget: Budget | None = None,
    name: str | None = None,
    ignore_code_changes: bool = False,
    store: CheckpointStore | str | Path | None = None,
    encryption_key: bytes | str | None = None,
    cluster: ClusterPort | None = None,
    max_concurrency: int = 16,
    on_progress: Callable[[BatchStatus], None] | None = None,
    **policy: Unpack[PipelineOptions],
) -> EvaluationReport:
    """Inject faults into a pipeline, and report the outcome of each fault.

    Each task runs once without a fault (the clean run). For each fault, a trial replays that run up
    to the place where the fault is injected (its site) and continues from there, with and without
    verifiers and guards. Calls that are declared as effects never run. Step code does run, so I/O
    that bypasses the step's context happens again. Without `cluster`, other runs in this process
    fail at their next effect until the evaluation ends.

    Args:
        pipeline: The pipeline, or its import path.
        tasks: The tasks to record, as any input of `Coordinator.batch`. Give `Task` objects ids to
            resume or compare evaluations.
        id_column: The column that identifies a row. Defaults to the whole row.
        answer_column: A column of known answers, which the pipeline never sees.
        goal: The goal of every row. Defaults to the column "goal".
        runs: The ids of stored runs to use as clean runs. They are only read.
        source: The client of the store that has `runs`. Defaults to that of `store` or `cluster`,
            and else to that of the configured store.
        faults: The faults, or the names of built-in ones. Defaults to all built-in faults.
        steps: The names of the steps in which to inject faults. Defaults to all steps.
        mode: "full", or "detect" to check only whether the verifiers and guards detect each fault.
            That mode makes no model call for the agent after the clean run.
        scorer: A sync or async function that returns True for a correct run. Its parameters are
            bound by name, and can be `task`, `output`, `outputs` (by step), `effects` (a tuple of
            `TracedCall`) and `expected` (the clean run's output). Without a scorer, the output must
            equal the clean run's. The effects must equal the clean run's too, unless the scorer
            takes `effects`.
        controls: How often each task is repeated without a fault, to detect nondeterminism.
        unprotected: Whether to also run each task without verifiers and guards. Requires `scorer`.
        seed: The seed of the faults' random choices.
        repeats: The number of seeds for each fault and site, counting up from `seed`.
        trial: The id of a single trial to run. By default, all trials run.
        read_only: The tools that are safe to run again, as names or functions.
        independent_reads: The read-only tools whose results no effect changes. Effects are only
            simulated, so calling any other read-only tool after one makes a trial inconclusive.
        confirm: Whether tools that are declared neither as effects nor as read-only may run, or a
            function that takes their names and decides. It is called before anything runs, even
            with no names, and again for each tool that is found later.
        stubs: The results of effects by name. A function receives the effect's arguments as
            keywords. A tool that is named here never runs either.
        answer: A function that answers the text of a question, or returns None. Questions that were
            answered in the clean run get the same answers without calling it.
        budget: The limit on the tokens and dollars of the whole evaluation. A job that has already
            started runs to completion. Each job injects at most eight faults.
        run_budget: The budget of each run, which `wrap` calls `budget`.
        name: The name under which results are stored. An unfinished evaluation with the same name
            and settings resumes, and a finished one is replaced. Defaults to a new name.
        ignore_code_changes: Whether to resume although the application's source has changed.
        store: The store of those results; see `wrap`. Defaults to "memory", even if a store is
            configured.
        encryption_key: The key of that store; see `wrap`.
        cluster: A cluster on which to run the jobs.
        max_concurrency: The maximum number of concurrent jobs.
        on_progress: Receives the status of the batch of jobs twice a second.
        **policy: The verifier and the other settings of the pipeline, as for `wrap`.

    Returns:
        The report. Its `evaluation` has the record of each trial.

    Raises:
        InvalidConfig: An argument is invalid, an undeclared tool was not confirmed, or the code has
            changed since the stored results were produced.
        RunNotFound: One of `runs` does not exist.
        AgentRaftError: A fault, or the scorer on a clean run, raised an exception.
    """
    path, found = (
        (pipeline, as_pipeline(import_object(pipeline)))
        if isinstance(pipeline, str)
        else ("", pipeline)
    )
    if isinstance(found, Pipeline):
        check_placement(found)
    if cluster is not None and isinstance(pipeline, Pipeline):  # agents cannot be pickled
        pipeline = path_of(pipeline, [*step_modules(pipeline), "__main__"]) or pipeline
    independent = _names("independent_reads", independent_reads)
    experiment = Experiment(
        compile=partial(_compiled, pipeline, run_budget, policy),
        faults=faults_named(faults),
        steps=None if steps is None else _names("steps", steps),
        mode=mode,
        seed=seed,
        repeats=repeats,
        controls=controls,
        unprotected=unprotected,
        scorer=scorer,
        answer=answer,
        independent_reads=independent,
        safety=Safety(_names("read_only", read_only) | independent, dict(stubs or {})),
        path=path,
    )
    run_ids = sorted(_names("runs", runs))
    reads_configured = bool(run_ids) and source is None and store is None and cluster is None
    if store is None and cluster is None:
        store = "memory"
    deploy = partial(wrap, store=store, encryption_key=encryption_key, cluster=cluster)
    campaign = Campaign(
        tasks,
        {"id_column": id_column, "answer_column": answer_column, "goal": goal},
        run_ids,
        name or new_name(),
        confirm,
        budget,
        trial,
        max_concurrency,
        on_progress,
        ignore_code_changes,
        on_cluster=cluster is not None,
    )
    async with AsyncExitStack() as opened:
        if reads_configured:
            cipher = None if encryption_key is None else EncryptingCipher(encryption_key)
            source = await opened.enter_async_context(Client(cipher=cipher))
        return EvaluationReport(await run_campaign(experiment, campaign, deploy, source))


def _compiled(
    pipeline: Pipeline | str, budget: Budget | None, policy: PipelineOptions
) -> CompiledPipeline:
    return wrap(pipeline, store="memory", budget=budget, **policy).compiled


def _names(option: str, given: Iterable[str | Callable[..., Any]]) -> frozenset[str]:
    if isinstance(given, str):
        raise InvalidConfig(
            f"{option} must be a collection, got the string {given!r}. Write {option}=[{given!r}]."
        )
    return frozenset(
        item if isinstance(item, str) else getattr(item, "name", None) or item.__name__
        for item in given
    )


def faults_named(faults: Iterable[Fault | str] | None) -> tuple[Fault, ...]:
    """Return the given faults, or all built-in faults for None. Raises InvalidConfig."""
    found = []
    for entry in (
        FAULTS if faults is None else [faults] if isinstance(faults, str | Fault) else faults
    ):
        if not isinstance(entry, Fault) and not (isinstance(entry, str) and entry in FAULTS):
            raise InvalidConfig(
                f"a fault must be a Fault or one of {', '.join(FAULTS)}, got {entry!r:.100}."
            )
        found.append(entry if isinstance(entry, Fault) else FAULTS[entry])
    _check_unique("fault names", (fault.name for fault in found))
    return tuple(found)


def _check_unique(subject: str, names: Iterable[str]) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise InvalidConfig(f"{subject} must be unique, got {repeated[0]!r} more than once.")


def new_name() -> str:
    """Return a name for a new evaluation."""
    return f"{time.strftime('%Y%m%d')}-{uuid.uuid4().hex[:8]}"


@dataclass(frozen=True)
class Campaign:
    """The settings of an evaluation that the workers do not need. See `evaluate`."""

    tasks: BatchInput
    columns: Mapping[str, str | None]
    runs: Sequence[str]
    name: str
    confirm: bool | Confirm = False
    budget: Budget | None = None
    trial: str = ""
    max_concurrency: int = 16
    on_progress: Callable[[BatchStatus], None] | None = field(default=None, repr=False)
    ignore_code_changes: bool = False
    on_cluster: bool = False


async def run_campaign(
    experiment: Experiment,
    campaign: Campaign,
    deploy: Callable[..., Coordinator],
    source: Client | None,
) -> Evaluation:
    """Run an evaluation. `deploy` is `wrap` with the store or cluster of the jobs."""
    compiled = experiment.compile()
    _check(experiment, campaign, compiled)
    tasks = await _read_tasks(campaign, compiled.limits)
    _log.warning(
        "An evaluation cannot stop effects in other Ray tasks and actors, or in processes that "
        "already exist. If a step passes work to them, their effects really run in every trial."
    )
    functions = experiment.scorer, experiment.answer, experiment.faults, experiment.safety.stubs
    code = code_digests(compiled.pipeline, compiled.verifier, *functions)
    code |= running_digests([experiment.path.partition(":")[0]], ())
    experiment = dataclasses.replace(
        experiment, code=code, controls=0 if experiment.mode == "detect" else experiment.controls
    )
    async with AsyncExitStack() as coordinators:
        if not campaign.on_cluster:  # This also covers the time between jobs.
            coordinators.enter_context(evaluation_process())
        jobs = _Jobs(experiment, campaign, compiled, deploy, coordinators)
        return await _Driver(experiment, campaign, compiled, jobs).run(tasks, source)


async def _read_tasks(campaign: Campaign, limits: Limits) -> list[TaskRecord]:
    settings = BatchSettings(**checked_settings(budget=None, **campaign.columns))
    reader, tasks = (
        await user_threads.run(RowReader, campaign.tasks, settings, limits),
        list[TaskRecord](),
    )
    async for rows in reader.chunks(b""):
        for row in rows:
            if row.task is None:
                raise InvalidConfig(
                    f"every task must be valid, but row {len(tasks) + 1} is not: {row.reason}"
                )
            tasks.append(row.task)
    if not tasks and not campaign.runs:
        raise InvalidConfig("an evaluation requires tasks or stored runs. Pass tasks= or runs=.")
    _check_unique("the ids of tasks and runs", [*(task.id for task in tasks), *campaign.runs])
    return tasks


def _check(experiment: Experiment, campaign: Campaign, compiled: CompiledPipeline) -> None:
    if experiment.mode not in ("full", "detect"):
        raise InvalidConfig(f"mode must be 'full' or 'detect', got {experiment.mode!r}.")
    numbers = {
        "controls": (experiment.controls, 0),
        "repeats": (experiment.repeats, 1),
        "max_concurrency": (campaign.max_concurrency, 1),
    }
    for option, (value, least) in {**numbers, "seed": (experiment.seed, 0)}.items():
        if not isinstance(value, int) or not least <= value < 2**62:
            raise InvalidConfig(f"{option} must be an integer of at least {least}, got {value!r}.")
    if not _NAME.fullmatch(campaign.name):
        raise InvalidConfig(
            f"name must be 1 to 48 letters, digits, underscores or hyphens, got {campaign.name!r}."
        )
    if unknown := sorted(
        step for step in experiment.steps or () if compiled.plan.index_of(step) is None
    ):
        raise InvalidConfig(
            f"steps contains names that are not steps of pipeline {compiled.pipeline.name!r}: "
            f"{unknown}."
        )
    if campaign.budget is not None and (
        campaign.budget.attempts is not None or campaign.budget.seconds is not None
    ):
        raise InvalidConfig(
            "the budget of an evaluation can limit only tokens or usd. Remove attempts and "
            "seconds, or set them for each run in run_budget."
        )
    if experiment.unprotected and experiment.scorer is None:
        raise InvalidConfig(
            "unprotected=True requires a scorer that decides which runs are correct. Pass scorer= "
            "(--scorer)."
        )
    scorer_parameters(experiment.scorer)


class _Jobs:
    """A runner that executes an evaluation's jobs as the rows of one batch.

    A tool that is declared neither as an effect nor as read-only runs only after the user confirms
    it.

    Attributes:
        tools: The undeclared tools that have run.
        incomplete: The reason why the batch paused, or "" if it did not.
        is_resumed: Whether the batch already had results.
        changed: The modules whose source has changed since an earlier job ran.
    """

    def __init__(
        self,
        experiment: Experiment,
        campaign: Campaign,
        compiled: CompiledPipeline,
        deploy: Callable[..., Coordinator],
        coordinators: AsyncExitStack,
    ) -> None:
        self.tools: set[str] = set()
        self.incomplete = ""
        self.is_resumed = self.has_unseen_effect = False
        self.changed: set[str] = set()
        self._experiment = experiment
        self._campaign = campaign
        self._deploy = deploy
        self._coordinators = coordinators
        self._pipeline_name = JOBS_PIPELINE + compiled.pipeline.name
        self._batch_name = f"eval-{campaign.name}-{_identity_of(experiment, compiled).hex()[:8]}"
        self._declared = experiment.safety.allowed or frozenset()
        self._allowed = None if campaign.confirm is True else self._declared
        self.coordinator = self._new_coordinator()

    def _new_coordinator(self) -> Coordinator:
        safety = dataclasses.replace(self._experiment.safety, allowed=self._allowed)
        # A cluster restores a run with the latest pipeline of its fingerprint, so each evaluation
        # needs its own.
        step = Step(
            "job",
            JobStep(dataclasses.replace(self._experiment, safety=safety)),
            version=self._batch_name,
        )
        limits = Limits(max_payload_bytes=MAX_JOB_BYTES)
        options = {
            "verifier": NoVerifier(),
            "max_retries": 0,
            "failure_threshold": _NEVER,
            "cooldown_seconds": 0.0,
            "limits": limits,
        }
        coordinator = self._deploy(Pipeline([step], self._pipeline_name), **options)
        self._coordinators.push_async_callback(coordinator.close)
        return coordinator

    def _batch(self, rows: Iterable[Task] | None = None) -> AsyncBatch:
        budget, max_concurrency = self._campaign.budget or Budget(), self._campaign.max_concurrency
        return self.coordinator.batch(
            rows, name=self._batch_name, budget=budget, max_concurrency=max_concurrency
        ).aio

    def confirm(self, tools: Iterable[str], *, is_first: bool = False) -> None:
        """Allow tools to run, or raise InvalidConfig unless the user confirms them."""
        if self._allowed is None:
            return
        confirm, new = (
            self._campaign.confirm,
            sorted(set(tools) - self._allowed - self._experiment.safety.stubs.keys()),
        )
        if not new and not (is_first and callable(confirm)):
            return
        if not callable(confirm) or not confirm(new):
            if not new:
                raise InvalidConfig(
                    "the evaluation must be confirmed, because it repeats any I/O that a step "
                    "performs outside ctx.call and ctx.once. Pass --yes."
                )
            raise InvalidConfig(
                f"these tools are declared neither as effects nor as read-only: {', '.join(new)}. "
                "They would run again for every fault, as does I/O that bypasses the step's "
                "context. List the safe ones in read_only= (--read-only), make the others "
                "effects, or pass confirm=True (--yes)."
            )
        if new:
            self._allowed = self._allowed.union(new)
            self.coordinator = self._new_coordinator()

    async def resume(self) -> None:
        """Continue an unfinished evaluation with this name, or delete a finished one.

        Raises InvalidConfig if the application's code has changed since that evaluation.
        """
        with suppress(BatchNotFound):
            status = await self._batch().status()
            _, fields = await self.coordinator.connection.call(self._table().read([_FINISHED]))
            if fields and not self._campaign.trial:
                await self._batch().delete()
                return
            for row in await self._batch().rows(status="succeeded", limit=1, refresh=False):
                self.is_resumed = True
                self._result(row.output)
            if status.failed:
                await self._batch().retry()

    async def create(self, source: Client | None) -> None:
        """Create the batch of jobs, which expires with the first of the stored runs that it copies.

        An evaluation performs no effects, so it may reuse an expired name.
        """
        call = self.coordinator.connection.call
        reading = (source or self.coordinator.client).store.lifetimes(list(self._campaign.runs))
        runs = await (call(reading) if source is None else reading)
        # A batch keeps its inputs for the second period, which is usually much longer.
        kept_s = (run.retention.log_s for run in runs.values() if run.has_log)
        periods = (Retention(log_s, max(log_s, _MIN_JOBS_RETENTION_S)) for log_s in kept_s)
        await call(self._table().create(retention=min(periods, default=None)))
        client = self.coordinator.client
        owner = Owner(client.store, client.lease_ttl_s, "evaluator-")
        await call(owner.enter())
        self._coordinators.push_async_callback(lambda: call(owner.leave()))
        left_s = (run.retention.log_s - (run.age_s or 0) for run in runs.values() if run.has_log)
        delay_s = max(min(left_s, default=client.store.retention.id_s), _MIN_JOBS_RETENTION_S)
        await call(expire_copies(client.store, self._batch_name, owner.id, delay_s))

    async def finish(self) -> None:
        """Keep later evaluations from reusing the results, except to reproduce a trial."""

        async def mark(transaction: Transaction) -> None:
            transaction.writes[_FINISHED] = b"1"

        await self.coordinator.connection.call(self._table().transact(mark))

    def _table(self) -> BatchTable:
        return BatchTable(self.coordinator.client.logs, self._batch_name)

    def _result(self, data: bytes) -> JobResult:
        """Decode the result of a job. Raises InvalidConfig if the code has changed since."""
        result, campaign = msgspec.msgpack.decode(data, type=JobResult), self._campaign
        present = self._experiment.code
        self.changed |= {name for name, old in result.code.items() if present.get(name, old) != old}
        result.code = {}
        if self.changed and not (campaign.ignore_code_changes or campaign.trial):
            raise InvalidConfig(
                f"evaluation {campaign.name!r} cannot be resumed, because the code has changed "
                f"since its results were stored: {_listed(self.changed)}. Use a new name, and "
                "restart a cluster that has loaded the old code. If the changes cannot affect the "
                "results, pass ignore_code_changes=True (--ignore-code-changes)."
            )
        return result

    async def run_all(self, jobs: Sequence[Job]) -> list[JobResult | None]:
        """Run the jobs and return their results, with None for jobs not run before a pause.

        A job that stopped to have a tool confirmed continues as a new row of the batch.
        """
        results: list[JobResult | None] = [None] * len(jobs)
        pending = dict(enumerate(jobs))
        for number in itertools.count():
            if not pending or self.incomplete:
                break
            found = await self._run_rows(pending, number)
            for index, result in found.items():
                result.trials[:0] = getattr(results[index], "trials", ())
                results[index] = result
                self.has_unseen_effect |= result.has_unseen_effect
                self.tools |= result.tools - self._declared
            self.confirm(name for result in found.values() for name in result.undeclared)
            pending = {
                index: _continued(pending[index], result)
                for index, result in found.items()
                if result.undeclared
            }
        return results

    async def _run_rows(self, jobs: Mapping[int, Job], number: int) -> dict[int, JobResult]:
        indexes: dict[str | None, int] = {}

        def rows() -> Iterator[Task]:
            for index, job in jobs.items():
                data = msgspec.msgpack.encode(job)
                key = (
                    uuid.uuid4().hex
                    if isinstance(job, TrialJob) and job.only
                    else digest_of_parts(data).hex()[:24]
                )
                indexes[row_id := f"{job_prefix(job.task_id)}-{key}-{number}"] = index
                yield Task(f"Evaluate task {job.task_id}", {"job": data}, row_id)

        batch = self._batch(rows())
        # Each round passes only its jobs. They have no effects, and `_result` checks their code.
        status = await batch.run(allow=RISKS, progress=self._campaign.on_progress)
        found = {}
        for row in await batch.rows(refresh=False):
            if row.id in indexes and row.status == "failed":
                # Remove the prefix that names the job's own step.
                reason = row.reason.rpartition("NonRetryableError: ")[2]
                raise AgentRaftError(
                    f"the evaluation of task {jobs[indexes[row.id]].task_id!r} failed: {reason}",
                    run_id=row.run_id,
                )
            if row.id in indexes and row.status == "succeeded":
                found[indexes[row.id]] = self._result(row.output)
        if len(found) < len(jobs):
            reason = (
                status.reason or f"{len(jobs) - len(found)} jobs were cancelled or are waiting."
            )
            self.incomplete = (
                f"{reason} To continue, repeat the evaluation with the name "
                f"{self._campaign.name!r}."
            )
        return found


def _continued(job: Job, result: JobResult) -> Job:
    return msgspec.structs.replace(job, start=result.start) if isinstance(job, TrialJob) else job


def _check_encryption(source: Client, target: Client) -> None:
    if isinstance(source.logs.cipher, NoCipher) or isinstance(
        target.store, InMemoryCheckpointStore
    ):
        return
    if isinstance(target.logs.cipher, NoCipher):
        raise InvalidConfig(
            "The store of an evaluation must be encrypted if its source is, because it receives "
            "copies of the runs. Use an encrypted store, or store='memory'."
        )


def _identity_of(experiment: Experiment, compiled: CompiledPipeline) -> bytes:
    """Return a digest of the settings that stored results depend on."""
    names = [
        [fault.name for fault in experiment.faults],
        experiment.steps,
        experiment.independent_reads,
        set(experiment.safety.stubs),
    ]
    steps = [step.fn for step in compiled.pipeline.block]
    functions = [
        experiment.path,
        compiled.version,
        *map(_label, (experiment.scorer, experiment.answer, *steps)),
    ]
    numbers = [
        experiment.mode,
        experiment.seed,
        experiment.repeats,
        experiment.controls,
        experiment.unprotected,
    ]
    return digest_of_parts(
        msgspec.json.encode([compiled.plan.spec, names, functions, numbers], order="deterministic")
    )


def _label(function: object) -> object:
    """Return an identifier for a function that is the same in every process."""
    if isinstance(function, partial):
        bound = (*function.args, *function.keywords.values())
        return [
            _label(function.func),
            *(repr(entry) for entry in bound if isinstance(entry, str | int | float)),
        ]
    return getattr(function, "__qualname__", type(function).__qualname__)


def _listed(names: Collection[str], separator: str = ", ") -> str:
    more = [f"and {len(names) - _MAX_LISTED} more"] if len(names) > _MAX_LISTED else []
    return separator.join([*sorted(names)[:_MAX_LISTED], *more])


class _Driver:
    """The driver that first runs each task without faults, and then the fault trials."""

    def __init__(
        self, experiment: Experiment, campaign: Campaign, compiled: CompiledPipeline, jobs: _Jobs
    ) -> None:
        self._experiment = experiment
        self._campaign = campaign
        self._compiled = compiled
        self._jobs = jobs
        self._unusable: list[CleanRun] = []
        self._recorded_tools: set[str] = set()

    async def run(self, tasks: Sequence[TaskRecord], source: Client | None) -> Evaluation:
        experiment, campaign, compiled = self._experiment, self._campaign, self._compiled
        planned = [*await self._stored_runs(source), *map(self._task, tasks)]
        if campaign.trial:
            planned = _around(planned, campaign.trial)
        calls_tools = experiment.mode == "full" or tasks or experiment.unprotected
        self._jobs.confirm(
            known_tools(compiled.pipeline) | self._recorded_tools if calls_tools else (),
            is_first=True,
        )
        await self._jobs.resume()
        if planned:
            await self._jobs.create(source)
        await self._check_erased(source)
        # Run the first job alone. It shows early which tools are needed, and whether the scorer
        # works.
        assessed = await self._jobs.run_all(planned[:1])
        assessed += await self._jobs.run_all(planned[1:])
        await self._check_erased(source)
        results = await self._jobs.run_all(self._trial_jobs(planned, assessed))
        trials = sorted(
            (trial for result in results if result is not None for trial in result.trials),
            key=lambda trial: trial.id,
        )
        clean_runs = [
            *self._unusable,
            *(
                assessment.clean
                for assessment in assessed
                if assessment is not None and assessment.clean is not None
            ),
        ]
        if campaign.trial and not trials and not self._jobs.incomplete:
            raise InvalidConfig(
                f"this evaluation has no trial with the id {campaign.trial!r}. Use the same "
                "tasks, faults and seed as the evaluation that reported it."
            )
        if planned and not self._jobs.incomplete and not campaign.trial:
            await self._jobs.finish()
        required = {part for result in assessed if result is not None for part in result.parts}
        if self._jobs.has_unseen_effect:
            required.add("an effect outside the evaluated run (start other pipelines with ctx.run)")
        tested = {
            part
            for trial in trials
            for part in parts_at(trial.category, trial.step, trial.call, trial.argument)
        }
        return Evaluation(
            pipeline=compiled.pipeline.name,
            steps=tuple(map(compiled.plan.name, range(compiled.plan.size))),
            mode=experiment.mode,
            seed=experiment.seed,
            has_scorer=experiment.scorer is not None,
            clean_runs=tuple(clean_runs),
            trials=tuple(trials),
            incomplete=self._jobs.incomplete,
            untested=tuple(sorted(required - tested)),
            warnings=(
                *self._warnings(clean_runs, trials),
                *self._gaps(
                    [assessment for assessment in assessed if assessment is not None], trials
                ),
            ),
        )

    def _task(self, task: TaskRecord) -> CleanJob:
        # Use a separate run id, so that the idempotency keys differ from those of a real run of the
        # task.
        run_id = (
            "eval-"
            + digest_of_parts(self._campaign.name.encode(), task.id.encode(errors="replace")).hex()[
                :16
            ]
        )
        return CleanJob(task.id, run_id, task)

    async def _stored_runs(self, source: Client | None) -> list[CleanJob]:
        jobs, coordinator = [], self._jobs.coordinator
        if source is not None:
            _check_encryption(source, coordinator.client)
            await source.store.open()
        for run_id in map(check_run_id, self._campaign.runs):
            reading = read_recording(
                (source or coordinator.client).logs, run_id, is_simulated=False
            )
            recording = await (coordinator.connection.call(reading) if source is None else reading)
            status = (
                "waiting" if recording.state.finished is None else recording.state.finished.outcome
            )
            if status != "succeeded":
                self._unusable.append(
                    CleanRun(
                        task_id=run_id, status=status, skipped="The stored run has not succeeded."
                    )
                )
                continue
            try:
                jobs.append(
                    CleanJob(
                        run_id, run_id, recording=recording.under(self._compiled.plan).encode()
                    )
                )
            except FingerprintMismatch as error:
                self._unusable.append(
                    CleanRun(task_id=run_id, skipped=f"The stored run cannot be used: {error}.")
                )
            else:
                self._recorded_tools |= recording.tools
        return jobs

    async def _check_erased(self, source: Client | None) -> None:
        """Reject runs that were erased after being read. An erasure finds only stored jobs."""
        coordinator, run_ids = self._jobs.coordinator, list(self._campaign.runs)
        if not run_ids:
            return
        reading = (source or coordinator.client).store.metas(run_ids)
        metas = await (coordinator.connection.call(reading) if source is None else reading)
        for run_id, meta in zip(run_ids, metas, strict=True):
            if isinstance(meta, Exception):
                raise meta
            if meta is not None and meta.outcome == ERASED:
                raise RunExpired(
                    f"Run {run_id!r} was erased during the evaluation, which may have a copy. Run "
                    f"`agentraft erase --evaluation {self._campaign.name}`.",
                    run_id=run_id,
                    outcome=ERASED,
                )

    def _trial_jobs(
        self, planned: Sequence[CleanJob], assessed: Sequence[JobResult | None]
    ) -> list[TrialJob]:
        """Return the trial jobs interleaved by task, so that a small budget covers every task."""
        only, size, tasks = self._campaign.trial, self._job_size(), []
        for index, (job, clean) in enumerate(zip(planned, assessed, strict=True)):
            if clean is None or not clean.candidates or (only and index):
                continue
            window = [
                (index + step) % len(planned) for step in range(min(len(planned), _OTHER_TASKS + 1))
            ]
            others = [other.values for item in window[1:] if (other := assessed[item]) is not None]
            runs = [planned[item].run_id for item in window if planned[item].task is None]
            make = partial(TrialJob, job.task_id, clean.recording, clean.stability, others, runs)
            starts = range(0, clean.candidates, clean.candidates if only else size)
            tasks.append(
                [make(start, min(start + starts.step, clean.candidates), only) for start in starts]
            )
        return [job for turn in itertools.zip_longest(*tasks) for job in turn if job is not None]

    def _job_size(self) -> int:
        pairs = zip(self._compiled.verifiers, self._compiled.pipeline.block, strict=True)
        is_free = self._experiment.mode == "detect" and all(
            verifier.is_cheap(step.criticality) for verifier, step in pairs
        )
        return _FREE_TRIALS_PER_JOB if is_free else _TRIALS_PER_JOB

    def _warnings(self, clean_runs: Sequence[CleanRun], trials: Sequence[Trial]) -> Iterable[str]:
        differing = sum(bool(run.controls_differing) for run in clean_runs)
        if differing and self._experiment.scorer is not None:
            yield (
                f"{differing} of {len(clean_runs)} tasks fail or are wrong when they are repeated "
                "without a fault, so some stopped and silent trials have another cause."
            )
        elif differing:
            yield (
                f"{differing} of {len(clean_runs)} tasks end differently when they are repeated "
                "without a fault, so a difference from the clean run proves nothing. Pass a "
                "scorer."
            )
        if self._experiment.mode == "full" and any(
            step.needs_approval or step.approve_before for step in self._compiled.pipeline.block
        ):
            yield (
                "Approvals that the clean run needed were granted without review, so faults that "
                "a reviewer would notice count as silent."
            )
        if stubbed := [trial.verified.stale_read for trial in trials if trial.verified.stale_read]:
            yield (
                f"{len(stubbed)} trials are inconclusive because of a read after a stubbed "
                f"effect. {stubbed[0]} If no effect changes a tool's results, list it in "
                "independent_reads= (--independent-read)."
            )
        if self._jobs.tools:
            yield (
                "These tools are declared neither as effects nor as read-only, and have run: "
                f"{', '.join(sorted(self._jobs.tools))}."
            )
        if self._jobs.is_resumed:
            yield (
                f"Results of an earlier evaluation named {self._campaign.name!r} were reused. Use "
                "a new name if data, prompt files, models or the arguments of the pipeline have "
                "changed since."
            )
        if self._jobs.changed:
            yield (
                "Some results were stored before the code changed in "
                f"{_listed(self._jobs.changed)}."
            )

    def _gaps(self, assessed: Sequence[JobResult], trials: Sequence[Trial]) -> Iterable[str]:
        """Describe the parts of the pipeline that the trials have not tested."""
        if stale := {
            rule for assessment in assessed for _, rule in assessment.stability.stale_rules
        }:
            yield (
                "These guard rules object to the stored runs' own effects, perhaps because the "
                f"effects have already happened: {_listed(stale)}. Trials in which they object "
                "are inconclusive. Test them with tasks that have not run."
            )
        experiment = self._experiment
        if experiment.faults and (
            places := {place for assessment in assessed for place in assessment.uncovered}
        ):
            yield f"No faults were injected into {_listed(places, '; ')}."
        wanted = {
            fault.name
            for fault in experiment.faults
            if any(experiment.injects(fault, kind) for kind in fault.sites)
        }
        if not trials or self._jobs.incomplete or self._campaign.trial:
            return
        if arguments := {name for result in assessed for name in result.arguments} - {
            f"{trial.call}({trial.argument})" for trial in trials
        }:
            yield f"No fault could change these arguments: {_listed(arguments)}."
        if unused := wanted - {trial.fault for trial in trials}:
            yield f"These faults found nothing to change, and were not tested: {_listed(unused)}."


def _around(planned: Sequence[CleanJob], trial: str) -> list[CleanJob]:
    """Return the jobs that are needed to run a single trial.

    The job of the trial's task comes first. The others supply values that a fault may substitute.
    """
    matches = [index for index, job in enumerate(planned) if trial.startswith(f"{job.task_id}/")]
    if not matches:
        raise InvalidConfig(
            f"trial {trial!r} belongs to no task of this evaluation. A trial id starts with its "
            "task's id and a slash."
        )
    index = max(matches, key=lambda key: len(planned[key].task_id))
    return [*planned[index:], *planned[:index]][: _OTHER_TASKS + 1]
