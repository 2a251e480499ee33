"""The row of an evaluation's batch: one task's fault-free (clean) run, and its fault trials."""

import asyncio
import dataclasses
import itertools
import shlex
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from random import Random
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.compiler.source_digests import running_digests
from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.log.traces import traced_call
from agentraft_ray._core.protocol.data.records import AttemptRejected, CallRecorded, StepCommitted
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._folders.value import Folder
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.in_evaluation import evaluation_process, unseen_effects
from agentraft_ray._values.cells import UNDECIDED, Notation
from agentraft_ray._values.codec import decode_output
from agentraft_ray.errors import (
    InvalidConfig,
    NonRetryableError,
    OutputMismatch,
    OutputNotEncodable,
)
from agentraft_ray.evaluation._faults.detection import Detector, guard_objections
from agentraft_ray.evaluation._faults.edited_files import change_written_text
from agentraft_ray.evaluation._faults.excerpts import excerpt, excerpts
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE, Fault, FaultContext
from agentraft_ray.evaluation._faults.injection import (
    Injection,
    Safety,
    TrialInterceptor,
    replace_in_record,
)
from agentraft_ray.evaluation._faults.parts import leaves_of
from agentraft_ray.evaluation._faults.real_errors import ErrorReplay, WrongOutput
from agentraft_ray.evaluation._faults.recording import Recording, Site
from agentraft_ray.evaluation._faults.sandbox import Answer, Sandbox, SandboxRun
from agentraft_ray.evaluation._faults.scoring import (
    Control,
    Judge,
    Scorer,
    Stability,
    objections,
    scorer_parameters,
)
from agentraft_ray.evaluation._faults.trials import (
    CleanRun,
    Mode,
    RealError,
    Trial,
    TrialRun,
    category_of,
    owner_name,
    parts_at,
    place_name,
)
from agentraft_ray.evaluation._faults.updates import change_update, visible_part
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import FREE, Cost, CostView

MAX_ROW_BYTES = 64 * 1024 * 1024
_MAX_LENT_BYTES = 64 * 1024  # Every row stores the values of the tasks that it borrows from.
_MIN_COMPRESSED_BYTES = 4096
_DRAWS_PER_ARGUMENT = 16
_MAX_DRAWS = 256
_EMPTY: tuple[object, ...] = (None, "", [], (), {})


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The settings that all rows share; see `evaluate`. It is pickled for workers.

    Attributes:
        compile: Returns the pipeline with its verifier and policies.
        command: The command line that repeats the evaluation, or "".
        path: The import path of the pipeline, or "".
        code: The digests of the application's modules in the process that started the evaluation.
    """

    compile: Callable[[], CompiledPipeline]
    faults: tuple[Fault, ...]
    steps: frozenset[str] | None = None
    mode: Mode = "full"
    seed: int = 0
    repeats: int = 1
    max_trials: int | None = None
    unverified: bool = True
    dry_run: bool = False
    trial: str = ""
    trials_at_once: int = 1
    name: str = ""
    controls: int = 1
    unprotected: bool = False
    scorer: Scorer | None = None
    answer: Answer | None = None
    independent_reads: frozenset[str] = frozenset()
    safety: Safety = field(default_factory=Safety)
    command: str = ""
    path: str = ""
    code: dict[str, str] = field(default_factory=dict)

    def injects(self, fault: Fault, kind: str) -> bool:
        """Return True if this evaluation injects `fault` at sites of the given kind."""
        is_detectable = kind not in ("model_response", "tool_result") and fault.disruption is None
        return kind in fault.sites and (self.mode == "full" or is_detectable)

    def applies(self, fault: Fault, site: Site) -> bool:
        """Return True if this evaluation injects `fault` at a site."""
        if self.mode == "detect":
            return site.child is None and not site.is_update and self.injects(fault, site.kind)
        # The reply from which the output follows receives this fault, before its node's check.
        is_repeated = site.is_derived and "model_response" in fault.sites
        is_impossible = site.child is not None and fault.disruption == "killed_worker"
        return self.injects(fault, site.kind) and not is_repeated and not is_impossible

    def selects(self, step: str, node: str) -> bool:
        """Return True if `steps` includes a step, or its node as "step/node"."""
        return self.steps is None or not self.steps.isdisjoint((step, f"{step}/{node}"))


class Coverage(msgspec.Struct, omit_defaults=True):
    """The names of the things that tasks contain, and of those that their trials have tested.

    Attributes:
        parts: The parts of the clean runs that need a trial; see `parts_at`.
        arguments: The arguments that faults should change, as "effect(argument)".
        nodes: The nodes of graphs that have a site, as `owner_name` returns them.
        skipped_nodes: The nodes with a visit that has failed or run again, which has no site.
        tested: The parts, arguments and nodes that have a trial.
        faults: The faults that have a trial.
        uncovered: The parts in which no fault can be injected.
        tools: The tools that have run.
        stubs: The effects and stubbed tools that were called.
        stale_rules: See `Stability`.
    """

    parts: set[str] = set()
    arguments: set[str] = set()
    nodes: set[str] = set()
    skipped_nodes: set[str] = set()
    tested: set[str] = set()
    faults: set[str] = set()
    uncovered: set[str] = set()
    tools: set[str] = set()
    stubs: set[str] = set()
    stale_rules: set[str] = set()

    @property
    def untested(self) -> set[str]:
        """The parts without a trial, and the nodes that have a site in no task."""
        return (self.parts | (self.skipped_nodes - self.nodes)) - self.tested

    def update(self, other: Coverage) -> None:
        for name in self.__struct_fields__:
            getattr(self, name).update(getattr(other, name))


class TaskResult(msgspec.Struct, omit_defaults=True):
    """The output of a row.

    Attributes:
        undeclared: The unconfirmed tools that stopped the row.
        recording: The clean run of a lender.
        values: The values at a lender's sites, for the faults of other tasks.
        planned_trials: The number of trials that a dry run has left out.
        planned_calls: The estimated model calls of the whole task, in a dry run.
    """

    clean: CleanRun
    trials: list[Trial] = []
    real_error: RealError | None = None
    coverage: Coverage = msgspec.field(default_factory=Coverage)
    stability: Stability = Stability()
    undeclared: set[str] = set()
    recording: bytes = b""
    values: dict[str, bytes] = {}
    planned_trials: int = 0
    planned_calls: int = 0

    @classmethod
    def unusable(cls, task_id: str, reason: str, status: str = "error") -> TaskResult:
        return cls(CleanRun(task_id=task_id, status=status, skipped=reason))


class Case(msgspec.Struct, frozen=True, omit_defaults=True):
    """The input of a row: a task, the `recording` of a stored run, or an `assessed` clean run.

    Attributes:
        answer: The encoded known answer.
        error: A wrong output for the task, which the row replays instead of injecting faults.
        is_lender: Whether the row ends after its clean run, whose values other tasks borrow.
        others: The `TaskResult.values` of some lenders.
        runs: The ids of the stored runs that are needed to reproduce a trial.
        notation: The notation of the column of known answers.
    """

    task_id: str
    task: TaskRecord | None = None
    recording: bytes = b""
    assessed: TaskResult | None = None
    answer: bytes | None = None
    error: WrongOutput | None = None
    is_lender: bool = False
    others: list[dict[str, bytes]] = []
    runs: list[str] = []
    notation: Notation = UNDECIDED

    def read_in(self, notation: Notation) -> Case:
        """Return the case with the notation of its column, if its answer is text."""
        is_text = self.answer is not None and isinstance(decode_output(self.answer), str)
        return msgspec.structs.replace(self, notation=notation) if is_text else self

    @classmethod
    def unusable(cls, task_id: str, reason: str, status: str = "error") -> Case:
        return cls(task_id, assessed=TaskResult.unusable(task_id, reason, status))


def pack(value: Case | TaskResult) -> bytes:
    """Return the stored form of a row's input or output. Trials compress well."""
    data = msgspec.msgpack.encode(value, order="deterministic")
    return zlib.compress(data, level=0 if len(data) < _MIN_COMPRESSED_BYTES else 1)


def unpack[T](data: bytes, kind: type[T]) -> T:
    """Decode the result of `pack`."""
    return msgspec.msgpack.decode(zlib.decompress(data), type=kind)


def unconfirmed_text(tools: Iterable[str]) -> str:
    """Return the error message for tools that may not run."""
    return (
        f"These tools are declared neither as effects nor as read-only: "
        f"{', '.join(sorted(tools))}. They would run again for every fault, as does I/O that "
        "bypasses the step's context. List the safe ones in read_only= (--read-only), make the "
        "others effects, or pass confirm=True (--yes)."
    )


class _Candidate(NamedTuple):
    site: Site
    fault: Fault
    seed: int
    argument: str

    def trial_id(self, task_id: str) -> str:
        label = f"{self.site.label}.{self.argument}" if self.argument else self.site.label
        return f"{task_id}/{label}/{self.fault.name}/{self.seed}"


class TaskStep:
    """The step function that evaluates one task."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment

    def __reduce__(self) -> Any:
        return TaskStep, (self._experiment,)

    @cached_property
    def _sandbox(self) -> Sandbox:
        compiled = self._experiment.compile()
        code = self._experiment.code
        if changed := sorted(dict(code.items() - (code | running_digests(code, ())).items())):
            raise NonRetryableError(
                f"a worker has loaded other code for {', '.join(changed)}. Restart the cluster."
            )
        return Sandbox(compiled, self._experiment.answer)

    async def __call__(self, ctx: StepContext) -> bytes:
        """Return the packed `TaskResult` of the case in the task's inputs."""
        work = _Work(self._experiment, self._sandbox, ctx, unpack(ctx.task.inputs["case"], Case))
        with evaluation_process():
            before = unseen_effects()
            result = await work.run()
        if unseen_effects() != before:
            result.coverage.parts.add(
                "an effect outside the evaluated run (start other pipelines with ctx.run)"
            )
        return pack(result)


def _key(site: Site) -> str:
    return f"{site.kind}/{site.label}"


class _Work:
    """One execution of a row."""

    def __init__(
        self, experiment: Experiment, sandbox: Sandbox, ctx: StepContext, case: Case
    ) -> None:
        self._result = case.assessed or TaskResult(CleanRun(task_id=case.task_id))
        self._experiment = experiment
        self._sandbox = sandbox
        self._compiled = sandbox.compiled
        self._ctx = ctx
        self._case = case
        self._spent = self._result.clean.spent.to_cost()
        self._values: dict[str, tuple[Any, list[Any], list[Any], list[Any]]] = {}

    async def run(self) -> TaskResult:
        result = self._result
        try:
            await self._evaluate()
        except* Exception as errors:  # noqa: BLE001 - a scorer, stub or fault may raise anything
            error = errors.exceptions[0]
            reason = (
                str(error)
                if result.undeclared
                else f"Its evaluation raised {describe_for_log(error)}"
            )
            result.trials = []
            result.clean = dataclasses.replace(
                result.clean, status="error", skipped=reason, spent=self._spent.view()
            )
        return result

    async def _evaluate(self) -> None:
        case = self._case
        result = self._result
        if case.error is not None:
            result.real_error = case.error.result(case.task_id, await self._replay(case.error))
            return
        if result.clean.skipped:
            if case.task is not None and self._experiment.unprotected:
                await self._assess_stopped(case.task)
            return
        clean = await self._assess() if case.task or case.recording else None
        if result.clean.skipped:
            return
        clean = clean or Recording.decode(result.recording)
        if case.is_lender:
            # The calls of simulators cannot be stored, so such a task makes its clean run again.
            result.recording = b"" if clean.simulated else clean.encode()
            result.values = _lent_values(clean)
        else:
            result.recording = b""
            result.values = {}
            await self._inject(clean)

    async def _replay(self, error: WrongOutput) -> TrialRun:
        assert self._case.task is not None
        experiment = self._experiment
        replay = ErrorReplay(self._compiled, restore_task(self._case.task, self._compiled), error)
        found = await replay.verify()
        self._charge(found.spent.to_cost())
        if found.outcome == "missed" and replay.has_more_checks:
            if experiment.mode == "detect":
                found = TrialRun(
                    outcome="inconclusive",
                    detail="The mode 'detect' runs no other voter or later step.",
                )
            else:
                found = await replay.outcome(
                    self._note(await replay.run(self._run_id, experiment.safety, experiment.answer))
                )
        return dataclasses.replace(found, spent=self._spent.view())

    @property
    def _run_id(self) -> str:
        """An id whose idempotency keys differ from those of a real run of the task."""
        parts = self._experiment.name.encode(), self._case.task_id.encode(errors="replace")
        return f"eval-{digest_of_parts(*parts).hex()[:16]}"

    def _note(self, run: SandboxRun) -> SandboxRun:
        self._charge(run.spent)
        self._result.coverage.tools |= run.interceptor.tools
        self._result.coverage.stubs |= run.interceptor.stubs
        self._result.undeclared |= run.interceptor.undeclared
        if run.interceptor.config_error:
            raise InvalidConfig(run.interceptor.config_error)
        if run.interceptor.undeclared:
            raise InvalidConfig(unconfirmed_text(run.interceptor.undeclared))
        return run

    @cached_property
    def _scorer(self) -> Scorer | None:
        """The scorer, unless it needs a known answer that this task lacks."""
        scorer = self._experiment.scorer
        return (
            None if self._case.answer is None and "answer" in scorer_parameters(scorer) else scorer
        )

    async def _judge(self, clean: Recording) -> Judge:
        experiment = self._experiment
        judge = Judge(self._compiled, clean, self._scorer, experiment.independent_reads)
        if self._case.answer is not None:
            await judge.use_answer(decode_output(self._case.answer), self._case.notation)
        return judge

    def _charge(self, cost: Cost) -> None:
        self._spent += cost
        if cost.tokens or cost.usd != 0.0:
            self._ctx.add_cost(cost, is_extra=True)

    def _candidates(self, recording: Recording) -> list[_Candidate]:
        experiment = self._experiment
        plan = self._compiled.plan
        sites = [it for it in recording.sites if experiment.selects(plan.name(it.step), it.node)]
        return [
            _Candidate(site, fault, experiment.seed + repeat, argument)
            for site in sites
            for fault in experiment.faults
            if experiment.applies(fault, site)
            for argument in (
                leaves_of(decode_output(recording.value(site)))
                if site.kind == "effect_arguments" and not fault.disruption
                else [""]
            )
            for repeat in range(1 if fault.disruption else experiment.repeats)
        ]

    # --- clean runs ---

    async def _assess(self) -> Recording:
        """Run or load a fault-free run, check that it is usable, and repeat it as a control."""
        experiment = self._experiment
        result = self._result
        case = self._case
        if case.task is None:
            clean = Recording.decode(case.recording)
            status = "succeeded"
            alarms, verdict_cost = await Detector(self._compiled, clean).recheck()
            self._charge(verdict_cost)
            skipped = (
                "The current verifiers do not pass the run's recorded outputs." if alarms else ""
            )
        else:
            interceptor = TrialInterceptor(experiment.safety)
            task = restore_task(case.task, self._compiled)
            run = self._note(await self._sandbox.run(task, self._run_id, interceptor))
            clean = run.recording
            status = run.result.status
            alarms = []
            skipped = _why_unusable(run)
        judge = await self._judge(clean)
        is_correct = await judge.accepts(clean) if judge.grades and status == "succeeded" else None
        if case.task is not None:
            result.real_error = await self._real_error(run, judge)
        if is_correct is False:
            skipped = "The scorer or the known answer rejects the clean run."
        # pass^k must also count the repetitions of a task whose first run was wrong.
        counts_passes = judge.grades and clean.is_simulated
        repeats = experiment.controls if counts_passes or not skipped else 0
        controls = [await self._control(clean, judge) for _ in range(repeats)]
        unprotected = (
            await self._run_unprotected(clean, judge)
            if experiment.unprotected and judge.grades
            else None
        )
        result.planned_calls = (clean.is_simulated + repeats + bool(unprotected)) * sum(
            clean.model_calls
        )
        stale_rules = () if skipped or clean.is_simulated else await self._stale_rules(clean)
        result.clean = CleanRun(
            task_id=self._case.task_id,
            status=status,
            is_correct=is_correct,
            skipped=skipped,
            verdicts=_count_verdicts(clean),
            alarms=(
                *(
                    objection.catch
                    for objection in objections(clean.entries)
                    if not objection.is_failure and objection.catch.by != "reviewer"
                ),
                *alarms,
            ),
            cost=clean.state.cost.view(),
            verification=_verification_cost(clean).view(),
            spent=self._spent.view(),
            controls=len(controls),
            controls_differing=0 if skipped else sum(not it.is_right for it in controls),
            passes=bool(is_correct) + sum(it.passes for it in controls) if counts_passes else None,
            has_real_error=result.real_error is not None,
            unprotected=unprotected,
        )
        result.stability = Stability(
            all(control.has_same_output for control in controls),
            all(control.has_same_effects for control in controls),
            stale_rules,
        )
        result.coverage.stale_rules = {rule for _, rule in stale_rules}
        return clean

    async def _assess_stopped(self, task: TaskRecord) -> None:
        """Grade what a stored run that failed or waits would have shipped without verification."""
        is_ungraded = self._scorer is None and self._case.answer is None
        if is_ungraded or "expected" in scorer_parameters(self._scorer):
            return
        interceptor = TrialInterceptor(self._experiment.safety, verifies=False)
        restored = restore_task(task, self._compiled)
        run = self._note(await self._sandbox.run(restored, self._run_id, interceptor))
        grade = await _grade(run, await self._judge(run.recording))
        self._result.planned_calls = sum(run.recording.model_calls)
        self._result.clean = dataclasses.replace(
            self._result.clean, unprotected=grade, spent=self._spent.view()
        )

    async def _real_error(self, run: SandboxRun, judge: Judge) -> RealError | None:
        """Return what became of the last step's first output, if the known answer rejects it."""
        last = self._compiled.plan.size - 1
        first = run.interceptor.first_outputs.get(step := self._compiled.plan.name(last))
        if first is None or await judge.matches(first) is not False:
            return None
        caught = next(
            (it.catch for it in objections(run.recording.entries) if it.catch.step == step), None
        )
        if run.result.success and not await judge.matches(run.recording.output(last)):
            found = TrialRun(outcome="missed")
        else:
            found = TrialRun(
                outcome="detected" if caught or run.result.success else "inconclusive",
                caught=caught,
            )
        return RealError(
            task_id=self._case.task_id,
            step=step,
            population="first outputs of the tasks with known answers",
            output=excerpt(decode_output(first)),
            run=found,
        )

    def _parts(self, clean: Recording, candidates: list[_Candidate]) -> Iterator[str]:
        for site, fault, _, argument in candidates:
            category = category_of(site.kind, is_disruption=bool(fault.disruption))
            values = leaves_of(decode_output(clean.value(site)))[argument] if argument else []
            required = "" if all(value in _EMPTY for value in values) else argument
            step = self._compiled.plan.name(site.step)
            yield from parts_at(category, step, site.name, required, site.reported_child)
            # A check that no trial reaches is untested, unless the node's update is empty.
            if site.has_check and category == "outputs" and self._values_at(clean, site)[0]:
                yield self._owner(site)
        names = self._experiment.steps
        faults = self._experiment.faults
        if any(fault.change and "effect_arguments" in fault.sites for fault in faults):
            # Some effects have no site, such as those of child runs in the mode "detect".
            steps = {entry.position: entry.step for entry in clean.entries}
            for position, record in clean.effects:
                call = traced_call(record, 0, is_repeat=False)
                if call.arguments and (names is None or steps[position] in names):
                    yield from parts_at("actions", steps[position], call.name)

    def _list_skipped_nodes(self, clean: Recording) -> Iterator[str]:
        experiment = self._experiment
        plan = self._compiled.plan
        if experiment.mode != "full" or not experiment.faults:
            return
        for step in range(plan.size):
            for graph_step, node in clean.list_skipped_nodes(step):
                if experiment.selects(plan.name(step), node):
                    yield owner_name(plan.name(step), graph_step, node)

    def _describe_uncovered(self, clean: Recording) -> Iterator[str]:
        names = self._experiment.steps
        plan = self._compiled.plan
        steps = [step for step in range(plan.size) if names is None or plan.name(step) in names]
        for step in steps:
            yield from clean.describe_uncovered(
                step, enters_children=self._experiment.mode == "full"
            )
        if self._experiment.mode != "full":
            return
        for site in clean.sites:
            if site.step in steps and site.kind in ("model_response", "tool_result"):
                value = decode_output(clean.value(site))
                if not _can_occur(site, value, value):
                    yield (
                        f"the {site.kind.replace('_', ' ')}s of {site.name}, which the adapter "
                        "records in its own format"
                    )

    async def _stale_rules(self, clean: Recording) -> tuple[tuple[str, str], ...]:
        """Return the guard rules that now object to the effects of a stored run.

        A rule may object, for example, because the effect has already happened.
        """
        if self._experiment.mode == "detect" and all(
            candidate.site.began < 0 for candidate in self._candidates(clean)
        ):
            return ()
        found = []
        for site in (
            clean_site
            for clean_site in clean.sites
            if clean_site.kind == "effect_arguments" and not clean_site.child
        ):
            unchanged = Injection(site, self._compiled.plan.name(site.step), before={}, after={})
            found += [
                (catch.step, catch.by)
                for catch in guard_objections(await self._run_to_guard(clean, unchanged))
            ]
        return tuple(found)

    async def _run_to_guard(self, clean: Recording, injection: Injection) -> SandboxRun:
        interceptor = TrialInterceptor(
            self._experiment.safety, clean, injection, stops_at_guard=True
        )
        return self._note(await self._sandbox.resume(injection.site.cut, interceptor))

    async def _control(self, clean: Recording, judge: Judge) -> Control:
        return await judge.control(
            self._note(
                await self._sandbox.resume(1, TrialInterceptor(self._experiment.safety, clean))
            )
        )

    async def _run_unprotected(
        self, clean: Recording, judge: Judge
    ) -> Literal["right", "wrong", "stopped"]:
        run = self._note(
            await self._sandbox.resume(
                1, TrialInterceptor(self._experiment.safety, clean, verifies=False)
            )
        )
        return await _grade(run, judge)

    # --- trials ---

    async def _inject(self, clean: Recording) -> None:
        """Run a seeded sample of the task's trials."""
        experiment = self._experiment
        result = self._result
        task_id = self._case.task_id
        candidates = self._candidates(clean)
        coverage = result.coverage
        coverage.parts.update(self._parts(clean, candidates))
        coverage.arguments = {f"{site.name}({name})" for site, _, _, name in candidates if name}
        coverage.nodes = {self._owner(it.site) for it in candidates if it.site.node}
        coverage.skipped_nodes = set(self._list_skipped_nodes(clean))
        coverage.uncovered = set(self._describe_uncovered(clean))
        if experiment.max_trials:  # Otherwise, consecutive trials share their replayed part.
            Random(f"{experiment.seed}/{task_id}").shuffle(candidates)
        remaining = iter(candidates)
        applicable = (
            (candidate, injection)
            for candidate in remaining
            if experiment.trial in ("", candidate.trial_id(task_id))
            and (injection := self._injection(clean, candidate)) is not None
        )
        sample = itertools.islice(applicable, experiment.max_trials)
        judge = await self._judge(clean)
        detector = Detector(self._compiled, clean)

        async def run_trials() -> None:
            for candidate, injection in sample:
                await asyncio.sleep(0)  # Rule-based verifiers never yield to the renewal of leases.
                if experiment.dry_run:
                    self._plan(clean, injection)
                elif experiment.mode == "full":
                    self._add(candidate, injection, *await self._runs(clean, judge, injection))
                else:
                    self._add(candidate, injection, await self._detect(clean, detector, injection))

        async with asyncio.TaskGroup() as group:
            # The runs of one task share their id, by which a simulator may find its world.
            concurrency = 1 if clean.simulated else experiment.trials_at_once
            for _ in range(concurrency):
                group.create_task(run_trials())
        result.trials.sort(key=lambda trial: trial.id)
        for trial in result.trials:
            coverage.faults.add(trial.fault)
            coverage.tested.add(f"{trial.call}({trial.argument})")
            if trial.category != "infrastructure":
                coverage.tested.add(owner_name(trial.step, trial.child, trial.node))
            coverage.tested.update(
                parts_at(trial.category, trial.step, trial.call, trial.argument, trial.child)
            )
        # The sample of some task must reach each place that a full evaluation would test.
        if not experiment.trial:
            for candidate in remaining:
                place = self._place(candidate)
                if place not in coverage.parts and self._injection(clean, candidate):
                    coverage.parts.add(place)

    def _place(self, candidate: _Candidate) -> str:
        site, fault, _, argument = candidate
        name = place_name(
            site.kind,
            site.name,
            argument,
            child=site.reported_child,
            caller=site.caller,
            node=site.node,
            is_disruption=bool(fault.disruption),
        )
        return f"{name} in {self._owner(site)}"

    def _owner(self, site: Site) -> str:
        return owner_name(self._compiled.plan.name(site.step), site.reported_child, site.node)

    def _plan(self, clean: Recording, injection: Injection) -> None:
        """Count a trial as one retry of its step. A changed value also reaches the later steps."""
        own, *later = clean.model_calls[injection.site.step :]
        if child := injection.site.child:
            own = sum(child[0].model_calls)
        self._result.planned_trials += 1
        if self._experiment.mode == "full":
            rejoins = injection.disruption and self._result.stability.output
            self._result.planned_calls += own if rejoins else own + sum(later)

    async def _runs(
        self, clean: Recording, judge: Judge, injection: Injection
    ) -> tuple[TrialRun | None, TrialRun | None]:
        """Return the runs with and without verification, or None if the fault does not apply."""
        run = await self._run(clean, injection, verifies=True)
        if not run.interceptor.is_applicable:
            return None, None
        verified = await judge.trial(run, self._result.stability)
        if not self._experiment.unverified:
            return verified, None
        if not judge.depends_on_checks(run):
            return verified, dataclasses.replace(verified, spent=CostView())
        run = await self._run(clean, injection, verifies=False)
        return verified, await judge.trial(run, self._result.stability)

    async def _run(self, clean: Recording, injection: Injection, *, verifies: bool) -> SandboxRun:
        site = injection.site
        is_killed_in_effect = injection.disruption == "killed_worker" and site.began == site.cut
        interceptor = TrialInterceptor(self._experiment.safety, clean, injection, verifies=verifies)
        return self._note(await self._sandbox.resume(site.cut + is_killed_in_effect, interceptor))

    async def _detect(
        self, clean: Recording, detector: Detector, injection: Injection
    ) -> TrialRun | None:
        if injection.site.call is None:
            found, cost = await detector.output(injection)
            self._charge(cost)
            return found
        if not clean.may_have_rules(injection.site):
            return TrialRun(outcome="missed", detail="The effect has no guard rules.")
        run = await self._run_to_guard(clean, injection)
        return (
            detector.guard(run, self._result.stability) if run.interceptor.is_applicable else None
        )

    def _injection(self, clean: Recording, candidate: _Candidate) -> Injection | None:
        """Return the injection for a fault and site, or None if the fault does not apply there."""
        site, fault, _, argument = candidate
        step = self._compiled.plan.name(site.step)
        trial_id = candidate.trial_id(self._case.task_id)
        if fault.disruption is not None:
            return Injection(site, step, fault.disruption)
        with clean.reading_folders():
            before, others, earlier, seen = self._values_at(clean, site)

        def change(value: Any, draw: int = 0) -> Any:
            random = Random(f"{trial_id}/{draw}" if draw else trial_id)
            context = FaultContext(
                random=random,
                site=site.kind,
                name=site.name or site.child_step or step,
                others=others,
                earlier=earlier,
                seen=seen,
                argument=argument,
            )
            changed = fault.apply(value, context)
            if changed is not NOT_APPLICABLE or not isinstance(value, Folder):
                return changed
            changed = change_written_text(value, lambda text: fault.apply(text, context), random)
            return NOT_APPLICABLE if changed is value else changed

        if argument:
            # A user's fault may choose its own argument, so repeat it until it chooses this one.
            old = leaves_of(before)
            for draw in range(min(_MAX_DRAWS, _DRAWS_PER_ARGUMENT * len(old))):
                after = change(before, draw)
                if (
                    _can_occur(site, before, after)
                    and leaves_of(after).get(argument) != old[argument]
                ):
                    return Injection(site, step, None, before, after)
            return None
        after = change(before)
        if after is NOT_APPLICABLE or not _can_occur(site, before, after):
            return None
        if site.is_update:
            return Injection(site, step, None, before, after, change=partial(change_update, change))
        if site.call is not None or site.child is not None:
            return Injection(site, step, None, before, after, change=change)
        output_type = self._compiled.output_types[site.step % self._compiled.plan.width]
        try:
            with clean.reading_folders():
                data = output_type.encode(after, "typed")
        except OutputNotEncodable:
            return None
        return (
            None
            if data == clean.output(site.step)
            else Injection(site, step, None, before, after, data)
        )

    def _values_at(
        self, clean: Recording, site: Site
    ) -> tuple[Any, list[Any], list[Any], list[Any]]:
        key = _key(site)
        if key not in self._values:
            kind = (
                self._compiled.output_types[site.step % self._compiled.plan.width]
                if site.call is None and site.child is None
                else None
            )
            try:
                before, *others = (
                    decode_output(data, kind)
                    for data in (
                        clean.value(site),
                        *(other[key] for other in self._case.others if key in other),
                    )
                )
            except OutputMismatch:  # a stored run has an output of an older type
                before = decode_output(clean.value(site))
                others = []
            if site.is_update:
                before, *others = map(visible_part, (before, *others))
            self._values[key] = before, others, clean.earlier_results(site), clean.seen_before(site)
        return self._values[key]

    def _add(
        self,
        candidate: _Candidate,
        injection: Injection,
        verified: TrialRun | None,
        unverified: TrialRun | None = None,
    ) -> None:
        if verified is None:
            return
        trial_id = candidate.trial_id(self._case.task_id)
        site, fault, seed, argument = candidate
        before, after = (
            ("", "") if fault.disruption else excerpts(injection.before, injection.after)
        )
        command = self._experiment.command and " --run ".join(
            [self._experiment.command, *self._case.runs]
        )
        trial = Trial(
            id=trial_id,
            task_id=self._case.task_id,
            step=injection.step,
            child=site.reported_child,
            node=site.node,
            has_check=site.has_check,
            site=site.kind,
            call=site.name,
            caller=site.caller,
            argument=argument,
            fault=fault.name,
            is_disruption=bool(fault.disruption),
            error_type=fault.error_type.value,
            seed=seed,
            before=before,
            after=after,
            verified=verified,
            unverified=unverified,
            reproduce=f"{command} --trial {shlex.quote(trial_id)}"
            if command
            else f"trial={trial_id!r}",
        )
        self._result.trials.append(trial)
        if self._experiment.max_trials:
            self._result.coverage.tested.add(self._place(candidate))


async def _grade(run: SandboxRun, judge: Judge) -> Literal["right", "wrong", "stopped"]:
    if not run.result.success:
        return "stopped"
    return "right" if await judge.accepts(run.recording) else "wrong"


def _lent_values(clean: Recording) -> dict[str, bytes]:
    """Return the values at a run's sites, without the largest ones if they exceed the limit."""
    values = {
        _key(site): clean.value(site) for site in clean.sites if site.kind != "infrastructure"
    }
    keys = sorted(values, key=lambda key: len(values[key]))
    totals = itertools.accumulate(len(values[key]) for key in keys)
    return {
        key: values[key] for key, size in zip(keys, totals, strict=True) if size <= _MAX_LENT_BYTES
    }


def _can_occur(site: Site, before: Any, after: Any) -> bool:
    """Return False if the changed value cannot be injected at this site."""
    call = site.call
    # A call with other parameters fails before it has any effect.
    if site.kind in ("effect_arguments", "effect"):
        return isinstance(after, Mapping) and after.keys() == before.keys()
    if call is None or call.details is None or call.details.view is None:
        return True
    assert call.output is not None
    return (
        replace_in_record(site, decode_output(call.output.data or b""), before, after)
        is not NOT_APPLICABLE
    )


def _why_unusable(run: SandboxRun) -> str:
    result = run.result
    if result.success:
        return ""
    _, _, message = (result.error or result.status).rpartition(f"{NonRetryableError.__name__}: ")
    reason = abbreviate(message, 300)
    if any(wait.kind == "answer" for wait in result.waits):
        return f"The clean run waits for an answer. Pass answer= or --answer. ({reason})"
    advice = (
        " If it needs the result of an effect, pass stubs= or --stubs."
        if run.recording.effects
        else ""
    )
    return f"The clean run did not succeed ({reason}).{advice}"


def _count_verdicts(clean: Recording) -> int:
    records = [entry.record for entry in clean.entries]
    checks = (
        record.check
        for record in records
        if isinstance(record, CallRecorded) and record.check is not None
    )
    guarded = sum(bool(check.verdicts) and not check.is_copy for check in checks)
    return (
        guarded
        + sum(isinstance(record, StepCommitted | AttemptRejected) for record in records)
        + len(clean.state.proposed)
    )


def _verification_cost(clean: Recording) -> Cost:
    rejected = (record.cost for record in clean.records if isinstance(record, AttemptRejected))
    passed = (
        record.certificate.cost or FREE
        for record in clean.records
        if isinstance(record, StepCommitted)
    )
    return sum((*rejected, *passed), FREE)
