"""The hint that a step receives: a reviewer's note, followed by the latest findings.

The hint is derived from the run's state for each execution, so no rejection can overwrite a note.
"""

from __future__ import annotations

from typing import NamedTuple

from agentraft_ray._protocol.history import REPEAT_NOTICE
from agentraft_ray._protocol.state import RunState

__all__ = ["StepHint", "hint_for", "note_for"]


class StepHint(NamedTuple):
    """The feedback for one execution of a step.

    Attributes:
        text: The value of `StepContext.hint`, which also mentions an error of the last attempt.
        feedback: The value of `Replay.feedback`, which errors do not change.
    """

    text: str | None = None
    feedback: tuple[int, str] | None = None


_NO_HINT = StepHint()


def note_for(state: RunState, step: int) -> str:
    """Return the reviewers' notes on a step and on the parent step that it works for, or ""."""
    own = state.decisions.latest_note(step)
    inherited = state.task.note if step == state.plan.size - 1 else ""
    return _joined([inherited, own.note]) if own else inherited


def hint_for(state: RunState, step: int, voter: str | None = None) -> StepHint:
    """Return the hint for a step's open attempt, or for one of its named voters."""
    note = note_for(state, step)
    history = state.history(step)
    if not note and step not in state.histories:
        return _NO_HINT
    attempt, rejection = history.feedback or (-1, "")
    if state.is_new_voter(step, voter):
        return StepHint(note, (attempt, note)) if note else _NO_HINT
    lasting = [note]
    if step == state.plan.size - 1:
        lasting.append(state.task.hint.removeprefix(state.task.note).strip())
    lasting += [text for text, voters in history.findings.items() if voter in (None, *voters)]

    def followed_by(latest: str) -> str:
        if latest in history.findings or latest == state.task.hint or note.endswith(latest):
            return _joined(lasting)
        others = [text for text in lasting if latest != f"{REPEAT_NOTICE} {text}"]
        return _joined([*others, latest])

    feedback = followed_by(rejection)
    return StepHint(
        followed_by(history.hint or "") or None, (attempt, feedback) if feedback else None
    )


def _joined(texts: list[str]) -> str:
    return "\n".join(dict.fromkeys(filter(None, texts)))
