"""The stored state of one row of a batch."""

import json
from typing import Any, Literal, NamedTuple

import msgspec

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.right_answers import LAST_STEP, OwnOutput, RightAnswer, Supplied
from agentraft_ray._batch_table.statuses import RowOutcome, RowStatus
from agentraft_ray._core.log.inherited_decisions import Discardable
from agentraft_ray._core.protocol.data.messages import PrepaidReply
from agentraft_ray._core.protocol.data.values import Answers, OnReject, TaskRecord
from agentraft_ray._core.protocol.data.waits import with_culprit
from agentraft_ray._core.protocol.state.impact import (
    AGREED,
    AT_ONCE,
    BY_HUMAN,
    REDRAWN,
    RETRIED,
    UNKNOWN_REPLY,
    FirstReply,
)
from agentraft_ray._util.version_ids import covers
from agentraft_ray.errors import FileUnavailable, OutputUndecided
from agentraft_ray.taxonomy import FREE, Cost
from agentraft_ray.trace import Action, CallStatus, TraceKind

Grade = Literal["right", "wrong", "no_result", "unmeasured", "differs"]
_ACCEPTED: dict[str, RowOutcome] = {
    AT_ONCE: "passed_at_once",
    AGREED: "agreed_by_vote",
    RETRIED: "passed_on_retry",
    REDRAWN: "passed_on_retry",
    BY_HUMAN: "accepted_by_human",
    "": "unmeasured",
}


class Redo(msgspec.Struct, frozen=True, omit_defaults=True):
    """A retry or fork that was requested and has not been applied to the row's run.

    Attributes:
        status: The status of the row before the request.
        step: The step to fork at, or "" to choose it.
        discards: Whether to discard an output or question that waits for a human.
        origin: The source of the request: the user, a changed input, a stop by the budget, a
            moved file, the row's return to the input, or a new check for an open run.
        is_named: Whether the user selected the row explicitly, so that it is not held.
        may_skip_effects: Whether its steps may start new effects in place of the completed ones.
        forgets: The `discard` argument of the request.
        has_undone: Whether the request has marked effects of the row as undone.
        on_reject: The `on_reject` argument of the request.
        task: The input of a stale row whose log has expired.
    """

    status: RowStatus = "failed"
    step: str = ""
    discards: bool = False
    fresh: bool = False
    by: str = ""
    origin: Literal["user", "input", "budget", "move", "return", "check"] = "user"
    is_named: bool = False
    may_skip_effects: bool = False
    forgets: tuple[Discardable, ...] = ()
    has_undone: bool = False
    on_reject: OnReject = "retry"
    task: TaskRecord | None = None


class Correction(msgspec.Struct, frozen=True, array_like=True):
    """An input that differs from the input of a row's run. `task` is None if it cannot run."""

    content: bytes
    task: TaskRecord | None
    answer: bytes | None


class Result(msgspec.Struct, frozen=True, array_like=True):
    """The result of a generation that has succeeded. See `Entry` for the fields."""

    generation: int
    version: str
    accepted: str
    output: bytes | None
    edited_by: str = ""
    answers: Answers | None = None


class RowGrades(NamedTuple):
    """The grades of a row's first reply, its result, and its `OwnOutput`."""

    first: Grade = "unmeasured"
    result: Grade = "unmeasured"
    own: Grade = "unmeasured"


class StoredEffect(NamedTuple):
    """The stored form of an `Action`. `arguments` and `result` are JSON text, possibly cut."""

    name: str
    step: str
    status: CallStatus
    arguments: str
    result: str
    kind: TraceKind = "effect"
    error: str | None = None
    is_generated: bool = False
    started_at: float = 0.0
    seconds: float = 0.0
    cost: Cost = FREE
    run_id: str = ""  # Empty for the row's own run.
    id: str = ""
    is_kept: bool = False
    may_have_acted: bool = False

    def action(self, row_run_id: str) -> Action:
        """Return the effect in its public form."""
        decoded = {
            "arguments": _parse_json(self.arguments, {"...": self.arguments}),
            "result": _parse_json(self.result, self.result),
            "cost": self.cost.view(),
            "run_id": self.run_id or row_run_id,
        }
        return Action(**self._asdict() | decoded)


def _parse_json(text: str, if_cut: object) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return if_cut


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One row. See `BatchRow` for the public fields.

    Attributes:
        key: A salted digest of the row's first identity. A rename does not change it.
        content: A salted digest of its goal and inputs.
        revision: The number of changes, which is the row's version for conditional writes.
        generation: The number of forks. Each generation has its own run.
        started_at: When the row first started, in seconds since the epoch. It is kept only until
            the row's run is known.
        log_index: The length of the run's log that this entry reflects, or 0.
        charged: The spending that counts against the budget.
        earlier: The cost, charge and attempts of earlier generations.
        inherited: The cost of the work that the row's run has kept from those generations.
        output: The encoded output, or None if there is none or it is only in the log.
        needs_decision: Whether only a human's decision can continue the run.
        turn: The row's turn in `Head.order` when it last stopped running, or 0.
        answer: The encoded cell of the `answer_column`, or None. See `right_answer`.
        supplied: The other answers, by the name of their step or `LAST_STEP`.
        own: The own output of a graded row on which a human has decided, if it is small.
        accepted: See `Impact`, also for `extra` and `first_reply`.
        earlier_extra: The part of `extra` that belongs to earlier generations.
        blocked: The number of blocked calls.
        first_output: The encoded first reply of a graded row, if it is small and not the output.
        grades: The grades against the right answer, or None until they are determined.
        version: The id of the run's `PipelineVersion`, or several ids joined by "+".
        code: The digest of the code with which the row last ran.
        kept: The result of an earlier generation, until a later one succeeds.
        is_gone: Whether the latest complete input lacked the row.
        left_as: The status with which the row has left the input, while its run is withdrawn.
        claim: The latest job that has repeated the row, and the content that the job gave it.
        duplicates: The contents that have failed as duplicates of this row in a job.
        is_erased: Whether only the row's key and cost remain. Such a row never changes again.
        locations: The locations of the files in the task of its run.
        moved: The latest task, if only the locations differ, or a failed row has `dropped` columns.
            The row's next run receives it.
        rejected_task: The inputs of an invalid row, such as a duplicate, which no log holds.
        label: The encoded label in a data frame's index, unless that index only counts the rows.
        rank: The row's place in the latest complete input, or None if that is its position.
        decided: The names of the steps for which decisions hold.
        cause_kind: The `Wait.kind` of a waiting row, or the name of the class of the row's error.
        culprit: The `Wait.culprit` with which `cause` ends.
        steps: See `RunTotals`, also for `answers`.
        is_unverified: Whether the row's latest wait is for an output whose verifier could not run.
        dropped: The columns of its run's task that are no longer read. `content` omits them.
        replies: The replies that were ordered for the row's next run. They end with that run.
        prepaid: The part of `cost` and `charged` that was paid for such replies, used or not,
            except for earlier generations.
        earlier_versions: The version of each earlier result or failure for the present input that
            a user has had run again, oldest first. "" stands for runs that no user has requested.
    """

    position: int
    id: str | None
    key: str
    content: bytes
    status: RowStatus = "pending"
    cause: str = ""
    reason: str = ""
    generation: int = 0
    started_at: int = 0
    log_index: int = 0
    attempts: int = 0
    cost: Amount = NOTHING
    charged: Amount = NOTHING
    earlier: tuple[Amount, Amount, int] | None = None
    effects: tuple[StoredEffect, ...] = ()
    output: bytes | None = None
    needs_decision: bool = False
    redo: Redo | None = None
    turn: int = 0
    revision: int = 0
    answer: bytes | None = None
    accepted: str = ""
    extra: Amount = NOTHING
    earlier_extra: Amount = NOTHING
    blocked: int = 0
    first_reply: FirstReply = UNKNOWN_REPLY
    first_output: bytes | None = None
    grades: RowGrades | None = None
    version: str = ""
    code: str = ""
    correction: Correction | None = None
    kept: Result | None = None
    is_gone: bool = False
    left_as: RowStatus | None = None
    claim: tuple[str, bytes] | None = None
    duplicates: tuple[bytes, ...] = ()
    edited_by: str = ""
    is_erased: bool = False
    locations: tuple[str, ...] = ()
    moved: TaskRecord | None = None
    rejected_task: TaskRecord | None = None
    label: bytes | None = None
    rank: int | None = None
    decided: tuple[str, ...] = ()
    cause_kind: str = ""
    steps: dict[str, str] = {}
    is_unverified: bool = False
    score: float | None = None
    finding: str = ""
    dropped: tuple[str, ...] = ()
    answers: Answers | None = None
    supplied: dict[str, Supplied] = {}
    own: OwnOutput | None = None
    inherited: Amount = NOTHING
    replies: tuple[PrepaidReply, ...] = ()
    prepaid: Amount = NOTHING
    culprit: str = ""
    earlier_versions: tuple[str, ...] = ()

    def right_answer(
        self, step: str = LAST_STEP, content: bytes | None = None
    ) -> RightAnswer | None:
        """Return the right answer of a step, for the input of the row's run or for `content`."""
        content = content or self.content
        column = self.answer if step == LAST_STEP and content == self.content else None
        supplied = self.supplied.get(step)
        if supplied is not None and supplied.content == content:
            return supplied.over(column)
        return None if column is None else RightAnswer(column)

    @property
    def has_table_answer(self) -> bool:
        """True if a table has the right result, even if a human's value now takes precedence."""
        supplied = self.supplied.get(LAST_STEP)
        is_added = supplied is not None and supplied.content == self.content and supplied.added
        return self.answer is not None or bool(is_added)

    @property
    def run_cost(self) -> Amount:
        """The cost of the row's latest run, with the work that the run has kept."""
        return self.cost if self.earlier is None else self.cost - self.earlier[0] + self.inherited

    @property
    def has_run_again(self) -> bool:
        """True if the row's first outcome was replaced, or a user has requested that."""
        is_requested = self.redo is not None and self.redo.origin == "user"
        return is_requested or self.generation > 0 or bool(self.earlier_versions)

    def has_cause(self, cause: str) -> bool:
        """Return True if the row has this cause, which may omit the culprit."""
        return self.cause in (cause, with_culprit(cause, self.culprit))

    @property
    def place(self) -> int:
        """The row's place in the latest complete input."""
        return self.position if self.rank is None else self.rank

    @property
    def is_blank(self) -> bool:
        """True if the row was erased from the archive after the backup that this store is from.

        The batch's counters still include the row as it was before.
        """
        return self.is_erased and not self.revision

    @property
    def is_invalid(self) -> bool:
        """True if the row has failed without a run, because of its input."""
        return self.status == "failed" and not self.has_run

    @property
    def is_undecided(self) -> bool:
        """True if the row has failed in place of waiting, so that a decision reopens it."""
        return self.status == "failed" and self.cause_kind == OutputUndecided.__name__

    @property
    def input_changed(self) -> bool:
        """True if the latest input differs from the input of the row's run."""
        return self.correction is not None

    @property
    def has_missed_move(self) -> bool:
        """True if the row's run failed to read a file that has a new location."""
        is_unread = self.status == "failed" and self.cause_kind == FileUnavailable.__name__
        return is_unread and self.moved is not None and not self.input_changed

    @property
    def has_effects(self) -> bool:
        """True if an effect of the row has happened or may have happened."""
        return any(effect.status not in ("failed", "undone") for effect in self.effects)

    @property
    def _may_have_acted(self) -> bool:
        return self.has_effects or any(effect.may_have_acted for effect in self.effects)

    @property
    def result(self) -> Result | None:
        """The result of the latest generation that has succeeded."""
        if (self.redo or self).status != "succeeded":
            return self.kept
        return Result(
            generation=self.generation,
            version=self.version,
            accepted=self.accepted,
            output=self.output,
            edited_by=self.edited_by,
            answers=self.answers,
        )

    @property
    def is_outdated(self) -> bool:
        """True if the row has a result that a later input or request should have replaced."""
        return (self.status != "succeeded" or self.input_changed) and self.result is not None

    @property
    def live_version(self) -> str | None:
        """The version of the row's unfinished run or else of its result, or None without either."""
        if self.status in ("running", "waiting"):
            return self.version
        return None if (result := self.result) is None else result.version

    def relocate_files(self, task: TaskRecord) -> TaskRecord:
        """Return the task of one of the row's runs, with the latest locations of its files."""
        return self.moved if self.moved and self.moved.identity == task.identity else task

    def is_stale(self, version: str) -> bool:
        """Return True if the row's unfinished run or result has another version."""
        return self.live_version is not None and not covers(version, self.live_version)

    @property
    def is_in_review(self) -> bool:
        """True if the row waits for a human's decision."""
        return self.status == "waiting" and self.needs_decision

    @property
    def may_use_replies(self) -> bool:
        """True if the row may still make its first requests, perhaps after its return."""
        is_open = self.status in ("pending", "running", "waiting") and not self.is_in_review
        return is_open or self.left_as is not None

    @property
    def outcome(self) -> RowOutcome:
        """The result of verification for the row's latest run."""
        match self.status:
            case "succeeded":
                return _ACCEPTED.get(self.accepted, "corrected")
            case "failed":
                return "failed_after_effect" if self._may_have_acted else "failed"
            case "cancelled":
                return "cancelled_after_effect" if self._may_have_acted else "cancelled"
            case _:
                return "waiting_for_review" if self.is_in_review else "unfinished"

    @property
    def has_ended(self) -> bool:
        """True if the row's run has succeeded, has failed, or waits for a human."""
        return self.has_run and (self.status in ("succeeded", "failed") or self.is_in_review)

    @property
    def has_run(self) -> bool:
        """True if the row may have a run. Invalid and unstarted rows have no run."""
        is_active = (self.left_as or self.status) in ("running", "waiting") or self.redo is not None
        return is_active or self.log_index > 0 or self.generation > 0
