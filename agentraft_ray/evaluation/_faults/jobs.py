"""The jobs of an evaluation. Each is one fault-free (clean) run, or a few fault trials.

A job is a row of a batch, so it executes in this process or on a worker, and its result is durable.
"""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from random import Random
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray._protocol.records import (
    AttemptRejected,
    CallRecorded,
    StepCommitted,
    TaskRecord,
    abbreviated,
)
from agentraft_ray._util.in_evaluation import evaluation_process, unseen_effects
from agentraft_ray._util.source_digests import running_digests
from agentraft_ray._values.codec import decode_output
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray.checkpoint._log.outputs import task_copy
from agentraft_ray.checkpoint._log.sanitize import described
from agentraft_ray.checkpoint._log.traces import traced_call
from agentraft_ray.errors import (
    InvalidConfig,
    NonRetryableError,
    OutputMismatch,
    OutputNotEncodable,
)
from agentraft_ray.evaluation._faults.detection import Detector, guard_objections
from agentraft_ray.evaluation._faults.excerpts import excerpts
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE, Fault, FaultContext
from agentraft_ray.evaluation._faults.injection import Injection, Safety, TrialInterceptor, grafted
from agentraft_ray.evaluation._faults.parts import leaves_of
from agentraft_ray.evaluation._faults.recording import Recording, Site
from agentraft_ray.evaluation._faults.sandbox import Answer, Sandbox, SandboxRun
from agentraft_ray.evaluation._faults.scoring import Judge, Scorer, Stability, objections
from agentraft_ray.evaluation._faults.trials import (
    CleanRun,
    Mode,
    Trial,
    TrialRun,
    category_of,
    parts_at,
)
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["MAX_JOB_BYTES", "CleanJob", "Experiment", "JobResult", "JobStep", "TrialJob"]

MAX_JOB_BYTES = 64 * 1024 * 1024
_MAX_SHARED_VALUE_BYTES = 256 * 1024
# The longest time for which a job holds the event loop, which must also renew leases.
_MAX_HOLD_S = 0.01
_DRAWS_PER_ARGUMENT = 16
_MAX_DRAWS = 256
_EMPTY: tuple[object, ...] = (None, "", [], (), {})


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The settings that all jobs share; see `evaluate`. It is pickled for workers.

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
        is_detectable = kind in ("step_output", "effect_arguments") and fault.disruption is None
        return kind in fault.sites and (self.mode == "full" or is_detectable)


class CleanJob(msgspec.Struct, frozen=True, tag=True):
    """A job that runs a task without faults, or loads `recording`, and validates that run."""

    task_id: str
    run_id: str
    task: TaskRecord | None = None
    recording: bytes = b""


class TrialJob(msgspec.Struct, frozen=True, tag=True):
    """A job that runs some of a task's fault trials, or the single trial with the id `only`.

    `others` holds values from other tasks, which a fault may substitute for the correct value.
    `runs` has the ids of the stored runs among this task and those tasks.
    """

    task_id: str
    recording: bytes
    stability: Stability
    others: list[dict[str, bytes]]
    runs: list[str]
    start: int
    stop: int
    only: str = ""


class JobResult(msgspec.Struct):
    """The result of a job.

    Attributes:
        undeclared: The unconfirmed tools that stopped the job. Once the user confirms them, the job
            must run again from the trial at `start`.
        tools: The tools that have run.
        candidates: The number of combinations of site, fault and seed. Not all of them change a
            value.
        values: The values at the sites of a clean run, for the faults of other tasks.
        uncovered: The parts of a clean run in which no fault can be injected.
        parts: The parts of a clean run that need a trial; see `parts_at`.
        arguments: The arguments that faults should change, as "effect(argument)".
        has_unseen_effect: See `note_unseen_effect`.
        code: The digests of the application's modules when the job ran.
    """

    undeclared: set[str] = set()
    tools: set[str] = set()
    trials: list[Trial] = []
    start: int = 0
    clean: CleanRun | None = None
    recording: bytes = b""
    stability: Stability = Stability()
    candidates: int = 0
    values: dict[str, bytes] = {}
    uncovered: set[str] = set()
    parts: set[str] = set()
    arguments: set[str] = set()
    has_unseen_effect: bool = False
    code: dict[str, str] = {}


_jobs = msgspec.msgpack.Decoder(CleanJob | TrialJob)


class _Undeclared(Exception):
    """Raised when a run needs a tool that the user has not confirmed."""


class _Candidate(NamedTuple):
    site: Site
    fault: Fault
    seed: int
    argument: str


class JobStep:
    """The step function that executes a job."""

    def __init__(self, experiment: Experiment) -> None:
        self._experiment = experiment

    def __reduce__(self) -> Any:
        return JobStep, (self._experiment,)

    @cached_property
    def _sandbox(self) -> Sandbox:
        return Sandbox(self._experiment.compile(), self._experiment.answer)

    @cached_property
    def _code(self) -> dict[str, str]:
        """The digests of the application's modules here. A worker may have loaded older ones."""
        return self._experiment.code | running_digests(self._experiment.code, ())

    async def __call__(self, ctx: StepContext) -> bytes:
        """Return the encoded `JobResult` of the job in the task's inputs."""
        job, work = (
            _jobs.decode(ctx.task.inputs["job"]),
            _Work(self._experiment, self._sandbox, ctx),
        )
        try:
            with evaluation_process():
                before = unseen_effects()
                try:
                    await (work.assess(job) if isinstance(job, CleanJob) else work.inject(job))
                finally:
                    work.result.has_unseen_effect = unseen_effects() != before
        except _Undeclared:
            pass
        except Exception as error:
            # A scorer or fault is wrong, and a retry would pay for the runs again.
            raise NonRetryableError(described(error)) from error
        work.result.code = self._code
        return msgspec.msgpack.encode(work.result)


def _key(site: Site) -> str:
    return f"{site.kind}/{site.label}"


class _Work:
    """One execution of a job."""

    def __init__(self, experiment: Experiment, sandbox: Sandbox, ctx: StepContext) -> None:
        self.result = JobResult()
        self._experiment = experiment
        self._sandbox = sandbox
        self._compiled = sandbox.compiled
        self._ctx = ctx
        self._spent = FREE
        self._values: dict[str, tuple[Any, list[Any], list[Any]]] = {}

    def _note(self, run: SandboxRun) -> SandboxRun:
        self._charge(run.spent)
        if run.interceptor.invalid_stub:
            raise InvalidConfig(run.interceptor.invalid_stub)
        self.result.tools |= run.interceptor.tools
        self.result.undeclared |= run.interceptor.undeclared
        if run.interceptor.undeclared:
            raise _Undeclared
        return run

    def _charge(self, cost: Cost) -> None:
        self._spent += cost
        if cost.tokens or cost.usd != 0.0:
            self._ctx.add_cost(cost, is_extra=True)

    def _candidates(self, recording: Recording) -> list[_Candidate]:
        experiment, plan = self._experiment, self._compiled.plan
        sites = [
            site
            for site in recording.sites
            if experiment.steps is None or plan.name(site.step) in experiment.steps
        ]
        return [
            _Candidate(site, fault, experiment.seed + repeat, argument)
            for site in sites
            for fault in experiment.faults
            if experiment.injects(fault, site.kind)
            for argument in (
                leaves_of(decode_output(recording.value(site)))
                if site.kind == "effect_arguments" and not fault.disruption
                else [""]
            )
            for repeat in range(1 if fault.disruption else experiment.repeats)
        ]

    # --- clean runs ---

    async def assess(self, job: CleanJob) -> None:
        """Run or load a fault-free run, check that it is usable, and repeat it as a control."""
        experiment, result = self._experiment, self.result
        if job.task is None:
            clean, status = Recording.decode(job.recording), "succeeded"
            alarms, verdict_cost = await Detector(self._compiled, clean).recheck()
            self._charge(verdict_cost)
            skipped = (
                "The current verifiers do not pass the run's recorded outputs." if alarms else ""
            )
        else:
            run = self._note(
                await self._sandbox.run(
                    task_copy(job.task), job.run_id, TrialInterceptor(experiment.safety)
                )
            )
            clean, status, alarms, skipped = (
                run.recording,
                run.result.status,
                [],
                _why_unusable(run),
            )
        judge = Judge(self._compiled, clean, experiment.scorer, experiment.independent_reads)
        is_correct = (
            await judge.accepts(clean)
            if experiment.scorer is not None and status == "succeeded"
            else None
        )
        encoded = clean.encode()
        if is_correct is False:
            skipped = "The scorer rejects the clean run."
        elif len(encoded) > MAX_JOB_BYTES // 2:
            skipped = (
                f"Its log has {len(encoded):,} bytes, and the limit is {MAX_JOB_BYTES // 2:,}."
            )
        controls = (
            []
            if skipped
            else [await self._control(clean, judge) for _ in range(experiment.controls)]
        )
        unprotected = await self._unprotected(clean, judge) if experiment.unprotected else None
        stale_rules = () if skipped or clean.is_simulated else await self._stale_rules(clean)
        result.clean = CleanRun(
            task_id=job.task_id,
            status=status,
            is_correct=is_correct,
            skipped=skipped,
            verdicts=_count_verdicts(clean),
            alarms=(
                *(
                    objection.catch
                    for objection in objections(clean.entries)
                    if objection.catch.by not in ("error", "reviewer")
                ),
                *alarms,
            ),
            cost=clean.state.cost.view(),
            verification=_verification_cost(clean).view(),
            spent=self._spent.view(),
            controls=len(controls),
            controls_differing=sum(not is_right for is_right, _ in controls),
            unprotected=unprotected,
        )
        if not skipped:
            candidates = self._candidates(clean)
            result.recording, result.candidates = encoded, len(candidates)
            result.parts = set(self._parts(clean, candidates))
            result.arguments = {f"{site.name}({name})" for site, _, _, name in candidates if name}
            result.stability = Stability(
                all(control.output for _, control in controls),
                all(control.effects for _, control in controls),
                stale_rules,
            )
            values = {
                _key(site): clean.value(site)
                for site in clean.sites
                if site.kind != "infrastructure"
            }
            result.values = {
                key: value for key, value in values.items() if len(value) <= _MAX_SHARED_VALUE_BYTES
            }
            result.uncovered = set(self._uncovered(clean))

    def _parts(self, clean: Recording, candidates: list[_Candidate]) -> Iterator[str]:
        for site, fault, _, argument in candidates:
            category = category_of(site.kind, is_disruption=bool(fault.disruption))
            values = leaves_of(decode_output(clean.value(site)))[argument] if argument else []
            required = "" if all(value in _EMPTY for value in values) else argument
            yield from parts_at(category, self._compiled.plan.name(site.step), site.name, required)
        names, faults = self._experiment.steps, self._experiment.faults
        if any(fault.change and "effect_arguments" in fault.sites for fault in faults):
            # Some effects have no site, such as those of child runs.
            steps = {entry.position: entry.step for entry in clean.entries}
            for position, record in clean.effects:
                call = traced_call(record, 0, is_repeat=False)
                if call.arguments and (names is None or steps[position] in names):
                    yield from parts_at("actions", steps[position], call.name)

    def _uncovered(self, clean: Recording) -> Iterator[str]:
        names, plan = self._experiment.steps, self._compiled.plan
        steps = [step for step in range(plan.size) if names is None or plan.name(step) in names]
        for step in steps:
            yield from clean.uncovered(step)
        for site in clean.sites if self._experiment.mode == "full" else ():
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
            candidate.site.kind != "effect_arguments" for candidate in self._candidates(clean)
        ):
            return ()
        found = []
        for site in (
            clean_site for clean_site in clean.sites if clean_site.kind == "effect_arguments"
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

    async def _control(self, clean: Recording, judge: Judge) -> tuple[bool, Stability]:
        return await judge.control(
            self._note(
                await self._sandbox.resume(1, TrialInterceptor(self._experiment.safety, clean))
            )
        )

    async def _unprotected(
        self, clean: Recording, judge: Judge
    ) -> Literal["right", "wrong", "stopped"]:
        run = self._note(
            await self._sandbox.resume(
                1, TrialInterceptor(self._experiment.safety, clean, verifies=False)
            )
        )
        return (
            "stopped"
            if not run.result.success
            else "right"
            if await judge.accepts(run.recording)
            else "wrong"
        )

    # --- trials ---

    async def inject(self, job: TrialJob) -> None:
        """Run the job's trials."""
        experiment, clean = self._experiment, Recording.decode(job.recording)
        candidates = self._candidates(clean)
        Random(f"{experiment.seed}/{job.task_id}").shuffle(candidates)
        judge, detector = (
            Judge(self._compiled, clean, experiment.scorer, experiment.independent_reads),
            Detector(self._compiled, clean),
        )
        yielded_at = time.monotonic()
        for index in range(job.start, job.stop):
            # Yield explicitly, because rule-based verifiers never do.
            if time.monotonic() - yielded_at > _MAX_HOLD_S:
                await asyncio.sleep(0)
                yielded_at = time.monotonic()
            self.result.start = index
            site, fault, seed, argument = candidates[index]
            label = f"{site.label}.{argument}" if argument else site.label
            trial_id = f"{job.task_id}/{label}/{fault.name}/{seed}"
            injection = (
                None
                if job.only and job.only != trial_id
                else self._injection(clean, job, candidates[index], trial_id)
            )
            if injection is None:
                continue
            if experiment.mode == "detect":
                verified, unverified = await self._detect(clean, detector, job, injection), None
            else:
                verified = await self._run(clean, judge, job, injection, verifies=True)
                unverified = verified and await self._run(
                    clean, judge, job, injection, verifies=False
                )
            if verified is not None:
                self.result.trials.append(
                    self._trial(trial_id, job, candidates[index], injection, verified, unverified)
                )

    async def _run(
        self, clean: Recording, judge: Judge, job: TrialJob, injection: Injection, *, verifies: bool
    ) -> TrialRun | None:
        site = injection.site
        is_killed_in_effect = injection.disruption == "killed_worker" and site.began == site.cut
        interceptor = TrialInterceptor(self._experiment.safety, clean, injection, verifies=verifies)
        run = self._note(
            await self._sandbox.resume(
                site.cut + 1 if is_killed_in_effect else site.cut, interceptor
            )
        )
        return await judge.trial(run, job.stability) if interceptor.is_applicable else None

    async def _detect(
        self, clean: Recording, detector: Detector, job: TrialJob, injection: Injection
    ) -> TrialRun | None:
        if injection.site.kind == "step_output":
            found, cost = await detector.output(injection)
            self._charge(cost)
            return found
        if not clean.may_have_rules(injection.site):
            return TrialRun(outcome="missed", detail="The effect has no guard rules.")
        run = await self._run_to_guard(clean, injection)
        return detector.guard(run, job.stability) if run.interceptor.is_applicable else None

    def _injection(
        self, clean: Recording, job: TrialJob, candidate: _Candidate, trial_id: str
    ) -> Injection | None:
        """Return the injection for a fault and site, or None if the fault does not apply there."""
        site, fault, _, argument = candidate
        step = self._compiled.plan.name(site.step)
        if fault.disruption is not None:
            return Injection(site, step, fault.disruption)
        before, others, earlier = self._values_at(clean, job, site)

        def change(value: Any, draw: int = 0) -> Any:
            random = Random(f"{trial_id}/{draw}" if draw else trial_id)
            return fault.apply(
                value,
                FaultContext(
                    random=random,
                    site=site.kind,
                    name=site.name or step,
                    others=others,
                    earlier=earlier,
                    argument=argument,
                ),
            )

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
        if site.call is not None:
            return Injection(site, step, None, before, after, change=change)
        try:
            data = self._compiled.output_types[site.step % self._compiled.plan.width].encode(
                after, "typed"
            )
        except OutputNotEncodable:
            return None
        return (
            None
            if data == clean.output(site.step)
            else Injection(site, step, None, before, after, data)
        )

    def _values_at(
        self, clean: Recording, job: TrialJob, site: Site
    ) -> tuple[Any, list[Any], list[Any]]:
        key = _key(site)
        if key not in self._values:
            kind = (
                self._compiled.output_types[site.step % self._compiled.plan.width]
                if site.call is None
                else None
            )
            try:
                before, *others = (
                    decode_output(data, kind)
                    for data in (
                        clean.value(site),
                        *(other[key] for other in job.others if key in other),
                    )
                )
            except OutputMismatch:  # a stored run has an output of an older type
                before, others = decode_output(clean.value(site)), []
            self._values[key] = before, others, clean.earlier_results(site)
        return self._values[key]

    def _trial(
        self,
        trial_id: str,
        job: TrialJob,
        candidate: _Candidate,
        injection: Injection,
        verified: TrialRun,
        unverified: TrialRun | None,
    ) -> Trial:
        site, fault, seed, argument = candidate
        before, after = (
            ("", "") if fault.disruption else excerpts(injection.before, injection.after)
        )
        command = self._experiment.command and " --run ".join([self._experiment.command, *job.runs])
        return Trial(
            id=trial_id,
            task_id=job.task_id,
            step=injection.step,
            site=site.kind,
            call=site.name,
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


def _can_occur(site: Site, before: Any, after: Any) -> bool:
    """Return False if the changed value cannot be injected at this site."""
    call = site.call
    # A call with other parameters fails before it has any effect.
    if site.kind == "effect_arguments":
        return isinstance(after, Mapping) and after.keys() == before.keys()
    if call is None or call.details is None or call.details.view is None:
        return True
    assert call.output is not None
    return grafted(decode_output(call.output.data or b""), before, after) is not NOT_APPLICABLE


def _why_unusable(run: SandboxRun) -> str:
    result = run.result
    if result.success:
        return ""
    reason = abbreviated((result.error or result.status).rpartition("NonRetryableError: ")[2], 300)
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
