"""Replays a labelled wrong output through the checks of a pipeline."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline, HostedPipeline
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import RolledBack, SampleRecorded, StepCommitted
from agentraft_ray._core.worker.output_keys import agree
from agentraft_ray._values.codec import decode_output, encode_output, output_as_json
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import InvalidConfig, OutputMismatch
from agentraft_ray.evaluation._faults.detection import outcome_of, verdict_on
from agentraft_ray.evaluation._faults.excerpts import excerpt
from agentraft_ray.evaluation._faults.injection import Safety, TrialInterceptor, with_steps
from agentraft_ray.evaluation._faults.sandbox import Answer, NoVerifier, Sandbox, SandboxRun
from agentraft_ray.evaluation._faults.scoring import is_outvoted, objections
from agentraft_ray.evaluation._faults.trials import Catch, RealError, TrialRun
from agentraft_ray.pipeline import StepContext, Task
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import VerifyInput
from agentraft_ray.verifier.calibration._cases import LabelledCase

_UNNAMED = "step"  # The step of a `LabelledCase` that names none.


class WrongOutput(msgspec.Struct, frozen=True):
    """A labelled output with its context. `number` keeps equal outputs apart."""

    number: int
    population: str
    step: str
    output: bytes
    history: dict[str, bytes]
    calls: bytes

    @classmethod
    def of(cls, case: LabelledCase, number: int, population: str, plan: Plan) -> WrongOutput:
        request = case.request
        step = case.request.step.name
        if step == _UNNAMED and plan.index_of(step) is None:
            step = plan.name(plan.size - 1)
        return cls(
            number=number,
            population=population,
            step=step,
            output=encode_output(request.output),
            history={name: encode_output(output) for name, output in request.history},
            calls=encode_output([call.to_dict() for call in request.calls]),
        )

    def result(self, task_id: str, run: TrialRun) -> RealError:
        output = excerpt(decode_output(self.output))
        return RealError(
            task_id=task_id, step=self.step, population=self.population, output=output, run=run
        )


class _Supplier(TrialInterceptor):
    """An interceptor that supplies the first output of some steps. Other voters of `step` run."""

    def __init__(self, safety: Safety, outputs: dict[str, bytes], step: str) -> None:
        super().__init__(safety)
        self.is_quiet = True
        self._outputs = outputs
        self._step = step

    def output(self, ctx: StepContext) -> bytes | None:
        super().output(ctx)
        is_first = ctx.run_id == self.run_id and not ctx.attempt and not ctx.lineage
        is_other_voter = ctx.step_name == self._step and ctx.sample
        return self._outputs.get(ctx.step_name) if is_first and not is_other_voter else None


class ErrorReplay:
    """The replay of one output.

    Raises:
        InvalidConfig: The pipeline lacks the step, or the case lacks an earlier output.
        OutputMismatch: An output does not have its step's type.
    """

    def __init__(self, compiled: CompiledPipeline, task: Task, error: WrongOutput) -> None:
        plan = compiled.plan
        given = {**error.history, error.step: error.output}
        if (step := plan.index_of(error.step)) is None:
            raise InvalidConfig(f"the pipeline has no step {error.step!r}.")
        self._compiled = compiled
        self._task = task
        self._error = error
        self._step = step
        self._values: dict[str, Any] = {}
        self._outputs: dict[str, bytes] = {}
        for position in (*sorted(plan.ancestors(step)), step):
            name = plan.name(position)
            kind = compiled.output_types[position % plan.width]
            if name not in given:
                raise InvalidConfig(f"the history of the case lacks the step {name!r}.")
            self._values[name] = _decode_label(given[name], kind)
            self._outputs[name] = kind.encode(self._values[name], "stored")

    @property
    def has_more_checks(self) -> bool:
        """Whether other voters or later steps could stop an output that its verifier passes."""
        plan = self._compiled.plan
        return self._step < plan.size - 1 or plan.step(self._step).stage(0).margin > 1

    async def verify(self) -> TrialRun:
        """Return the outcome at the step's own verifier, which receives the recorded calls."""
        compiled = self._compiled
        *history, (name, output) = self._values.items()
        calls = tuple(map(TracedCall.from_dict, decode_output(self._error.calls)))
        step = compiled.pipeline.steps[self._step]
        timeout_s = compiled.plan.policies.verifier_timeout_s
        request = VerifyInput(self._task, step, output, history, 0, timeout_s, calls=calls)
        verdict = await verdict_on(compiled, self._step, lambda: request, HostedPipeline(compiled))
        return outcome_of(verdict, name, verdict.cost.view())

    async def run(self, run_id: str, safety: Safety, answer: Answer | None) -> SandboxRun:
        """Run the other voters and the later steps. The supplied steps have no calls to verify."""
        compiled = self._compiled
        steps = (
            replace(
                step, verifier=None if step.name in self._outputs else verifier, calibration=None
            )
            for step, verifier in zip(compiled.pipeline.block, compiled.verifiers, strict=True)
        )
        rest = replace(
            compiled, pipeline=with_steps(compiled.pipeline, steps), verifier=NoVerifier()
        )
        return await Sandbox(rest, answer).run(
            self._task, run_id, _Supplier(safety, self._outputs, self._error.step)
        )

    async def outcome(self, run: SandboxRun) -> TrialRun:
        """Return whether a vote or a later check has kept the output from shipping."""
        entries = run.recording.entries
        name = self._error.step
        function = self._compiled.functions[self._step % self._compiled.plan.width]
        shipped = run.recording.output(self._step) if run.result.success else None
        if await agree(function, self._task, shipped, self._outputs[name]):
            return TrialRun(outcome="missed")  # A later stage or a retry may repeat the error.
        if is_outvoted(entries, name):
            _, *others = sorted(
                (it.attempt, it.sample, it.error)
                for it in run.recording.records
                if isinstance(it, SampleRecorded) and it.step == self._step
            )
            if others and all(error for _, _, error in others):
                detail = f"No other voter has answered: {excerpt(others[0][-1])}"
                return TrialRun(outcome="inconclusive", detail=detail)
            return TrialRun(outcome="detected", caught=Catch("vote", name))
        if (
            run.result.success
            and run.recording.commit(self._step).certificate.attempt == 0
            and not any(
                isinstance(record, RolledBack) and self._step in dict(record.removed)
                for record in run.recording.records
            )
        ):
            return TrialRun(outcome="missed")
        if effect := self._effect_after_error(run):
            detail = f"The effect {effect} ran after the wrong output, and may have used it."
            return TrialRun(outcome="inconclusive", detail=detail)
        for objection in objections(entries):
            if not objection.is_failure:
                return TrialRun(outcome="detected", caught=objection.catch)
        return TrialRun(outcome="inconclusive", detail=excerpt(run.result.error or ""))

    def _effect_after_error(self, run: SandboxRun) -> str:
        """Return the name of an effect whose step could read the wrong output, or ""."""
        recording = run.recording
        plan = self._compiled.plan
        commits = [
            position
            for position, record in enumerate(recording.records)
            if isinstance(record, StepCommitted) and record.certificate.step == self._step
        ]
        replaced_at = min(commits[1:], default=len(recording.records))
        readers = {plan.name(it) for it in plan.descendants(self._step)}
        exposed = {
            it.position
            for it in recording.entries
            if it.step in readers and it.position < replaced_at
        }
        return next((effect.public_name for at, effect in recording.effects if at in exposed), "")


def _decode_label(data: bytes, kind: OutputType) -> Any:
    """Return a labelled value in a step's type. No parser may change it a second time."""
    with suppress(OutputMismatch):
        return kind.decode(data, is_new=True)
    return kind.assign(output_as_json(decode_output(data)), "The labelled output")
