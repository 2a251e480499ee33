"""The decisions of humans, and their effect when a step runs again.

Acceptances, rejections, corrections, labels, refusals and answers are stored as `HumanDecision`.
A run derives its own decisions from its log. It receives those of the other runs in its lineage
when it is forked or retried.

An ordinary run therefore writes no further record, and a copied decision is encrypted, archived and
erased with its run. A decision stores digests of the outputs, findings and effects that the human
saw. The outputs must be identical, because a vote's key ignores fields that the reviewer may have
relied on.

In a vote, an accepted value is reused only if the reviewer has seen every output. A prompt edit
therefore does not repeat an answered dispute.

Before an accepted value is used, it is verified again. It waits if it has a finding that the
reviewer has not seen, or if it needs a new approval. A value that has been rejected in the meantime
is not used.

If an automatic retry repeats the very call that a reviewer has refused, it is refused without a
question, also in a child run.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from typing import Literal

import msgspec

from agentraft_ray._core.protocol.data.messages import OutputKey
from agentraft_ray._core.protocol.data.values import EffectAnswer, EffectRef, HumanDecision


class Decisions(msgspec.Struct, gc=False):
    """The decisions that apply to a run.

    Attributes:
        by_step: The decisions on each step, oldest first, including the discarded ones.
        undone: The effects that these decisions mark as undone.
        chosen: The decision behind each step's waiting or committed output.
        hinted: The steps whose open attempt is the retry that a reviewer has requested.
    """

    by_step: dict[int, list[HumanDecision]] = {}
    undone: list[EffectRef] = []
    chosen: dict[int, HumanDecision] = {}
    hinted: frozenset[int] = frozenset()

    def all(self) -> list[HumanDecision]:
        """Return the decisions on all steps, including the discarded ones."""
        return [decision for decisions in self.by_step.values() for decision in decisions]

    def of(self, step: int) -> list[HumanDecision]:
        """Return the decisions that hold for a step's outputs, oldest first."""
        return [item for item in self.holding(step) if not item.is_refusal]

    def holding(self, step: int) -> list[HumanDecision]:
        """Return the decisions that hold for a step, with refusals but without answers."""
        known = self.by_step.get(step, ())
        return [
            item
            for item in known
            if item.kind not in ("discarded", "answer") and item.effect is None
        ]

    @property
    def on_effects(self) -> tuple[HumanDecision, ...]:
        """The decisions on earlier effects, which hold for all steps."""
        return tuple(item for item in self.all() if item.effect and item.kind != "discarded")

    @property
    def effect_answers(self) -> list[EffectAnswer]:
        """The answers in `on_effects`."""
        return [item.effect for item in self.on_effects if item.effect]

    def latest_note(self, step: int) -> HumanDecision | None:
        """Return the latest rejection of a step's output that has a note, or None."""
        if step not in self.by_step:
            return None
        for item in reversed(self.of(step)):
            if item.kind == "reject" and item.note.strip():
                return item
        return None

    def answers(self, step: int) -> list[HumanDecision]:
        """Return the answers to a step's questions. A lost decision may have been an answer."""
        return [item for item in self.by_step.get(step, ()) if item.kind in ("answer", "lost")]

    def child_answers(self, step: int) -> list[HumanDecision]:
        """Return the `answers` that may come from the step's earlier child runs."""
        return [item for item in self.answers(step) if item.kind == "answer" and not item.inputs]

    def lapse(self, used: Callable[[EffectRef], bool]) -> None:
        """Set `EffectAnswer.is_lapsed` for the effects that are in use."""
        for decisions in self.by_step.values():
            for index, item in enumerate(decisions):
                answer = item.effect
                if answer and answer.kind == "continue" and used(answer.effect):
                    lapsed = msgspec.structs.replace(answer, is_lapsed=True)
                    decisions[index] = msgspec.structs.replace(item, effect=lapsed)

    def withdraw(self, step: int, decision_id: str) -> None:
        """Discard one decision."""
        self.by_step[step] = [
            msgspec.structs.replace(item, kind="discarded") if item.id == decision_id else item
            for item in self.by_step.get(step, ())
        ]

    def refusals(
        self, about: Literal["running", "action"], step: int | None = None
    ) -> list[HumanDecision]:
        """Return the refused starts or actions of a step, or of all steps."""
        known = self.all() if step is None else self.by_step.get(step, ())
        return [item for item in known if item.is_refusal and item.about == about]

    def reset(self, decisions: tuple[HumanDecision, ...]) -> None:
        """Replace the decisions with those that a fork or retry has collected."""
        self.by_step = {}
        for decision in decisions:
            self.by_step.setdefault(decision.step, []).append(decision)
        self.undone = [answer.effect for answer in self.effect_answers if answer.kind == "undone"]

    def add(self, decision: HumanDecision) -> None:
        """Add a decision. An acceptance replaces its earlier stage, and a label its last form."""
        known = self.by_step.setdefault(decision.step, [])
        for index, other in enumerate(known):
            is_replaced = decision.about == "label" or other.kind == decision.kind == "accept"
            if other.id == decision.id and is_replaced:
                known[index] = decision
                return
        known.append(decision)
        if decision.effect and decision.effect.kind == "undone":
            self.undone.append(decision.effect.effect)

    def choice(self, step: int, output: bytes) -> HumanDecision | None:
        """Return the decision that has made this value the step's output, or None."""
        chosen = self.chosen.get(step)
        return chosen if chosen is not None and chosen.output.digest == output else None

    def is_entered(self, step: int, output: bytes) -> bool:
        """Return whether a human has entered this value as the step's output."""
        chosen = self.choice(step, output)
        return chosen is not None and chosen.edited_by is not None

    def restart(self, step: int) -> None:
        """Handle a step that runs again without a reviewer's request."""
        self.chosen.pop(step, None)
        self.hinted -= {step}

    def against(self, step: int, subject: tuple[str, bytes], output: bytes) -> HumanDecision | None:
        """Return the decision that has replaced or rejected a committed output, or None."""
        for decision in reversed(self.of(step)):
            is_same = decision.output.digest == output
            is_final = decision.is_settled or (decision.kind, decision.about) == ("accept", "label")
            if (decision.name, decision.inputs) == subject and (is_same or is_final):
                return None if is_same and decision.kind == "accept" else decision
        return None

    def _newest_first(self, step: int) -> Iterator[HumanDecision]:
        """Yield a step's decisions, without a confirmation that would hide an approval."""
        known = self.of(step)
        for at, decision in reversed([*enumerate(known)]):
            output = decision.output.digest
            is_approved = at and known[at - 1].accepts(output) and known[at - 1].is_bulk
            if not (is_approved and decision.confirms(output)):
                yield decision

    def covering(
        self,
        step: int,
        subject: tuple[str, bytes],
        effects: bytes,
        outputs: Set[bytes],
        keys: Mapping[bytes, OutputKey],
    ) -> HumanDecision | None:
        """Return the acceptance by a human who saw all of a step's new outputs, or None.

        `effects` is the step's `RunState.effects_digest`. See `outcome` for the other arguments.
        """
        rejected = set[bytes]()
        for decision in self._newest_first(step):
            decided = decision.output.digest
            if decision.kind == "reject":
                rejected |= {decided, keys[decided].key or decided}
            elif (decision.name, decision.inputs) == subject:
                is_seen = outputs <= {*decision.seen_outputs, decided}
                is_rejected = not rejected.isdisjoint({decided, keys[decided].key, *outputs})
                is_usable = keys[decided].data and not (is_rejected or decision.needs_approval)
                has_record = decision.seen_outputs and decision.effects == effects
                return decision if has_record and is_seen and is_usable else None
        return None

    def outcome(
        self, step: int, subject: tuple[str, bytes], output: bytes, keys: Mapping[bytes, OutputKey]
    ) -> HumanDecision | Literal["wait", "continue"]:
        """Return the accepted value that replaces a new output, or else what happens to the output.

        Args:
            step: The position of the step.
            subject: The step's name and `RunState.context_digest`.
            output: The digest of the new output.
            keys: The keys of the new output and of the decided values, by digest.
        """
        new = keys[output]
        rejected = set[bytes]()
        for decision in self._newest_first(step):
            decided = decision.output.digest
            old = keys[decided]
            agrees = decided == output or (new.key is not None and new.key == old.key)
            if decision.kind == "reject":
                if agrees:
                    return "wait"
                rejected.add(decided)
            elif (decision.name, decision.inputs) == subject and decided not in rejected:
                if agrees and old.data and old.fields == new.fields and not decision.needs_approval:
                    return decision
                return "wait"
        return "continue" if step in self.hinted and new.key is not None else "wait"


def describe(decision: HumanDecision, subject: tuple[str, bytes] | None = None) -> str:
    """Describe an earlier decision without its value. See `Decisions.outcome` for `subject`."""
    author = decision.by or "a reviewer"
    if decision.kind == "lost":
        return "an earlier decision was lost with its run"
    if decision.kind == "answer":
        return f'Earlier, {author} answered "{decision.note}" to "{decision.question}"'
    if decision.is_refusal:
        what = f"call of {decision.action.name}" if decision.action else f"start of {decision.name}"
        return f"{author} has refused an earlier {what}" + (decision.note and f": {decision.note}")
    text = f"{author} has {decision.kind}ed an earlier output"
    if subject is None or (decision.name, decision.inputs) == subject:
        return text
    if decision.name != subject[0]:
        return f"{text} of the former step {decision.name!r}"
    return f"{text} for another input"


def describe_objection(decision: HumanDecision) -> str:
    """Describe a decision that contradicts a committed output. See `RunState.objections`."""
    author = decision.by or "A reviewer"
    if decision.kind == "accept":
        return f"{author} has entered another value for the output of {decision.name!r}."
    if decision.about != "label" and decision.note:
        return f"{author} has rejected the output of {decision.name!r}."
    # A label has no step name if the run's log had already expired.
    step = repr(decision.name) if decision.name else "the last step"
    return f"{author} has labelled the output of {step} as wrong."
