"""The earlier effects that one execution of a step must account for.

Before a new effect or child run, and before it returns, the step asks a human about each earlier
effect that no current step has performed, received or shown to its model. A model may repeat even
an effect that it has seen, so a `similar` call needs a human too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, NamedTuple

from agentraft_ray._protocol.journal import enclosing_paths
from agentraft_ray._protocol.messages import (
    CallEvent,
    KnownEffect,
    KnownEffects,
    LedgerView,
    ReadEffects,
    Replay,
)
from agentraft_ray._protocol.records import CallRecorded, CallStage, abbreviated
from agentraft_ray._worker.effects.identity import EffectIds, EffectSpec
from agentraft_ray._worker.journal.execution import Execution
from agentraft_ray._worker.journal.scopes import Scope
from agentraft_ray.errors import RunExpired, RunNotFound

__all__ = ["MAX_LIST_CHARS", "POLL_S", "EffectHistory"]

MAX_LIST_CHARS = 1_000
_UNNAMED = "an earlier effect"
POLL_S = 0.1
"""The interval between checks on the effects of other steps and calls, in seconds."""


class _Child(NamedTuple):
    run_id: str
    pipeline: str
    exists: bool
    may_have_decisions: bool


class EffectHistory:
    """The effects and child runs that one execution of a step knows, and has requested.

    The coroutines must run on the host's event loop.

    Attributes:
        known: The `KnownEffect`s by id.
        ids: The calls that refer to them.
        started: The ids of the effects whose function this execution has called.
        waived: The ids of the effects that a human has let this execution skip.
        preconditions: Further checks before a new effect or child run.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        self.ids = EffectIds(execution.host.ctx.step_name)
        self.started: set[bytes] = set()
        self.waived: set[bytes] = set()
        self.preconditions: list[Callable[[Scope], Coroutine[Any, Any, None]]] = []
        self._execution = execution
        self._requested: set[bytes] = set()
        self._excused: set[bytes] = set()  # shown to a model, or child runs without effects
        self._succeeded: set[bytes] = set()
        # The declared and the full name of each effect that raised an error about a lost response.
        self._lost: dict[bytes, tuple[str, str]] = {}
        self._ledger: LedgerView | None = None
        self._texts: dict[bytes, str] = {}  # the results of `_describe`
        self._children: dict[bytes, _Child] = {}
        self._has_diverged = False  # whether the step has left out a child of its journal
        self._entering, self._describing = asyncio.Lock(), asyncio.Lock()
        self._has_feedback = replay.feedback is not None
        self._records: dict[int, CallRecorded] = {}  # the records that `similar` has read
        self._update(replay.effects)

    def _update(self, effects: Sequence[KnownEffect]) -> None:
        within: dict[bytes, list[KnownEffect]] = {}
        for effect in effects:
            for path in (*enclosing_paths(effect.path), effect.path) if effect.path else ():
                within.setdefault(path, []).append(effect)
        self.known = {effect.id: effect for effect in effects}
        self.ids.update(effects)
        self._within = within
        self._own_children = [it for it in self.known.values() if it.is_child and it.is_own]
        self._open = [effect for effect in self.known.values() if not effect.is_accounted_for]
        self._of_earlier_attempts = [
            it
            for it in self.known.values()
            if it.is_own and it.is_from_earlier_attempt and not (it.is_child or it.may_be_skipped)
        ]
        self._succeeded |= {it.id for it in effects if it.is_over and not it.has_failed}
        self._unfinished = {
            it.id: it.position for it in effects if it.is_own and not (it.is_over or it.is_child)
        }

    # --- the lineage; see `agentraft_ray.checkpoint._log.lineage` ---

    async def ledger(self) -> LedgerView:
        """Copy the effects of the lineage to this run, unless that was done in the current term."""
        async with self._entering:
            if self._ledger is None:
                view = await self._read_ledger(reads_logs=True) or await self._execution.stop()
                if view.term:
                    await self.refresh(view.missing)
                self._ledger = view
            return self._ledger

    async def is_current(self, view: LedgerView) -> bool:
        """Return True if a result of `ledger` still holds. Call this after recording a start."""
        now = await self._read_ledger(reads_logs=False)
        if now is not None and now.term == view.term and not now.replaced_by:
            return True
        if self._ledger is view:
            self._ledger = None
        return False

    async def _read_ledger(self, *, reads_logs: bool) -> LedgerView | None:
        try:
            return await self._execution.recorder.ledger(reads_logs=reads_logs)
        except Exception as error:  # noqa: BLE001 - step code must not mistake this for a failure of its call
            self._execution.abort(error)
            return None

    async def refresh(self, inherited: tuple[CallRecorded, ...] = ()) -> None:
        """Read the known effects again, because other steps and runs may have changed them."""
        reply: KnownEffects = await self._execution.request(ReadEffects(inherited))
        self._update(reply.effects)

    # --- requests ---

    @property
    def earlier(self) -> list[KnownEffect]:
        """The step's effects that a rollback, fork or fresh retry has removed from its journal."""
        return [it for it in self.known.values() if it.is_own and not (it.path or it.is_child)]

    async def assign(self, scope: Scope, effect: EffectSpec, *, is_nested: bool) -> bytes:
        """Return the id of a call, and note that the step has requested that effect."""
        ids, path = self.ids, scope.path
        if len(scope.ancestors) > 1:
            ids.release_retried(scope, self._execution.failed_paths)

        def belongs_to_another_call() -> bool:
            known = self.known.get(ids.find(effect, scope, is_nested=is_nested))
            if known is None or known.id in self._requested or known.has_failed:
                return False
            return bool(known.path) and not ids.is_journaled(known.id, path)

        if self._within and effect.kind != "named":
            await self._execution.wait_while_active(belongs_to_another_call)
        effect_id = ids.find(effect, scope, is_nested=is_nested)
        self.note_request(effect_id, path)
        return effect_id

    def note_request(self, effect_id: bytes, path: bytes) -> None:
        """Note that the call at `path` has requested an effect or child run."""
        self._requested.add(effect_id)
        self.ids.reserve(effect_id, path)

    def note_replay(self, path: bytes) -> bool:
        """Note that the step has repeated the effects at or inside the call `path`. Thread-safe.

        Return True if there are any such effects.
        """
        for effect in (inside := self._within.get(path, ())):
            if not effect.is_held and effect.id not in self._requested:
                self._execution.host.loop.call_soon_threadsafe(self._mark, effect.id, "claimed")
            self._requested.add(effect.id)
            if effect.is_received and effect.id in self._succeeded:
                self.ids.reserve(effect.id, effect.path)
        return bool(inside)

    async def show_earlier(self, *, is_replayed: bool = True) -> list[CallRecorded]:
        """Return the latest records of the `earlier` effects, and log that a model sees them.

        Unless the conversation `is_replayed`, this includes the effects in the journal.
        """
        if self._execution.host.ctx.keys_of:  # A fork has copied only its origin's effects so far.
            await self.ledger()
        own = [it for it in self.known.values() if it.is_own and not it.is_child]
        shown = self.earlier if is_replayed else own
        effects = [await self._execution.read(effect.position) for effect in shown]
        for record in effects:
            known = self.known.get(record.id)
            if known and not known.is_accounted_for and record.id not in self._excused:
                self._excused.add(record.id)
                self._mark(record.id, "shown", record.public_name)
        return effects

    def note_end(self, event: CallEvent | CallRecorded) -> None:
        """Note the end of an execution of an effect."""
        self._unfinished.pop(event.id, None)
        self._lost.pop(event.id, None)
        if event.stage == "ended" and event.error is None:
            self._succeeded.add(event.id)
        elif event.stage == "interrupted" and event.error and event.details:
            self._lost[event.id] = (event.details.name, event.name)

    def _mark(self, effect_id: bytes, stage: CallStage, name: str = _UNNAMED) -> None:
        self._execution.write_later(CallEvent(effect_id, "call", stage, name))

    # --- the rule for changed effects ---

    def _unrequested(self, path: bytes) -> list[KnownEffect]:
        """Return the effects that nothing accounts for, except those inside the call `path`."""
        settled = (self._requested, self._excused, self.waived)
        self._open = [it for it in self._open if not any(it.id in ids for ids in settled)]
        return [
            effect
            for effect in self._open
            if not (path and effect.path.startswith(path)) and not self._is_covered(effect)
        ]

    def _is_covered(self, effect: KnownEffect) -> bool:
        """Return True if the outcome of an effect around `effect` stands for it."""
        outer, seen = effect.outer, {b""}
        while outer not in seen:
            if outer in self._succeeded or (outer in self._requested and outer not in self.started):
                return True
            seen.add(outer)
            outer = self.known[outer].outer if outer in self.known else b""
        return False

    async def may_repeat(self, scope: Scope) -> bool:
        """Return True if a new effect needs `account_for`. Otherwise check its preconditions."""
        if self._open and await self._describe(self._unrequested(scope.path)):
            return True
        for check in self.preconditions:
            await check(scope)
        return False

    async def account_for(self, scope: Scope, name: str) -> None:
        """Wait until all earlier effects are requested again, or a human lets the step skip them.

        `name` describes the new call. The caller must not keep other calls from running.
        """
        execution = self._execution

        async def follow_other_steps() -> None:
            while not all(effect.is_own for effect in self._unrequested(scope.path)):
                await self.refresh()
                await execution.sleep(POLL_S)

        following = execution.host.detach(follow_other_steps())
        try:
            await execution.wait_while_active(lambda: bool(self._unrequested(scope.path)))
        finally:
            following.cancel()
        await self.refresh()
        risk = f"A new call may repeat one of them: {name}."
        skipped = await self._ask_to_skip(scope, b"changed", self._unrequested(scope.path), risk)
        for effect in skipped:
            if effect.id not in self.waived:
                self.waived.add(effect.id)
                name = (await execution.read(effect.position)).public_name
                await execution.request(CallEvent(effect.id, "call", "waived", name))

    async def finish(self) -> None:
        """Ask a human about the effects that a step has returned without, and give them up.

        The effects are not waived, so the answer does not authorize a new effect.
        """
        execution = self._execution

        def omitted() -> list[KnownEffect]:
            return [effect for effect in self._unrequested(b"") if effect.is_due]

        if execution.host.ctx.keys_of and self._ledger is None:
            view = await self._read_ledger(reads_logs=False) or await execution.stop()
            if view.may_lack_effects:
                await self.ledger()
        await execution.sleep(0)  # Let the callbacks of `note_replay` run.
        if omitted():
            await self.refresh()
            risk = "The step has returned an output that may contradict them."
            await self._ask_to_skip(Scope(), b"omitted", omitted(), risk)
        excused = self._excused - self._requested
        unused = [child for child in self._own_children if child.id in excused]
        for effect in (*omitted(), *unused):
            if effect.is_held:
                await execution.request(CallEvent(effect.id, "call", "dropped", _UNNAMED))

    def unrequested_ids(self, scope: Scope) -> set[bytes]:
        """Return the ids of the effects and child runs that `account_for` may ask about."""
        return {effect.id for effect in self._unrequested(scope.path)}

    def has_effect_after(self, position: int) -> bool:
        """Return True if an effect in the step's journal may depend on an earlier outcome."""
        return any(it.path and it.position > position for it in self._of_earlier_attempts)

    async def _ask_to_skip(
        self, scope: Scope, topic: bytes, effects: Sequence[KnownEffect], risk: str
    ) -> list[KnownEffect]:
        """Wait for the permission to skip effects, and return the effects that needed it."""
        skipped = await self._describe(effects)
        if not all(effect.may_be_skipped for effect in skipped):
            listed = abbreviated("; ".join(skipped.values()), MAX_LIST_CHARS)
            await self._execution.ask_to_continue(
                scope,
                (topic, *sorted(effect.id for effect in skipped)),
                f"No step has requested these earlier effects again: {listed}. {risk}",
            )
        return list(skipped)

    async def similar(
        self, scope: Scope, name: str, entities: tuple[bytes, ...]
    ) -> list[CallRecorded]:
        """Return the earlier attempts' calls of the effect `name` on any of these entities.

        A call without entities matches all others. Code that has neither a model nor a hint
        rewords nothing, so the effects that it has requested again do not count.
        """
        is_plain = not self._has_feedback and not any(it.is_generated for it in scope.lineage())
        found = []
        for effect in self._of_earlier_attempts:
            is_repeated = effect.id in self._requested or self._is_covered(effect)
            # `check_lost` covers the lost responses.
            if (is_plain and is_repeated) or effect.id in self.waived or effect.id in self._lost:
                continue
            if effect.position not in self._records:
                self._records[effect.position] = await self._execution.read(effect.position)
            record = self._records[effect.position]
            others = record.details.entities if record.details else ()
            is_apart = entities and others and {*entities}.isdisjoint(others)
            if record.public_name == name and not is_apart:
                found.append(record)
        return found

    async def _describe(self, effects: Sequence[KnownEffect]) -> dict[KnownEffect, str]:
        """Return a description of each effect, and of each child run that may have effects."""
        async with self._describing:
            for effect in effects:
                if effect.id not in self._texts and effect.id not in self._requested:
                    record = await self._execution.read(effect.position)
                    text = await self._effects_of(record) if effect.is_child else repr(record.name)
                    self._texts[effect.id] = text
                    if not text:
                        self._excused.add(effect.id)
        left = (effect for effect in effects if effect.id not in self._requested)
        return {effect: self._texts[effect.id] for effect in left if self._texts[effect.id]}

    async def _effects_of(self, child: CallRecorded) -> str:
        has_actions = child.details is not None and child.details.actions is not None
        if child.stage == "ended" and not has_actions:
            return ""
        try:
            result = await self._execution.recorder.children.result(child.name)
        except (RunNotFound, RunExpired) as error:
            was_never_created = isinstance(error, RunNotFound) and not has_actions
            return "" if was_never_created else f"those of the expired child run {child.name}"
        if names := dict.fromkeys(effect.name for effect in result.effects):
            return f"{', '.join(map(repr, names))} in the child run {child.name}"
        return f"those of the running child run {child.name}" * (result.status == "running")

    # --- decisions in child runs ---

    async def replaced_children(self, child_id: bytes, pipeline: str) -> tuple[str, ...]:
        """Return the earlier children whose decisions may hold for a new child.

        These are the children that the step has not requested again. If some of them have the
        same pipeline name, the others do not count.
        """
        self._own_children = [it for it in self._own_children if it.id not in self._requested]
        if not self._own_children:
            return ()
        if child_id in self.known and (await self._child(self.known[child_id])).exists:
            return ()
        earlier = {it.id: await self._child(it) for it in self._own_children}

        def replaced() -> tuple[str, ...]:
            left = [child for key, child in earlier.items() if key not in self._requested]
            same = [child for child in left if child.pipeline == pipeline]
            return tuple(child.run_id for child in same or left if child.may_have_decisions)

        # A replay may still request the children in its journal.
        if not self._has_diverged and any(it.path for it in self._own_children):
            await self._execution.wait_while_active(lambda: bool(replaced()))
            self._has_diverged |= bool(replaced())
        return replaced()

    async def _child(self, effect: KnownEffect) -> _Child:
        async with self._describing:
            if effect.id not in self._children:
                record, result = await self._execution.read(effect.position), None
                with contextlib.suppress(RunNotFound, RunExpired):
                    result = await self._execution.recorder.children.result(record.name)
                self._children[effect.id] = _Child(
                    record.name,
                    record.details.name if record.details else "",
                    result is not None,
                    result is not None and result.totals.may_have_decisions,
                )
        return self._children[effect.id]

    # --- unknown outcomes ---

    async def check_lost(self, scope: Scope, effect_id: bytes, name: str) -> None:
        """Ask a human before a function is called with other arguments after a lost response.

        A model that sees a timeout often repeats the action in other words.
        """
        for other, position in list(self._unfinished.items()):
            record = await self._execution.read(position)
            if self._unfinished.get(other) == position:
                self.note_end(record)
        lost = {other: full for other, (declared, full) in self._lost.items() if declared == name}
        if lost and effect_id not in lost and effect_id not in self._succeeded:
            names = abbreviated(", ".join(map(repr, lost.values())), MAX_LIST_CHARS)
            await self._execution.ask_to_continue(
                scope,
                (b"lost", effect_id, *sorted(lost)),
                f"The outcome of {names} is unknown, and the step calls {name} again with other "
                "arguments.",
            )

    def unknown_inside(self, outer: bytes) -> list[KnownEffect]:
        """Return the effects inside an effect that have no result and are not running."""
        found, outers = [], [outer]
        for parent in outers:
            inner = [it for it in self.known.values() if it.outer == parent and it.id not in outers]
            outers += [effect.id for effect in inner]
            found += [it for it in inner if it.id not in self._succeeded | self.started]
        return found
