"""The facts about earlier effects, and the questions that `rule.decide` makes of them.

A step uses `Accounting` before each new effect or child run, and before it returns.

After a hint or a model's reply, a human is also asked before an earlier effect is called with new
arguments on the same entity. Without `entity=`, all calls of an effect share one entity. Entities
are compared by their recorded values.

A human is asked before a child tries a failed action again, if its parent has since acted in
another way.
"""

import itertools
import math
from functools import partial
from typing import Literal, NamedTuple

from agentraft_ray._core.log.listed_effects import (
    abandoned_effects,
    outermost,
    shown_arguments,
    to_listed_effect,
)
from agentraft_ray._core.log.stopping import stop_children
from agentraft_ray._core.log.traces import StartedEffect
from agentraft_ray._core.protocol.data.calls import CallDetails, ListedCall
from agentraft_ray._core.protocol.data.messages import FindEffect, KnownEffect
from agentraft_ray._core.protocol.data.values import EffectAnswer
from agentraft_ray._core.protocol.state.effect_answers import call_content
from agentraft_ray._core.protocol.state.effect_questions import (
    MAX_LISTED_EFFECTS,
    describe_call,
    differing,
    earlier_effect_question,
    output_content,
)
from agentraft_ray._core.worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._core.worker.effects.lease_messages import LeaseRequest
from agentraft_ray._core.worker.effects.rule import Facts, Obstacles, decide
from agentraft_ray._core.worker.effects.unknown_outcome import ask_for_outcome
from agentraft_ray._core.worker.journal.asking import (
    ask_about,
    ask_about_skipped_answers,
    ask_to_continue,
)
from agentraft_ray._core.worker.journal.cancellation import DeferredCancellation
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import child_record_id
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.readable import as_json


class NewCall(NamedTuple):
    """An effect or child run that has not started before.

    Attributes:
        name: Its name without arguments.
        arguments: The digest of its arguments.
        key: The digest that equal calls of an effect share.
        once_name: The name of a `ctx.once` call that was used with other arguments before, or "".
    """

    id: bytes
    name: str
    arguments: bytes
    details: CallDetails | None
    key: bytes = b""
    once_name: str = ""

    @property
    def content(self) -> bytes:
        """The digest of the call's name and arguments, as in `EffectAnswer.content`."""
        return call_content(self.name, self.arguments)

    @property
    def is_child(self) -> bool:
        return self.details is not None and self.details.kind == "child_run"

    @property
    def entities(self) -> tuple[bytes, ...]:
        return self.details.entities if self.details else ()

    def to_listed_call(self) -> ListedCall:
        """Return the call as a question shows it."""
        data = self.details.arguments.data if self.details and self.details.arguments else None
        arguments = decode_output(data) if data else {}
        if self.is_child and isinstance(inputs := arguments.get("inputs"), dict):
            arguments = inputs or arguments
        shown = shown_arguments(arguments)
        return ListedCall(self.name, shown, self.id, self.content, self.is_child)

    def resembles(self, effect: StartedEffect) -> bool:
        """Return True for a call of the same function on the same entity, or the same `once`.

        A call without entities matches all others.
        """
        record = effect.record
        if self.is_child or record.kind != "effect":
            return False
        is_same_function = record.public_name == self.name and not self.is_apart(effect)
        return record.name == self.once_name or is_same_function

    def is_apart(self, effect: StartedEffect) -> bool:
        """Return True if the call and an effect both have entities, and share none."""
        details = effect.record.details
        others = details.entities if details else ()
        return bool(self.entities and others) and {*self.entities}.isdisjoint(others)

    def equals(self, effect: StartedEffect) -> bool:
        """Return True for a call of the same function with the same arguments."""
        return self.resembles(effect) and effect.record.arguments == self.arguments


class Accounting:
    """The earlier effects that a step must account for before a new call, or before it returns.

    The coroutines must run on the host's event loop.
    """

    def __init__(
        self, history: EffectHistory, scope: Scope, call: NewCall | None, output: object = None
    ) -> None:
        self._output = output
        self._history = history
        self._catalog = history.catalog
        self._execution = history.execution
        self._scope = scope
        self._call = call
        self._asked: set[str] = set()

    async def is_needed(self) -> bool:
        """Return True if the call must `settle` first. Otherwise, check its preconditions."""
        await self._history.await_stops(self._scope.path)
        self._history.claims.note_check(self._scope)
        await self._history.refresh_if_stale()
        unaccounted = await self._find_unaccounted()
        is_needed = not all(map(self._history.is_waived, unaccounted)) or any(await self._decide())
        await self._release_entities()
        if is_needed:
            return True
        for check in self._history.preconditions:
            await check(self._scope)
        await ask_about_skipped_answers(self._execution, self._scope)
        return False

    async def ask_if_undone(self) -> None:
        """Ask before a call that equals an undone effect, if it may repeat the old mistake."""
        call = self._call
        assert call is not None
        catalog = self._catalog
        answers = [decision.effect for decision in catalog.decided.decisions if decision.effect]
        undone = [answer for answer in answers if answer.undone_call == call.content]
        if not undone or undone[-1].content == call.content:  # That human has seen this call.
            return
        answer = undone[-1]
        if answer.effect.run_id == self._execution.host.ctx.run_id:
            earlier = await self._execution.read(answer.effect.position)
            await self._history.drop_if_left(self._scope, earlier)
        # If the effect was undone for a call that is still to come, that call would ask again.
        history = self._history
        is_early = answer.call and not (
            answer.call in history.known or history.has_requested(answer.call)
        )
        if is_early or catalog.doubts(answer, self._scope):
            shown = describe_call(call.to_listed_call())
            text = f"The step requests {shown} again, although an equal effect was undone."
            await ask_to_continue(self._execution, self._scope, (b"undone", call.id), text)

    async def has_counterpart(self) -> bool:
        """Return True if the call may be a changed form of an effect that nothing accounts for.

        That is not so if the step has made the same call before that effect, and was blocked.
        """
        call = self._call
        unaccounted = await self._find_unaccounted()
        assert call is not None
        ids = {effect.ref.id for effects in unaccounted.values() for effect in effects}
        return any(
            call.resembles(effect)
            and not (
                effect.record.details and call.arguments in effect.record.details.blocked_before
            )
            and (
                effect.ref.id in ids
                or effect.ref.lineage != self._catalog.lineage
                or effect.record.name == call.once_name
            )
            for effect in itertools.chain(*await self._decide())
        )

    async def settle(self) -> None:
        """Wait for the step to request its earlier effects again, and then ask about the others.

        The caller must not keep other calls from running, and must check `is_needed` again. Its
        timeout is deferred, because step code must not mistake this wait for a slow service.
        """
        cancellation = DeferredCancellation(lambda: self._execution.is_closed)
        await cancellation.repeat(self._settle)
        if cancellation.is_requested:
            cancellation.raise_now()

    async def _settle(self) -> None:
        history = self._history
        await history.refresh()
        unaccounted = await self._find_unaccounted()
        may_act = any(known.id in self._catalog.unfinished for known in unaccounted)
        if unaccounted and (may_act or any(await self._decide())):
            await history.await_requests(self._scope.path)
        if not await self._ask():
            for known in await self._find_unaccounted():
                await history.waive(known)

    async def finish(self) -> None:
        """Ask about the effects that a step has returned without, and give them up."""
        await self._history.prepare_to_return()
        # A question covers only one unknown outcome, or a limited number of other effects.
        while await self._ask():
            pass
        await self._history.drop_unrequested()

    async def settle_child(self, child_id: bytes) -> None:
        """Settle the unknown outcomes of a failed child run, before the step receives its error."""
        history = self._history
        await history.refresh()
        self._catalog.forget(history.known[child_id])
        while unknown := await self._unknown_effects(history.known[child_id]):
            await self._resolve(unknown[0])

    # --- the facts ---

    async def _decide(self) -> Obstacles[StartedEffect]:
        """Collect the facts about every effect that may need a human, and apply the rule."""
        call = self._call
        unaccounted = await self._find_unaccounted()
        skippable = {
            effect.ref.id
            for known, effects in unaccounted.items()
            if known.may_be_skipped
            for effect in effects
        }
        not_known = [*itertools.chain(*unaccounted.values()), *await self._find_unsettled()]
        if call is None:
            not_known += await self._find_abandoned()
        repeated = [] if call is None or call.is_child else await self._find_repeated(call)
        not_known_ids = {effect.ref.id for effect in not_known}
        repeated_ids = {effect.ref.id for effect in repeated}
        effects = {effect.ref.id: effect for effect in (*not_known, *repeated)}
        decision = decide(
            {
                key: Facts(
                    outcome=_outcome(effect),
                    is_known=key not in not_known_ids,
                    is_answered=self._is_answered(effect),
                    may_be_skipped=key in skippable,
                    may_be_repeated=key in repeated_ids,
                )
                for key, effect in effects.items()
            }
        )
        return Obstacles(*([effects[key] for key in keys] for keys in decision))

    async def _find_unaccounted(self) -> dict[KnownEffect, list[StartedEffect]]:
        """Return the effects that the step does not know, and the children that may still act."""
        history = self._history
        found = {}
        for known in history.find_unrequested(self._scope.path):
            if self._call is None and not known.is_due:
                continue
            standing = outermost(await self._catalog.effects_of(known))
            if not standing and known.id not in self._catalog.unfinished:
                history.excuse(known)
            else:
                found[known] = standing
        # The step may have requested some of these effects during the reads above.
        found = {
            known: effect for known, effect in found.items() if not history.has_requested(known.id)
        }
        if self._call is not None and history.claims.is_left(self._scope):
            for known in history.find_requested_beside(self._scope):
                found[known] = outermost(await self._catalog.effects_of(known))
        # The step has received only the error of a failed child.
        failed = history.find_failed_children()
        for child in failed:
            found[child] = outermost(await self._catalog.effects_of(child))
        remaining = {
            known: [effect for effect in standing if not self._is_passed_on(effect, failed)]
            for known, standing in found.items()
        }
        return {
            known: effects
            for known, effects in remaining.items()
            if effects or known.id in self._catalog.unfinished
        }

    def _is_passed_on(self, effect: StartedEffect, failed: list[KnownEffect]) -> bool:
        """Return True if another step, or a call that the step knows, has the effect's place."""
        # A child's answer about its own effect does not account for that child.
        excluded = {child_record_id(effect.ref.lineage), *(child.id for child in failed)}
        return effect.ref.id in self._catalog.decided.kept or any(
            answer.kind == "same"
            and answer.call not in excluded
            and self._history.has_requested(answer.call)
            for answer in self._catalog.answers_about(effect.ref)
        )

    async def _find_unsettled(self) -> list[StartedEffect]:
        """Return the unknown outcomes of the step and its child runs that hold up this call.

        A call in progress settles its own outcome, and the step has not reacted to it yet.
        """
        history = self._history
        path = self._scope.path
        if self._execution.interceptor is not None:  # An evaluation performs no effect.
            return []
        return [
            effect
            for known in history.find_without_result()
            if not (path and (history.is_open(known.id) or known.path.startswith(path)))
            for effect in await self._unknown_effects(known)
            # The answer about an effect holds for the effects that were interrupted inside it.
            if effect.record.error or known.id in history.started or not history.is_covered(known)
        ]

    async def _unknown_effects(self, known: KnownEffect) -> list[StartedEffect]:
        effects = await self._catalog.effects_of(known)
        return [effect for effect in effects if _is_unknown(effect)]

    def _is_answered(self, effect: StartedEffect) -> bool:
        """Return True if a human has let an effect stand beside this call, or beside an output."""
        call = self._call
        # This attempt's answer also holds if its replay returns another text, as with a clock.
        if call is None and effect.ref.id in self._asked:
            return True
        for answer in reversed(self._catalog.answers_about(effect.ref)):
            if answer.kind == "continue" and self._is_subject_of(answer):
                return True
            if answer.kind == "same" and call is None:  # The effect has been in use again since.
                break
        return False

    def _is_subject_of(self, answer: EffectAnswer) -> bool:
        if (call := self._call) is not None:
            return (answer.call, answer.content) == (call.id, call.content)
        # The answers of 0.9 name no output.
        return not answer.call and answer.content in (b"", output_content(as_json(self._output)))

    async def _find_abandoned(self) -> list[StartedEffect]:
        """Return the effects that one child has left to another, which has since given them up."""
        history = self._history
        children = {effect.id for effect in history.known.values() if effect.is_due}
        passed_on = [
            answer.effect
            for decision in self._catalog.decided.decisions
            if (answer := decision.effect) and answer.kind == "same" and answer.effect.via
            if answer.call in children or answer.effect.via[0] in children
        ]
        if not passed_on:
            return []
        read = partial(
            abandoned_effects,
            run_id=self._execution.host.ctx.run_id,
            passed_on=passed_on,
            dropped={child for child in children if not history.has_requested(child)},
        )
        return [effect for effect in await self._execution.use_logs(read) if effect.stands]

    async def _find_repeated(self, call: NewCall) -> list[StartedEffect]:
        """Return the effects that the call may repeat, even if the step knows them."""
        history = self._history
        catalog = self._catalog
        found = []
        candidates = list(history.known.values()) if call.once_name else history.suspects
        for known in candidates:
            if known.is_child and history.has_requested(known.id):
                continue
            found += [
                effect
                for effect in await catalog.effects_of(known)
                if call.resembles(effect) and self._is_repetition(call, known, effect)
            ]
        if history.follows_dropped:
            found += [
                effect
                for effect in await catalog.load_dropped()
                if (call.equals(effect) if effect.is_of_other_step else call.resembles(effect))
            ]
        return found

    def _is_repetition(self, call: NewCall, known: KnownEffect, effect: StartedEffect) -> bool:
        """Return True unless a call is certainly a further action beside one that it resembles."""
        history = self._history
        record = effect.record
        if call.equals(effect) if known.is_child else record.name == call.once_name:
            return not history.is_covered(known)
        if known.may_be_skipped or (record.key == call.key and not known.is_child):
            return False
        # Code that has neither a model nor a hint rewords nothing.
        has_model = any(scope.is_generated for scope in self._scope.with_ancestors())
        is_seen = history.has_requested(known.id) or history.is_covered(known)
        return known.is_from_earlier_attempt and (history.has_feedback or has_model or not is_seen)

    # --- the questions ---

    async def _ask(self) -> bool:
        """Ask the next question, or return False if none is left."""
        await self._stop_dropped_children()
        unknown, effects = await self._decide()
        await self._release_entities()
        if unknown:
            await self._resolve(unknown[0])
        if unknown or not effects:
            return bool(unknown)
        effects = self._closest_first(effects)[:MAX_LISTED_EFFECTS]
        call = self._call and self._call.to_listed_call()
        parts = await self._parts()
        question = earlier_effect_question(
            [to_listed_effect(effect, parts) for effect in effects],
            call or as_json(self._output),
            is_comparison=len(effects) == 1 and bool(self._call and self._call.resembles(*effects)),
        )
        subject = (call.id, call.content) if call else ()
        about = (b"earlier", *subject, *sorted(effect.ref.id.encode() for effect in effects))
        await ask_about(self._execution, self._scope, about, question)
        self._asked.update(effect.ref.id for effect in effects)
        await self._history.refresh()
        return True

    def _closest_first(self, effects: list[StartedEffect]) -> list[StartedEffect]:
        """Return the effects in their order, but starting with those that resemble the call."""
        call = self._call
        if call is None:
            return effects
        shown = call.to_listed_call()

        def count_differences(effect: StartedEffect) -> float:
            listed = to_listed_effect(effect).call
            return len(differing(listed, shown)) if call.resembles(effect) else math.inf

        return sorted(effects, key=count_differences)

    async def _parts(self) -> list[StartedEffect]:
        """Return the effects that may be part of an earlier effect."""
        history = self._history
        catalog = self._catalog
        found: list[StartedEffect] = []
        for known in list(history.known.values()):
            if known.outer or (known.is_child and not history.has_requested(known.id)):
                found += await catalog.effects_of(known)
        if history.follows_dropped:
            found += await catalog.load_dropped()
        return [effect for effect in found if effect.within]

    async def _stop_dropped_children(self) -> None:
        """Stop the children that no step waits for, so that the list of their effects is final."""
        catalog = self._catalog
        execution = self._execution
        dropped = [
            known for known in await self._find_unaccounted() if known.id in catalog.unfinished
        ]
        if dropped:
            stop = partial(
                stop_children,
                parent=execution.host.ctx.run_id,
                children=[catalog.unfinished[known.id] for known in dropped],
                position=max(known.position for known in dropped) + 1,
            )
            await execution.use_logs(stop)
        # A child may have acted until its stop, so its effects are read again.
        for known in dropped:
            catalog.forget(known)
            await catalog.effects_of(known)
            catalog.unfinished.pop(known.id, None)

    async def _is_changing(self, effect: StartedEffect) -> bool:
        """Return True if an effect has a call in progress, is in flight, or has a newer record."""
        ref = effect.ref
        if ref.lineage != self._catalog.lineage:
            return False
        status = await self._execution.find_effect(FindEffect(ref.key))
        is_own_call = self._call is not None and self._call.id == ref.key
        is_open = (
            self._history.is_open(ref.key) and not is_own_call and not self._scope.is_in_effect
        )
        return is_open or status.is_running or status.position != ref.position

    async def _resolve(self, effect: StartedEffect) -> None:
        """Wait briefly for the outcome of an effect in flight, or else ask whether it happened."""
        history = self._history
        if not await self._is_changing(effect):
            await ask_for_outcome(history, self._scope, effect)
            return
        # Only the step's timeout limits an effect that the step has left running.
        is_ours = effect.ref.key in history.started
        await self._execution.wait_for_others(self._scope, POLL_S, is_ours=is_ours)
        await history.refresh()

    async def _release_entities(self) -> None:
        """Release the entities of the settled effects that no call is about to take up."""
        execution = self._execution
        settled = self._catalog.settled
        while settled and execution.interceptor is None:
            _, effect = settled.popitem()
            ref = effect.ref
            details = effect.record.details
            assert details is not None
            is_open = self._history.is_open(ref.via[0] if ref.via else ref.key)
            if not is_open and not await self._is_changing(effect):
                release = LeaseRequest(
                    operation="resolve",
                    number=-1,
                    keys=details.entities,
                    is_named=True,
                    effect=ref.key,
                    lineage=ref.lineage,
                    path=b"",
                    name=details.name,
                )
                await execution.recorder.lease(release)


def _is_unknown(effect: StartedEffect) -> bool:
    return effect.action.status == "unknown" and effect.record.kind == "effect"


def _outcome(effect: StartedEffect) -> Literal["happened", "unknown", "absent"]:
    if _is_unknown(effect):
        return "unknown"
    return "happened" if effect.stands else "absent"
