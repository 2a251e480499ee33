"""One run as a state machine without I/O: feed it events, take what is `Ready`, act on it. It has
no clock and draws no random numbers.

    machine.feed(event, now)          # any number of times
    ready = machine.take_ready()      # None when there is nothing to do
    machine.wake_at                   # when to feed a Tick at the latest, after each event
    append ready.records; if that is refused: drop this machine, claim the run, restore it from the log
    act on ready.commands             # only after the append

While an append is in flight, keep feeding and take nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from agentraft_ray._protocol import calls, commands, dispatch, transitions
from agentraft_ray._protocol.attempt import ASKING, WAITS_OUTSIDE, Phase
from agentraft_ray._protocol.messages import (
    AnyCommand,
    AnyEvent,
    Call,
    CommandReceived,
    Ready,
    ReleasePermit,
    StepCalled,
)
from agentraft_ray._protocol.records import RunParked, RunResumed, Wait
from agentraft_ray._protocol.run import EFFECT_GRACE_S, Encrypt, Run
from agentraft_ray._protocol.state import RunState
from agentraft_ray.taxonomy import FREE

__all__ = ["Encrypt", "RunMachine"]

# An append that holds more takes no further event in; the size of a group commit.
_APPEND_BYTES_MAX = 4 * 1024 * 1024


class RunMachine(Run):
    """Drives one run on behalf of the owner `state.token`.

    `state` is the fold of a log whose last claim is that token's. `encrypt` makes stored bytes of
    record bytes; None: they are the same. `listening`: there are observers, so `Announce` commands
    are needed.
    """

    __slots__ = ("_full", "_head", "_index", "_is_drained", "_is_started")

    def __init__(
        self, state: RunState, *, encrypt: Encrypt | None = None, listening: bool = True
    ) -> None:
        super().__init__(state, encrypt=encrypt, listening=listening)
        # Where the log is when all that was taken is appended.
        self._index, self._head = state.index, state.head
        self._full: tuple[Ready, ...] = ()  # appends that are full, before the next one
        self._is_started = False
        self._is_drained = False

    # --- events in ---

    def start(self, now: float) -> None:
        """Begin or resume the run. One that was claimed too often without progress is parked
        instead, until a person resumes it.
        """
        self.now = now
        state = self.state
        if state.finished is not None:
            return
        if state.claims > self.policies.max_claims:
            self.persist(
                RunParked.on(
                    [Wait("poisoned", f"claimed {state.claims} times without progress")], now
                )
            )
        else:
            self._is_started = True
            self._open_attempts()
        self._conclude()

    def feed(self, event: AnyEvent, now: float) -> None:
        """Take one event in. A reply to a closed call changes nothing but the late costs.

        Where the clock was set back since the last event, everything that waits for a time is due
        as much earlier.
        """
        if now < self.now:
            self._set_back(now)
        self.now = now
        if self.state.finished is not None or self._is_drained:
            self._take_late(event)
            return
        # Between two events, since what follows from one must be appended as a whole.
        if self._bytes > _APPEND_BYTES_MAX:
            self._full += (self._take_next(),)
        call = getattr(event, "call", None)
        if call is not None:
            attempt = self._calls.get(call.number) if call.token == self.token else None
            rule = (
                transitions.TRANSITIONS.get((attempt.phase, type(event)))
                if attempt is not None
                else None
            )
            if attempt is None or rule is None:
                self._take_late(event)
                if type(event) is StepCalled and call.token == self.token:
                    calls.called_late(self, event)
            else:
                rule(self, attempt, event)
                if (
                    attempt.calls
                    and not self._records
                    and self.late is FREE
                    and self.state.parked is None
                ):
                    return  # the attempt is still in flight, and nothing else has changed
        elif type(event) is CommandReceived:
            self._take_command(event)
        else:
            self._tick()
        if self.deferred and not self.running_effects:
            self._run_deferred()
        self._open_attempts()
        self._conclude()

    def drain(self, now: float, grace_s: float = EFFECT_GRACE_S) -> None:
        """Release the run: work in progress is cancelled, and the log says that the run waits for a
        new owner.

        Effects in flight get `grace_s` seconds to finish first.
        """
        self.now = now
        if self.state.finished is None and not self._is_drained:
            self.stop_work(self._release, grace_s)

    def _release(self) -> None:
        self._is_drained = True
        self.book_late()
        if self.state.parked is None:
            self.persist(RunParked.on([Wait("drained")], self.now))

    def _run_deferred(self) -> None:
        actions, self.deferred = self.deferred, ()
        for action in actions:
            if self.state.finished is None and not self._is_drained:
                action()

    # --- records and commands out ---

    def take_ready(self) -> Ready | None:
        """What is to be done next, or None: everything since the last call, unless that is too much
        for one append.
        """
        if self._full:
            ready, self._full = self._full[0], self._full[1:]
            return ready
        return self._take_next() if self._records or self._commands else None

    def take_commands(self) -> Sequence[AnyCommand] | None:
        """Return the commands that can run now, or None if records must be appended first."""
        if self._records or self._full:
            return None
        taken, self._commands = self._commands, []
        return taken

    def _take_next(self) -> Ready:
        state = self.state
        finished = state.finished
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
            "finished" if finished is not None else "open" if state.parked is None else "parked",
            "" if finished is None else finished.outcome,
            self._commands,
            state.committed,
        )
        self._index, self._head = state.index, state.head
        self._records, self._decided, self._commands = [], [], []
        self._blobs = self._needs = self._taken = ()
        self._bytes = 0
        return ready

    # --- questions of the host ---

    @property
    def has_ready(self) -> bool:
        """Whether `take_ready` has something to give."""
        return bool(self._full or self._records or self._commands)

    @property
    def wake_at(self) -> float | None:
        """When a Tick is due at the latest, seconds; None where only events move the run on."""
        earliest = None
        for attempt in self.attempts.values():
            if attempt.due is not None and (earliest is None or attempt.due < earliest):
                earliest = attempt.due
        for effect in self.running_effects.values():
            if effect.due is not None and (earliest is None or effect.due < earliest):
                earliest = effect.due
        budget = None if self.deferred else self.policies.budget
        if (
            budget is not None
            and budget.seconds is not None
            and self.state.finished is None
            and self.state.parked is None
        ):
            end = self.state.admitted_at + self.state.paused_s + budget.seconds
            earliest = end if earliest is None else min(earliest, end)
        return earliest

    @property
    def idle(self) -> bool:
        """No work is in progress: the run has finished, or waits for something outside."""
        if self.running_effects:
            return False
        return self.state.finished is not None or all(
            attempt.phase in WAITS_OUTSIDE for attempt in self.attempts.values()
        )

    def waits_for(self, call: Call) -> bool:
        """Whether the answer to `call` still matters. An abandoned call need not even begin."""
        return call.token == self.token and call.number in self._calls

    def permits(self) -> list[object]:
        """Permits of the breaker that are held now; a host that drops the machine gives them back."""
        own = [
            permit
            for attempt in self.attempts.values()
            for permit in (attempt.permit, attempt.probe)
        ]
        return [permit for permit in own if permit is not None]

    # --- after each event ---

    def _open_attempts(self) -> None:
        """Open an attempt at every ready step that has none. Rules only close attempts, and never
        start one themselves.
        """
        state, attempts = self.state, self.attempts
        if not self._is_started or self._is_drained or len(attempts) == len(state.ready):
            return
        for step in sorted(state.ready):
            # An attempt may end immediately.
            while (
                step in state.ready
                and step not in attempts
                and state.finished is None
                and not self.deferred
            ):
                dispatch.open_attempt(self, step)

    def _tick(self) -> None:
        self.running_effects = {
            name: one
            for name, one in self.running_effects.items()
            if one.due is None or one.due > self.now
        }
        if self.deferred or transitions.is_over_time(self):
            return
        for attempt in list(self.attempts.values()):
            if (
                attempt.due is not None
                and attempt.due <= self.now
                and self.attempts.get(attempt.step) is attempt
            ):
                transitions.time_out(self, attempt)
                self._open_attempts()

    def _take_command(self, command: CommandReceived) -> None:
        """A run that was parked instead of started (rewound, poisoned) stays so: an answer to its
        question does not resume it.
        """
        if self.deferred or (
            command.kind == "cancel"
            and self.running_effects
            and command.id not in self.state.commands
        ):
            # It stays in the inbox until then, so a crash cannot lose it.
            self.stop_work(partial(self._take_command, command))
            return
        waits = None if self._is_started else self.state.parked
        commands.take_command(self, command)
        if waits is not None and self.state.parked is None and self.state.finished is None:
            self.persist(RunParked.on(waits, self.now))

    def _take_late(self, event: AnyEvent) -> None:
        self.late = self.late + getattr(event, "cost", FREE)
        permit = getattr(event, "permit", None)
        # A permit that is granted twice must not be released while it is in use.
        if permit is not None and permit not in self.permits():
            self._commands.append(ReleasePermit(permit, "released"))

    def _set_back(self, now: float) -> None:
        for attempt in self.attempts.values():
            if attempt.due is not None:
                attempt.due -= self.now - now
            attempt.away_since = min(attempt.away_since, now)
        for effect in self.running_effects.values():
            if effect.due is not None:
                effect.due -= self.now - now

    def _conclude(self) -> None:
        """Finish the run when every step is committed, and park or resume it as its attempts say."""
        state = self.state
        if state.finished is not None or self.deferred or self._is_drained:
            return
        if state.committed == self.plan.size:
            self.finish("succeeded", None)
            return
        if self.late is not FREE and (self._records or self.policies.budget is not None):
            self.book_late()
        if not self.attempts or self.running_effects:
            return
        is_asking = False
        for attempt in self.attempts.values():
            if attempt.phase in WAITS_OUTSIDE:
                continue
            if state.parked is None:
                return
            if attempt.phase not in ASKING and not attempt.parked:
                self.persist(RunResumed(self.now))
                return
            # The breaker, or the verifier again: a parked run does that while it waits.
            is_asking = True
        if not is_asking:
            self._park()

    def _park(self) -> None:
        waits = tuple(
            sorted(
                {
                    wait
                    for one in self.attempts.values()
                    for wait in (one.waits_for, *one.children)
                    if wait is not None
                }
            )
        )
        if self.state.parked != waits:
            away = [one for one in self.attempts.values() if one.phase is Phase.AWAY]
            since = min([one.away_since for one in away], default=0.0)
            self.persist(
                RunParked.on(
                    waits,
                    self.now,
                    since,
                    any(one.outage is not None and one.outage.has_answered for one in away),
                )
            )
