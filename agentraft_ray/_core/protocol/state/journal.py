"""The journal of a step: the recorded outcomes that its next execution replays.

An entry is identified by a path: the path of the enclosing entry or scope, followed by one segment
of `SEGMENT_BYTES`. The journal is part of `RunState`, so it is rebuilt from the log. This module
also has the rules for discarding outcomes. `agentraft_ray._core.worker.journal` executes and
replays the calls.

A call is replayed only if its arguments are unchanged. For example, a call whose prompt contains
`ctx.hint` runs again after a rejection, even if it precedes the last effect.
"""

from collections.abc import Collection, Container, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from agentraft_ray._core.protocol.data.calls import CallStage
from agentraft_ray._core.protocol.data.messages import ReplayEntry
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.state.trace import TraceEntry, entries_from
from agentraft_ray._util.identity import digest_of_parts

CLARIFICATION = b"means:"
"""The prefix of the id of a question that asks whether an earlier answer meant yes or no."""

SEGMENT_BYTES = 12
WHOLE_STEP = b""
"""The journal path of the step itself, which encloses all its calls.

If the causes of a failure include this path, the retry repeats all calls after the last effect.
"""


def enclosing_paths(path: bytes) -> Iterator[bytes]:
    """Yield the paths of all entries and scopes that enclose `path`, outermost first."""
    return (path[:end] for end in range(SEGMENT_BYTES, len(path), SEGMENT_BYTES))


def repeat_id(question: bytes, answer: str) -> bytes:
    """Return the id under which a question is asked again after an invalid answer."""
    return digest_of_parts(question, answer.encode())[:16]


class _Outcome(NamedTuple):
    position: int
    is_pinned: bool
    is_cancelled: bool
    entry: TraceEntry | None
    conversation: bytes  # The `CallDetails.conversation` of a call that a retry may continue.
    key: bytes  # The `CallRecorded.key` of a call that has succeeded.
    started_at: float  # The Unix time, also for `ended_at`.
    ended_at: float


class _EffectUse(NamedTuple):
    id: bytes
    position: int


@dataclass(slots=True)
class Journal:
    """The recorded calls of an uncommitted step, which its next execution replays.

    Attributes:
        outcomes: The call results and errors that the step has received, in log order. Each key is
            a call's path, which identifies the call within the step.
        effects: The finished and unfinished effects and child runs of the step, by path.
        answers: The answers that have not been delivered to the step yet, by question id.
        unread: The texts of the step's own questions among them that it must not skip silently.
        answered: The question's id and the log position of each answer by a human since the last
            `rewind`, by the id of its decision.
        started: The attempt that has started each effect, by id.
        acknowledged: The earlier effects that the step need not request again, by id. Each was
            "shown" to its model, or "waived" by a human.
        retried_at: The log position of the latest retry that may make different calls than the
            attempt before it, or -1.
        has_progressed: Whether a call has succeeded since that retry.
        failed_model_calls: The paths of the model calls that have failed since that retry.
        stopping: The ids of the questions about effects that a human has answered with "fail".
        before_checks: The outcomes before a fork has checked the child runs again. A child that is
            only checked keeps its place in the order of the calls.
    """

    outcomes: dict[bytes, _Outcome] = field(default_factory=dict)
    effects: dict[bytes, _EffectUse] = field(default_factory=dict)
    answers: dict[bytes, str] = field(default_factory=dict)
    unread: dict[bytes, str] = field(default_factory=dict)
    answered: dict[str, tuple[bytes, int]] = field(default_factory=dict)
    started: dict[bytes, int] = field(default_factory=dict)
    acknowledged: dict[bytes, CallStage] = field(default_factory=dict)
    retried_at: int = -1
    has_progressed: bool = False
    failed_model_calls: frozenset[bytes] = frozenset()
    stopping: frozenset[bytes] = frozenset()
    before_checks: dict[bytes, _Outcome] = field(default_factory=dict)

    @property
    def is_stopped(self) -> bool:
        """Whether a human has answered "fail", which ends the step before any replay."""
        return any(self.answers.get(question) == "fail" for question in self.stopping)

    def __bool__(self) -> bool:
        return bool(self.outcomes or self.effects or self.answers)

    def add(self, record: CallRecorded, position: int, entry: TraceEntry | None) -> None:
        """Add the record at a log position, replacing any earlier outcome with the same path."""
        if record.stage in ("waived", "shown"):
            self.acknowledged[record.id] = record.stage
        elif record.stage == "began" and record.kind == "effect":
            self.started[record.id] = record.attempt
        elif record.stage == "began" and record.child and record.child.predecessor:
            self._remove(record.id)
        is_stopped = record.kind == "run" and record.stage == "interrupted"
        # Another call has a repeat's receipt.
        if record.stage == "void" or record.is_repeat or is_stopped:
            self.effects.pop(record.path, None)
        elif record.stage == "discarded":
            self.outcomes.pop(record.path, None)
        elif record.stage == "waived":
            self._remove(record.id, keeps_cancellation=True, received=record.path)
        elif record.kind in ("effect", "run") and (record.stage == "began" or record.is_delivered):
            self.effects[record.path] = _EffectUse(record.id, position)
            self.acknowledged.pop(record.id, None)
        if record.is_delivered:
            has_succeeded = record.output is not None and record.error is None
            conversation = b""
            if record.details is not None and record.details.kind == "model":
                if record.error is not None:
                    self.failed_model_calls |= {record.path}
                # A retry must not continue a conversation whose edits have been rejected.
                if has_succeeded and not record.details.may_edit:
                    conversation = record.details.conversation
            self.outcomes.pop(record.path, None)
            self.outcomes[record.path] = _Outcome(
                position,
                record.is_pinned,
                record.stage == "cancelled",
                entry,
                conversation,
                record.key if has_succeeded else b"",
                started_at=record.at - (0.0 if record.stage == "reused" else record.seconds),
                ended_at=record.at,
            )
            self.answers.pop(record.id, None)
            self.unread.pop(record.id, None)
            self.has_progressed |= has_succeeded

    def _remove(
        self, effect_id: bytes, *, keeps_cancellation: bool = False, received: bytes = b""
    ) -> None:
        """Remove an effect with its outcomes.

        Args:
            effect_id: The id of the effect or child run.
            keeps_cancellation: Whether to keep a cancellation since the latest retry.
            received: The path of an outcome to keep, because the step's course depends on it.
        """
        for path in [path for path, use in self.effects.items() if use.id == effect_id]:
            del self.effects[path]
            outcome = self.outcomes.get(path)
            is_current = outcome is not None and outcome.position > self.retried_at
            is_kept = keeps_cancellation and is_current and self.outcomes[path].is_cancelled
            if not is_kept and path != received:
                self.outcomes.pop(path, None)

    def has_result(self, path: bytes) -> bool:
        """Return True if the step has received a result or an error from the call at `path`."""
        return path in self.outcomes and not self.outcomes[path].is_cancelled

    def forget(self, paths: Collection[bytes], position: int) -> None:
        """Discard outcomes, so that the retry that starts at `position` repeats those calls."""
        for path in paths:
            self.outcomes.pop(path, None)
            self.before_checks.pop(path, None)
        self.retried_at = position
        self.has_progressed = False
        self.failed_model_calls = frozenset()

    def rewind(self, position: int, *, passed: Container[bytes] = (), kept: int = -1) -> None:
        """Discard the call outcomes after the last side effect, so that a retry repeats them.

        Calls that ran in parallel with an effect are kept. If the step has no effects, all outcomes
        are discarded.

        Args:
            position: The log position at which the retry starts.
            passed: The ids of the child runs that count as ordinary calls.
            kept: A log position up to which outcomes are kept in any case.
        """
        effects = {path: use for path, use in self.effects.items() if use.id not in passed}
        enclosing = {outer for path in effects for outer in enclosing_paths(path)}
        ends = [use.position for use in effects.values()]
        ends += [outcome.position for path, outcome in self.outcomes.items() if path in enclosing]
        last = max([kept, *ends])
        later = [
            path
            for path, outcome in self.outcomes.items()
            if outcome.position > last and not (ends and outcome.is_pinned)
        ]
        self._restart_without(later, position)
        self.effects = {
            path: use
            for path, use in self.effects.items()
            if path in effects or path in self.outcomes
        }

    def _restart_without(self, paths: Collection[bytes], position: int) -> None:
        self.forget(paths, position)
        self.answers = self.clarifications()
        self.answered = {}
        self.unread = {}

    def find_path(self, child: bytes) -> bytes | None:
        """Return the path at which the step has received the result of a child run, or None."""
        paths = (path for path, use in self.effects.items() if use.id == child)
        return next(filter(self.outcomes.__contains__, paths), None)

    def find_later(self, child: bytes) -> set[bytes]:
        """Return the paths of the calls and effects that may have used a child run's result.

        A call that has started before the child ended ran in parallel, and so did its inner calls.
        """
        path = self.find_path(child)
        if path is None:
            return {*self.outcomes, *self.effects}
        outcomes = {
            path: self.before_checks.get(path, outcome) for path, outcome in self.outcomes.items()
        }
        end = outcomes[path]
        later = {
            path
            for path, outcome in outcomes.items()
            if outcome.position > end.position and outcome.started_at >= end.ended_at
        }
        later |= {
            path
            for path, use in self.effects.items()
            if use.position > end.position and path not in self.outcomes
        }
        parallel = self.outcomes.keys() - later
        return {path for path in later if parallel.isdisjoint(enclosing_paths(path))}

    def list_ids_before(self, child: bytes) -> set[bytes]:
        """Return the ids of the effects and child runs that are not among `find_later`."""
        later = self.find_later(child)
        return {use.id for path, use in self.effects.items() if path not in later}

    def go_back_to(self, child: bytes, position: int) -> None:
        """Remove `find_later` from the journal, as a rollback removes the work of later steps."""
        later = self.find_later(child)
        self.before_checks.pop(self.find_path(child) or b"", None)  # It will run again.
        self._restart_without(later, position)
        self.effects = {path: use for path, use in self.effects.items() if path not in later}

    def find_calls_hiding(self, child: bytes) -> tuple[bytes, ...]:
        """Return the calls that must run again, so that a child run inside a call can do so too.

        These are the calls around the child, and all later calls. The result is empty if no
        recorded call encloses the child.
        """
        path = self.find_path(child)
        if path is None or self.outcomes.keys().isdisjoint(enclosing_paths(path)):
            return ()
        end = self.outcomes[path].position
        later = (path for path, outcome in self.outcomes.items() if outcome.position > end)
        return tuple(path for path in later if path not in self.effects)

    def list_keys(self) -> tuple[bytes, ...]:
        """Return the `CallRecorded.key` of each result that has one."""
        return tuple(outcome.key for outcome in self.outcomes.values() if outcome.key)

    def has_reply_after(self, position: int) -> bool:
        """Return True if the step has received a model's reply after a log position."""
        entries = self.trace_entries(position + 1)
        return any(entry.is_generated for entry in entries)

    def find_last_model_call(self) -> tuple[bytes, ...]:
        """Return the paths of an agent's last model call and of all later calls.

        The result is empty if a retry cannot continue from there: the agent had several
        conversations, or its reply has led to an effect or to a human's answer.
        """
        replies = [outcome for outcome in self.outcomes.values() if outcome.conversation]
        if len({reply.conversation for reply in replies}) != 1:
            return ()
        start = replies[-1].position
        later = {
            path: outcome for path, outcome in self.outcomes.items() if outcome.position >= start
        }
        enclosing = {outer for path in self.effects for outer in enclosing_paths(path)}
        is_final = (
            start < self.retried_at
            or any(use.position > start for use in self.effects.values())
            or any(position > start for _, position in self.answered.values())
            or any(path in enclosing or outcome.is_pinned for path, outcome in later.items())
        )
        return () if is_final else tuple(later)

    def followed_by_effect(self, children: Container[bytes]) -> set[bytes]:
        """Return the ids that precede the step's last effect, which is none of its `children`."""
        uses = self.effects.values()
        last = max((use.position for use in uses if use.id not in children), default=-1)
        return {use.id for use in uses if use.position < last}

    def list_unread(self) -> tuple[tuple[bytes, str, str], ...]:
        """Return the value of `Replay.unread`."""
        return tuple((key, text, self.answers[key]) for key, text in self.unread.items())

    def clarifications(self) -> dict[bytes, str]:
        """Return the meanings of unclear answers, which hold until the step is committed."""
        return {key: text for key, text in self.answers.items() if key.startswith(CLARIFICATION)}

    def trace_entries(self, start: int = 0) -> list[TraceEntry]:
        """Return the traced call outcomes from the log position `start` on, in log order."""
        tail = entries_from(self.outcomes.values(), start)
        return [outcome.entry for outcome in tail if outcome.entry is not None]

    def to_replay(self) -> tuple[ReplayEntry, ...]:
        """Return the call outcomes that the step's next execution can replay, in log order."""
        return tuple(
            ReplayEntry(
                path, outcome.position, outcome.position < self.retried_at, outcome.is_cancelled
            )
            for path, outcome in self.outcomes.items()
            if not self._is_hidden(path)
        )

    def _is_hidden(self, path: bytes) -> bool:
        """Return True if a call that encloses `path` has a recorded outcome.

        A replay returns the outer outcome and never makes the inner call. The exception is a
        cancelled outer call, which may run again and then needs its completed inner calls. If it
        has run again in the current retry, it also needs the cancellations from that retry.
        """
        inner = self.outcomes[path]
        outers = (self.outcomes[outer] for outer in enclosing_paths(path) if outer in self.outcomes)
        return any(
            not outer.is_cancelled
            or (inner.is_cancelled and not outer.position < self.retried_at <= inner.position)
            for outer in outers
        )
