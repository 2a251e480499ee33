"""The abstention of a first stage that its batch has stopped, because its input has drifted."""

from collections.abc import Collection

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.protocol.data.messages import RunStep, StepRaised
from agentraft_ray._core.protocol.data.values import Prediction
from agentraft_ray._core.protocol.state.answers import stage_name, watch_key
from agentraft_ray.pipeline._prompt import may_abstain
from agentraft_ray.taxonomy import FREE, FailureCause

_REASON = "its batch has stopped it, as the batch's warning explains"


def find_abstention(
    compiled: CompiledPipeline, command: RunStep, stopped: Collection[str]
) -> StepRaised | None:
    """Return the event that replaces the sample of a stage in `Head.stopped_stages`, or None."""
    if not (stopped and may_abstain(command.voter)):
        return None
    spec = compiled.plan.step(command.step)
    stage = compiled.pipeline.step_at(command.step)._first_stages.get(command.voter)
    if stage is None:
        return None
    name = stage_name(spec, spec.voters.index((command.voter,)))
    if watch_key(name, stage.watch) not in stopped:
        return None
    prediction = Prediction("abstain", None, stage.watch, _REASON)
    return StepRaised(command.call, FailureCause.ABSTAINED, _REASON, FREE, prediction=prediction)
