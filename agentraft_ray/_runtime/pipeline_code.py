"""The properties of a pipeline's code that its fingerprint omits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._util.identity import digest
from agentraft_ray._util.static_prompts import references_of
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.pipeline import Step

__all__ = ["PipelineCode"]


@dataclass(frozen=True, slots=True)
class PipelineCode:
    """The result of searching the steps of a pipeline.

    Attributes:
        version: A digest of the fingerprint and of `steps`.
        steps: A digest of each step's prompts, models and output fields.
        names: The names of the functions that each step may call.
    """

    version: str
    steps: dict[str, str]
    names: dict[str, set[str]]

    @classmethod
    def of(cls, plan: Plan, block: Sequence[Step], types: Sequence[OutputType]) -> PipelineCode:
        steps, names = {}, {}
        for spec, step, output in zip(plan.spec.block, block, types, strict=True):
            texts, names[spec.name] = references_of(step.fn)
            steps[spec.name] = _digest(texts, spec.voters, output.field_names)
        return cls(_digest(plan.fingerprint, steps), steps, names)


def _digest(*parts: object) -> str:
    return digest(ascii(parts).encode()).hex()[:12]
