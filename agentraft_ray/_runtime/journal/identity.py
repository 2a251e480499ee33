"""The identity of an effect that has no `ctx.once` name."""

from __future__ import annotations

from dataclasses import dataclass

from agentraft_ray._util.identity import digest_of_parts


@dataclass(frozen=True, slots=True)
class EffectKey:
    """The properties that equal calls of a declared effect share.

    Attributes:
        name: The declared name of the function or tool.
        arguments: The digest of the normalized arguments.
        is_repeatable: Whether an equal call in the same execution is a further action.
    """

    name: str
    arguments: bytes
    is_repeatable: bool = False

    def id_in(self, step: str, position: bytes = b"") -> bytes:
        """Return the id of a call in a step. `position` distinguishes equal calls."""
        parts = (b"tool", step.encode(), self.name.encode(), self.arguments, position)
        return digest_of_parts(*parts)[:16]
