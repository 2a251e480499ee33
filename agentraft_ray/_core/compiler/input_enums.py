"""The check that no code expects an enum member in a task's inputs, which keep only its value.

A comparison of that value with a member is False, and raises no error. The member cannot be
restored instead: a task is read by many processes and releases, and a worker may hold several
classes of one name.
"""

from __future__ import annotations

from enum import Enum
from weakref import WeakKeyDictionary

from agentraft_ray._core.compiler.reached_code import NameUses, find_name_uses
from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._values.content import enums_in
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.verifier._base import Verifier

__all__ = ["check_input_enums"]

_uses: WeakKeyDictionary[Pipeline, NameUses] = WeakKeyDictionary()


def check_input_enums(pipeline: Pipeline, verifier: Verifier, inputs: object) -> None:
    """Raise InvalidConfig if `inputs` has an enum member that the pipeline's code expects."""
    for member in enums_in(inputs):
        if pipeline not in _uses:
            _uses[pipeline] = find_name_uses(pipeline, verifier)
        if _expects_member(pipeline, _uses[pipeline], member):
            kind = type(member).__name__
            raise InvalidConfig(
                f"A task's inputs must be plain data, got {kind}.{member.name}. The pipeline's "
                f"code uses members of {kind}, but would receive only {member.value!r:.100}. Pass "
                f"{kind}.{member.name}.value, and call {kind}(value) where the code reads it."
            )


def _expects_member(pipeline: Pipeline, uses: NameUses, member: Enum) -> bool:
    kind = type(member)
    name = kind.__name__
    is_validated = (name,) in uses.paths and "pydantic" in uses.packages
    if name in uses.called or is_validated:
        return False
    members = {(name, other) for other in kind.__members__}
    if member == member.value:  # Only `is` tells the member of a `StrEnum` from its value.
        return not members.isdisjoint(uses.identities)
    is_output = any(kind in output.classes for output in output_types(pipeline))
    return not members.isdisjoint(uses.paths) or (is_output and "inputs" in uses.words)
