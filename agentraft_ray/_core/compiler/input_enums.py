"""The check that no code expects an enum member in a task's inputs, which keep only its value.

A comparison of that value with a member is False, and raises no error. The member cannot be
restored instead: a task is read by many processes and releases, and a worker may hold several
classes of one name. The check reads the source, so it does not know which value reaches which line.
"""

from __future__ import annotations

from enum import Enum
from weakref import WeakKeyDictionary

from agentraft_ray._core.compiler.reached_code import NameUses, list_name_uses
from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._values.content import enums_in, fields_of
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.verifier._base import Verifier

__all__ = ["check_input_enums"]

_uses: WeakKeyDictionary[Pipeline, list[NameUses]] = WeakKeyDictionary()


def check_input_enums(pipeline: Pipeline, verifier: Verifier, inputs: object) -> None:
    """Raise InvalidConfig if a task or row has an enum member that the pipeline's code expects."""
    if not enums_in(inputs):
        return
    if pipeline not in _uses:
        _uses[pipeline] = list_name_uses(pipeline, verifier)
    fields = fields_of(inputs.inputs if isinstance(inputs, Task) else inputs) or {}
    for name, value in fields.items():
        for member in enums_in(value):
            if _expects_member(pipeline, name, member):
                kind = type(member).__name__
                raise InvalidConfig(
                    f"The input {name!r} must be plain data, got {kind}.{member.name}. The "
                    f"pipeline's code uses members of {kind}, but would receive only "
                    f"{member.value!r:.100}. Pass {kind}.{member.name}.value, and call "
                    f"{kind}(value) wherever the code reads it."
                )


def _expects_member(pipeline: Pipeline, input_name: object, member: Enum) -> bool:
    """Return True if code reads the input without a conversion, and may meet a member."""
    uses = _uses[pipeline]
    kind = type(member)
    with_members = {(input_name, (kind.__name__, name)) for name in kind.__members__}
    if member != member.value and any(it.compared_inputs & with_members for it in uses):
        return True
    readers = [it for it in uses if input_name in it.words and not _converts(it, kind)]
    if any(_names_member(it, member) for it in readers):
        return True
    # A reader may pass the value to another step, or compare it with that step's output.
    if not readers or any(_converts(it, kind) for it in uses):
        return False
    is_output = any(kind in output.classes for output in output_types(pipeline))
    return any(_names_member(it, member) for it in uses) or (is_output and member != member.value)


def _converts(uses: NameUses, kind: type[Enum]) -> bool:
    is_validated = (kind.__name__,) in uses.paths and "pydantic" in uses.packages
    return kind.__name__ in uses.called or is_validated


def _names_member(uses: NameUses, member: Enum) -> bool:
    kind = type(member)
    if any(path[-1:] == (kind.__name__,) for path in uses.identities):
        return True
    # Only `is` and `isinstance` tell the member of a `StrEnum` from its value.
    paths = uses.identities if member == member.value else uses.paths
    return any((kind.__name__, name) in paths for name in kind.__members__)
