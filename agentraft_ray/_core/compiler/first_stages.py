"""A pipeline without the stages that may abstain, and the verifiers that those stages forbid."""

import copy
from dataclasses import replace
from typing import Protocol, runtime_checkable

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._pipeline import child_pipeline
from agentraft_ray.pipeline._prompt import may_abstain
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import leaves_of
from agentraft_ray.verifier.composite import as_verifier


def pilot_of(pipeline: Pipeline) -> Pipeline | None:
    """Return the pipeline as its author wrote it before adding first stages, or None without any.

    The result only serves to compute versions.
    """
    steps = [_pilot_step(step) for step in pipeline.block]
    if all(new is old for new, old in zip(steps, pipeline.block, strict=True)):
        return None
    pilot = Pipeline(steps, pipeline.name, on_undecided=pipeline.on_undecided)
    pilot.repeats = pipeline.repeats
    return pilot


def _pilot_step(step: Step) -> Step:
    children = [pilot_of(child_pipeline(child)) for child in step.children]
    others = [stage for stage in step._stages if not may_abstain(stage[0])]
    has_first_stage = bool(step._first_stages and others)
    if not has_first_stage and not any(children):
        return step
    pilot = copy.copy(step)
    pilot.children = tuple(new or old for new, old in zip(children, step.children, strict=True))
    if has_first_stage:
        assert step._prompt is not None
        assert step.vote is not None
        model = step._only_model or None
        settings = step._prompt.pilot_settings(model)
        pilot.fn = replace(step._prompt, settings=settings, models=(model,) if model else ())
        pilot.vote = None if model else replace(step.vote, voters=others)
    return pilot


@runtime_checkable
class _ClassVerifier(Protocol):
    @property
    def class_model(self) -> str:
        """The `ClassModel.identity` of the verifier's model."""


def check_independent(pipeline: Pipeline, general: Verifier | None) -> None:
    """Raise InvalidConfig if a model would verify its own answers, also in a declared child."""
    for step in pipeline.block:
        for child in step.children:
            check_independent(child_pipeline(child), None)
        if not (stages := step._first_stages):
            continue
        own = None if step.verifier is None else as_verifier(step.verifier)
        verifiers = [verifier for verifier in (general, own) if verifier is not None]
        members = (member for verifier in verifiers for member in leaves_of(verifier))
        models = {member.class_model for member in members if isinstance(member, _ClassVerifier)}
        for name, stage in stages.items():
            if stage.identity in models:
                raise InvalidConfig(
                    f"step {step.name!r}: {name!r} must not both answer and verify, because it "
                    "would pass its own errors. Remove it from the step's verifiers."
                )
