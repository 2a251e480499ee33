"""The state machine of one run. It has no I/O, no clock and no randomness.

A host drives it in a loop:

1. Call `machine.feed(event, now)` any number of times. Feed a `Tick` by `machine.wake_at`.
2. Call `machine.take_ready()`, which returns None if there is nothing to do.
3. Append `ready.records`. If the store rejects the append, discard the machine, take ownership of
   the run again and restore it from the log.
4. Execute `ready.commands`, but only after the append has succeeded.

While an append is in flight, keep feeding events but do not call `take_ready`.
"""

import zlib
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from agentraft_ray._core.protocol import transitions
from agentraft_ray._core.protocol.data.command_types import BaseCommand, Cancel
from agentraft_ray._core.protocol.data.messages import (
    AnyCommand,
    AnyEvent,
    Call,
    EffectStatus,
    ExternalCommand,
    FindEffect,
    Ready,
    ReleasePermit,
    RunStep,
    StepCalled,
    StepRaised,
    WaitEntry,
)
from agentraft_ray._core.protocol.data.records import RunParked, RunResumed
from agentraft_ray._core.protocol.data.waits import Wait, waits_only_for_humans
from agentraft_ray._core.protocol.rules import blame, budget, calls, commands, dispatch
from agentraft_ray._core.protocol.rules.attempt import EXTERNAL_WAIT_PHASES, PERMIT_PHASES, Phase
from agentraft_ray._core.protocol.rules.run import EFFECT_GRACE_S, Encrypt, Run
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.protocol.state.waits import wait_entries
from agentraft_ray.taxonomy import FREE

__all__ = ["Encrypt", "RunMachine"]

# The size of a group commit. Once an append exceeds it, further events go into the next append.
_MAX_APPEND_BYTES = 4 * 1024 * 1024
_LAST_CHANCE_DELAY_S = 10.0


class RunMachine(Run):
    """The state machine that drives one run on behalf of the owner `state.token`.

    Args:
        state: The state rebuilt from a log in which that owner was the last to take over the run.
        encrypt: Converts record bytes to stored bytes, or None to store them unchanged.
        listening: Whether the run has observers and therefore needs `Announce` commands.

    Attributes:
        is_unattended: Whether nobody would notice that the run has stopped probing a service. It
            then probes until the outage timeout, even if the service has never responded.
    """

    __slots__ = (
        "_entries",
        "_full",
        "_has_gates",
        "_head",
        "_index",
        "_is_drained",
        "_is_started",
        "_listed",
        "_starts_at",
        "is_unattended",
    )

    def __init__(
        self, state: RunState, *, encrypt: Encrypt | None = None, listening: bool = True
    ) -> None:
        super().__init__(state, encrypt=encrypt, listening=listening)
        # The log's length and head hash once every `Ready` taken so far is appended.
        self._index = state.index
        self._head = state.head
        self._full: tuple[Ready, ...] = ()  # full appends that precede the one being built
        self._is_started = False
        self._starts_at: float | None = None
        self._is_drained = False
        self.is_unattended = False
        self._has_gates = any(spec.approve_before for spec in self.plan.spec.block)
        self._entries = self._wait_entries()
        self._listed: tuple[WaitEntry, ...] = ()  # Each owner lists all waits again.

    # --- events in ---

    def start(self, now: float) -> None:
        """Start or resume the run.

        If the run has changed owners too often without progress, it waits for a human instead. Its
        last chance is delayed, because another run or a rollout may be the cause of the crashes.
        """
        self.now = now
        state = self.state
        if state.finished is not None:
            return
        # The previous owner's calls in flight are lost, so their estimated cost is charged.
        if self.lost is not FREE:
            self.record_estimates()
        if state.claims > self.policies.max_claims:
            self.persist(
                RunParked(
                    (Wait("poisoned", message=f"claimed {state.claims} times without progress"),),
                    now,
                )
            )
        elif state.is_before_last_chance:
            # The runs of one process start at different times, so one cannot take all others down.
            share = zlib.crc32(state.run_id.encode()) / 2**32
            self._starts_at = now + _LAST_CHANCE_DELAY_S * (1 + share)
        else:
            self._is_started = True
            self._open_attempts()
        self._conclude()

    def feed(self, event: AnyEvent, now: float) -> None:
        """Process one event. A reply to a request that is no longer open only adds its cost.

        If the clock has moved backwards since the last event, all deadlines move back equally.
        """
        if now < self.now:
            self._shift_deadlines(now)
        self.now = now
        if self.state.finished is not None or self._is_drained:
            self._handle_late_reply(event)
            return
        # Split appends only between events, because one event's records must be atomic.
        if self._bytes > _MAX_APPEND_BYTES:
            self._full += (self._take_next(),)
        call = getattr(event, "call", None)
        if call is not None:
            # Each owner numbers its calls anew, so a number alone may match a former owner's call.
            attempt = self._calls.get(call.number) if call.token == self.token else None
            rule = (
                transitions.TRANSITIONS.get((attempt.phase, type(event)))
                if attempt is not None
                else None
            )
            if attempt is None or rule is None:
                self._handle_late_reply(event)
                if type(event) is StepCalled and call.token == self.token:
                    calls.called_late(self, event)
            else:
                if self.is_unattended and type(event) is StepRaised and event.outage is not None:
                    event = replace(event, outage=replace(event.outage, has_answered=True))
                rule(self, attempt, event)
                if self.in_flight and self.state.finished is None:
                    self.record_estimates()
                if (
                    attempt.calls
                    and not self._records
                    and self.late is FREE
                    and self.state.parked is None
                ):
                    return  # the attempt is still in flight, and nothing else has changed
        elif isinstance(event, BaseCommand):
            self._take_command(event)
        else:
            self._enforce_deadlines()
        if self.deferred and not self.running_effects:
            self._run_deferred()
        self._open_attempts()
        self._conclude()

    def drain(self, now: float, grace_s: float = EFFECT_GRACE_S, *, suspends: bool = False) -> None:
        """Cancel the work in progress, and record that the run is waiting for a new owner.

        Effects in flight get `grace_s` seconds to finish first. With `suspends`, the run waits for
        `resume` instead, unless it was already waiting only for humans.
        """
        self.now = now
        if self.state.finished is None and not self._is_drained:
            self.stop_work(partial(self._park_after_drain, suspends=suspends), grace_s)

    def deny(self, call: Call, exhausted: tuple[str, float], now: float) -> None:
        """Fail the run instead of executing an open `RunStep`, which its batch cannot pay for."""
        self.now = now
        attempt = self._calls[call.number]
        sample = self.close_call(attempt, call.number)
        if self.policies.budget is not None:
            self.record_late_costs(unmade=((attempt.step, attempt.number, sample),))
        budget.fail(self, attempt.step, *exhausted)

    def _park_after_drain(self, *, suspends: bool) -> None:
        self._is_drained = True
        self.record_late_costs()
        waits = self.state.parked
        if waits is None:
            self.persist(RunParked((Wait("suspended" if suspends else "drained"),), self.now))
        elif suspends and not waits_only_for_humans(waits):
            self.persist(RunParked((*waits, Wait("suspended")), self.now))

    def _run_deferred(self) -> None:
        actions = self.deferred
        self.deferred = ()
        for action in actions:
            if self.state.finished is None and not self._is_drained:
                action()

    # --- records and commands out ---

    def command(self, command: AnyCommand) -> None:
        """Queue a command. A step of a run that is about to be poisoned reports outages at once.

        A call that waits inside its step writes no record. Restarts during that wait would
        therefore look like crashes that the run has caused.
        """
        if type(command) is RunStep and self.state.claims >= self.policies.max_claims:
            command = replace(command, replay=replace(command.replay, is_probing=True))
        super().command(command)

    def take_ready(self) -> Ready | None:
        """Return the next records and commands, or None if there are none.

        The result has everything since the last call, unless that is too large for one append.
        """
        if self._full:
            ready = self._full[0]
            self._full = self._full[1:]
            return ready
        return self._take_next() if self._records or self._commands else None

    def take_commands(self) -> Sequence[AnyCommand] | None:
        """Return the commands that can run now, or None if records must be appended first."""
        if self._records or self._full:
            return None
        taken = self._commands
        self._commands = []
        return taken

    def _take_next(self) -> Ready:
        state = self.state
        finished = state.finished
        entries = self._wait_entries()
        if finished is not None:
            status = "finished"
        elif state.parked is None:
            status = "open"
        else:
            status = "parked"
        ready = Ready(
            self.token,
            self._index,
            self._head,
            tuple(self._records),
            self._decided,
            state.head,
            self._blobs,
            self._needs,
            self._taken,
            status,
            "" if finished is None else finished.outcome,
            self._commands,
            state.committed,
            state.own_cost,
            entries and [entry for entry in entries if entry not in self._listed],
            self._entries and [entry for entry in self._entries if entry not in entries],
            has_acted=finished is not None and state.has_started_effect,
        )
        if self._records:
            self._entries = self._listed = entries
        self._index = state.index
        self._head = state.head
        self._records = []
        self._decided = []
        self._commands = []
        self._blobs = self._needs = self._taken = ()
        self._bytes = 0
        return ready

    def _wait_entries(self) -> tuple[WaitEntry, ...]:
        state = self.state
        may_wait = (
            state.parked
            or state.decisions.by_step
            or any(progress.opened or progress.unfilled for progress in state.progress.values())
        )
        return wait_entries(state) if may_wait or self._has_gates else ()

    # --- queries for the host ---

    @property
    def has_ready(self) -> bool:
        """Whether `take_ready` would return records or commands."""
        return bool(self._full or self._records or self._commands)

    @property
    def wake_at(self) -> float | None:
        """The time at which the next `Tick` is due, or None if the run only waits for events."""
        earliest = None if self._is_drained or self.state.finished else self._starts_at
        for attempt in self.attempts.values():
            if attempt.due is not None and (earliest is None or attempt.due < earliest):
                earliest = attempt.due
        for effect in self.running_effects.values():
            if effect.due is not None and (earliest is None or effect.due < earliest):
                earliest = effect.due
        # The time budget is not enforced during a stop, so its timer would fire repeatedly.
        limits = None if self.deferred else self.policies.budget
        if (
            limits is not None
            and limits.seconds is not None
            and self.state.finished is None
            and self.state.parked is None
        ):
            end = self.state.admitted_at + self.state.paused_s + limits.seconds
            earliest = end if earliest is None else min(earliest, end)
        return earliest

    @property
    def idle(self) -> bool:
        """Whether the run has finished or is only waiting for external conditions."""
        if self.running_effects:
            return False
        return self.state.finished is not None or all(
            attempt.phase in EXTERNAL_WAIT_PHASES for attempt in self.attempts.values()
        )

    @property
    def is_restorable(self) -> bool:
        """Whether the run's pending decisions can be restored from its log.

        A new machine finds a step's child runs by replaying the step, which a question prevents.
        """
        return not (self.has_ready or self.running_effects or self.deferred) and all(
            attempt.phase in (Phase.BLAME, Phase.GATE, Phase.APPROVAL, Phase.ANSWER)
            and not (attempt.children and self.state.step_progress(attempt.step).questions)
            for attempt in self.attempts.values()
        )

    def waits_for(self, call: Call) -> bool:
        """Return True if the reply to `call` is still needed. If not, the call can be skipped."""
        return call.token == self.token and call.number in self._calls

    def find_effect(self, call: Call, request: FindEffect, stored: int) -> EffectStatus | None:
        """Return an effect's status, or None if the step's execution `call` is over.

        `stored` is the number of durable records. A step must not act on any later record.
        """
        attempt = self._calls.get(call.number) if call.token == self.token else None
        if attempt is None:
            return None
        status = calls.effect_status(self, attempt.step, call.number, request)
        is_stored = max(status.position, status.refusal) < stored
        return status if is_stored else EffectStatus(is_running=True)

    def permits(self) -> list[object]:
        """Return the breaker permits that the host must release if it discards the machine."""
        own = [
            permit
            for attempt in self.attempts.values()
            for permit in (attempt.permit, attempt.probe)
        ]
        return [permit for permit in own if permit is not None]

    # --- after each event ---

    def _open_attempts(self) -> None:
        """Start an attempt for each step that is ready to run and has no attempt in progress."""
        state = self.state
        attempts = self.attempts
        if not self._is_started or self._is_drained:
            return
        # An attempt may end immediately, or roll back to another step.
        while state.finished is None and not self.deferred:
            if state.decisions.undone:
                blame.notice_undone(self)
                for attempt in calls.withdraw_outdated_questions(self):
                    dispatch.on_question_answered(self, attempt)
            if len(attempts) == len(state.ready):
                return
            dispatch.open_attempt(self, min(state.ready - attempts.keys()))

    def _enforce_deadlines(self) -> None:
        if self._starts_at is not None and self._starts_at <= self.now:
            self._starts_at = None
            self._is_started = True
            self.persist(RunResumed(self.now))
        self.running_effects = {
            name: effect
            for name, effect in self.running_effects.items()
            if effect.due is None or effect.due > self.now
        }
        if self.deferred or transitions.fail_if_out_of_time(self):
            return
        for attempt in list(self.attempts.values()):
            # An earlier timeout in this loop may have ended or replaced the attempt.
            if (
                attempt.due is not None
                and attempt.due <= self.now
                and self.attempts.get(attempt.step) is attempt
            ):
                transitions.time_out(self, attempt)
                self._open_attempts()

    def _take_command(self, command: ExternalCommand) -> None:
        """Apply an external command, and keep the run waiting if it needs an operator.

        A run whose log lost records ("rewound") or that changed owners too often without progress
        ("poisoned") waits for an operator even after its question is answered.
        """
        if self.deferred or (
            isinstance(command, Cancel)
            and self.running_effects
            and command.id not in self.state.commands
        ):
            # The command is applied once the running effects finish. It stays in the inbox until
            # then, so a crash cannot lose it.
            self.stop_work(partial(self._take_command, command))
            return
        waits = None if self._is_started else self.state.parked
        commands.take_command(self, command)
        if waits is not None and self.state.parked is None and self.state.finished is None:
            self.persist(RunParked(tuple(waits), self.now))

    def _handle_late_reply(self, event: AnyEvent) -> None:
        self.late = self.late + getattr(event, "cost", FREE)
        permit = getattr(event, "permit", None)
        # A permit that is granted twice must not be released while it is in use.
        if permit is not None and permit not in self.permits():
            self._commands.append(ReleasePermit(permit, "released"))

    def _shift_deadlines(self, now: float) -> None:
        if self._starts_at is not None:
            self._starts_at -= self.now - now
        for attempt in self.attempts.values():
            if attempt.due is not None:
                attempt.due -= self.now - now
            attempt.outage_since = min(attempt.outage_since, now)
        for effect in self.running_effects.values():
            if effect.due is not None:
                effect.due -= self.now - now

    def _conclude(self) -> None:
        """Finish the run if all steps are committed, or record that it is waiting or resuming."""
        state = self.state
        if state.finished is not None or self.deferred or self._is_drained:
            return
        if state.committed == self.plan.size:
            self.finish("succeeded", None)
            return
        if self.in_flight:  # A timeout or a command may have closed an execution.
            self.record_estimates()
        # Without a budget, elapsed time alone does not justify an extra append.
        if (late := self.late) is not FREE and (
            budget.changes_total(self, late) or self._records or self.policies.budget is not None
        ):
            self.record_late_costs()
        if not self.attempts or self.running_effects:
            return
        is_retrying = False
        for attempt in self.attempts.values():
            if attempt.phase in EXTERNAL_WAIT_PHASES:
                continue
            if state.parked is None:
                return
            if attempt.phase not in PERMIT_PHASES and not attempt.parked:
                self.persist(RunResumed(self.now))
                return
            # A run may retry the breaker or the verifier while it is recorded as waiting.
            is_retrying = True
        if not is_retrying:
            self._park()

    def _park(self) -> None:
        # The order is fixed, so that equal waits append no further record.
        waits = tuple(
            sorted(
                {
                    wait
                    for attempt in self.attempts.values()
                    for wait in (attempt.waits_for, *attempt.children)
                    if wait is not None
                }
            )
        )
        if self.state.parked != waits:
            in_outage = [
                attempt for attempt in self.attempts.values() if attempt.phase is Phase.OUTAGE
            ]
            since = min([waiting.outage_since for waiting in in_outage], default=0.0)
            self.persist(
                RunParked(
                    tuple(waits),
                    self.now,
                    since,
                    any(
                        waiting.outage is not None and waiting.outage.has_answered
                        for waiting in in_outage
                    ),
                )
            )
