"""`evaluate`: runs an evaluation as a batch with one row for each task.

The batch's name covers the settings and the code, and a finished batch is replaced, so that CI
never passes on old results. The default store is in memory, because a run that has seen a fault
must not answer for its id in production.
"""

import dataclasses
import itertools
import logging
import re
import time
import uuid
from collections import Counter
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, TypedDict, Unpack

import msgspec
from msgspec.structs import replace

from agentraft_ray._batch_table.settings import BatchSettings, validate_settings
from agentraft_ray._batch_table.table import BatchTable, Transaction
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.source_digests import running_digests
from agentraft_ray._core.compiler.versions import code_digests
from agentraft_ray._core.engine.definitions import step_modules
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.tasks import task_record
from agentraft_ray._util.blocking import user_threads
from agentraft_ray._util.identity import check_run_id, digest_of_parts
from agentraft_ray._util.import_paths import import_object, path_of
from agentraft_ray._util.in_evaluation import JOBS_PIPELINE, evaluation_process, job_prefix
from agentraft_ray._values.cells import column_notation
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._batch import AsyncBatch, Batch, store_access
from agentraft_ray.batch._planning.plan import RISKS
from agentraft_ray.batch._quality.disk_list import DiskList
from agentraft_ray.batch._quality.experiment import Confirm, tool_names
from agentraft_ray.batch._reading.input import BatchInput, RowReader
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.checkpoint._encryption import EncryptingCipher, NoCipher
from agentraft_ray.checkpoint._holds import expire_copies
from agentraft_ray.checkpoint._retention import Retention
from agentraft_ray.checkpoint.base import CheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._client import Client
from agentraft_ray.config import AgentRaftConfig
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.coordinator._wrap import ClusterPort, wrap
from agentraft_ray.errors import BatchNotFound, InvalidConfig
from agentraft_ray.evaluation._faults.fault import Fault
from agentraft_ray.evaluation._faults.injection import Safety, describe_acting_nodes
from agentraft_ray.evaluation._faults.library import FAULTS, OPTIONAL_FAULTS
from agentraft_ray.evaluation._faults.real_errors import WrongOutput
from agentraft_ray.evaluation._faults.report import EvaluationReport
from agentraft_ray.evaluation._faults.results import Results
from agentraft_ray.evaluation._faults.rows import (
    MAX_ROW_BYTES,
    Case,
    Experiment,
    TaskResult,
    TaskStep,
    pack,
    unconfirmed_text,
    unpack,
)
from agentraft_ray.evaluation._faults.sandbox import Answer, NoVerifier, check_placement
from agentraft_ray.evaluation._faults.scoring import Scorer, scorer_parameters
from agentraft_ray.evaluation._faults.stored_runs import StoredRuns
from agentraft_ray.evaluation._faults.trials import Evaluation, Mode
from agentraft_ray.limits import Budget, Limits, OnUndecided, Price, RateLimit
from agentraft_ray.pipeline import Pipeline, Step, Task
from agentraft_ray.pipeline._operations import VerifierLike
from agentraft_ray.pipeline._pipeline import as_pipeline
from agentraft_ray.verifier.calibration._cases import LabelledCase, read_cases

__all__ = ["Campaign", "Confirm", "evaluate", "faults_named", "new_name", "run_campaign"]


_NAME = re.compile(r"[A-Za-z0-9_-]{1,48}")
_MIN_JOBS_RETENTION_S = 3600  # The batch must not expire between its rounds.
_log = logging.getLogger("agentraft_ray")

_OTHER_TASKS = 3  # The number of other tasks from which a fault may borrow values.
_FIRST_TASKS = 8  # The number of clean runs that are made first, and lend their values.
_TRIALS_AT_ONCE = 4  # For each task, unless the user limits the concurrency.
_PAGE_ROWS = 100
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
    pipeline: Pipeline | Step | str,
    tasks: BatchInput | Batch | AsyncBatch = (),
    *,
    id_column: str | None = None,
    answer_column: str | None = None,
    goal: str | None = None,
    runs: Iterable[str] = (),
    source: Client | None = None,
    faults: Iterable[Fault | str] | None = None,
    errors: Iterable[LabelledCase] | str | Path = (),
    steps: Collection[str] | None = None,
    mode: Mode = "full",
    scorer: Scorer | None = None,
    controls: int = 1,
    unprotected: bool = False,
    seed: int = 0,
    repeats: int = 1,
    max_trials: int | None = None,
    unverified: bool = True,
    dry_run: bool = False,
    trial: str = "",
    read_only: Collection[str | Callable[..., Any]] = (),
    independent_reads: Collection[str | Callable[..., Any]] = (),
    confirm: bool | Confirm = False,
    stubs: Mapping[str, Any] | None = None,
    world: Callable[[], object] | None = None,
    answer: Answer | None = None,
    budget: Budget | None = None,
    run_budget: Budget | None = None,
    name: str | None = None,
    store: CheckpointStore | str | Path | None = None,
    encryption_key: bytes | str | None = None,
    cluster: ClusterPort | None = None,
    max_concurrency: int | None = None,
    on_progress: Callable[[BatchStatus], None] | None = None,
    **policy: Unpack[PipelineOptions],
) -> EvaluationReport:
    """Inject faults into a pipeline, and report which of them its checks catch.

    A fault is a deliberate error, such as a changed number or a failing tool. Each task first runs
    without a fault (the clean run). For each fault, a trial replays that run up to the place where
    the fault is injected (its site). It continues from there, with and without verifiers and
    guards.

    Calls that are declared as effects never run. Step code does run, so I/O that bypasses the
    step's context happens again. Without `cluster`, other runs in this process fail at their next
    effect until the evaluation ends.

    If a task is invalid, or its scorer, stub or fault raises an error, only that task fails. It
    counts against `EvaluationReport.check`.

    Without a simulator, an effect returns its result from the clean run if its arguments are equal.
    Otherwise it returns a stub: a short text for an agent's tool, or an empty value of the return
    type for `ctx.once`. A graph with a `Node(acts=True)` is rejected.

    Without `world=`, a step must build a new world whenever it starts, and no other step can read
    it. An exception in a simulator counts as the service's rejection of the call. If you evaluate
    stored runs, their effects keep the recorded results, and the scorer cannot read a world.

    Humans are simulated. A trial repeats the clean run's answers and approvals. Any other wait for
    a human ends the trial as stopped, unless `answer=` answers it.

    In a LangGraph step, faults change each reply of a node's model, and each result of its tools. A
    node that calls neither receives faults in its update only if `checks=` lists it, or if no model
    call of the graph is observed. The mode "detect" tests no node.

    - `runs=[...]` (`--run ID`, `--recent N`) uses stored runs as the clean runs. Guards read
      today's data, so they may block an action because it has already happened. Such a trial is
      inconclusive.
    - `name=` with a durable `store=` resumes an unfinished evaluation, unless the code has changed.
      Changes to data files and libraries are not detected, so use a new name after them. A crash
      repeats the tasks in progress, whose lost calls are missing from the cost.
    - `cluster=` runs the trials on its workers, but rejects steps with their own Ray resources.
      Restart a long-lived cluster after you change the code.

    Examples:
        With its check, this step recovers from a changed number. Without it, the error is silent.

        >>> import asyncio
        >>> from agentraft_ray import Step, Task, llm
        >>> from agentraft_ray.evaluation import evaluate
        >>> def adds_up(output: int, amounts: list[int]) -> bool:
        ...     return output == sum(amounts)
        >>> total = llm("Add up {amounts}.", output=int, model="openai:gpt-6-luna")
        >>> step = Step("total", total, verifier=adds_up)
        >>> tasks = [Task("Add up the invoice", {"amounts": [100, -30]})]
        >>> report = asyncio.run(evaluate(step, tasks, faults=["changed_number"]))
        >>> trial = report.evaluation.trials[0]
        >>> print(trial.verified.outcome, trial.unverified.outcome)
        recovered silent

    Args:
        pipeline: The pipeline or step, or its import path.
        tasks: Any input of `Coordinator.batch`, or a finished batch, whose runs become the clean
            runs. Give `Task` objects ids to resume or compare evaluations.
        id_column: The column that identifies a row. Defaults to the whole row.
        answer_column: A column of known answers, which grade the runs. The pipeline never sees it.
        goal: The goal of every row. Defaults to the column "goal".
        runs: The ids of stored runs to use as clean runs. They are only read.
        source: The client of the store that has `runs`. Defaults to that of `store` or `cluster`,
            and else to that of the configured store.
        faults: The faults, or the names of built-in ones. Defaults to `FAULTS`.
        errors: Labelled outputs or their JSONL file. The wrong ones are replayed through the
            checks, as are those of a finished batch, and reported apart from injected faults.
        steps: The names of the steps in which to inject faults, or of a graph's nodes as
            "step/node". Defaults to all steps.
        mode: "full", or "detect" to check only whether the verifiers and guards detect each fault.
            That mode makes no model call for the agent after the clean run.
        scorer: A sync or async function that returns True for a correct run. Its parameters are
            bound by name, and can be `task`, `output`, `outputs` (by step), `effects` (a tuple of
            `TracedCall`), `expected` (the clean run's output) and `answer` (the known answer, which
            is then not compared otherwise). Without a scorer or an answer, the output must equal
            the clean run's. So must the effects, unless the scorer takes `effects`.
        controls: How often each task is repeated without a fault, to detect nondeterminism.
        unprotected: Whether to also run each task without verification and without a fault.
            Requires `scorer` or known answers.
        seed: The seed of the faults' random choices. They also depend on each task's id, which is
            random for a `Task` without ``id=``. Concurrent calls of one model or tool are numbered
            as they end, so their faults can differ between evaluations.
        repeats: The number of seeds for each fault and site, counting up from `seed`.
        max_trials: The size of a seeded sample of each task's trials. By default, all trials run.
        unverified: Whether to also measure each fault with no verifier, no guard, and the first
            voter alone.
        dry_run: Whether to make only a few clean runs, and return `Evaluation.forecast`.
        trial: The id of a single trial to run. By default, all trials run.
        read_only: The tools that are safe to run again, as names or functions.
        independent_reads: The read-only tools whose results no effect changes. Effects are only
            simulated, so calling any other read-only tool after one makes a trial inconclusive.
        confirm: Whether tools that are declared neither as effects nor as read-only may run, or a
            function that takes their names and decides. It is called before anything runs, even
            with no names, and again for each tool that is found later.
        stubs: The results of effects by name. A function is a simulator: it receives the arguments
            as keywords for every effect of every run, also in the replayed part. A tool that is
            named here never runs either.
        world: A sync or async function that builds the simulators' state before each run, and
            stores it in a `ContextVar`. Steps, stubs and the scorer see that variable.
        answer: A function that answers the text of a question, or returns None. Questions that were
            answered in the clean run get the same answers without calling it.
        budget: The limit on the tokens and dollars of the whole evaluation. A task that has
            started runs all its trials.
        run_budget: The budget of each run, which `wrap` calls `budget`.
        name: The name under which results are stored. An unfinished evaluation with the same name,
            settings and code resumes, and a finished one is replaced. Defaults to a new name.
        store: The store of those results; see `wrap`. Defaults to "memory", even if a store is
            configured.
        encryption_key: The key of that store; see `wrap`.
        cluster: A cluster on which to run the tasks.
        max_concurrency: The maximum number of concurrent runs. By default, the number of tasks
            adapts as in a batch, and a task without simulators runs four trials at once.
        on_progress: See `progress` of `Batch.run`.
        **policy: The verifier and the other settings of the pipeline, as for `wrap`.

    Returns:
        The report. Its `evaluation` has the record of each trial.

    Raises:
        InvalidConfig: An argument is invalid, or the first clean runs need an unconfirmed tool.
        RunNotFound: One of `runs` does not exist.
    """
    path = pipeline if isinstance(pipeline, str) else ""
    found = as_pipeline(import_object(pipeline) if isinstance(pipeline, str) else pipeline)
    if isinstance(found, Pipeline):
        check_placement(found)
    if cluster is not None and isinstance(pipeline, Pipeline):  # agents cannot be pickled
        pipeline = path_of(pipeline, [*step_modules(pipeline), "__main__"]) or pipeline
    independent = tool_names("independent_reads", independent_reads)
    experiment = Experiment(
        compile=partial(_compile, pipeline, run_budget, policy),
        faults=faults_named(faults),
        steps=None if steps is None else tool_names("steps", steps),
        mode=mode,
        seed=seed,
        repeats=repeats,
        max_trials=max_trials,
        unverified=unverified,
        dry_run=dry_run,
        trial=trial,
        controls=controls,
        unprotected=unprotected,
        scorer=scorer,
        answer=answer,
        independent_reads=independent,
        safety=Safety(tool_names("read_only", read_only) | independent, dict(stubs or {}), world),
        path=path,
    )
    run_ids = sorted(tool_names("runs", runs))
    reads_configured = bool(run_ids) and source is None and store is None and cluster is None
    if store in (None, "memory") and cluster is None:
        store = InMemoryCheckpointStore()  # It must outlast the confirmation of a tool.
    deploy = partial(wrap, store=store, encryption_key=encryption_key, cluster=cluster)
    stored = StoredRuns(source, _directly) if source else None
    batch = ""
    if isinstance(tasks, Batch | AsyncBatch):
        if run_ids:
            raise InvalidConfig("runs must be empty if tasks is a batch. Pass only one of them.")
        stored = StoredRuns(*store_access(tasks))
        batch = tasks.name
        tasks = ()
    campaign = Campaign(
        tasks=tasks,
        columns={"id_column": id_column, "answer_column": answer_column, "goal": goal},
        runs=run_ids,
        batch=batch,
        errors=errors,
        name=name or new_name(),
        confirm=confirm,
        budget=budget,
        max_concurrency=max_concurrency,
        on_progress=on_progress,
        on_cluster=cluster is not None,
    )
    async with AsyncExitStack() as opened:
        if reads_configured:
            cipher = None if encryption_key is None else EncryptingCipher(encryption_key)
            stored = StoredRuns(await opened.enter_async_context(Client(cipher=cipher)), _directly)
        return EvaluationReport(await run_campaign(experiment, campaign, deploy, stored))


def _directly(work: Awaitable[Any]) -> Awaitable[Any]:
    return work


def _compile(
    pipeline: Pipeline | Step | str, budget: Budget | None, policy: PipelineOptions
) -> CompiledPipeline:
    return wrap(pipeline, store="memory", budget=budget, **policy).compiled


def faults_named(faults: Iterable[Fault | str] | None) -> tuple[Fault, ...]:
    """Return the given faults, or the default faults for None. Raises InvalidConfig."""
    found = []
    known = {**FAULTS, **OPTIONAL_FAULTS}
    if faults is None:
        faults = FAULTS
    elif isinstance(faults, str | Fault):
        faults = [faults]
    for entry in faults:
        if not isinstance(entry, Fault) and not (isinstance(entry, str) and entry in known):
            raise InvalidConfig(
                f"a fault must be a Fault or one of {', '.join(known)}, got {entry!r:.100}."
            )
        found.append(entry if isinstance(entry, Fault) else known[entry])
    for name, count in Counter(fault.name for fault in found).items():
        if count > 1:
            raise InvalidConfig(f"fault names must be unique, got {name!r} more than once.")
    return tuple(found)


def new_name() -> str:
    """Return a name for a new evaluation."""
    return f"{time.strftime('%Y%m%d')}-{uuid.uuid4().hex[:8]}"


@dataclass(frozen=True, kw_only=True)
class Campaign:
    """The settings of an evaluation that the workers do not need. See `evaluate`."""

    tasks: BatchInput
    columns: Mapping[str, str | None]
    runs: Sequence[str]
    batch: str
    errors: Iterable[LabelledCase] | str | Path
    name: str
    confirm: bool | Confirm
    budget: Budget | None
    max_concurrency: int | None
    on_progress: Callable[[BatchStatus], None] | None
    on_cluster: bool


async def run_campaign(
    experiment: Experiment,
    campaign: Campaign,
    deploy: Callable[..., Coordinator],
    stored: StoredRuns | None,
) -> Evaluation:
    """Run an evaluation. `deploy` is `wrap` with the store or cluster of its batch."""
    compiled = experiment.compile()
    _check(experiment, campaign, compiled)
    _log.warning(
        "An evaluation cannot stop effects in other Ray tasks and actors, or in processes that "
        "already exist. If a step passes work to them, their effects really run in every trial."
    )
    functions = experiment.scorer, experiment.answer, experiment.faults, experiment.safety.stubs
    code = code_digests(compiled.pipeline, compiled.verifier, *functions, experiment.safety.world)
    code |= running_digests([experiment.path.partition(":")[0]], ())
    experiment = dataclasses.replace(
        experiment,
        code=code,
        controls=0 if experiment.mode == "detect" else experiment.controls,
        trials_at_once=1 if campaign.max_concurrency else _TRIALS_AT_ONCE,
        name=campaign.name,
    )
    async with AsyncExitStack() as coordinators:
        if not campaign.on_cluster:  # This also covers the time between rows.
            coordinators.enter_context(evaluation_process())
        return await _Driver(experiment, campaign, compiled, deploy, coordinators).run(stored)


def _check(experiment: Experiment, campaign: Campaign, compiled: CompiledPipeline) -> None:
    if experiment.mode not in ("full", "detect"):
        raise InvalidConfig(f"mode must be 'full' or 'detect', got {experiment.mode!r}.")
    numbers = {
        "controls": (experiment.controls, 0),
        "repeats": (experiment.repeats, 1),
        "max_trials": (1 if experiment.max_trials is None else experiment.max_trials, 1),
        "seed": (experiment.seed, 0),
    }
    for option, (value, least) in numbers.items():
        if not isinstance(value, int) or not least <= value < 2**62:
            raise InvalidConfig(f"{option} must be an integer of at least {least}, got {value!r}.")
    if not _NAME.fullmatch(campaign.name):
        raise InvalidConfig(
            f"name must be 1 to 48 letters, digits, underscores or hyphens, got {campaign.name!r}."
        )
    if unknown := sorted(
        name
        for name in experiment.steps or ()
        if all(compiled.plan.index_of(step) is None for step in (name, name.partition("/")[0]))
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
    if experiment.unprotected and not (
        experiment.scorer or campaign.columns["answer_column"] or campaign.batch
    ):
        raise InvalidConfig(
            "unprotected=True requires a scorer or known answers. Pass scorer= (--scorer) or "
            "answer_column= (--answer-column)."
        )
    scorer_parameters(experiment.scorer)


class _Driver:
    """The driver that makes a few clean runs, and then runs one row for each task."""

    def __init__(
        self,
        experiment: Experiment,
        campaign: Campaign,
        compiled: CompiledPipeline,
        deploy: Callable[..., Coordinator],
        coordinators: AsyncExitStack,
    ) -> None:
        self._experiment = experiment
        self._campaign = campaign
        self._compiled = compiled
        self._deploy = deploy
        self._coordinators = coordinators
        self._name = f"eval-{campaign.name}-{_identity_of(experiment, compiled).hex()[:8]}"
        self._allowed = None if campaign.confirm is True else experiment.safety.allowed
        self._coordinator = self._new_coordinator()
        self._incomplete = ""

    async def run(self, stored: StoredRuns | None) -> Evaluation:
        experiment = self._experiment
        client = self._coordinator.client
        stored = stored or StoredRuns(client, self._coordinator.connection.call)
        stored.check_encryption(client)
        cipher = (
            client if isinstance(stored.client.logs.cipher, NoCipher) else stored.client
        ).logs.cipher
        cases = DiskList(Case, cipher)
        results = Results(experiment, self._compiled, cipher)
        async for case in self._cases(stored):
            cases.extend([case])
        errors = await self._errors(stored)
        if not cases and not errors:
            raise InvalidConfig(
                "an evaluation requires tasks or stored runs. Pass tasks= or runs=."
            )
        self._check_answers(cases)
        self._confirm_start(stored, has_tasks=len(cases) > len(stored.run_ids))
        notes = await self._open(stored)
        await stored.check_erased(self._campaign.name)

        notation = column_notation(decode_output(it.answer) for it in cases if it.answer)
        first = dict[int, TaskResult]()
        few = range(min(len(cases), _FIRST_TASKS))
        async for index, result in self._run(
            few, lambda at: replace(cases[at].read_in(notation), is_lender=True)
        ):
            if result.undeclared:
                raise InvalidConfig(result.clean.skipped)
            first[index] = result
        lending_runs = [case.task_id for case in cases[: len(few)] if case.recording]

        def with_loans(index: int) -> Case:
            case = cases[index]
            own = first.get(index)
            lent = [first[at].values for at in sorted(first) if at != index and first[at].values]
            others = Random(case.task_id).sample(lent, min(len(lent), _OTHER_TASKS))
            runs = sorted({*lending_runs, *([case.task_id] if case.recording else [])})
            if own is not None and (own.recording or own.clean.skipped):
                case = Case(case.task_id, answer=case.answer)
            return replace(
                case.read_in(notation),
                assessed=own or case.assessed,
                others=others,
                runs=[] if self._campaign.batch else runs,
            )

        wanted: Sequence[int] = few if experiment.dry_run else range(len(cases))
        if experiment.trial:
            wanted = [at for at in wanted if experiment.trial.startswith(f"{cases[at].task_id}/")]
        async for _, result in self._run(wanted, with_loans):
            results.add(result)
        async for index, result in self._run(range(len(errors)), errors.__getitem__):
            results.add_replay(result, errors[index])
        await stored.check_erased(self._campaign.name)
        evaluation = results.evaluation(len(cases), self._incomplete, notes)
        if not self._incomplete:
            await self._coordinator.connection.call(self._table().transact(_mark_finished))
            if experiment.trial and not evaluation.trials:
                raise InvalidConfig(
                    f"this evaluation has no trial with the id {experiment.trial!r}. Use the same "
                    "tasks, faults and seed as the evaluation that reported it."
                )
        return evaluation

    async def _cases(self, stored: StoredRuns) -> AsyncIterator[Case]:
        campaign = self._campaign
        compiled = self._compiled
        await stored.call(stored.client.store.open())
        for run_id in map(check_run_id, campaign.runs):
            yield await stored.case(run_id, compiled.plan)
        if campaign.batch:
            async for case in stored.rows(campaign.batch, compiled.plan):
                yield case
        settings = BatchSettings(
            **validate_settings(budget=None, **campaign.columns), tidies_files=True
        )
        read = partial(RowReader, needs_goal=compiled.needs_goal)
        reader = await user_threads.run(read, campaign.tasks, settings, compiled.limits)
        numbers = itertools.count(1)
        taken = set(stored.run_ids)
        async for rows in reader.chunks(b""):
            for row, number in zip(rows, numbers, strict=False):
                if row.task is None or row.id in taken:
                    yield Case.unusable(f"row {number}", row.reason or "A run has the same id.")
                else:
                    yield Case(row.task.id, row.task, answer=row.answer)

    async def _errors(self, stored: StoredRuns) -> list[Case]:
        """Return a case for each labelled wrong output. Those of one task are adjacent."""
        given = self._campaign.errors
        batch = self._campaign.batch
        compiled = self._compiled
        if self._experiment.trial or self._experiment.dry_run:
            return []
        origin = "the given cases"
        if isinstance(given, str | Path):
            origin = Path(given).name
            given = await user_threads.run(read_cases, given)
        found = [(origin, case) for case in given if not case.is_right]
        if batch:
            origin = f"the labelled rows of batch {batch}"
            found += [(origin, case) async for case in stored.wrong_outputs(batch, compiled)]
        cases = (
            Case(
                case.request.task.id or case.group or f"case {number}",
                task_record(case.request.task, compiled.limits),
                error=WrongOutput.of(case, number, population, compiled.plan),
            )
            for number, (population, case) in enumerate(found, 1)
        )
        return sorted(cases, key=lambda case: case.task_id)

    async def _run(
        self, indexes: Sequence[int], case_at: Callable[[int], Case], number: int = 0
    ) -> AsyncIterator[tuple[int, TaskResult]]:
        """Yield the results of rows. A row that needs a tool runs again once that is confirmed."""
        if self._incomplete or not indexes:
            return
        pending: dict[str, int] = {}

        def rows() -> Iterator[Task]:
            for index in indexes:
                data = pack(case := case_at(index))
                row_id = f"{job_prefix(case.task_id)}-{digest_of_parts(data).hex()[:24]}-{number}"
                pending[row_id] = index
                yield Task(f"Evaluate task {case.task_id}", {"case": data}, row_id)

        batch = self._batch(rows())
        reason = ""
        ended = 0
        again = []
        # A resumed batch would report its later rounds as unread if the first one ran again.
        few = [task.id for task in rows()] if len(indexes) <= _FIRST_TASKS else []
        if not few or len(await batch.rows(ids=few, status="succeeded", refresh=False)) < len(few):
            # Each round passes only its rows. They have no effects, and the name covers their code.
            allow = set(RISKS) - {"deleted_rows"}
            reason = (await batch.run(allow=allow, progress=self._campaign.on_progress)).reason
        ids = iter(pending)
        while page := list(itertools.islice(ids, _PAGE_ROWS)):
            for row in await batch.rows(ids=page, status=["succeeded", "failed"], refresh=False):
                ended = ended + 1
                index = pending[row.id or ""]
                if row.status == "failed":
                    yield index, TaskResult.unusable(case_at(index).task_id, row.reason)
                elif (result := unpack(row.output, TaskResult)).undeclared and self._confirm(
                    result.undeclared
                ):
                    again.append(index)
                else:
                    yield index, result
        if ended < len(indexes):
            self._incomplete = (
                f"{reason or 'Some tasks were cancelled or are waiting.'} To continue, "
                f"repeat the evaluation with the name {self._campaign.name!r}."
            )
        async for found in self._run(again, case_at, number + 1):
            yield found

    def _check_answers(self, cases: Sequence[Case]) -> None:
        column = self._campaign.columns["answer_column"]
        scorer = self._experiment.scorer
        needs_answers = column or "answer" in scorer_parameters(scorer)
        if cases and needs_answers and all(case.answer is None for case in cases):
            raise InvalidConfig(
                "answer_column= or the scorer requires known answers, but no task has one. Pass "
                "rows with answer_column=, or a batch that was run with it."
            )

    def _confirm_start(self, stored: StoredRuns, *, has_tasks: bool) -> None:
        """Raise InvalidConfig unless the evaluation and the tools known so far are confirmed."""
        experiment = self._experiment
        confirm = self._campaign.confirm
        tools = set[str]()
        if experiment.mode == "full" or has_tasks or experiment.unprotected:
            if problem := describe_acting_nodes(self._compiled.pipeline):
                raise InvalidConfig(problem)
            steps = self._compiled.pipeline.block
            tools = stored.tools.union(*(getattr(it.fn, "undeclared_tools", ()) for it in steps))
            tools = tools.difference(self._allowed or (), experiment.safety.stubs)
        if not self._confirm(tools):
            raise InvalidConfig(unconfirmed_text(tools))
        if not tools and callable(confirm) and not confirm([]):
            raise InvalidConfig(
                "the evaluation must be confirmed, because it repeats any I/O that a step "
                "performs outside ctx.call and ctx.once. Pass --yes."
            )

    def _confirm(self, tools: set[str]) -> bool:
        """Return whether tools may run. After one refusal, the user is not asked again."""
        if self._allowed is None or tools <= self._allowed:
            return True
        confirm = self._campaign.confirm
        if not callable(confirm) or not confirm(sorted(tools - self._allowed)):
            self._campaign = dataclasses.replace(self._campaign, confirm=False)
            return False
        self._allowed |= tools
        self._coordinator = self._new_coordinator()
        return True

    def _new_coordinator(self) -> Coordinator:
        safety = dataclasses.replace(self._experiment.safety, allowed=self._allowed)
        run = TaskStep(dataclasses.replace(self._experiment, safety=safety))
        # A cluster restores a run with the latest pipeline of its fingerprint, so each evaluation
        # needs its own version.
        coordinator = self._deploy(
            Pipeline(
                [Step("trials", run, version=self._name)],
                JOBS_PIPELINE + self._compiled.pipeline.name,
            ),
            verifier=NoVerifier(),
            max_retries=0,
            failure_threshold=_NEVER,
            cooldown_seconds=0.0,
            limits=Limits(max_payload_bytes=MAX_ROW_BYTES),
        )
        self._coordinators.push_async_callback(coordinator.close)
        return coordinator

    def _batch(self, rows: Iterable[Task] | None = None) -> AsyncBatch:
        budget = self._campaign.budget or Budget()
        max_concurrency = self._campaign.max_concurrency
        return self._coordinator.batch(
            rows, name=self._name, budget=budget, max_concurrency=max_concurrency
        ).aio

    def _table(self) -> BatchTable:
        return BatchTable(self._coordinator.client.logs, self._name)

    async def _open(self, stored: StoredRuns) -> list[str]:
        """Create or resume the batch, and return notes for the report.

        A finished batch is replaced. A batch expires with the first stored run that it copies.
        """
        client = self._coordinator.client
        call = self._coordinator.connection.call
        notes = []
        with suppress(BatchNotFound):
            status = await self._batch().status()
            if (await call(self._table().read([_FINISHED])))[1]:
                await self._batch().delete()
            else:
                notes.append(
                    f"Results of an earlier evaluation named {self._campaign.name!r} were reused. "
                    "Use a new name if data, prompt files, models or the arguments of the pipeline "
                    "have changed since."
                )
                if status.failed:
                    await self._batch().retry()
        runs = await stored.call(stored.client.store.lifetimes(stored.run_ids))
        # A batch keeps its inputs for the second period, which is usually much longer.
        kept_s = (run.retention.log_s for run in runs.values() if run.has_log)
        periods = (Retention(log_s, max(log_s, _MIN_JOBS_RETENTION_S)) for log_s in kept_s)
        await call(self._table().create(retention=min(periods, default=None)))
        owner = Owner(client.store, client.lease_ttl_s, "evaluator-")
        await call(owner.enter())
        self._coordinators.push_async_callback(lambda: call(owner.leave()))
        left_s = (run.retention.log_s - (run.age_s or 0) for run in runs.values() if run.has_log)
        delay_s = max(min(left_s, default=client.store.retention.id_s), _MIN_JOBS_RETENTION_S)
        await call(expire_copies(client.store, self._name, owner.id, delay_s))
        return notes


async def _mark_finished(transaction: Transaction) -> None:
    transaction.writes[_FINISHED] = b"1"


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
        experiment.code,
        *map(_label, (experiment.scorer, experiment.answer, experiment.safety.world, *steps)),
    ]
    numbers = [
        experiment.mode,
        experiment.seed,
        experiment.repeats,
        experiment.controls,
        experiment.unprotected,
        experiment.max_trials,
        experiment.unverified,
        experiment.dry_run,
        experiment.trial,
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
