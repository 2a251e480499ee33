"""The identity of an effect, and the assignment of ids to the calls of one execution.

A `ctx.once` name identifies an effect in its lineage, and so do the name and arguments of a
declared effect. Only a repeatable effect adds its step and its ordinal among equal calls.

The run's state names the step that holds each effect. The owner decides that when it logs the
outcome, so two parallel steps cannot both receive one receipt. An effect without a holder passes to
the first step that requests it, so an equal call may move to another step.

A step that is run again or renamed still receives the earlier results of its repeatable effects.
"""

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any, Literal

from agentraft_ray._core.protocol.data.messages import KnownEffect
from agentraft_ray._core.protocol.state.effect_answers import current_id
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.outages import EFFECT
from agentraft_ray.guard._rules import DeclaredEffect


@dataclass(frozen=True, slots=True)
class EffectSpec:
    """The identity and the guard of a call that has a side effect.

    Attributes:
        key: The digest that equal calls share. Unless the effect is repeatable, it is the id.
        kind: "named" for `ctx.once`, whose equal calls all receive the result.
        declared: The declaration of the function, or None if it has no guard.
        arguments: The arguments that its rules check, by parameter name.
        key_lifetime_s: The time for which its idempotency key lets it run again after an unknown
            outcome, or 0 if it is not keyed.
        takes_key: Whether `CallSpec.fn` must be given that key.
        is_atomic: Whether its function changes nothing except through HTTP requests.
        function: The name of the function, which a `ctx.once` name need not reveal.
        line: The line of the `ctx.once` call in its source file, or 0.
        is_for_model: Whether an agent's model receives the result, and can do without it.
    """

    key: bytes
    kind: Literal["named", "single", "repeatable"]
    declared: DeclaredEffect | None
    arguments: dict[str, Any]
    key_lifetime_s: float = 0.0
    takes_key: bool = False
    is_atomic: bool = False
    function: str = ""
    line: int = 0
    is_for_model: bool = False

    @property
    def is_keyed(self) -> bool:
        """Whether the effect sends an idempotency key to its service."""
        return self.key_lifetime_s > 0

    @property
    def service(self) -> str:
        """The name of the breaker that this effect shares with the same effect of other runs.

        A `ctx.once` name may contain an order's id, and one function may serve many services. The
        place of the call has neither problem.
        """
        return EFFECT + self.function + (f" in line {self.line}" if self.line else "")


class EffectIds:
    """The calls of one execution that refer to each effect or child run.

    A call takes its id from its start, and gives it up if it fails or is cancelled. The next equal
    call then refers to the same action, so an ordinal counts only the successful calls.
    """

    def __init__(self, step: str) -> None:
        self._step = step.encode()
        self._undone: Container[bytes] = ()
        self._journaled: dict[bytes, bytes] = {}  # ids by path
        self._earlier: dict[bytes, dict[bytes, None]] = {}  # ids by key, oldest first
        self._callers: dict[bytes, bytes] = {}  # paths by id
        self._first_free: dict[bytes, int] = {}  # a lower bound of each key's next ordinal

    def update(self, effects: Iterable[KnownEffect], undone: Container[bytes]) -> None:
        """Replace the effects that have started before, and the ids of the undone effects."""
        self._undone = undone
        self._journaled = {}
        self._earlier = {}
        for effect in effects:
            if effect.path:
                self._journaled[effect.path] = effect.id
            if effect.key and effect.is_own:
                self._earlier.setdefault(effect.key, {})[effect.id] = None

    def is_journaled(self, effect_id: bytes, path: bytes) -> bool:
        """Return True if the call at `path` has requested the effect before."""
        return self._journaled.get(path) == effect_id

    def earlier(self, key: bytes, path: bytes) -> bytes | None:
        """Return the earlier action of this step or a removed step that a call refers to."""
        known = self._earlier.get(key, {})
        if (own := self._journaled.get(path)) in known:
            return own
        return next((found for found in known if self._callers.get(found, path) == path), None)

    def find(self, effect: EffectSpec, scope: Scope, *, is_nested: bool) -> bytes:
        """Return the id for a call. The key of a nested effect already covers its place."""
        key = effect.key
        step = b"" if is_nested else self._step
        if effect.kind != "repeatable":
            return current_id(key, self._undone)
        if (found := self.earlier(key, scope.path)) is not None:
            return found
        ordinals = count(self._first_free.get(key, 0))
        while True:
            self._first_free[key] = ordinal = next(ordinals)
            found = current_id(digest_of_parts(key, step, b"%d" % ordinal)[:16], self._undone)
            if self._callers.get(found, scope.path) == scope.path:
                return found

    def reserve(self, effect_id: bytes, path: bytes) -> bool:
        """Assign an id to the call at `path`. Return False if another call has it."""
        return self._callers.setdefault(effect_id, path) == path

    def take(self, effect_id: bytes, path: bytes) -> None:
        """Assign an id to the call that runs the effect, even if an equal call was made first."""
        self._callers[effect_id] = path

    def release(self, path: bytes) -> None:
        """Release the ids of the call at `path` and of the calls inside it."""
        for effect_id, caller in list(self._callers.items()):
            if caller.startswith(path):
                self._callers.pop(effect_id, None)
                # An earlier ordinal may now be free, so the lower bounds no longer hold.
                self._first_free.clear()

    def release_retried(self, scope: Scope, failed: Sequence[bytes]) -> None:
        """Release the ids inside the `failed` calls that a call around `scope` retries.

        Like a later attempt of the step, the retry of a graph node receives the receipts.
        """
        earlier = tuple(path for outer in scope.ancestors for path in outer.equal_paths())
        for path in failed:
            if path.startswith(earlier):
                self.release(path)
