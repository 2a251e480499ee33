"""The question about an earlier effect: when a step asks it, and about which effects.

Before a new effect or child run, and before it returns, a step asks about each earlier effect that
no current step has performed, received or shown to its model. A model may repeat even an effect
that it has seen, so a similar call needs a human too. So does an effect whose reply is still lost
before a new effect or when the step returns. See decision record 0141.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from agentraft_ray._protocol.effect_answers import as_decision, call_content
from agentraft_ray._protocol.effect_questions import (
    MAX_LISTED_EFFECTS,
    describe_call,
    differing,
    earlier_effect_question,
    unknown_effect_question,
    unknown_effect_question_id,
)
from agentraft_ray._protocol.journal import enclosing_paths
from agentraft_ray._protocol.messages import FindEffect, ForgetCalls, KnownEffect
from agentraft_ray._protocol.records import (
    CallDetails,
    CallRecorded,
    EffectAnswer,
    EffectRef,
    ListedCall,
)
from agentraft_ray._util.tracebacks import CAUSE_SEPARATOR
from agentraft_ray._values.codec import decode_output
from agentraft_ray._worker.effects.history import POLL_S, EffectHistory
from agentraft_ray._worker.effects.lease_messages import LeaseRequest
from agentraft_ray._worker.journal.cancellation import DeferredCancellation
from agentraft_ray._worker.journal.failures import has_lost_reply
from agentraft_ray._worker.journal.scopes import Scope
from agentraft_ray.checkpoint._log.listed_effects import (
    abandoned_effects,
    outermost,
    shown_arguments,
    to_listed_effect,
)
from agentraft_ray.checkpoint._log.stopping import stop_children
from agentraft_ray.checkpoint._log.traces import StartedEffect

__all__ = ["Accounting", "NewCall", "has_happened"]


class NewCall(NamedTuple):
    """An effect or child run that has not started before.

    Attributes:
        name: Its name without arguments.
        arguments: The digest of its arguments.
        key: The digest that equal calls of an effect share.
        once_name: The name of a `ctx.once` call that was used with other arguments before, or "".
        is_once: Whether it is a call of `ctx.once`.
    """

    id: bytes
    name: str
    arguments: bytes
    details: CallDetails | None
    key: bytes = b""
    once_name: str = ""
    is_once: bool = False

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

    def may_rename(self, effect: StartedEffect) -> bool:
        """Return True for a `ctx.once` with the arguments of an effect that has another name.

        A name such as "line 2" passes to another payment when a line is inserted.
        """
        record = effect.record
        is_equal = record.kind == "effect" and record.arguments == self.arguments
        has_arguments = bool(effect.action.arguments)
        return self.is_once and is_equal and has_arguments and not self.resembles(effect)

    def may_reword(self, effect: StartedEffect) -> bool:
        """Return True if `may_rename` holds, or would hold apart from some of the values."""
        if not self.is_once or effect.record.kind != "effect" or self.resembles(effect):
            return False
        old = to_listed_effect(effect).call.arguments
        new = self.to_listed_call().arguments
        is_reworded = old.keys() == new.keys() and not old.items().isdisjoint(new.items())
        return is_reworded or self.may_rename(effect)


class Accounting:
    """The earlier effects that a step must account for before a new call, or before it returns.

    The coroutines must run on the host's event loop.
    """

    def __init__(self, history: EffectHistory, scope: Scope, call: NewCall | None) -> None:
        self._history = history
        self._catalog = history.catalog
        self._execution = history.execution
        self._scope = scope
        self._call = call
        self._asked: set[str] = set()

    async def is_needed(self) -> bool:
        """Return True if the call must `settle` first. Otherwise, check its preconditions."""
        await self._history.await_stops()
        await self._history.refresh_if_stale()
        if (
            await self._find_unaccounted()
            or await self._find_undecided()
            or await self._lost_replies()
        ):
            return True
        for check in self._history.preconditions:
            await check(self._scope)
        await self._execution.ask_about_skipped_answers(self._scope)
        return False

    async def ask_if_undone(self) -> None:
        """Ask before a call that equals an undone effect, if it may repeat the old mistake."""
        call = self._call
        assert call is not None
        catalog = self._catalog
        answers = [it.effect for it in catalog.decided.decisions if it.effect]
        undone = [it for it in answers if it.undone_call == call.content]
        if not undone or undone[-1].content == call.content:  # That human has seen this call.
            return
        if catalog.doubts(undone[-1], self._scope):
            shown = describe_call(call.to_listed_call())
            text = f"The step requests {shown} again, although an equal effect was undone."
            await self._execution.ask_to_continue(self._scope, (b"undone", call.id), text)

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
            for effect in await self._find_undecided()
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
        if unaccounted and (may_act or await self._find_undecided()):
            await history.await_requests(self._scope.path)
        if not await self._ask() and not await self._ask_about_lost_reply():
            for known in await self._find_unaccounted():
                await history.waive(known)

    async def finish(self) -> None:
        """Ask about the effects that a step has returned without, and give them up.

        The effects are not waived, so the answer does not authorize a new effect.
        """
        await self._history.prepare_to_return()
        while await self._ask() or await self._ask_about_lost_reply():
            pass
        await self._history.drop_unrequested()

    # --- the selection of the effects ---

    async def _find_unaccounted(self) -> dict[KnownEffect, list[StartedEffect]]:
        """Return the effects that nothing accounts for, and the children that may still act."""
        history = self._history
        catalog = self._catalog
        found = {}
        for known in history.find_unrequested(self._scope.path):
            if self._call is None and not known.is_due:
                continue
            effects = outermost(await catalog.effects_of(known))
            effects = [it for it in effects if it.ref.id not in catalog.decided.kept]
            if effects or known.id in catalog.unfinished:
                found[known] = effects
            else:
                history.excuse(known)
        return {known: it for known, it in found.items() if not history.has_requested(known.id)}

    async def _find_undecided(self) -> list[StartedEffect]:
        """Return the effects that need an answer for this call."""
        found = [
            effect
            for known, effects in (await self._find_unaccounted()).items()
            if not known.may_be_skipped
            for effect in effects
        ]
        if (call := self._call) is None:
            found += await self._find_abandoned()
        elif not call.is_child:
            found += await self.similar(call) + await self._find_renamed(call)
        return [it for it in {it.ref.id: it for it in found}.values() if not self._is_kept(it)]

    def _is_kept(self, effect: StartedEffect) -> bool:
        """Return True if a human has let an effect stand beside this call, or beside an output."""
        call = self._call
        subject = (call.id, call.content) if call else (b"", b"")
        answers = self._catalog.answers_about(effect.ref)
        for answer in reversed(answers):
            if answer.kind == "continue" and (answer.call, answer.content) == subject:
                return True
            # The effect has been in use again since. Answers of different steps have no order, so
            # an answer that was given just now counts in any case.
            if answer.kind == "same" and call is None and effect.ref.id not in self._asked:
                break
        return False

    async def _find_abandoned(self) -> list[StartedEffect]:
        """Return the effects that one child has left to another, which has since given them up."""
        history = self._history
        children = {it.id for it in history.known.values() if it.is_due}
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
            dropped={it for it in children if not history.has_requested(it)},
        )
        return [it for it in await self._execution.use_logs(read) if it.stands]

    async def similar(self, call: NewCall) -> list[StartedEffect]:
        """Return the effects that the call may repeat, even if they are accounted for."""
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
                if effect.stands
                and call.resembles(effect)
                and self._may_repeat(call, known, effect)
            ]
        if history.follows_dropped:
            found += [
                effect
                for effect in await catalog.load_dropped()
                if effect.stands
                and (call.equals(effect) if effect.is_of_other_step else call.resembles(effect))
            ]
        return found

    async def _find_renamed(self, call: NewCall) -> list[StartedEffect]:
        """Return the step's kept effects that the call may repeat under another name."""
        history = self._history
        catalog = self._catalog
        if not call.is_once or not catalog.decided.decisions:
            return []
        return [
            effect
            for known in history.earlier
            if not history.has_requested(known.id)
            for effect in await catalog.effects_of(known)
            if effect.stands and catalog.answers_about(effect.ref) and call.may_reword(effect)
        ]

    def _may_repeat(self, call: NewCall, known: KnownEffect, effect: StartedEffect) -> bool:
        """Return True if a call needs an answer about an effect that it resembles."""
        history = self._history
        record = effect.record
        if known.is_child:
            is_same_call = call.equals(effect)
        else:
            is_same_call = record.name == call.once_name
        # The user's permission to skip effects covers neither of these two cases.
        if is_same_call:
            return not history.is_covered(known)
        if known.may_be_skipped or (record.key == call.key and not known.is_child):
            return False
        is_seen = history.has_requested(known.id) or history.is_covered(known)
        # Without `entity=`, an answer covers the execution, or a loop would stop at each item.
        # It does not cover a call that matches the effect where the answered call has differed.
        if not call.entities and any(
            answer.kind == "continue"
            and history.has_requested(answer.call)
            and (answer.is_compared or is_seen or history.was_shown(known))
            and {*answer.differing}
            <= {*differing(to_listed_effect(effect).call, call.to_listed_call())}
            for answer in self._catalog.answers_about(effect.ref)
        ):
            return False
        # A model that sees a timeout often repeats the action in other words.
        is_lost = record.error is not None and not record.is_performed
        if is_lost and (call.entities or record.stage == "interrupted"):
            return True
        if not known.is_from_earlier_attempt:
            return False
        # Code that has neither a model nor a hint rewords nothing.
        is_plain = not history.has_feedback and not any(
            it.is_generated for it in self._scope.with_ancestors()
        )
        return not (is_seen and is_plain)

    # --- the questions ---

    async def _ask(self) -> bool:
        """Ask the next question, or return False if none is left."""
        await self._stop_dropped_children()
        if not (effects := await self._find_undecided()):
            return False
        counterpart = self._counterpart(effects)
        effects = [counterpart] if counterpart else effects[:MAX_LISTED_EFFECTS]
        for effect in effects:
            if effect.action.status == "unknown" and effect.record.kind == "effect":
                await self._resolve(effect)
                return True
        call = self._call and self._call.to_listed_call()
        parts = await self._parts()
        question = earlier_effect_question(
            [to_listed_effect(effect, parts) for effect in effects],
            call,
            is_comparison=bool(counterpart),
        )
        subject = (call.id, call.content) if call else ()
        about = (b"earlier", *subject, *sorted(effect.ref.id.encode() for effect in effects))
        await self._execution.ask_or_fail(self._scope, about, question)
        self._asked.update(effect.ref.id for effect in effects)
        await self._history.refresh()
        return True

    async def _ask_about_lost_reply(self) -> bool:
        """Ask whether an effect with a lost reply has happened, or return False if none is left.

        The step's output or new call rests on the error that it has received in place of the
        reply. So the journal forgets that error, and the next execution continues at the effect,
        with its result or by running it again.
        """
        history = self._history
        lost = await self._lost_replies()
        if not lost:
            return False
        for _, effect in lost:
            if await self._wait_if_running(effect):
                return True
        for known, effect in lost:
            if not self._may_continue_at(known, effect):
                await self._resolve(effect)
                return True
        outermost_paths = tuple(known.path for known, _ in lost)
        paths = {
            path
            for known in history.known.values()
            if not known.is_over and known.path.startswith(outermost_paths)
            for path in (*enclosing_paths(known.path), known.path)
        }
        await self._execution.request(ForgetCalls(tuple(sorted(paths))))
        await has_happened(history, self._scope, lost[0][1])
        raise AssertionError("internal error: a forgotten answer was delivered")

    def _may_continue_at(self, known: KnownEffect, effect: StartedEffect) -> bool:
        """Return True if the step's next execution can receive the answer in an effect's call."""
        history = self._history
        if known.outer or known.is_child or not (known.path and history.has_requested(known.id)):
            return False
        # A step that has returned although the question was asked has cancelled that call again.
        return _question_id(history, effect.ref) not in history.asked_before

    async def _lost_replies(self) -> list[tuple[KnownEffect, StartedEffect]]:
        """Return the effects of the step and its failed children whose reply is lost."""
        history = self._history
        if self._execution.interceptor is not None:  # An evaluation performs no effect.
            return []
        return [
            (known, effect)
            for known in list(history.known.values())
            if known.is_own and (not known.is_over or (known.is_child and known.has_failed))
            for effect in await self._catalog.effects_of(known)
            if effect.action.status == "unknown" and effect.record.kind == "effect"
            if _has_lost_reply(effect.record, is_covered=history.is_covered(known))
            if self._call is None or self._may_replace(known, effect)
        ]

    def _may_replace(self, known: KnownEffect, effect: StartedEffect) -> bool:
        """Return True if the new call may be the step's reaction to an effect's error."""
        call = self._call
        assert call is not None
        record = effect.record
        if known.id == call.id or call.is_apart(effect) or self._scope.is_in_effect:
            return False
        return record.error is not None and record.is_delivered and not known.is_child

    def _counterpart(self, effects: Sequence[StartedEffect]) -> StartedEffect | None:
        """Return the effect that is closest to the call, unless a human has compared one."""
        call = self._call
        if call is None or not (alike := list(filter(call.resembles, effects))):
            return None
        if any(map(call.may_rename, effects)):  # The human must see both candidates.
            return None
        if len(alike) > 1 and any(it.is_compared for it in self._catalog.answers_for(call.content)):
            return None
        shown = call.to_listed_call()
        return min(alike, key=lambda effect: len(differing(to_listed_effect(effect).call, shown)))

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
        for known in dropped:
            catalog.forget(known)
            await catalog.effects_of(known)
            catalog.unfinished.pop(known.id, None)

    async def _wait_if_running(self, effect: StartedEffect) -> bool:
        """Wait briefly and return True if an effect is in flight, or has a newer record."""
        ref = effect.ref
        if ref.lineage != self._catalog.lineage:
            return False
        status = await self._execution.find_effect(FindEffect(ref.key))
        if not status.is_running and status.position == ref.position:
            return False
        # Only the step's timeout limits an effect that the step has left running.
        is_ours = self._call is None and ref.key in self._history.started
        await self._execution.wait_for_others(self._scope, POLL_S, is_ours=is_ours)
        await self._history.refresh()
        return True

    async def _resolve(self, effect: StartedEffect) -> None:
        """Wait for the outcome of an effect in flight, or else ask whether it has happened."""
        execution = self._execution
        ref = effect.ref
        details = effect.record.details
        if await self._wait_if_running(effect):
            return
        is_performed = await has_happened(self._history, self._scope, effect)
        if details is not None and details.entities and execution.interceptor is None:
            release = LeaseRequest(
                "resolve", -1, details.entities, True, ref.key, ref.lineage, b"", details.name
            )
            await execution.recorder.lease(release)
        ctx = execution.host.ctx
        content = effect.record.execution
        answer = EffectAnswer("happened" if is_performed else "absent", ref, content=content)
        decision = as_decision(answer, ctx.run_id, 0, ctx.step_name, time.time())
        await self._history.refresh(decisions=(decision,))


def _has_lost_reply(record: CallRecorded, *, is_covered: bool) -> bool:
    """Return True if an effect with an unknown outcome has received no answer from its service."""
    if record.error is None:  # It was cut off, together with any effect around it.
        return not is_covered
    data = record.output.data if record.output else None
    return data is None or has_lost_reply(data)  # An effect with a key records no exception.


async def has_happened(history: EffectHistory, scope: Scope, effect: StartedEffect) -> bool:
    """Return a human's answer about an unknown outcome. Suspend the step until there is one."""
    ref = effect.ref
    record = effect.record
    status = effect.with_answers(history.catalog.answers_about(ref)).action.status
    if status != "unknown":
        return status == "succeeded"
    error = record.error.message if record.error else record.details and record.details.error
    is_own = ref.lineage == history.catalog.lineage
    reason = (error or "").partition(CAUSE_SEPARATOR)[0]  # The log has the causes.
    question = unknown_effect_question(record.name, reason, None if is_own else ref)
    return await history.execution.answer(scope, _question_id(history, ref), question) != "no"


def _question_id(history: EffectHistory, ref: EffectRef) -> bytes:
    key = ref.key if ref.lineage == history.catalog.lineage else ref.id.encode()
    return unknown_effect_question_id(key, ref.position)
