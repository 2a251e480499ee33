"""Calls that must not run twice: effects and child runs.

If the outcome of an effect is unknown, a human is asked whether it happened.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from agentraft_ray._protocol.budget import batch_stop
from agentraft_ray._protocol.journal import enclosing_paths
from agentraft_ray._protocol.messages import (
    CallAcknowledged,
    InnerCall,
    KnownChild,
    KnownEffect,
    LedgerView,
    Replay,
    ReportCost,
)
from agentraft_ray._protocol.records import (
    CallDetails,
    CallKind,
    CallRecorded,
    CallStage,
    Question,
    Wait,
    abbreviated,
)
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.outages import Outage
from agentraft_ray._values.codec import encode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._worker.child_runs import ChildMode, child_record_id
from agentraft_ray._worker.child_runs import child_id as child_run_id
from agentraft_ray._worker.effects.fence import LineageFence
from agentraft_ray._worker.effects.identity import EffectIds, EffectKey
from agentraft_ray._worker.effects.lease_messages import LeaseOperation, LeaseRequest
from agentraft_ray._worker.effects.outcomes import (
    declares_not_performed,
    was_refused,
)
from agentraft_ray._worker.effects.write_requests import WriteRequests
from agentraft_ray._worker.journal.call import CallOutcome, StepCall
from agentraft_ray._worker.journal.delivery import IDLE_TICK_S
from agentraft_ray._worker.journal.execution import Backoff, Execution, Pause
from agentraft_ray._worker.journal.interception import current_interceptor
from agentraft_ray._worker.journal.recording import encode_actions
from agentraft_ray._worker.journal.scopes import Scope, agent_step
from agentraft_ray.checkpoint._log.lineage import CORRECTED
from agentraft_ray.checkpoint._log.sanitize import described
from agentraft_ray.errors import (
    AgentRaftError,
    CallFailed,
    EffectRepeated,
    NonRetryableError,
    RunExpired,
    RunNotFound,
)
from agentraft_ray.guard import Guard
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.result import RunResult

__all__ = [
    "ChildCall",
    "EffectCall",
    "EffectHistory",
    "EffectSpec",
    "GuardedAction",
    "StartOver",
    "request_answer",
    "wait_while_active",
]

_MAX_NAME_CHARS = 200
_MAX_LIST_CHARS = 1_000
_SUSPENDED = (
    "its function did not finish, because a call inside it had to wait; 'no' runs the function "
    "again without repeating its recorded calls, and 'yes' skips the rest"
)
_POLL_S = 0.1  # the interval between checks on an effect that another call is running


@dataclass(frozen=True, slots=True)
class GuardedAction:
    """The description of a call that its guard receives.

    Attributes:
        tool: The name under which the function is registered with the guard.
        arguments: The arguments that the function will receive, by parameter name.
        parameters: The names of all the function's parameters, if they are known.
        declared: The declaration of the function, or None for a remote tool.
        unstable: The arguments that differ in each validation, as those of a default factory do.
            The function receives the values that the rules checked.
        is_gated: Whether the call can act only through the declared function.
    """

    guard: Guard
    tool: str
    arguments: Mapping[str, Any]
    parameters: Collection[str] | None = None
    declared: DeclaredEffect | None = None
    unstable: Collection[str] = ()
    is_gated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class EffectSpec:
    """The identity and retry rules that keep an effect from running twice.

    Attributes:
        id: The identity of the effect in its run.
        is_idempotent: Whether it is safe to run again when its outcome is unknown.
        key: The declared name and arguments, or None if the effect has a `ctx.once` name.
        lost_result: The result that step code receives if a human confirms an effect whose result
            was not recorded.
        action: The call as its guard sees it, or None if it has no guard.
    """

    id: bytes
    is_idempotent: bool = False
    key: EffectKey | None = None
    lost_result: Any = None
    action: GuardedAction | None = None


async def request_answer(
    execution: Execution, scope: Scope, question_id: bytes, question: Question
) -> str:
    """Return the answer to a question, or suspend the step if there is none yet.

    This must run on the host's event loop.
    """
    reply = await execution.request(
        InnerCall(
            question_id,
            "question",
            "began",
            question.text[:_MAX_NAME_CHARS],
            b"",
            question=question,
        )
    )
    if reply.answer is None:
        await execution.wait_outside(scope, Pause())
    return reply.answer


async def wait_while_active(execution: Execution, is_needed: Callable[[], bool]) -> None:
    """Wait until `is_needed` returns False or the step becomes idle."""
    idle_s = 0.0
    while is_needed() and idle_s < execution.idle_limit_s():
        deliveries = execution.deliveries
        await execution.sleep(IDLE_TICK_S)
        is_active = execution.is_replaying or deliveries != execution.deliveries
        idle_s = 0.0 if is_active else idle_s + IDLE_TICK_S


class _ChildEffects(NamedTuple):
    """A description of a child run's effects, which is empty if it has none, and their names."""

    text: str
    names: Collection[str] = ()


class _ChildHistory:
    """A tracker of whether a re-executed step requests the same child runs as before.

    Effects are deduplicated only within one run. If the step starts an effect or a different child
    in place of an earlier child, it may repeat the earlier child's effects.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        known = replay.children
        self._execution = execution
        self._known = {child.id: child.former_step for child in known}
        self._former_steps = dict.fromkeys(filter(None, self._known.values()))
        self._unrequested = {child.id: child for child in known}
        self._requested: set[bytes] = set()
        self._effects: dict[bytes, _ChildEffects] = {}
        self._within: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for child in known:
            for path in enclosing_paths(child.path):
                self._within[path].append(child.id)

    def run_id_at(self, path: bytes) -> str:
        """Return the id of the child run at `path`, which a removed step may have started."""
        ctx = self._execution.host.ctx
        ids = [
            child_run_id(ctx.keys_of or ctx.run_id, step.encode(), path)
            for step in (ctx.step_name, *self._former_steps)
        ]
        return next((run_id for run_id in ids if child_record_id(run_id) in self._known), ids[0])

    def former_step(self, child_id: bytes) -> str:
        """Return the name of the removed step that an id is derived from, or ""."""
        return self._known.get(child_id, "")

    def inherit(self, replay: Replay) -> None:
        """Add the child runs that other runs of the lineage have started."""
        for child in replay.children:
            if child.id not in self._known:
                self._known[child.id] = child.former_step
                if child.former_step:
                    self._former_steps[child.former_step] = None
                if child.id not in self._requested:
                    self._unrequested[child.id] = child

    def note_replay(self, path: bytes) -> None:
        """Note that the step has repeated the child runs inside the replayed call at `path`."""
        for child_id in self._within.get(path, ()):
            self.note_request(child_id)

    def note_request(self, child_id: bytes) -> None:
        """Note that the current execution of the step has requested this child run."""
        self._requested.add(child_id)
        self._unrequested.pop(child_id, None)

    def is_known(self, child_id: bytes) -> bool:
        """Return True if the child run started before this execution."""
        return child_id in self._known

    def may_replace(self, call_id: bytes) -> bool:
        """Return True if a child run or new effect may replace an earlier child of the step.

        That is the case if the call is new and the step has not requested all its earlier children
        again.
        """
        return bool(self._unrequested) and call_id not in self._known

    async def check(self, scope: Scope, action: str, covers: Callable[[bytes], bool]) -> None:
        """Ask a human before a new `action` replaces an earlier child that has performed effects.

        `covers` returns True for an effect whose outcome stands for the child runs inside it.
        This must run on the host's event loop.

        Raises:
            NonRetryableError: A human chose to fail the step.
        """
        effects, outers = {}, {}
        for child in list(self._unrequested.values()):
            if child.id in self._unrequested and (text := (await self.effects_of(child)).text):
                effects[child.id] = text
                outers[child.id] = (await self._execution.read(child.position)).outer

        def missing() -> list[bytes]:
            return [key for key in effects if key in self._unrequested and not covers(outers[key])]

        await wait_while_active(self._execution, lambda: bool(missing()))
        skipped = sorted(missing())
        if not skipped:
            return
        names = abbreviated("; ".join(effects[entry] for entry in skipped), _MAX_LIST_CHARS)
        text = (
            f"A new {action} would replace an earlier child run, and may repeat its effects: "
            f"{names}. Continue anyway?"
        )
        question_id = digest_of_parts(b"replaced", *skipped)[:16]
        if (
            await request_answer(
                self._execution,
                scope,
                question_id,
                Question(text, ("continue", "fail"), cause="unknown_effect"),
            )
            == "fail"
        ):
            raise NonRetryableError(
                f"a reviewer stopped the step, because its new {action} could repeat the effects "
                f"of an earlier child run ({names})"
            )

    async def effects_of(self, child: KnownChild) -> _ChildEffects:
        """Return the effects that a child run has performed or may perform."""
        if child.id not in self._effects:
            self._effects[child.id] = await self._read_effects(child)
        return self._effects[child.id]

    async def _read_effects(self, child: KnownChild) -> _ChildEffects:
        record = await self._execution.read(child.position)
        has_actions = record.details is not None and record.details.actions is not None
        if record.stage == "ended" and not has_actions:
            return _ChildEffects("")
        try:
            result = await self._execution.recorder.child_result(record.name)
        except (RunNotFound, RunExpired) as error:
            was_never_created = isinstance(error, RunNotFound) and not has_actions
            return _ChildEffects("" if was_never_created else f"{record.name} has expired")
        if names := dict.fromkeys(effect.name for effect in result.effects):
            return _ChildEffects(f"{record.name} performed {', '.join(map(repr, names))}", names)
        return _ChildEffects(f"{record.name} is still running" * (result.status == "running"))


class _Moves:
    """A tracker of the other steps' effects that an edit or a setting may have moved to this step.

    Its coroutines must run on the host's event loop.
    """

    def __init__(self, execution: Execution, replay: Replay, children: _ChildHistory) -> None:
        self._execution, self._children = execution, children
        self.replay = replay
        self.settled: set[bytes] = set()  # Requested or decided on in this execution.

    @property
    def unclaimed(self) -> dict[bytes, KnownEffect | KnownChild]:
        """The effects and child runs that their steps have not requested again."""
        items: list[KnownEffect | KnownChild] = [*self.replay.unclaimed]
        return {item.id: item for item in (*items, *self.replay.unclaimed_children)}

    async def equal_to(self, scope: Scope, key: EffectKey) -> list[KnownEffect]:
        """Return the equal effects of another step, if a human confirms that they have moved."""
        steps: dict[str, dict[bytes, KnownEffect]] = {}
        for effect in self.replay.unclaimed:
            steps.setdefault(effect.former_step, {})[effect.id] = effect
        for step, effects in steps.items():
            ordinals = range(len(effects) if key.is_repeatable else 1)
            equal = [effects[found] for found in key.ids_in(step, ordinals) if found in effects]
            if not equal:
                continue
            record = await self._execution.read(equal[0].position)
            question = Question(
                f"Step {step!r} requested {record.name!r} earlier, and now this step does. "
                "Is it the same action? If not, it runs again.",
                ("yes", "no"),
                cause="unknown_effect",
            )
            question_id = digest_of_parts(b"moved", record.id)[:16]
            answer = await request_answer(self._execution, scope, question_id, question)
            self.settled.update(effect.id for effect in equal)
            if answer == "yes":
                return equal
        return []

    async def check(self, call: StepCall) -> None:
        """Ask a human if a new effect or child run may replace an effect of another step.

        Raises:
            NonRetryableError: A human chose to fail the step.
        """
        execution, waited_s = self._execution, 0.0
        scope, name = call.scope, call.spec.name
        found = await self._replaceable(call)
        # A parallel step may have requested its effect since this execution started.
        while found and (
            not waited_s
            or (
                waited_s < execution.limits.replay_idle_s
                and any(item.claim == "running" for item in found)
            )
        ):
            await execution.sleep(IDLE_TICK_S)
            reply = await execution.request(InnerCall(b"", "call", "began", "", b"", inherited=()))
            self.replay, waited_s = reply.replay or self.replay, waited_s + IDLE_TICK_S
            found = await self._replaceable(call)
        if not found:
            return
        listed = abbreviated("; ".join(found.values()), _MAX_LIST_CHARS)
        question = Question(
            f"{name!r} is new in this step, and may repeat an effect that another step has not "
            f"requested again: {listed}. Continue anyway?",
            ("continue", "fail"),
            cause="unknown_effect",
        )
        question_id = digest_of_parts(b"replaces", name.encode())[:16]
        if await request_answer(execution, scope, question_id, question) == "fail":
            raise NonRetryableError(
                "a reviewer stopped the step, because it could repeat an effect of another step"
            )
        for item in found:
            if item.claim == "dropped":
                record = await execution.read(item.position)
                await execution.request(
                    InnerCall(record.id, "effect", "waived", record.name, record.arguments)
                )

    async def _replaceable(self, call: StepCall) -> dict[KnownEffect | KnownChild, str]:
        """Describe the effects that their steps have dropped, or that a call may repeat."""
        unclaimed, found = self.unclaimed, {}
        names, is_child = _names_in(call.details), isinstance(call, ChildCall)
        records = {
            key: await self._execution.read(item.position)
            for key, item in unclaimed.items()
            if item.claim != "settled" and key not in self.settled
        }
        for key, record in records.items():
            item, outer = unclaimed[key], record.outer
            while outer in records:
                outer = records[outer].outer
            if outer:  # The effect around it was requested again.
                continue
            text, own = repr(record.name), _names_in(record.details)
            if isinstance(item, KnownChild):
                text, inner = await self._children.effects_of(item)
                own.update(inner)
            # A child run may perform any effect.
            if text and (item.claim == "dropped" or is_child or not own or own & names):
                found[item] = f"{text} in step {item.former_step!r}"
        return found


def _names_in(details: CallDetails | None) -> set[str]:
    return set() if details is None else {details.name, details.function} - {""}


class EffectHistory:
    """A tracker of whether a re-executed step requests the same side effects as before.

    A step that skips an earlier effect may perform the same action under another name, or return an
    output that ignores the action, so a human must decide first.

    Attributes:
        earlier: The effects that a rollback, fork or fresh retry removed from the journal.
        succeeded: The ids of the effects that are known to have a result.
        started: The calls with which this execution has started effects, by effect id.
        fence: The right of the run to start effects.
        ids: The ids of the calls of declared effects.
        children: The history of the step's child runs.
        moves: The effects of other steps that may have moved to this step.
        waived: The ids of the effects that a human has let this execution skip.
        preconditions: Further checks before a new effect or child run, on the host's event loop.
    """

    def __init__(self, execution: Execution, replay: Replay) -> None:
        self._execution = execution
        self.children = _ChildHistory(execution, replay)
        self.ids = EffectIds(execution.host.ctx.step_name, execution.limits.max_step_calls)
        self.fence = LineageFence(execution)
        self.earlier: list[KnownEffect] = []
        self.succeeded: set[bytes] = set()
        self.started: dict[bytes, Scope] = {}
        self.waived: set[bytes] = set()
        self.preconditions: list[Callable[[Scope], Coroutine[Any, Any, None]]] = []
        self._unfinished: list[KnownEffect] = []
        # The declared and the full name of each effect that raised an error about a lost response.
        self._lost: dict[bytes, tuple[str, str]] = {}
        # The step must request the effects of its journal again before it returns or acts.
        self._unrequested: dict[bytes, KnownEffect] = {}
        self._journaled: set[bytes] = set()
        self._requested: set[bytes] = set()
        # The other effects matter only if the step starts a new effect.
        self._unseen: dict[bytes, KnownEffect] = {}
        self._within: defaultdict[bytes, list[KnownEffect]] = defaultdict(list)
        self._inner: defaultdict[bytes, dict[bytes, KnownEffect]] = defaultdict(dict)
        self.moves = _Moves(execution, replay, self.children)
        for effect in replay.effects:
            self._add(effect)

    def inherit(self, replay: Replay) -> None:
        """Add the effects and child runs that were copied from other runs during this execution."""
        for effect in replay.effects:
            if self.ids.is_known(effect.id):
                continue
            if effect.path:  # This execution started it, and another run may have completed it.
                self.ids.add(replace(effect, path=b""))
            else:
                self._add(effect)
        self.children.inherit(replay)
        self.moves.replay = replay

    def _add(self, effect: KnownEffect) -> None:
        self.ids.add(effect)
        self._inner[effect.outer][effect.id] = effect
        if not effect.is_over:
            self._unfinished.append(effect)
        elif not effect.has_failed:
            self.succeeded.add(effect.id)
        if effect.path:
            for path in (*enclosing_paths(effect.path), effect.path):
                self._within[path].append(effect)
        else:
            self.earlier.append(effect)
        if effect.path and not effect.has_failed:
            self._unrequested[effect.id] = effect
            self._journaled.add(effect.id)
        elif not effect.is_acknowledged:
            self._unseen[effect.id] = effect

    async def assign(self, scope: Scope, key: EffectKey) -> bytes:
        """Return the id of a call of a declared effect. This must run on the host's event loop."""
        ids, path = self.ids, scope.path
        ids.release_retried(scope, self._execution.failed_paths)
        if self.moves.replay.unclaimed and not ids.is_known(ids.find(key, path)):
            for effect in await self.moves.equal_to(scope, key):
                ids.add(effect)

        def belongs_to_another_call() -> bool:
            found = ids.find(key, path)
            return found in self._unrequested and not ids.is_journaled(found, path)

        await wait_while_active(self._execution, belongs_to_another_call)
        effect_id = ids.find(key, path)
        ids.hold(effect_id, path)
        return effect_id

    async def free_entities_inside(self, outer: bytes) -> None:
        """Release the entities of the unknown effects inside an effect that a human has confirmed.

        This must run on the host's event loop.
        """
        execution, ctx = self._execution, self._execution.host.ctx
        for effect in self._inner.pop(outer, {}).values():
            await self.free_entities_inside(effect.id)
            if effect.id in self.succeeded or effect.id in self.started:
                continue
            details = (await execution.read(effect.position)).details
            if details is not None and details.entities:
                lineage = ctx.keys_of or ctx.run_id
                request = LeaseRequest(
                    "resolve", -1, details.entities, True, effect.id, lineage, b"", details.name
                )
                try:
                    await execution.recorder.lease(request)
                except Exception as error:  # noqa: BLE001 - step code must not mistake this for a failure of its call
                    await execution.abort_with(error)

    def enclosing_effect(self, scope: Scope) -> bytes:
        """Return the id of the effect whose function makes the call `scope`, or b""."""
        for outer in scope.lineage():
            if outer.is_effect and outer is not scope:
                started = list(self.started.items())
                return next((name for name, call in started if call is outer), b"")
        return b""

    def note_shown(self, effects: Sequence[CallRecorded]) -> None:
        """Record that the step's model sees earlier effects. Runs on the host's event loop."""
        for record in effects:
            if self._unseen.pop(record.id, None) is not None:
                self._execution.write_later(
                    InnerCall(record.id, "call", "shown", record.public_name, b"")
                )

    def note_replay(self, path: bytes) -> bool:
        """Note that the step has repeated the effects at or inside the replayed call `path`.

        Return True if there are any such effects.
        """
        self.children.note_replay(path)
        for effect in self._within.get(path, ()):
            self.note_request(effect.id)
            if effect.is_received and effect.id in self.succeeded:
                self.ids.hold(effect.id, effect.path)
        return path in self._within

    def note_covered(self, path: bytes) -> None:
        """Note that the outcome of the effect at `path` also covers the effects inside it."""
        for effect in self._within.get(path, ()):
            self.note_request(effect.id)

    def note_request(self, effect_id: bytes) -> bool:
        """Note that the step has requested an effect. Return True if the journal lacks it."""
        self._requested.add(effect_id)
        self.moves.settled.add(effect_id)
        self._unrequested.pop(effect_id, None)
        self._unseen.pop(effect_id, None)
        return effect_id not in self._journaled

    def note_end(self, event: InnerCall | CallRecorded) -> None:
        """Note the end of an execution of an effect."""
        self._unfinished = [effect for effect in self._unfinished if effect.id != event.id]
        self._lost.pop(event.id, None)
        if event.stage == "ended" and event.error is None:
            self.succeeded.add(event.id)
        elif event.stage == "interrupted" and event.error and event.details:
            self._lost[event.id] = (event.details.name, event.name)

    async def check_lost(self, scope: Scope, effect_id: bytes, name: str) -> None:
        """Ask a human before a function is called with other arguments after a lost response.

        A model that sees a timeout often repeats the action in other words. This must run on the
        host's event loop.

        Raises:
            NonRetryableError: A human chose to fail the step.
        """
        for effect in self._unfinished:
            record = await self._execution.read(effect.position)
            if effect in self._unfinished:
                self.note_end(record)
        lost = {other: full for other, (declared, full) in self._lost.items() if declared == name}
        if not lost or effect_id in lost or effect_id in self.succeeded:
            return
        names = abbreviated(", ".join(map(repr, lost.values())), _MAX_LIST_CHARS)
        question = Question(
            f"The outcome of {names} is unknown, and the step calls {name} again with other "
            "arguments. Continue anyway?",
            ("continue", "fail"),
            cause="unknown_effect",
        )
        question_id = digest_of_parts(b"lost", effect_id, *sorted(lost))[:16]
        if await request_answer(self._execution, scope, question_id, question) == "fail":
            raise NonRetryableError(
                f"a reviewer stopped the step, because it could repeat the effect {name!r}"
            )

    def unseen(self) -> list[KnownEffect]:
        """Return the effects outside the journal that were neither requested again nor shown."""
        return [item for item in list(self._unseen.values()) if not self.covers(item.outer)]

    def covers(self, outer: bytes) -> bool:
        """Return True if the outcome of an effect stands for the effects inside it."""
        return outer in self.succeeded or (outer in self._requested and outer not in self.started)

    async def check(self, scope: Scope, *, may_wait: bool, is_new: bool = False) -> None:
        """Wait until the step requests its earlier effects again, or a human lets it skip them.

        `is_new` means that the step is about to start a new effect.
        This must run on the host's event loop.

        Raises:
            NonRetryableError: A human chose to fail the step.
        """
        execution = self._execution
        # Only the function of this call can request the effects inside it.
        inner = {effect.id for effect in self._within.get(scope.path, ()) if scope.path}

        def missing() -> list[KnownEffect]:
            return [
                *(effect for effect in list(self._unrequested.values()) if effect.id not in inner),
                *(self.unseen() if is_new else ()),
            ]

        if may_wait:
            await wait_while_active(execution, lambda: bool(missing()))
        skipped = missing()
        if not skipped:
            return
        records = [await execution.read(effect.position) for effect in skipped]
        names = ", ".join(repr(record.name) for record in records)
        text = (
            f"The step performed {names} earlier, but the current execution skips it. "
            "Continue anyway?"
        )
        question_id = digest_of_parts(b"skipped", *(effect.id for effect in skipped))[:16]
        if (
            await request_answer(
                execution,
                scope,
                question_id,
                Question(text, ("continue", "fail"), cause="unknown_effect"),
            )
            == "fail"
        ):
            tools = ", ".join(repr(record.public_name) for record in records)
            raise NonRetryableError(
                f"a reviewer stopped the step, because it skipped the effect {tools} that it had "
                "performed earlier"
            )
        for record in records:
            if self._unrequested.pop(record.id, None) or self._unseen.pop(record.id, None):
                self.waived.add(record.id)
                await execution.request(
                    InnerCall(record.id, "effect", "waived", record.name, record.arguments)
                )


class _RunOnce(StepCall):
    """The base class of effects and child runs, which must not run twice.

    The start is recorded before the call runs. The result is kept even if a retry or rollback
    discards the step's journal.
    """

    kind: CallKind

    def __init__(self, *arguments: Any, effect: EffectSpec, history: EffectHistory) -> None:
        super().__init__(*arguments)
        self.effect = effect
        self.history = history

    def event(
        self, stage: CallStage, outcome: CallOutcome | None = None, **fields: Any
    ) -> InnerCall:
        """Return a journal event about this call."""
        spec, known = self.spec, self.history.ids if self.is_effect else self.history.children
        event = InnerCall(
            self.effect.id,
            self.kind,
            stage,
            spec.name,
            spec.arguments,
            seconds=self.seconds,
            path=self.scope.path,
            former_step=known.former_step(self.effect.id),
            outer=self.history.enclosing_effect(self.scope),
            **fields,
        )
        event = self.traced(event)
        return (
            event
            if outcome is None
            else replace(event, data=outcome.data, error=outcome.error, state=outcome.state)
        )

    def cancellation(self) -> InnerCall:
        """Return the event that records the cancellation of this call.

        The event has no trace details, so the trace still shows the call as started.
        """
        return replace(super().cancellation(), details=None)

    async def check_divergence(self) -> None:
        """Check that a new effect does not replace an effect that the step performed earlier."""
        if self.history.note_request(self.effect.id):
            is_new = self._starts_new_effect()
            await self.bridge.on_host(self.history.check(self.scope, may_wait=True, is_new=is_new))
            if is_new and self.history.children.may_replace(self.effect.id):
                action = "effect" if self.is_effect else "child run"
                await self.bridge.on_host(
                    self.history.children.check(self.scope, action, self.history.covers)
                )
            moves = self.history.moves
            # A `ctx.once` name has the same id in every step.
            if is_new and moves.unclaimed and self.effect.id not in moves.unclaimed:
                await self.bridge.on_host(moves.check(self))
            for check in self.history.preconditions if is_new else ():
                await self.bridge.on_host(check(self.scope))

    def _starts_new_effect(self) -> bool:
        """Return True if this call is a new effect, or a new child run, which may have effects."""
        known = self.history.ids if self.is_effect else self.history.children
        return not known.is_known(self.effect.id)

    async def reuse(self, record: CallRecorded, *, is_repeat: bool = False) -> CallOutcome:
        """Give the step the recorded outcome of this call instead of running it again.

        The `TrackedState` snapshot is restored only if the recorded call had the same journal path.
        """
        outcome = CallOutcome.of(record)._replace(is_repeat=is_repeat)
        outcome = outcome if record.path == self.scope.path else outcome._replace(state=None)
        if self.details is not None and record.details is not None:
            self.details = replace(
                self.details,
                view=record.details.view,
                error=record.details.error,
                actions=record.details.actions,
                accepted=record.details.accepted,
            )
        if record.is_generated:
            self.scope.mark_generated()
        await self.deliver(self.event("reused", outcome, is_repeat=is_repeat))
        await self.restore(outcome)
        return outcome

    async def deliver(self, event: InnerCall) -> None:
        """Deliver the outcome, and mark concurrent calls so that `Journal.rewind` keeps them."""
        self.execution.pin_open_calls(self.scope)
        await super().deliver(event)


class StartOver(Exception):
    """Raised to repeat all checks before an effect, for example because the run was forked."""


class EffectCall(_RunOnce):
    """A call with a side effect.

    Once started, it runs to completion and is recorded, even if its caller is cancelled or its
    attempt ends.
    """

    kind = "effect"
    is_effect = True
    _ledger = LedgerView()
    _is_delivering = False
    _is_disproved = False  # whether a human has answered that the previous execution had no effect
    _is_resumed = False  # whether an execution with the same idempotency key may have succeeded
    _writes: WriteRequests | None = None  # None unless the function was called

    async def produce(self) -> CallOutcome:
        """Perform this effect, or deliver its outcome if any run of the lineage has one."""
        while True:
            self._ledger = await self.bridge.on_host(self.history.fence.enter(self.history.inherit))
            with contextlib.suppress(StartOver):
                return await self._produce_in_term()

    async def _check_ledger(self) -> None:
        """Stop the step unless this effect has a receipt, or the run may start it."""
        ledger, execution, name = self._ledger, self.execution, self.spec.public_name
        if not ledger.replaced_by and not ledger.expired:
            return
        lookup = self.event("began", is_lookup=True)
        reply = await self.bridge.on_host(execution.request(lookup))
        if (
            reply.is_over
            and (await self.bridge.on_host(execution.read(reply.position))).is_performed
        ):
            return
        if ledger.replaced_by == CORRECTED:
            message = (
                f"the effect {name!r} did not start, because the input of this batch row has "
                "changed. Retry the row by its id."
            )
            await self.abort(NonRetryableError(message))
        if ledger.replaced_by:
            message = (
                f"the effect {name!r} did not start, because run {ledger.replaced_by!r} has "
                "replaced this run. Continue or cancel that run, or create a new fork."
            )
            await self.abort(NonRetryableError(message))
        runs = abbreviated(", ".join(ledger.expired), _MAX_LIST_CHARS)
        question = Question(
            f"The log of {runs} has expired, so {self.spec.name!r} may repeat one of its effects. "
            "Continue anyway?",
            ("continue", "fail"),
            cause="unknown_effect",
        )
        question_id = digest_of_parts(b"expired", self.effect.id, runs.encode())[:16]
        if (
            await self.bridge.on_host(request_answer(execution, self.scope, question_id, question))
            == "fail"
        ):
            raise NonRetryableError(
                f"a reviewer stopped the step, because it could repeat the effect {name!r}"
            )

    async def check_divergence(self) -> None:
        """Check that the run may start this effect, and that the step has skipped none."""
        await self._check_ledger()
        await super().check_divergence()

    async def _produce_in_term(self) -> CallOutcome:
        key, history, scope = self.effect.key, self.history, self.scope
        if key is None:
            await self.check_divergence()
            return await self.perform()
        outcome = None
        try:
            effect_id = await self.bridge.on_host(history.assign(scope, key))
            self.effect = dataclasses.replace(self.effect, id=effect_id)
            await self.check_divergence()
            await self._check_lost()
            outcome = await self.perform()
        finally:
            if outcome is None or outcome.error is not None:
                self.bridge.soon(partial(history.ids.release, scope.path))
        if outcome.error is None:
            history.ids.hold(effect_id, scope.path)
        return outcome

    async def _check_lost(self) -> None:
        if not self.effect.is_idempotent:
            await self.bridge.on_host(
                self.history.check_lost(self.scope, self.effect.id, self.spec.public_name)
            )

    def _is_repeat(self, record: CallRecorded) -> bool:
        """Return True if another call of this execution has received the recorded result."""
        ids, effect, path = self.history.ids, self.effect, self.scope.path
        is_own = record.path == path and ids.is_journaled(effect.id, path)
        return not (effect.key is None or record.error or is_own or ids.hold(effect.id, path))

    def _unwrap(self, outcome: CallOutcome) -> Any:
        if not outcome.is_repeat:
            return super()._unwrap(outcome)
        name = self.spec.public_name
        hint = "It was already carried out with the same arguments, and it is not repeatable."
        message = f"This call of {name} did not run and changed nothing. {hint}"
        error = EffectRepeated(message, call=name, kind=EffectRepeated.__name__, rule="", hint=hint)
        self.execution.note_failure(self.scope.path, error, None)
        raise error

    async def perform(self) -> CallOutcome:
        """Run the effect, or deliver the outcome of its earlier execution."""
        execution, backoff, restarts = self.execution, Backoff(), -1
        while True:
            result = await self.start(restarts)
            restarts = -1
            if isinstance(result, CallOutcome):
                if result.outage is None:
                    return result
                await self.wait_out(result, backoff)
            elif result.is_abandoned:
                raise StartOver
            elif result.is_running:
                # After an outage, this call is still noted while an equal call takes over.
                starter = self.history.started.get(self.effect.id, self.scope)
                if starter is not self.scope and starter in self.scope.lineage():
                    raise NonRetryableError(
                        f"the effect {self.spec.public_name!r} was requested inside itself. Give "
                        "each effect its own name."
                    )
                await self.bridge.on_host(
                    execution.wait_for_others(
                        self.scope, _POLL_S, is_ours=self.effect.id in self.history.started
                    )
                )
            else:
                record = await self.bridge.on_host(execution.read(result.position))
                outcome = await self.resolve(record, result)
                if outcome is not None:
                    self.bridge.soon(partial(self.history.note_covered, self.scope.path))
                    return outcome
                restarts = result.position

    async def start(self, restarts: int) -> CallOutcome | CallAcknowledged:
        """Run the effect once, or return the coordinator's reply if the effect must not start."""
        return await self.bridge.shielded(
            self._begin_and_run(restarts),
            lambda: self.execution.is_closed or not self._is_delivering,
        )

    async def resolve(self, record: CallRecorded, reply: CallAcknowledged) -> CallOutcome | None:
        """Return the outcome of an effect that started earlier, or None if it may run again."""
        effect, name = self.effect, self.spec.name
        if effect.key is None and record.arguments != self.spec.arguments:
            message = (
                f"the effect {name!r} was already requested with other arguments in this run. If "
                "it is the same action, pass the same arguments in every attempt. If it is a "
                "second action, give it its own name."
            )
            raise CallFailed(message, call=name, kind="EffectExists")
        if record.is_performed:
            return await self.reuse(record, is_repeat=self._is_repeat(record))
        is_new_request = record.path != self.scope.path or any(
            earlier.position == reply.position for earlier in self.history.earlier
        )
        # An automatic retry of the step receives the same error.
        if reply.is_over and not is_new_request and not effect.is_idempotent:
            return await self.reuse(record)
        if effect.is_idempotent:
            return None
        error = record.error.message if record.error else record.details and record.details.error
        reason = f" ({error})" if error else ""
        question = Question(
            f"The effect {name!r} started, but has no recorded result{reason}. Has it happened?",
            ("yes", "no"),
            cause="unknown_effect",
        )
        question_id = digest_of_parts(effect.id, b"%d" % reply.position)[:16]
        answer = await self.bridge.on_host(
            request_answer(self.execution, self.scope, question_id, question)
        )
        await self._end_lease("resolve")
        if answer == "no":
            self._is_disproved = True
            return None
        await self.bridge.on_host(self.history.free_entities_inside(effect.id))
        self.bridge.soon(partial(self.history.note_end, self.event("ended")))
        outcome = CallOutcome(encode_output(effect.lost_result))
        await self.deliver(self.event("ended", outcome, restarts=reply.position))
        return outcome

    async def _begin_and_run(self, restarts: int) -> CallOutcome | CallAcknowledged:
        """Record the effect's start, run it, and record its end.

        If the effect had already started, return the coordinator's reply instead.
        """
        execution, bridge, scope = self.execution, self.bridge, self.scope
        await execution.leave_if_evicted(bridge, scope)  # Rules and leases may have taken long.
        # Clear the error of the previous try.
        self.details = self.details and replace(self.details, error="")
        with execution.opened(bridge, scope), execution.as_effect(scope):
            self._writes, self._is_resumed = None, restarts >= 0 and self.effect.is_idempotent
            began = self.event(
                "began", restarts=restarts, disproves=restarts >= 0 and self._is_disproved
            )
            reply = await bridge.on_host(execution.write(began))
            if reply is None:
                return await bridge.on_host(execution.stop())
            if reply.position >= 0 or reply.is_running:
                return reply
            assert not reply.needs_verdicts
            may_start = await self._confirm_start()
            if self.is_cancelled or execution.is_closed or not may_start:
                await self._end_lease("leave" if self._is_resumed else "withdraw")
                await bridge.on_host(
                    execution.write(self.event("interrupted" if self._is_resumed else "void"))
                )
                if self.is_cancelled:
                    raise asyncio.CancelledError
                if execution.is_closed:
                    await bridge.on_host(execution.stop())
                return replace(reply, is_abandoned=True)
            execution.pin_open_calls(scope)
            self.history.started[self.effect.id] = scope
            self.history.ids.take(self.effect.id, scope.path)
            details = self.details
            try:
                outcome = await self.attempt(self.spec.fn)
            except BaseException as error:
                is_void = isinstance(error, self.spec.passthrough) and not self._may_have_written
                stage: CallStage = "void" if is_void else "interrupted"
                if not isinstance(error, GeneratorExit):
                    if is_void:
                        await self._end_lease("withdraw")
                    elif execution.was_suspended_in(scope):
                        self.details = self.details and replace(self.details, error=_SUSPENDED)
                    event = self.event(stage)
                    bridge.soon(lambda: execution.write_later(event))
                raise
            stage = self._stage_after(outcome.cause)
            if stage != "void":  # A tool that pauses after a write must still be listed.
                self.details = self.details or details
            await self._record_end(stage, outcome)
            return outcome

    async def _confirm_start(self) -> bool:
        """Return True if the effect may still run, now that its start is recorded."""
        return await self.bridge.on_host(self.history.fence.confirm(self._ledger))

    async def _end_lease(self, operation: LeaseOperation) -> None:
        """Release or keep the effect's entities. Only a guarded effect has any."""

    async def _run(self, fn: Callable[[], Any]) -> Any:
        self._writes = WriteRequests()
        with self._writes.observing():
            return await super()._run(fn)

    @property
    def _may_have_written(self) -> bool:
        return self._writes is not None and self._writes.may_have_succeeded

    def _is_declined(self, error: Exception) -> bool:
        """Return True if the function itself, not a call inside it, raised `EffectNotPerformed`."""
        return declares_not_performed(error) and not self.execution.inner_causes_of(
            error, self.scope.path
        )

    def _is_not_performed(self, error: Exception) -> bool:
        return not isinstance(error, EffectResultLost) and (
            self._writes is None
            or self._is_declined(error)
            or (not self._may_have_written and was_refused(error, super().outage_in(error)))
        )

    def outage_in(self, error: Exception) -> Outage | None:
        """Return the outage that caused an error, if the function may run again after it."""
        may_repeat = self.effect.is_idempotent or self._is_not_performed(error)
        return super().outage_in(error) if may_repeat and not self._is_declined(error) else None

    def _stage_after(self, error: Exception | None) -> CallStage:
        """Return the stage that records the end of the function."""
        if error is None:
            return "ended"
        if self._is_not_performed(error) and not self._is_resumed:
            return "void"
        return "ended" if super().outage_in(error) is None else "interrupted"

    async def _record_end(self, stage: CallStage, outcome: CallOutcome) -> None:
        self.bridge.soon(partial(self.history.note_end, self.event(stage, outcome)))
        if outcome.outage is not None:
            await self.bridge.on_host(self.execution.write(self.event(stage, error=outcome.error)))
        elif self.is_cancelled:
            await self.bridge.on_host(self.execution.write(self.event(stage, outcome)))
        else:
            self._is_delivering = True
            await self.deliver(self.event(stage, outcome))

    def encode(self, output: Any) -> bytes:
        """Encode the result, or raise EffectResultLost so that the effect does not run again."""
        try:
            return super().encode(output)
        except Exception as error:
            message = (
                f"the effect {self.spec.public_name!r} has happened, but its result cannot be "
                f"stored: {described(error)}"
            )
            raise EffectResultLost(message) from error

    def failed(self, error: Exception) -> CallOutcome:
        """Return the outcome for an exception. `EffectResultLost` keeps its own message."""
        outcome = super().failed(error)
        assert outcome.error is not None
        return (
            outcome._replace(error=replace(outcome.error, message=str(error)))
            if isinstance(error, EffectResultLost)
            else outcome
        )


class EffectResultLost(NonRetryableError):
    """Raised when an effect has happened but its result cannot be recorded."""


class ChildCall(_RunOnce):
    """A child run. The call's name is the run id, so a restarted step finds the same run."""

    kind = "run"

    def __init__(
        self,
        *arguments: Any,
        pipeline: Pipeline,
        task: Task,
        expected: OutputType | None,
        history: EffectHistory,
        effect: EffectSpec,
    ) -> None:
        super().__init__(*arguments, effect=effect, history=history)
        self._pipeline = pipeline
        self._task = task
        self._expected = expected

    async def result(self) -> Any:
        """Return the child's output, validated against the type that the caller expects.

        Raises:
            CallFailed: The child run failed.
            OutputMismatch: The output does not have the expected type.
        """
        output = await super().result()
        if self._expected is None:
            return output
        return self._expected.validate(output, f"the output of pipeline {self._pipeline.name!r}")

    async def produce(self) -> CallOutcome:
        """Start, resume or retry the child run, or reuse its result if it has already finished."""
        await self.bridge.on_host(self.history.fence.enter(self.history.inherit))
        # Another run of the lineage may have started this child under another step name.
        run_id = self.history.children.run_id_at(self.scope.path)
        self.spec = dataclasses.replace(self.spec, name=run_id)
        self.effect = dataclasses.replace(self.effect, id=child_record_id(run_id))
        await self.check_divergence()
        execution, bridge = self.execution, self.bridge
        is_shared = bool(execution.host.ctx.keys_of)  # A fork shares children with its origin.
        if is_shared:
            await bridge.on_host(execution.budget.find_child(run_id))
        reply = await bridge.on_host(execution.request(self.event("began")))
        mode: ChildMode = "retry" if reply.was_started or is_shared else "start"
        if reply.position >= 0:
            record = await bridge.on_host(execution.read(reply.position))
            if reply.is_over:
                return await self.reuse(record)
            # Within one attempt, a failed child is reported to the step instead of retried.
            mode = "resume" if record.attempt == execution.host.ctx.attempt else "retry"
            reply = await bridge.on_host(
                execution.request(self.event("began", restarts=reply.position))
            )
        exhausted = None
        with execution.budget.child_running():
            try:
                result = await bridge.on_host(self._run_child(reply, mode))
                exhausted = batch_stop(result.error_fields)
                result.raise_for_error()
                outcome = CallOutcome(self.encode(result.output))
            except AgentRaftError as error:
                outcome = self.failed(error)
            end = self.event("ended" if outcome.error is None else "void", outcome)
            if exhausted is None:
                await self.deliver(end)
            else:  # The error is not delivered, so a replay continues the child.
                await bridge.on_host(execution.request(end))
        if exhausted is not None:  # The whole row stops, so that it can continue later.
            await bridge.on_host(execution.budget.fail(exhausted))
        if outcome.error is not None and execution.is_budget_spent:
            await bridge.on_host(execution.budget.wait_for_children())
        return outcome

    def _intercepted_pipeline(self) -> Pipeline:
        interceptor = self.execution.interceptor
        return self._pipeline if interceptor is None else interceptor.child(self._pipeline)

    async def _run_child(self, reply: CallAcknowledged, mode: ChildMode) -> RunResult:
        """Return the child's result and report its cost, or suspend the step if the child waits."""
        execution, run_id = self.execution, self.spec.name
        pipeline = self._intercepted_pipeline()
        token = agent_step.set(None)
        # The calling thread may lack the step's context.
        intercepted = current_interceptor.set(execution.interceptor)
        try:
            result = await execution.recorder.run(pipeline, self._task, run_id, reply.budget, mode)
        finally:
            current_interceptor.reset(intercepted)
            agent_step.reset(token)
        execution.budget.note_child(result, "waiting" if result.is_parked else "ended")
        if result.is_parked:
            await execution.request(ReportCost())
            waits = tuple(
                Wait(wait.kind, f"child run {run_id}: {wait.detail}", wait.cause)
                for wait in result.waits
            )
            await execution.wait_outside(
                self.scope, Pause(children=waits, children_due=result.resume_at)
            )
        self.scope.charge(result.cost.to_cost())  # Only the trace shows this amount.
        if result.cost.tokens or result.is_generated:
            self.scope.mark_generated()
        actions = encode_actions(
            [*result.effects, *result.blocked], execution.limits.max_payload_bytes
        )
        accepted = result.totals.accepted if result.success else ""
        self.details = self.details and replace(self.details, actions=actions, accepted=accepted)
        return result
