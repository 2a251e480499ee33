"""The children of one execution of a step, and the earlier children that they replace.

Children are matched by name. If neither child has a name, the first new child replaces the step's
only earlier child.

A child's new call is compared with the similar effects of its siblings from earlier executions.
Calls are similar if they have the same function or `ctx.once` name, and no different entity. An
entity, or the subject in the name, thus saves questions. If the answer `same` has passed an effect
to a sibling that later gives it up, the parent asks about that effect before it returns.
"""

import asyncio

from agentraft_ray._core.protocol.data.calls import ORPHANED, ChildInfo, Predecessor
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.effects.history import EffectHistory
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray.errors import NonRetryableError


class Siblings:
    """The calls of `ctx.run` in one execution. The coroutines run on the host's event loop.

    Attributes:
        keys: The `ChildSpec.key` of each call so far.
        ended: The names of the children whose outcome the step has received.
    """

    def __init__(self, execution: Execution, history: EffectHistory) -> None:
        self.keys: set[bytes] = set()
        self.ended: set[str] = set()
        self._execution = execution
        self._history = history
        self._reading = asyncio.Lock()
        self._callers: dict[str, bytes] = {}  # paths by name
        self._named: dict[str, list[bytes]] = {}  # the ids of the journal's children, by name
        # Both are keyed by `name=`, or by "" for children without one.
        self._earlier: dict[str, list[CallRecorded]] | None = None
        self._replaced: dict[str, list[Predecessor]] = {}

    def claim_name(self, child: ChildInfo, scope: Scope) -> None:
        """End the step if another call has used the `name=` of a child. Thread-safe."""
        if child.is_named and self._callers.setdefault(child.name, scope.path) != scope.path:
            self._execution.reject(_repeated_name(child))

    async def take_predecessor(self, child: ChildInfo, scope: Scope) -> CallRecorded | None:
        """Reserve the earlier child that a new child replaces, and return its latest record."""
        earlier = await self._earlier_children()
        name = _given_name(child)
        # A replayed call does not repeat the calls inside it, and so has claimed no name.
        if any(map(self._history.has_requested, self._named.get(name, ()))):
            await self._execution.abort_with(_repeated_name(child))
        candidates = earlier.get(name, [])
        if len(candidates) != 1 or (not name and len(earlier) > 1):
            return None
        [record] = candidates
        await self._execution.sleep(0)  # An equal call that starts in parallel has priority.
        if (
            record.key in self.keys
            or record.outer != scope.enclosing_effect()
            or not self._history.ids.reserve(record.id, scope.path)
        ):
            return None
        self._replaced.setdefault(name, []).append(as_predecessor(record))
        return record

    async def taken_by_others(self, child: ChildInfo) -> list[Predecessor]:
        """Return the children that a new child could have replaced, had it been requested first."""
        await self._earlier_children()
        return self._replaced.get(_given_name(child), [])

    @property
    def has_replaced_effects(self) -> bool:
        """Whether a replaced child has acted, so that a new child might repeat its effects."""
        return any(effect.has_acted for replaced in self._replaced.values() for effect in replaced)

    async def named_ids(self) -> set[bytes]:
        """Return the ids of the earlier children that later calls can replace by name."""
        earlier = await self._earlier_children()
        return {found[0].id for name, found in earlier.items() if name and len(found) == 1}

    async def _earlier_children(self) -> dict[str, list[CallRecorded]]:
        async with self._reading:
            if self._earlier is None:
                self._earlier = await self._read()
        return self._earlier

    async def _read(self) -> dict[str, list[CallRecorded]]:
        attempt = self._execution.host.ctx.attempt
        found = dict[str, list[CallRecorded]]()
        for known in [
            effect for effect in self._history.known.values() if effect.is_child and effect.is_own
        ]:
            record = await self._execution.read(known.position)
            child = record.child
            name = ""
            if child is not None:
                name = _given_name(child)
                if child.predecessor is not None:
                    self._replaced.setdefault(name, []).append(child.predecessor)
            if name and known.path:
                self._named.setdefault(name, []).append(record.id)
            is_current = record.attempt == attempt and record.path and not known.rerun
            if not is_current and record.lineage != ORPHANED:
                found.setdefault(name, []).append(record)
        return found


def as_predecessor(record: CallRecorded) -> Predecessor:
    """Return the description of a replaced child, given its latest record."""
    return Predecessor(record.name, record.key, record.has_acted)


def _repeated_name(child: ChildInfo) -> NonRetryableError:
    return NonRetryableError(
        f"each child run of a step must have its own name, got {child.name!r} twice. Remove the "
        "duplicate from its list, or add the purpose or the round to the name."
    )


def _given_name(child: ChildInfo) -> str:
    return child.name if child.is_named else ""
