"""The identity and version of a child run, and the rule for running it again.

When a failed parent is retried, a failed child is retried at its failed step. The retry of a
cancelled run replays its children, as it does its calls.

An edit outside a child's own functions, such as in a helper, counts only in a fork of the parent.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from agentraft_ray._core.compiler.versions import child_versions, runs_code, short_digest
from agentraft_ray._core.protocol.data.calls import ChildInfo
from agentraft_ray._core.protocol.data.messages import Finding, KnownEffect, Replay
from agentraft_ray._core.protocol.data.plan import UNNAMED
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import Note, Rerun, TaskRecord
from agentraft_ray._core.worker.child_runs import Revision, fingerprint_of_child
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.pipeline import Pipeline, StepContext, Task
from agentraft_ray.pipeline._operations import ChildInputs
from agentraft_ray.pipeline._pipeline import reads_goal

_NO_GOAL = "Perform this step on the given inputs."


class ChildDefinition(NamedTuple):
    """The values that all child runs of one pipeline share.

    Attributes:
        name: The pipeline's name. An unnamed pipeline is known by the names of its steps.
        code_steps: The names of the steps that run the user's code.
    """

    name: str
    fingerprint: bytes
    versions: dict[str, tuple[str, str]]
    reads_goal: bool
    code_steps: frozenset[str]

    def task(self, inputs: ChildInputs, parent: StepContext) -> Task:
        """Return a child's task. A judge would fail a part for missing the goal of the whole."""
        if isinstance(inputs, Task):
            return replace(inputs, parent=parent.run_id)
        if not isinstance(inputs, Mapping | None):
            raise TypeError(f"the inputs of a child must be a dict, got {type(inputs).__name__}.")
        goal = parent.task.goal if self.reads_goal else _NO_GOAL
        return Task(goal, dict(inputs or {}), parent=parent.run_id)


_definitions: WeakKeyDictionary[Pipeline, ChildDefinition] = WeakKeyDictionary()


def definition_of(pipeline: Pipeline) -> ChildDefinition:
    """Return the cached definition of a child's pipeline."""
    if (known := _definitions.get(pipeline)) is None:
        versions = child_versions(pipeline)
        name = ascii([*versions] if pipeline.name == UNNAMED else pipeline.name)
        code_steps = frozenset(step.name for step in pipeline.block if runs_code(step))
        known = _definitions[pipeline] = ChildDefinition(
            name, fingerprint_of_child(pipeline), versions, reads_goal(pipeline), code_steps
        )
    return known


class Feedback(NamedTuple):
    """The hint for a child run. `key` tells equal hints of different rejections apart."""

    hint: str = ""
    key: str = ""
    blame: Finding | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSpec:
    """The arguments of one call of `StepContext.run`.

    Attributes:
        key: The digest of the child's names, its inputs and its order among equal calls.
        info: The description of the child if it is new and has no hint.
        expected: The type given as `returns`.
        replay: The history of the calling step.
        is_spared: Whether a blame names one child, which had not ended before this call.
    """

    pipeline: Pipeline
    task: Task | TaskRecord
    key: bytes
    info: ChildInfo
    hint: str | None
    expected: OutputType | None
    replay: Replay
    is_spared: bool

    def feedback(self, earlier: CallRecorded | None) -> Feedback:
        """Return the feedback for the child, given its latest record."""
        blame = self.replay.blamed_child
        rejection = self.replay.feedback
        hint = self.hint
        if earlier and blame:
            if blame.child != self.info.name:
                return Feedback()
            key = short_digest(self.task.parent, blame.position)
            return Feedback(blame.hint, key, msgspec.structs.replace(blame, child=""))
        if hint is None and rejection and earlier and earlier.id == self.replay.only_child:
            hint = rejection[1]
        if not hint:
            return Feedback()
        return Feedback(hint, short_digest(hint, rejection and (self.task.parent, rejection)))

    def notes(self, hint: str) -> tuple[Note, ...]:
        """Return the reviewers' notes on the calling step that are meant for this child."""
        notes = self.replay.notes
        if self.hint is None and self.info.name == self.replay.noted_child:
            return notes
        return tuple(note for note in notes if note.text in hint or note.text in (self.hint or ""))

    def revision(
        self, earlier: CallRecorded, known: KnownEffect, *, in_fork: bool, replaces: bool = False
    ) -> Revision:
        """Return the reasons to fork the child with this latest record.

        `replaces` means that the record belongs to a call with another task or pipeline.
        """
        old = earlier.child
        feedback = self.feedback(earlier)
        is_inherited = old is None or old.parent != self.info.parent
        if self.replay.checks_children and is_inherited and not (replaces or self._is_due(known)):
            return Revision(
                origin=earlier.name,
                changed=frozenset(),
                outdated=frozenset(),
                rerun=Rerun.NONE,
                inner_rerun=Rerun.CODE,
                blame=None,
                has_new_hint=False,
                keeps_hint=True,
                may_skip_effects=known.may_be_skipped,
                is_check=True,
                is_retry=earlier.error is not None and known.is_retried,
            )
        changed = self._changed_steps(old, in_fork=in_fork)
        if replaces:
            changed = frozenset(self.info.versions)
        # A fork starts its step without the feedback of its origin, and so does the step's child.
        has_feedback = feedback.key or self.replay.feedback or self.replay.blamed_child
        if old and old.feedback and old.parent != self.info.parent and not has_feedback:
            changed |= {self.pipeline.block[-1].name}
        is_due = (
            earlier.stage in ("ended", "reused")
            and feedback.key not in ("", old and old.feedback)
            and (feedback.blame or not earlier.has_acted)
        )
        rerun = known.rerun
        is_retry = rerun is Rerun.PLAIN_CODE or self.replay.blamed_child is not None
        is_automatic = rerun is Rerun.PLAIN_CODE and not known.is_retried
        return Revision(
            origin=earlier.name,
            changed=changed,
            outdated=self._outdated_steps(earlier, rerun),
            rerun=rerun,
            inner_rerun=rerun if is_automatic else max(rerun, Rerun.CODE),
            blame=feedback.blame if is_due else None,
            has_new_hint=bool(is_due and not feedback.blame),
            keeps_hint=bool(is_retry and old and old.feedback and not changed),
            may_skip_effects=known.may_be_skipped,
            parent_notes=self.replay.notes,
        )

    def _is_due(self, known: KnownEffect) -> bool:
        """Return True if a blame or a rejection has concerned the child since its latest record."""
        blame = self.replay.blamed_child
        if blame and blame.child == self.info.name and known.position < blame.position:
            return True
        return bool(known.rerun) and not known.is_received

    def _outdated_steps(self, earlier: CallRecorded, rerun: Rerun) -> frozenset[str]:
        """Return the steps that may have read a world that has changed since."""
        if rerun >= Rerun.ALL:
            return frozenset(self.info.versions)
        has_acted = earlier.stage != "began" and earlier.has_acted
        if rerun is Rerun.NONE or self.is_spared or has_acted:
            return frozenset()
        return definition_of(self.pipeline).code_steps

    def _changed_steps(self, old: ChildInfo | None, *, in_fork: bool) -> frozenset[str]:
        """Return the edited steps. Edits elsewhere in their modules count only for a fork."""
        new = self.info
        if old is None or new.context not in (b"", old.context):
            return frozenset(new.versions if old or in_fork else ())
        # Within one run, the verdicts of an earlier release stand.
        if old.parent != new.parent and old.verifier != new.verifier:
            return frozenset(new.versions)
        parts = 2 if in_fork and old.parent != new.parent else 1
        if parts == 2 and old.checks != new.checks:
            return frozenset(new.versions)
        return frozenset(
            name
            for name in old.versions | new.versions
            if old.versions.get(name, ())[:parts] != new.versions.get(name, ())[:parts]
        )
