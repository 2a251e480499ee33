"""The identity of an effect that has no `ctx.once` name.

Its id is derived from its step, declared name, arguments and ordinal among equal calls.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import count

from agentraft_ray._protocol.messages import KnownEffect
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._worker.journal.scopes import Scope


@dataclass(frozen=True, slots=True)
class EffectKey:
    """The properties that equal calls of a declared effect share.

    Attributes:
        name: The declared name of the function or tool.
        arguments: The digest of the normalized arguments.
        is_repeatable: Whether an equal call in the same execution is a further action.
        former_name: The name of the tool if it differs from `name`, or "". It identifies the calls
            from before the function was declared.
    """

    name: str
    arguments: bytes
    is_repeatable: bool = False
    former_name: str = ""

    def id_in(self, step: str, position: bytes = b"") -> bytes:
        """Return the id of a call in a step. `position` distinguishes equal calls."""
        parts = (b"tool", step.encode(), self.name.encode(), self.arguments, position)
        return digest_of_parts(*parts)[:16]

    def ids_in(self, step: str, ordinals: Iterable[int]) -> Iterator[bytes]:
        """Yield the ids of the equal calls with these zero-based ordinals."""
        return (self.id_in(step, b"%d" % ordinal if ordinal else b"") for ordinal in ordinals)


class EffectIds:
    """The assignment of ids to the calls of declared effects in one execution of a step.

    A call holds its id from its start, and releases it if it fails or is cancelled. The next equal
    call then refers to the same action, so an ordinal counts only the successful calls.

    Args:
        step: The name of the step.
        max_calls: The limit on the calls of a step, and therefore on ordinals.
    """

    def __init__(self, step: str, max_calls: int) -> None:
        self._step = step
        self._max_calls = max_calls
        self._known: dict[bytes, str] = {}  # the former step of each known id, or ""
        self._former_steps: dict[str, None] = {}
        self._journaled: dict[bytes, bytes] = {}  # ids by path
        self._holders: dict[bytes, bytes] = {}  # paths by id
        self._first_free: dict[EffectKey, int] = {}  # a lower bound of each key's next ordinal

    def add(self, effect: KnownEffect) -> None:
        """Add an effect that started before this execution."""
        self._known[effect.id] = effect.former_step
        if effect.former_step:
            self._former_steps[effect.former_step] = None
        if effect.path:
            self._journaled[effect.path] = effect.id

    def is_known(self, effect_id: bytes) -> bool:
        """Return True if the effect started before this execution."""
        return effect_id in self._known

    def former_step(self, effect_id: bytes) -> str:
        """Return the name of the removed step that an id is derived from, or ""."""
        return self._known.get(effect_id, "")

    def is_journaled(self, effect_id: bytes, path: bytes) -> bool:
        """Return True if an earlier execution requested the effect with the call at `path`."""
        return self._journaled.get(path) == effect_id

    def find(self, key: EffectKey, path: bytes) -> bytes:
        """Return the id for the call at `path`."""
        steps = (self._step, *self._former_steps)
        for step in () if key.is_repeatable else steps:
            if (found := key.id_in(step)) in self._known:
                return found
        if key.former_name:
            found = self.find(replace(key, name=key.former_name, former_name=""), path)
            if found in self._known:
                return found
        if not key.is_repeatable:
            return key.id_in(self._step)
        if (own := self._journaled.get(path)) is not None and any(
            own in key.ids_in(step, range(self._max_calls)) for step in steps
        ):
            return own
        for step in self._former_steps:
            for found in key.ids_in(step, range(len(self._known) + 1)):
                if found in self._known and found not in self._holders:
                    return found
        first = self._first_free.get(key, 0)
        ids = enumerate(key.ids_in(self._step, count(first)), first)
        self._first_free[key], found = next(item for item in ids if item[1] not in self._holders)
        return found

    def hold(self, effect_id: bytes, path: bytes) -> bool:
        """Assign an id to the call at `path`. Return False if another call holds it."""
        return self._holders.setdefault(effect_id, path) == path

    def take(self, effect_id: bytes, path: bytes) -> None:
        """Assign an id to the call that runs the effect, even if an equal call was made first."""
        self._holders[effect_id] = path

    def release(self, path: bytes) -> None:
        """Release the ids of the call at `path` and of the calls inside it."""
        for effect_id, holder in list(self._holders.items()):
            if holder.startswith(path):
                self._holders.pop(effect_id, None)
                self._first_free.clear()

    def release_retried(self, scope: Scope, failed: Sequence[bytes]) -> None:
        """Release the ids inside the `failed` calls that a call around `scope` retries.

        Like a later attempt of the step, the retry of a graph node receives the receipts.
        """
        if failed and scope.parent is not None:
            earlier = tuple(
                path for outer in scope.parent.lineage() for path in outer.equal_paths()
            )
            for path in failed:
                if path.startswith(earlier):
                    self.release(path)
