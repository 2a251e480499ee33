"""The properties of a pipeline's code that its fingerprint omits."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import CallSite
from agentraft_ray._util.identity import digest
from agentraft_ray._util.static_prompts import References, references_of
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.pipeline import Step

__all__ = ["PipelineCode"]


@dataclass(frozen=True, slots=True)
class PipelineCode:
    """The result of searching the steps of a pipeline.

    Attributes:
        version: A digest of the fingerprint and of `steps`.
        steps: A digest of each step's prompts, models and output fields.
        references: The functions and pipelines that each step may call.
        bodies: A digest of each step's code and references.
        all_bodies: A digest of `bodies`.
    """

    version: str
    steps: dict[str, str]
    references: dict[str, References]
    bodies: dict[str, str]
    all_bodies: str

    @classmethod
    def of(cls, plan: Plan, block: Sequence[Step], types: Sequence[OutputType]) -> PipelineCode:
        steps, references, bodies = {}, {}, {}
        for spec, step, output in zip(plan.spec.block, block, types, strict=True):
            found = references[spec.name] = references_of(step.fn)
            steps[spec.name] = _digest(found.texts, spec.voters, output.field_names)
            bodies[spec.name] = _digest(*(sorted(part) for part in found))
        return cls(_digest(plan.fingerprint, steps), steps, references, bodies, _digest(bodies))

    def locate(self, step: str, call: CallSite) -> CallSite:
        """Return a call with the evidence that the step's current code makes it."""
        found = self.references[step]
        if call.kind == "child":
            is_visible = call.name in found.pipelines or "Pipeline" in found.names
        else:
            is_visible = call.name in (found.effects if call.kind == "declared" else found.names)
        code = self.bodies[step] if is_visible else self.all_bodies
        return CallSite(call.kind, call.name, is_visible, code)


def _digest(*parts: object) -> str:
    return digest(ascii(parts).encode()).hex()[:12]
