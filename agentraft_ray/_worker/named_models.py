"""The search for a model that a pipeline names, and which therefore limits where its data goes."""

from __future__ import annotations

from agentraft_ray._worker.versions import layers_of
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._pipeline import child_pipeline
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.verifier._combined import may_call_model
from agentraft_ray.verifier.composite import as_verifier

__all__ = ["find_step_with_model"]


def find_step_with_model(pipeline: Pipeline) -> str:
    """Return the name of the first step with a prompt, an agent, voters or a judge, or ""."""
    return next((step.name for step in pipeline.block if _names_model(step)), "")


def _names_model(step: Step) -> bool:
    if step._stages or any(map(_is_prompt_or_agent, layers_of(step.fn))):
        return True
    if step.verifier is not None and may_call_model(as_verifier(step.verifier)):
        return True
    return any(find_step_with_model(child_pipeline(child)) for child in step.children)


def _is_prompt_or_agent(function: object) -> bool:
    return isinstance(function, Prompt) or "declared_settings" in getattr(function, "__dict__", {})
