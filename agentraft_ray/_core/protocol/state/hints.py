"""The hint that a step receives: the reviewers' notes, followed by the latest findings.

The hint is derived from the run's state for each execution, so no rejection can overwrite a note.

Several notes arrive oldest first, with the instruction to follow the later one in a contradiction.
If the step has only one child run, its notes also reach that child's last step. With several
children, the step must pass `hint=ctx.hint` to those that need them.

In a fork, an agent whose model makes no HTTP requests starts without the note. It receives the note
once one of its outputs has been rejected.

A step's findings are dropped when an earlier step is rolled back. In a vote, a model that has not
answered before receives no findings.
"""

import heapq
from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray._core.protocol.data.values import Note
from agentraft_ray._core.protocol.state.history import REPEAT_NOTICE
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.taxonomy import REPETITION_NOTICE

_SEVERAL_NOTES = (
    "Follow all of these notes from reviewers. The oldest comes first. If two contradict each "
    "other, follow the later one."
)


class StepHint(NamedTuple):
    """The feedback for one execution of a step.

    Attributes:
        text: The value of `StepContext.hint`, which also mentions an error of the last attempt.
        feedback: The value of `Replay.feedback`, which errors do not change.
    """

    text: str | None = None
    feedback: tuple[int, str] | None = None


_NO_HINT = StepHint()


def notes_for(state: RunState, step: int) -> tuple[Note, ...]:
    """Return the notes on a step and on the parent step that it works for, oldest first."""
    inherited = state.task.notes if step == state.plan.size - 1 else ()
    if step not in state.decisions.by_step:
        return inherited
    added: list[tuple[Note, tuple[str, ...]]] = [(note, ()) for note in inherited]
    rejections = [
        (Note(decision.note, decision.at), decision.remove_notes)
        for decision in state.decisions.of(step)
        if decision.kind == "reject"
    ]
    notes: list[Note] = []
    for new, removed in heapq.merge(added, rejections, key=lambda change: change[0].at):
        # A repeated note becomes the newest one.
        notes = [note for note in notes if note.text not in (*removed, new.text)]
        if new.text.strip():
            notes.append(new)
    return tuple(notes)


def text_of_notes(notes: Sequence[Note]) -> str:
    """Return notes as the start of a hint, or "" if there are none."""
    if len(notes) < 2:
        return "".join(note.text for note in notes)
    lines = [f"{number}. {note.text}" for number, note in enumerate(notes, 1)]
    return "\n".join([_SEVERAL_NOTES, *lines])


def hint_for(state: RunState, step: int, voter: str | None = None) -> StepHint:
    """Return the hint for a step's open attempt, or for one of its named voters."""
    note = text_of_notes(notes_for(state, step))
    history = state.history(step)
    if not note and step not in state.histories:
        return _NO_HINT
    attempt, rejection = history.feedback or (-1, "")
    if state.is_new_voter(step, voter):
        return StepHint(note, (attempt, note)) if note else _NO_HINT
    lasting = [note]
    if step == state.plan.size - 1:
        lasting.append(state.task.hint.removeprefix(text_of_notes(state.task.notes)).strip())
    lasting += [text for text, voters in history.findings.items() if voter in (None, *voters)]

    def join_with_latest(latest: str) -> str:
        if latest in history.findings or latest == state.task.hint or note.endswith(latest):
            return _join_distinct(lasting)
        others = [text for text in lasting if latest != f"{REPEAT_NOTICE} {text}"]
        return _join_distinct([*others, latest])

    feedback = join_with_latest(rejection)
    return StepHint(
        join_with_latest(history.hint or "") or None, (attempt, feedback) if feedback else None
    )


def _join_distinct(texts: list[str]) -> str:
    return "\n".join(dict.fromkeys(filter(None, texts)))


_REMARK_END = "Your part may have been right, so follow this remark only if it concerns your part."


def as_remark(hint: str) -> str:
    """Return the hint of a whole workflow as a message to one of its parts."""
    return f"{REPETITION_NOTICE} {hint} {_REMARK_END}"


def is_remark(hint: str) -> bool:
    """Return True if a hint consists only of a result of `as_remark`."""
    return hint.startswith(REPETITION_NOTICE) and hint.endswith(_REMARK_END)
