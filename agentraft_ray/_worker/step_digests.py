"""Digests of a step's prompt, models, key and verifier, on which an error bound depends.

They are separate from the pipeline's fingerprint, which determines whether a run can resume.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from agentraft_ray._util.calibration_files import version_of
from agentraft_ray._util.code_parts import Reachable
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.pipeline import Step
from agentraft_ray.verifier.base import Verifier

__all__ = ["changed_parts", "step_digests"]


def step_digests(step: Step, general: Verifier) -> dict[str, str]:
    """Return a digest of each part of a voting step. `general` is the pipeline's verifier."""
    assert step.vote is not None
    prompt, key, checks = (
        Reachable(root, getattr(step.fn, "__module__", ""))
        for root in (step.fn, step.vote.key, (general, step.verifier))
    )
    identities = general.identity, step.verifier and step.verifier.identity
    has_bytecode = prompt.functions or key.functions or checks.functions
    parts = {
        "prompt or code": (prompt.parts, step.goal, step.version, OutputType(step.fn).schema),
        "models": (step.vote.voters, step.vote.margin),
        "key": key.parts,
        "verifier": (identities, checks.parts, step.criticality.value, step.may_be_empty),
        "timeout or approval": (step.timeout_s, callable(step.needs_approval)),
        "Python version": sys.version_info[:2] if has_bytecode else None,
    }
    return {name: version_of(ascii(value)) for name, value in parts.items()}


def changed_parts(measured: Mapping[str, str], step: Step, general: Verifier) -> str:
    """Return the names of the parts that differ from the `measured` digests, or ""."""
    present = step_digests(step, general)
    return ", ".join(name for name in present if present[name] != measured.get(name))
