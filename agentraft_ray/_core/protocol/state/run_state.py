"""The durable state of a run, computed by applying its log records in order.

Only `apply_record` changes the state. The machine calls it for each new record and readers call
it for each stored record, so the live state always equals the state rebuilt from the log. An
invalid record raises `LogCorrupted`. For example, no writer can commit an output without a passing
verdict for exactly that output.

The state takes 41 bytes per step (status, position and output digest), and more only for steps that
did not commit on their first attempt.
"""

import struct
from array import array
from collections import Counter
from collections.abc import Iterable, Set
from itertools import islice, takewhile
from typing import Any, NamedTuple

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.plan import Plan, Stage, stage_with_new_voters
from agentraft_ray._core.protocol.data.records import (
    AttemptRejected,
    CheckRequested,
    FieldsCounted,
    OutputProposed,
    RunFinished,
    SampleKept,
)
from agentraft_ray._core.protocol.data.values import (
    BLAME_OF_NODE,
    NO_COST,
    Answers,
    Certificate,
    EffectRef,
    HumanDecision,
    OnReject,
    Payload,
    Rerun,
    RunCost,
    StageTally,
    TaskRecord,
)
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.state.answers import AnswerLedger
from agentraft_ray._core.protocol.state.decisions import Decisions
from agentraft_ray._core.protocol.state.history import StepHistory, culprit_of
from agentraft_ray._core.protocol.state.impact import Impact
from agentraft_ray._core.protocol.state.journal import Journal
from agentraft_ray._core.protocol.state.nodes import NodeVisit, node_key
from agentraft_ray._core.protocol.state.progress import PendingCheck, StepProgress
from agentraft_ray._core.protocol.state.trace import (
    EMPTY_TRACE,
    Trace,
    TraceEntry,
    entries_from,
    select,
)
from agentraft_ray._core.protocol.state.votes import Poll
from agentraft_ray._util.identity import GENESIS, NO_OWNER, OwnerToken, digest, digest_of_parts
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FREE, Cost

COMMITTED = 1
MAX_CONTEXT_STEPS = 256  # The nearest ancestors that count as the input of a step.
DIGEST_FIELD = struct.Struct("32s")  # Slicing a bytearray takes more than twice as long.
REOPENED = (Wait("drained"),)
"""The waits of a run that has just been retried and has no owner yet."""
_VerdictBinding = tuple[tuple[int, ...], bytes, bytes, bytes]
# Derived values, which comparisons ignore.
_MEMOS = frozenset({"plan", "submitted_plan", "hashed_payload", "binding_cache"})

EMPTY_HISTORY = StepHistory()
_UNSTARTED = StepProgress()
_NOTHING_INHERITED = (FREE, FREE)
# Most of a run's sets stay empty. Sharing one empty set saves 232 bytes for each of them.
EMPTY_SET: frozenset[Any] = frozenset()


def digest_of_task(task: TaskRecord) -> bytes:
    """Return the SHA-256 digest of a task's goal and inputs.

    Verdicts are bound to this digest, and stores use it to detect repeated submissions.
    """
    return digest_of_parts(task.goal.encode(), task.identity or task.inputs)


class Effect(NamedTuple):
    """The status of an effect or child run, as of its latest record at `position`.

    `step` is the step that has last held it, or None if a fork has removed that step. See
    `CallRecorded` for `key`, `outer`, `path` and `generation`. `has_acted` is False for a child run
    that is known to have started no effect. `result` is the digest of the result, or b"".
    A child run also has a `run_id`, and the `ChildInfo.undone`.
    `has_feedback` is True for a child run that has received a hint or a blame.
    `first_at` is the Unix time of the first execution that may have happened.
    """

    position: int
    is_over: bool
    has_failed: bool
    step: int | None
    is_child: bool
    key: bytes
    outer: bytes
    path: bytes
    name: str
    has_acted: bool
    result: bytes
    generation: int
    has_feedback: bool
    run_id: str = ""
    undone: tuple[str, ...] = ()
    is_reviewed: bool = False  # whether a human has decided on an output of the child run
    score: float | None = None  # see `CallDetails`, also for `answers`
    answers: Answers | None = None
    first_at: float = 0.0


class RunState:
    """The state of one run according to its log. Modify it only through `apply_record`."""

    __slots__ = (
        "admitted_at",
        "answers",
        "approved_to_run",
        "attempts_ended",
        "attempts_started",
        "binding_cache",
        "blocked",
        "charged",
        "checks",
        "child_totals",
        "children",
        "claims",
        "commands",
        "commit_digests",
        "commit_flags",
        "commit_positions",
        "committed",
        "committed_traces",
        "copy_of",
        "cost",
        "decisions",
        "effects",
        "estimated",
        "finished",
        "fork_reruns",
        "forked_from",
        "former_sources",
        "has_answered",
        "has_discarded",
        "has_generated",
        "hashed_payload",
        "head",
        "histories",
        "holders",
        "ids_of",
        "impact",
        "in_flight",
        "index",
        "inherited",
        "inherited_rejections",
        "kept_journals",
        "kept_samples",
        "keys_of",
        "node_inputs",
        "nodes",
        "not_performed",
        "of_children",
        "on_reject",
        "other_checks",
        "parked",
        "parked_at",
        "parked_position",
        "paused_s",
        "plan",
        "progress",
        "ready",
        "receivers",
        "rechecked",
        "refused_effects",
        "rejected_count",
        "reopened_position",
        "reruns",
        "reservations",
        "resumed_at",
        "retried_at",
        "revived_position",
        "rollbacks",
        "run_id",
        "shown",
        "skippable_before",
        "spent_keys",
        "started_children",
        "step_effects",
        "submitted_plan",
        "task",
        "task_digest",
        "token",
        "tool_results",
        "trace",
        "traced_epochs",
        "version",
        "versions",
        "waits_since",
    )

    def __init__(self, run_id: str) -> None:
        self.run_id = run_id
        # A cache for ready steps, so that their inputs are hashed only once.
        self.binding_cache: dict[int, _VerdictBinding] = {}
        # The latest payload from `create_payload`, whose digest need not be checked again.
        self.hashed_payload: Payload | None = None
        self.index = 0
        self.head = GENESIS
        self.token: OwnerToken = NO_OWNER
        self.plan: Plan  # A claim by another release of the pipeline changes it.
        self.submitted_plan: Plan
        self.task: TaskRecord
        self.task_digest: bytes
        # For each step: 1 if it is committed, the log position of the commit, and its digest.
        self.commit_flags: bytearray
        self.commit_positions: array[int]
        self.commit_digests: bytearray
        self.fork_reruns: dict[str, Rerun]
        self.admitted_at = 0.0
        self.forked_from: tuple[str, int] | None = None
        self.copy_of: tuple[str, int] | None = None
        self.keys_of = self.ids_of = ""
        self.committed = 0
        self.ready: set[int] = set()
        self.histories: dict[int, StepHistory] = {}  # for the whole run
        self.progress: dict[int, StepProgress] = {}  # until a commit or rollback
        # The (step, rollback count) pairs that were approved to run.
        self.approved_to_run: Set[tuple[int, int]] = EMPTY_SET
        self.commands: Set[str] = EMPTY_SET
        self._init_waits()
        # The child runs whose results no step has received, and whether each may still spend.
        self.children: dict[str, bool] = {}
        # The reservations of this epoch, by (step, attempt, sample).
        self.reservations: dict[tuple[int, int, int], Cost] = {}
        self._init_effects()
        self._init_checks()
        self.committed_traces: dict[int, Trace] = {}  # only for steps that made calls
        # The positions of all blocked and refused calls, including those of shadow mode.
        self.blocked: tuple[int, ...] = ()
        self.attempts_started = 0
        self.answers = AnswerLedger()
        self.attempts_ended = 0  # excluding attempts that a fork has copied
        self._init_costs()
        self.impact = Impact()
        self.rollbacks = 0
        self.rejected_count = self.inherited_rejections = 0
        self.claims = 0
        self.parked: tuple[Wait, ...] | None = None
        self.parked_at = 0.0
        self.paused_s = 0.0
        # The time at which the owner resumed the waiting run, or 0 after it has made progress.
        self.resumed_at = 0.0
        self.has_generated = False  # whether any step has made a model call
        self.has_answered = False  # whether the last unavailable service has ever responded
        self.waits_since = 0.0  # the start of the current wait, including failed probes
        self.finished: RunFinished | None = None
        # The latest owner's `OwnerCode.version`, and the position of each version's last claim.
        self.version = ""
        self.versions: dict[str, int] = {}
        self.trace = ""
        # The trace contexts of the previous epoch and of the current one.
        self.traced_epochs = ("", "")

    def _init_costs(self) -> None:
        # The fields of `RunCost`. They include `of_children`, the sum of `ChildCharged.added`.
        self.cost = self.charged = self.estimated = FREE
        self.of_children = NO_COST
        self.child_totals: dict[str, RunCost] = {}
        self.in_flight = FREE  # See `CallsEstimated`.
        # The values of `cost` and `charged` at the end of the records that a fork has copied.
        self.inherited = _NOTHING_INHERITED

    def _init_checks(self) -> None:
        # See `RunAdmitted` for the first two.
        self.rechecked: Set[str] = EMPTY_SET
        self.on_reject: OnReject = "retry"
        self.checks: dict[int, PendingCheck] = {}
        self.other_checks: dict[int, tuple[str, ...]] = {}  # where they differ from the plan
        self.kept_journals: dict[
            int, Journal | None
        ] = {}  # of committed graphs and `rechecked` steps

    def _init_waits(self) -> None:
        self.parked_position = self.reopened_position = 0
        self.revived_position = 0  # the latest record that has brought back withdrawn waits
        self.decisions = Decisions()
        # The samples of earlier votes that no open vote has used yet, by step and sample key.
        self.kept_samples: dict[int, dict[tuple[str, int], SampleKept]] = {}
        self.has_discarded = False  # whether the user has discarded samples or decisions

    def _init_effects(self) -> None:
        # Effects by id. They outlive rejections and rollbacks.
        self.effects: dict[bytes, Effect] = {}
        # The current step that has performed or received each effect or child run. A step gives up
        # its effects when it is rolled back or run again, or returns without requesting them.
        self.holders: dict[bytes, int] = {}
        # The steps whose present work has used each effect or child's result.
        self.receivers: dict[bytes, frozenset[int]] = {}
        # The outputs that had led to each effect or child run when a rollback last released it.
        self.former_sources: dict[bytes, frozenset[bytes]] = {}
        # The effects without a holder whose own step has shown them to its model, and the effects
        # of removed steps that any step has shown or was allowed to skip.
        self.shown: dict[bytes, int] = {}
        # The user lets steps skip the completed effects whose records precede this position.
        self.skippable_before = 0
        # The positions of the executions of effects that ended without being performed.
        self.not_performed: tuple[int, ...] = ()
        # The position of each effect whose latest record `is_refusal`, by id.
        self.refused_effects: dict[bytes, int] = {}
        self.spent_keys: dict[bytes, int] = {}  # See `CallRecorded`.
        # The positions of the results of undeclared tools, by step.
        self.tool_results: dict[int, list[int]] = {}
        # The Unix time of the latest retry, or of the fork that has created this run.
        self.retried_at = 0.0
        # Child runs by id, including failed ones.
        self.started_children: dict[bytes, Effect] = {}
        # The rule that applies to each of them when a step requests it next.
        self.reruns: dict[bytes, Rerun] = {}
        # The child runs that are visits of checked nodes, by id.
        self.nodes: dict[bytes, NodeVisit] = {}
        # The digest of the latest blob with a node's inputs that this run has written itself.
        self.node_inputs = b""
        # For each step, the latest trace entry of each effect that it has started.
        self.step_effects: dict[int, dict[bytes, TraceEntry]] = {}

    # --- queries ---

    @property
    def was_reopened(self) -> bool:
        return self.reopened_position > 0

    @property
    def own_cost(self) -> Cost:
        """The cost without child runs."""
        children = self.of_children
        return self.cost if children is NO_COST else self.cost.less(children.cost)

    @property
    def open_children(self) -> dict[str, RunCost]:
        """The recorded total of each child run that may have spent more since."""
        return {
            child: self.child_totals.get(child, NO_COST)
            for child, is_open in self.children.items()
            if is_open
        }

    def is_committed(self, step: int) -> bool:
        return self.commit_flags[step] == COMMITTED

    def has_commit(self, step: int) -> bool:
        """Return True if a step is committed, or is ready only because its commit is checked."""
        check = self.checks.get(step)
        return check.request.is_committed if check else self.is_committed(step)

    def commit_checks(self, step: int) -> tuple[str, ...]:
        """Return the `Certificate.checks` of a step's latest commit."""
        return self.other_checks.get(step, self.plan.checks(step))

    def output_checks(self, step: int) -> tuple[str, ...]:
        """Return the checks behind a step's waiting output, or else its commit."""
        proposal = self.step_progress(step).proposal
        if proposal is not None and proposal.certificate is not None:
            return proposal.certificate.checks
        return self.commit_checks(step) if self.has_commit(step) else self.plan.checks(step)

    def check_of(self, step: int, output: bytes) -> CheckRequested | None:
        """Return the open request to check this output, or None."""
        check = self.checks.get(step)
        return check.request if check and check.request.output.digest == output else None

    def repeats_commit(self, step: int, output: bytes) -> bool:
        """Return True if the output is the step's commit, which is being checked."""
        request = self.check_of(step, output)
        return request is not None and request.is_committed

    def replaces_commit(self, step: int) -> bool:
        """Return True if another output waits in place of a commit that is being checked."""
        proposal = self.step_progress(step).proposal
        if proposal is None or not self.has_commit(step):
            return False
        return proposal.output.digest != self.output_digest(step)

    def checks_children(self, step: int) -> bool:
        """Return True if a step keeps the child runs of this fork's origin, and checks them."""
        if self.step_progress(step).checks_children:
            return True
        check = self.checks.get(step)
        return bool(check and check.request.replays and check.attempt == self.history(step).attempt)

    def position(self, step: int) -> int:
        """Return the log position of a committed step's current commit."""
        return self.commit_positions[step]

    def output_digest(self, step: int) -> bytes:
        """Return the digest of a committed step's output."""
        found: bytes = DIGEST_FIELD.unpack_from(self.commit_digests, 32 * step)[0]
        return found

    def history(self, step: int) -> StepHistory:
        """Return the step's history. Do not modify it, because empty histories are shared."""
        return self.histories.get(step, EMPTY_HISTORY)

    def step_progress(self, step: int) -> StepProgress:
        """Return the step's progress. Do not modify it, because empty progress is shared."""
        return self.progress.get(step, _UNSTARTED)

    @property
    def proposed(self) -> dict[int, OutputProposed]:
        """The outputs that wait for a verifier or a human, by step."""
        return {
            step: progress.proposal for step, progress in self.progress.items() if progress.proposal
        }

    def poll(self, step: int) -> Poll:
        """Return the samples of a step's open vote, which may be none."""
        return self.step_progress(step).poll or Poll()

    def verdict_binding(self, step: int) -> _VerdictBinding:
        """Return the values that a verdict on the step's output must be bound to.

        These are the log positions of the parents' commits, and the digests of the step's inputs,
        goal and verification policy.
        """
        known = self.binding_cache.get(step)
        if known is None:
            parents = self.plan.parents(step)
            inputs = digest_of_parts(self.task_digest, *map(self.output_digest, parents))
            known = (
                tuple(map(self.position, parents)),
                inputs,
                *self.plan.standards[step % self.plan.width],
            )
            if step in self.ready:
                self.binding_cache[step] = known
        return known

    @property
    def may_have_actions(self) -> bool:
        """Whether the run has started an effect or a child run, or a call was blocked."""
        return bool(self.effects or self.started_children or self.blocked or self.not_performed)

    @property
    def has_started_effect(self) -> bool:
        """Whether this run or a child run has started an effect, including a refused effect."""
        effects = (self.started_children | self.effects).values()
        return bool(self.refused_effects) or any(effect.has_acted for effect in effects)

    @property
    def effect_positions(self) -> list[int]:
        """The position of the latest record of each effect and child run, ascending."""
        return sorted(
            {effect.position for effect in self.effects.values()}
            | {child.position for child in self.started_children.values()}
        )

    @property
    def lineage_root(self) -> str:
        """The id of the run whose effects and idempotency keys this run shares."""
        return self.keys_of or self.original_id

    @property
    def original_id(self) -> str:
        """The id of the run that has written the records. It differs only in a collected copy."""
        return self.run_id if self.copy_of is None else self.copy_of[0]

    @property
    def undone_ids(self) -> set[bytes]:
        """The ids of the run's own effects that a human has undone."""
        return {ref.key for ref in self.decisions.undone if ref.lineage == self.lineage_root}

    def receivers_of(self, undone: Iterable[EffectRef]) -> list[int]:
        """Return the steps whose present work rests on any of these effects, earliest first."""
        same = [answer for answer in self.decisions.effect_answers if answer.kind == "same"]
        ids: set[bytes] = set()
        for ref in undone:
            if ref.lineage == self.lineage_root:
                ids.add(ref.key)
            # A call that has received the effect of another run is recorded under its own id.
            users = [*ref.via, *(answer.call for answer in same if answer.effect.id == ref.id)]
            for user in users:
                child = self.started_children.get(user)
                if child:  # A step has received no receipt from a child that has failed.
                    is_affected = child.is_over and ref.id not in child.undone
                else:
                    is_affected = user not in self.effects
                if is_affected:
                    ids.add(user)
        return sorted({step for key in ids for step in self.receivers.get(key, ())})

    def steps_to_redo(self) -> list[int]:
        """Return the steps that must run again, because they have received an undone effect."""
        return self.receivers_of(self.decisions.undone) if self.decisions.undone else []

    @property
    def blamed_steps(self) -> list[int]:
        """The steps that were blamed, and are neither rolled back nor kept yet."""
        return [progress.blame[0] for progress in self.progress.values() if progress.blame]

    def is_stopped(self, step: int) -> bool:
        """Return True if a ready step must not work, because it may be rolled back.

        The step that has raised a blame is not stopped, because it leads the rollback.
        """
        if self.checks and any(self.plan.depends_on(step, other) for other in self.checks):
            return True
        return not self.step_progress(step).blame and any(
            step == first or self.plan.depends_on(step, first)
            for first in (*self.blamed_steps, *self.steps_to_redo())
        )

    def awaited_children(self) -> set[str]:
        """Return the ids of the unfinished child runs whose steps still want their results."""
        return {
            child.run_id
            for key, child in self.started_children.items()
            if child.run_id in self.children
            and key in self.holders
            and not self.is_stopped(self.holders[key])
        }

    def trace_of(self, step: int, sample: int | None = 0, start: int = 0) -> Trace:
        """Return the trace of a step's commit or open attempt. See `select` for `sample`.

        The calls of an open attempt before the log position `start` are omitted.
        """
        if (
            self.commit_flags[step] or step in self.committed_traces
        ):  # A correction keeps the trace.
            return self.committed_traces.get(step, EMPTY_TRACE)
        journal = self.step_progress(step).journal
        effects = self.step_effects.get(step)
        if effects and (undone := self.undone_ids):  # Rules and checks must not count them.
            effects = {key: entry for key, entry in effects.items() if key not in undone}
        if (poll := self.step_progress(step).poll) is not None and poll.picked is not None:
            return select(poll.picked.calls, (effects or {}).values(), None)
        if poll is not None and poll.reused and sample is not None:
            calls = poll.reused.get((self.history(step).attempt, sample))
            if calls is not None:
                return select(calls, (effects or {}).values(), None)
        if journal is None and effects is None:
            return EMPTY_TRACE
        return select(
            () if journal is None else journal.trace_entries(start),
            () if effects is None else entries_from(effects.values(), start),
            sample,
        )

    def trace_changed_from(self, step: int, since: int) -> int:
        """Return the first position at which a trace may differ from its state at `since`."""
        edits = takewhile(
            lambda edit: edit[0] >= since, reversed(self.step_progress(step).trace_edits)
        )
        return min([since, *(position for _, position in edits)])

    def rejected_before(
        self, step: int, output: bytes, sample: int = 0
    ) -> tuple[AttemptRejected, ...]:
        """Return the records that rejected this output for the same context and evidence."""
        history = self.histories.get(step)
        if history is None or not history.rejected:
            return ()
        inputs = self.context_digest(step)
        evidence = self.trace_of(step, sample).evidence
        return history.rejected.get((inputs, output, evidence), ()) + history.rejected.get(
            (inputs, output, None), ()
        )

    def inputs_digest(self, step: int) -> bytes:
        """Return the digest of the step's inputs: the task and its parents' current outputs."""
        return self.verdict_binding(step)[1]

    def context_digest(self, step: int) -> bytes:
        """Return the digest of the task and of the earlier outputs that a step can read."""
        ancestors = islice(self.plan.ancestors(step), MAX_CONTEXT_STEPS)
        return digest_of_parts(self.task_digest, *map(self.output_digest, ancestors))

    def subject(self, step: int) -> tuple[str, bytes]:
        """Return the `name` and `inputs` of a decision on the step's current output."""
        return self.plan.name(step), self.context_digest(step)

    def effects_digest(self, step: int) -> bytes:
        """Return a digest of the effects of a step and its children, or b"" if there are none."""
        effects = sorted(
            repr((key, effect.result, effect.generation, key in self.holders)).encode()
            for key, effect in (self.started_children | self.effects).items()
            if effect.step == step and effect.has_acted
        )
        return digest_of_parts(*effects) if effects else b""

    def objections(self) -> list[HumanDecision]:
        """Return the decisions that contradict committed outputs, such as the label "wrong"."""
        found = (
            self.decisions.against(step, self.subject(step), self.output_digest(step))
            for step in sorted(filter(self.has_commit, self.decisions.by_step))
        )
        return list(filter(None, found))

    def needs_start_approval(self, step: int) -> bool:
        """Return True if a ready step must not run until a human allows it."""
        is_gated = self.plan.step(step).approve_before or (
            step in self.decisions.by_step and bool(self.decisions.refusals("running", step))
        )
        return is_gated and (step, self.history(step).rollback_count) not in self.approved_to_run

    @property
    def failed_step(self) -> int | None:
        """The step at which the run has failed without an output, or None."""
        step = self.finished and self.finished.error and self.finished.error.fields.get("step")
        index = self.plan.index_of(step) if isinstance(step, str) else None
        if index is None or index not in self.ready:
            return None
        return (
            None if self.step_progress(index).proposal or self.step_progress(index).blame else index
        )

    def has_started(self, step: int) -> bool:
        """Return True if the log has an attempt, a sample or a call of the step."""
        progress = self.step_progress(step)
        history = self.history(step)
        has_ended = self.is_committed(step) or history.attempts_ended or history.attempt
        return bool(has_ended or progress.proposal or progress.poll or progress.journal)

    def effects_of(self, step: int) -> dict[bytes, Effect]:
        """Return the effects and child runs of a step and of the removed steps."""
        known = self.started_children | self.effects
        return {key: effect for key, effect in known.items() if effect.step in (step, None)}

    def has_requested_effects(self, step: int) -> bool:
        """Return True if a step's journal has an effect, or a child run with effects."""
        journal = self.step_progress(step).journal
        return journal is not None and any(
            effect.has_acted
            for use in journal.effects.values()
            if (effect := self.effects.get(use.id) or self.started_children.get(use.id))
        )

    def has_own_effects(self, step: int) -> bool:
        """Return True if a step has started an effect itself, and not only child runs."""
        return any(not effect.is_child for effect in self.effects_of(step).values())

    def waiting_outputs(self, step: int) -> list[Payload]:
        """Return a step's waiting output, or all candidates of a vote that has no winner."""
        proposal = self.proposed[step]
        if proposal.certificate is not None and proposal.certificate.is_disagreement:
            return [candidate.output for candidate in self.poll(step).candidates()]
        return [proposal.output]

    def create_payload(self, data: bytes) -> Payload:
        """Create an output's payload, and cache it so that the fold need not hash it again."""
        self.hashed_payload = payload = Payload(digest(data), len(data), data)
        return payload

    def is_exhausted(self, step: int, further_rejections: int = 0) -> bool:
        """Return True if the step has no attempts left."""
        history = self.history(step)
        spec = self.plan.step(step)
        rejections = history.rejections + further_rejections
        if history.final:
            return True
        if spec.max_errors is None:
            return rejections + history.errors > spec.max_retries
        return rejections > spec.max_retries or history.errors > spec.max_errors

    def is_last_attempt(self, step: int) -> bool:
        """Return True if no retry or stage would follow a rejection of the open attempt."""
        return self.is_exhausted(step, further_rejections=1)

    def stage(self, step: int) -> Stage:
        """Return the stage of a voting step's open attempt."""
        return self.plan.step(step).stage(self.history(step).rejections)

    def escalation(self, step: int) -> int | None:
        """Return the stage that follows a verdict that is not retryable, or None for a review."""
        return stage_with_new_voters(self.plan.step(step).voters, self.history(step).rejections)

    def is_new_voter(self, step: int, voter: str | None) -> bool:
        """Return True if a voter has had no part in the previous stage.

        A verdict on another voter's output would make the voters depend on each other.
        """
        number = 0 if voter is None else self.stage(step).number
        return number > 0 and voter not in self.plan.step(step).voters[number - 1]

    def tally(self, step: int, output: bytes) -> StageTally | None:
        """Return the open attempt's votes on an output, or None if the step has no samples."""
        poll = self.step_progress(step).poll
        if poll is None or not self.plan.step(step).votes:  # A fork may have removed the vote.
            return None
        tally = poll.tally(self.history(step).attempt, self.stage(step), output)
        chosen = self.decisions.chosen and self.decisions.choice(step, output)
        if chosen and self.step_progress(step).original:
            return replace(tally, picked_by=chosen.edited_by)
        return replace(tally, picked_by=chosen.by) if chosen and chosen.is_settled else tally

    def disputed_count(self, step: int) -> FieldsCounted | None:
        """Return the count whose disputes a waiting step has left to a reviewer, or None."""
        proposal = self.step_progress(step).proposal
        poll = self.step_progress(step).poll
        tally = proposal.certificate.tally if proposal and proposal.certificate else None
        count = poll.deciding_count if poll and tally and tally.fields else None
        return count if count is not None and count.disputes else None

    def needs_approval(self, certificate: Certificate) -> bool:
        """Return True if a passing output needs an approval. An edit usually includes one."""
        if self.checks and self.repeats_commit(certificate.step, certificate.output):
            return certificate.is_held
        chosen = self.decisions.choice(certificate.step, certificate.output)
        if chosen and (chosen.needs_approval or self.step_progress(certificate.step).original):
            return chosen.needs_approval
        if not self.plan.step(certificate.step).requires_approval(certificate.approval):
            return certificate.is_held
        return chosen is None or not chosen.is_approved

    def steps_to_restart(self) -> tuple[int, ...]:
        """Return the steps that must restart when the failed run is retried."""
        asks_humans = self.plan.policies.on_undecided == "ask"
        undecided = {
            step
            for step, proposal in self.proposed.items()
            if proposal.certificate is not None and not proposal.certificate.passed
        }
        return tuple(
            step
            for step in sorted(self.ready)
            if self.is_exhausted(step)
            or self.blames_node
            or (step in undecided and not asks_humans)
        )

    @property
    def blames_node(self) -> bool:
        """Whether this is the run of a checked node, and has ended by blaming an earlier node."""
        error = self.finished.error if self.finished else None
        return error is not None and error.kind == BLAME_OF_NODE

    def elapsed_s(self, now: float) -> float:
        """Return the seconds since the run was submitted, excluding time spent waiting."""
        until = self.parked_at if self.parked is not None else now
        return until - self.admitted_at - self.paused_s

    def chargeable_cost(self, cost: Cost, reserved: Cost) -> Cost:
        """Return the cost to charge to the budget, using `reserved` if the price is unknown.

        If the budget reserves money but `reserved` has none, the reservation has already been
        charged, and only the known part of the price is added. If the budget reserves no money at
        all, the price stays unknown.
        """
        budget = self.plan.policies.budget
        if cost.usd is not None or not (
            reserved.usd or (budget is not None and budget.reserved.usd)
        ):
            return cost
        usd = max(reserved.usd or 0.0, cost.known_usd)
        return Cost(cost.tokens, usd, cost.seconds, prepaid=cost.prepaid)

    def reservation_keys(self, step: int, attempt: int) -> list[tuple[int, int, int]]:
        """Return the keys in `reservations` of an attempt's samples."""
        return [
            (step, attempt, sample)
            for reserved_step, reserved_attempt, sample in self.reservations
            if reserved_step == step and reserved_attempt == attempt
        ]

    def with_dependents(self, blamed: int) -> list[int]:
        """Return a committed step and the committed or ready steps that depend on it."""
        steps = [blamed]
        for step in self.plan.descendants(blamed):
            if self.commit_flags[step] or step in self.ready:
                steps.append(step)
            elif self.plan.is_chain:
                break
        return steps

    def dependents(self, blamed: int) -> tuple[tuple[int, int], ...]:
        """Return (step, position) for each commit that a rollback of a step removes."""
        steps = sorted(filter(self.has_commit, self.with_dependents(blamed)))
        return tuple((step, self.commit_positions[step]) for step in steps)

    def children_of(self, step: int) -> dict[str, Effect]:
        """Return the child runs of a step's latest attempt that have a unique name."""
        children = [self.started_children[key] for key in self.own_child_keys(step)]
        counts = Counter(child.name for child in children)
        return {child.name: child for child in children if counts[child.name] == 1}

    def current_visits(self) -> list[NodeVisit]:
        """Return the visits of checked nodes on which the run's present work rests."""
        return [visit for key, visit in self.nodes.items() if key in self.holders]

    @property
    def pipeline_name(self) -> str:
        """The name of the pipeline for users. A checked node belongs to that of its graph."""
        return self.task.node_of or self.plan.spec.name

    def breaker_scope(self, step: int) -> str:
        """Return the name of a step's circuit breaker. Equal nodes of two graphs have their own."""
        task = self.task
        return f"{task.node_of}/{node_key(task.node)}" if task.node else self.plan.scope(step)

    def node_keys(self, step: int) -> set[bytes]:
        """Return the ids of the visits of checked nodes in a step."""
        return {key for key, visit in self.nodes.items() if visit.step == step}

    def find_node(self, step: int, name: str) -> bytes | None:
        """Return the id of a step's child run if it is the visit of a checked node, or None."""
        keys = (
            key for key, visit in self.nodes.items() if (visit.step, visit.name) == (step, name)
        )
        return next(keys, None)

    def list_ids_before_node(self, step: int, name: str) -> set[bytes]:
        """Return the effects and child runs of a step that a blame of one node leaves alone."""
        key = self.find_node(step, name)
        journal = (
            self.kept_journals.get(step)
            if self.is_committed(step)
            else self.step_progress(step).journal
        )
        return set() if key is None or journal is None else journal.list_ids_before(key)

    def own_child_keys(self, step: int) -> list[bytes]:
        """Return the ids of the child runs that a step holds."""
        return [key for key in self.started_children if self.holders.get(key) == step]

    def has_unhinted_children(self, step: int) -> bool:
        """Return True if a step has several child runs, and its feedback has reached none."""
        children = [self.started_children[key] for key in self.own_child_keys(step)]
        return len(children) > 1 and not any(child.has_feedback for child in children)

    def rerun_in_fork(self, step: int) -> Rerun:
        """Return the rule for the child runs that a step has inherited from another run."""
        return self.fork_reruns.get(self.plan.step(step).name, Rerun.CODE)

    def culprit(self, step: int) -> str:
        """Return the `Wait.culprit` of a step whose output waits, or that has none."""
        progress = self.step_progress(step)
        verdict = progress.proposal.certificate if progress.proposal else None
        if verdict is None:
            return self.history(step).culprit if progress.unfilled else ""
        if verdict.is_disagreement:
            return self.poll(step).culprit
        return "" if verdict.passed else culprit_of(verdict.verifier)

    @property
    def is_before_last_chance(self) -> bool:
        """Whether one more crash would poison the run, and no step has started since the last.

        `RunResumed` marks that start. An owner that dies before it does not count.
        """
        return 1 < self.claims == self.plan.policies.max_claims and not self.resumed_at

    def is_copied(self) -> bool:
        """Return True if this run is a fork and the next record was copied from its origin."""
        return self.forked_from is not None and self.index < self.forked_from[1]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RunState) and all(
            getattr(self, name, None) == getattr(other, name, None)
            for name in self.__slots__
            if name not in _MEMOS
        )

    __hash__ = None  # type: ignore[assignment]


def reject_copy(run_id: str, copy_of: tuple[str, int] | None) -> None:
    """Raise InvalidConfig if a run is a collected copy, which must never run or change."""
    if copy_of is not None:
        raise InvalidConfig(
            f"run {run_id} is a collected copy, which never runs or changes. Use the original run "
            f"{copy_of[0]!r}. If the copy is incomplete, repeat the collection, or delete its "
            "batch.",
            run_id=run_id,
        )
