"""The descriptions of a step's earlier effects, and the answers of humans about them."""

import asyncio
from collections.abc import Sequence
from functools import partial

from agentraft_ray._core.log.listed_effects import dropped_effects
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.traces import CallReader, StartedEffect
from agentraft_ray._core.protocol.data.messages import EffectDecisions, KnownEffect
from agentraft_ray._core.protocol.data.values import EffectAnswer, EffectRef, HumanDecision
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import effect_key
from agentraft_ray.errors import RunExpired, RunNotFound


class EffectCatalog:
    """A cache of the effects that one execution of a step has read. Runs on the host's event loop.

    Attributes:
        lineage: The first run in the lineage of the step's run.
        decided: The latest decisions that the step has received.
        undone: The ids of the lineage's own effects that are undone.
        spent_keys: The `CallRecorded.spent_keys` of the effects that the step has started, by id.
        unfinished: The run id of each child that was running or waiting when it was read, by id.
        settled: The effects that hold entities, and whose outcome a human has since given, by id.
    """

    def __init__(self, execution: Execution, decided: EffectDecisions) -> None:
        ctx = execution.host.ctx
        self.lineage = ctx.keys_of or ctx.run_id
        self.spent_keys: dict[bytes, int] = {}
        self.unfinished: dict[bytes, str] = {}
        self.settled: dict[str, StartedEffect] = {}
        self._seen_settled: set[tuple[str, bytes]] = set()
        self._execution = execution
        self._read: dict[int, list[StartedEffect]] = {}  # by log position
        self._dropped: list[StartedEffect] | None = None
        self._reading = asyncio.Lock()
        self.update(decided)

    def update(self, decided: EffectDecisions) -> None:
        """Replace the decisions."""
        self.decided = decided
        self._answers: dict[str, list[EffectAnswer]] = {}
        self._by_content: dict[bytes, list[EffectAnswer]] = {}
        self.undone: set[bytes] = set()
        for answer in filter(None, (decision.effect for decision in decided.decisions)):
            self._answers.setdefault(answer.effect.id, []).append(answer)
            self._by_content.setdefault(answer.content, []).append(answer)
            if answer.kind == "undone" and answer.effect.lineage == self.lineage:
                self.undone.add(answer.effect.key)

    def key_of(self, effect_id: bytes) -> str:
        """Return the idempotency key of one of the lineage's effects. Thread-safe."""
        return effect_key(self.lineage, effect_id, self.spent_keys.get(effect_id, 0))

    def answers_about(self, effect: EffectRef) -> Sequence[EffectAnswer]:
        """Return the answers about an earlier effect."""
        return self._answers.get(effect.id, ())

    def answers_for(self, content: bytes) -> Sequence[EffectAnswer]:
        """Return the answers that have this `EffectAnswer.content`."""
        return self._by_content.get(content, ())

    def undone_in(self, child_id: bytes) -> dict[str, HumanDecision]:
        """Return the decisions that undo effects which a child has used, by `EffectRef.id`."""
        return {
            answer.effect.id: decision
            for decision in self.decided.decisions
            if (answer := decision.effect)
            and answer.kind == "undone"
            and (
                child_id in answer.effect.via
                or any(
                    (other.kind, other.call) == ("same", child_id)
                    for other in self.answers_about(answer.effect)
                )
            )
        }

    def doubts(self, undone: EffectAnswer, scope: Scope) -> bool:
        """Return True unless a call rests only on the outputs that have led to an undone effect.

        Those outputs were kept, or a human has accepted their repetition. Anything else may be the
        old mistake in new words.
        """
        has_model = any(ancestor.is_generated for ancestor in scope.with_ancestors())
        return undone.is_doubted or has_model or not self.decided.sources.issubset(undone.sources)

    def based_on(self, source: bytes) -> tuple[HumanDecision, ...]:
        """Return the decisions that undo effects with this one of the `EffectAnswer.sources`."""
        decisions = self.decided.decisions
        return tuple(
            decision
            for decision in decisions
            if decision.effect and source in decision.effect.sources
        )

    async def effects_of(self, known: KnownEffect) -> list[StartedEffect]:
        """Return an effect, or the effects of a child run."""
        return self._apply_answers(await self._at(known.position))

    async def load_dropped(self) -> list[StartedEffect]:
        """Return the effects that the ancestors of this child run may have given up."""
        if self._dropped is None:
            ctx = self._execution.host.ctx
            read = partial(
                dropped_effects, run_id=ctx.run_id, parent=ctx.task.parent, lineage=self.lineage
            )
            self._dropped = await self._execution.use_logs(read)
        return self._apply_answers(self._dropped)

    def forget(self, child: KnownEffect) -> None:
        """Read the effects of a child run again when they are next needed."""
        self._read.pop(child.position, None)
        self.unfinished.pop(child.id, None)

    def _apply_answers(self, effects: list[StartedEffect]) -> list[StartedEffect]:
        if not self._answers:
            return effects
        for effect in effects:
            record = effect.record
            key = effect.ref.id, record.execution
            holds_entities = record.details and record.details.entities and not record.is_performed
            is_settled = holds_entities and effect.find_outcome(self.answers_about(effect.ref))
            if is_settled and key not in self._seen_settled:
                self._seen_settled.add(key)
                self.settled[effect.ref.id] = effect
        return [effect.with_answers(self._answers.get(effect.action.id, ())) for effect in effects]

    async def _at(self, position: int) -> list[StartedEffect]:
        if position in self._read:
            return self._read[position]
        async with self._reading:
            if position not in self._read:
                self._read[position] = await self._load(position)
        return self._read[position]

    async def _load(self, position: int) -> list[StartedEffect]:
        execution = self._execution
        record = await execution.read(position)
        step = execution.step_name(record.step)
        run_id = execution.host.ctx.run_id
        own = StartedEffect.of(record, EffectRef(self.lineage, record.id, step, run_id, position))
        if record.kind != "run":
            return [own]
        if record.stage == "ended" and not record.has_acted:
            return []
        return await execution.use_logs(partial(self._of_child, own))

    async def _of_child(self, child: StartedEffect, logs: RunLogs) -> list[StartedEffect]:
        record = child.record
        try:
            state = await logs.fold(record.name)
        except (RunNotFound, RunExpired) as error:
            if isinstance(error, RunNotFound) and record.stage == "began":
                self.unfinished[record.id] = record.name  # It may still be created.
                return []
            # Without its log, the child itself stands for its effects.
            return [child] if record.has_acted else []
        if state.finished is None:
            self.unfinished[record.id] = record.name
        effects = await CallReader(logs.store, logs.cipher, record.name).read_effects(state)
        return [effect.inside(child) for effect in effects]
