"""The step that a worker runs for each probe. It calls one step of the diagnosed pipeline.

All probes share this one step, so that they are the rows of one experiment, with one budget. Its
own context is changed instead of copied, because `current_step` and the meter refer to it.
"""

import inspect
from collections.abc import Awaitable, Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from agentraft_ray._core.log.outputs import AncestorOutputs, output_types
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.protocol.data.plan import Plan, PlanSpec, plan_of
from agentraft_ray._core.worker.journal.call import history_of
from agentraft_ray._core.worker.running_step import RunningStep
from agentraft_ray._providers.callers import suspend_metering
from agentraft_ray._util.blocking import is_async
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import NonRetryableError, OutputMismatch, OutputRejected
from agentraft_ray.pipeline import Pipeline, Step, StepContext
from agentraft_ray.taxonomy import VerdictKind
from agentraft_ray.verifier._base import Verifier, VerifyInput
from agentraft_ray.verifier._model_waits import ask_when_ready
from agentraft_ray.verifier.callable import CallableVerifier


def _passes(output: object) -> bool:  # noqa: ARG001 - a check receives its arguments by name
    return True


passes = CallableVerifier(_passes, "probe", blocking=True)
NO_CHECK = f"{__name__}:passes"
"""The import path of the probes' verifier. A vote also compares samples that are not verified."""


@dataclass
class _GivenOutputs:
    """The `CommittedOutputs` of a probe, which note the steps whose outputs are read."""

    plan: Plan
    pipeline: Pipeline
    outputs: Mapping[int, bytes]
    read: set[int] = field(default_factory=set)

    def value(self, step: int) -> Any:
        self.read.add(step)
        return self.decode(step, self.outputs[step])

    def decode(self, step: int, data: bytes) -> Any:
        return decode_output(data, output_types(self.pipeline)[step])


@dataclass(frozen=True)
class _Deferred:
    """A coroutine that is created when it is awaited, because a cancelled probe never awaits it."""

    create: Callable[[], Awaitable[Any]]

    def __await__(self) -> Generator[Any, None, Any]:
        return self.create().__await__()


def build_probe_pipeline(
    pipeline: Pipeline, spec: PlanSpec, protected: Pipeline, judge: Verifier | None = None
) -> Pipeline:
    """Return the pipeline whose runs are the probes of `pipeline`. Each gives a `ProbeReply`.

    Args:
        pipeline: The diagnosed pipeline.
        spec: Its plan.
        protected: The pipeline with all models that probes call, so that they are served.
        judge: The verifier that judges each step's stored output, or None to run the steps.
    """

    # The function is synchronous, so that it can call both kinds of step.
    def probe(ctx: StepContext) -> Any:
        scope = cast("RunningStep", ctx.host).replay.experiment
        assert scope is not None
        assert scope.probe is not None
        position = scope.probe.step
        step = pipeline.block[position]
        given = _GivenOutputs(plan_of(spec), pipeline, dict(scope.probe.outputs))
        ctx.outputs = AncestorOutputs(given, position, {})
        ctx.step_name = step.name
        if judge is not None:
            return _Deferred(lambda: _judge_output(judge, ctx, step, given.value(position)))
        voting = protected.block[position]
        output_type = output_types(pipeline)[position]
        if scope.probe.visit is not None:
            node = step._nodes[scope.probe.node]
            [step] = node.block
            [voting] = voting._nodes[scope.probe.node].block
            [output_type] = output_types(node)
            ctx.step_name = step.name
            ctx.task = restore_task(scope.probe.visit, pipeline)
        if scope.probe.voter:
            ctx.voter = scope.probe.voter
            ctx.voters = voting._stages
        elif step._stages:
            ctx.voter = step._stages[0][0]
            ctx.voters = step._stages
        output = _Deferred(lambda: step(ctx)) if is_async(step.fn) else step(ctx)
        return _Deferred(lambda: _encode_output(given, step, output_type, output))

    timeouts = [step.timeout_s for step in pipeline.block if step.timeout_s]
    timeout_s = max(timeouts) if len(timeouts) == len(pipeline.block) else None
    only = Step("probe", probe, max_retries=0, timeout_s=timeout_s, children=[protected])
    return Pipeline([only], f"{pipeline.name} probes", on_undecided="fail")


async def _encode_output(
    given: _GivenOutputs, step: Step, output_type: OutputType, output: Any
) -> dict[str, Any]:
    # A prompt has already passed its reply through the type's validators.
    is_typed = step._is_prompt
    try:
        value = await output if inspect.isawaitable(output) else output
        data = output_type.encode(value, "typed" if is_typed else None)
    except OutputRejected, OutputMismatch:
        data = None
    return {"data": data, "read": sorted(given.read)}


async def _judge_output(
    judge: Verifier, ctx: StepContext, step: Step, output: Any
) -> dict[str, Any]:
    with suspend_metering():
        verdict = await ask_when_ready(judge, VerifyInput(ctx.task, step, output, history_of(ctx)))
    ctx.add_cost(verdict.cost)
    if verdict.kind is VerdictKind.FAULT:
        raise NonRetryableError(verdict.reasoning)
    return {"has_passed": None if verdict.kind is VerdictKind.ABSTAIN else verdict.passed}
