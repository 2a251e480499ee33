"""The rules by which a table or a human changes the right answer of a row. They read no store."""

from collections.abc import Mapping

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.right_answers import LAST_STEP, AnswerSource, RightAnswer, Supplied
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import equality_digest

_MARK_BYTES = 12


def list_effects(entry: Entry) -> list[str]:
    """Return the name and arguments of each effect that a row's run has made, in sorted order."""
    made = (effect for effect in entry.effects if effect.status not in ("failed", "undone"))
    return sorted(f"{effect.name} {effect.arguments}" for effect in made)


def digest_output(output: bytes, effects: list[str]) -> bytes:
    """Return the key of a human's judgment of an encoded output with its effects."""
    value = equality_digest(decode_output(output))
    return digest_of_parts(value, *map(str.encode, effects))[:_MARK_BYTES]


def get_right_value(entry: Entry) -> bytes | None:
    """Return the encoded right result, or None if it is unknown or a human has marked it wrong."""
    answer = entry.right_answer()
    if answer is None or answer.value is None:
        return None
    if answer.marks and answer.marks.get(digest_output(answer.value, list_effects(entry))) is False:
        return None
    return answer.value


def with_added(entry: Entry, value: bytes, source: AnswerSource) -> Entry:
    """Return a row with an encoded answer from a table. See `Supplied.added_source`."""
    supplied = _get_supplied(entry, LAST_STEP, entry.content)
    return _with_supplied(entry, LAST_STEP, replace(supplied, added=value, added_source=source))


def with_reviewed(entry: Entry, value: bytes, at: float) -> Entry:
    """Return a row with a reviewer's encoded value, unless it has a label from after `at`."""
    known = _get_supplied(entry, LAST_STEP, entry.content).human
    if known is not None and known.at >= at:
        return entry
    return add_label(entry, value, {}, source="review", at=at)


def without_value(entry: Entry, step: str) -> Entry:
    """Return a row without the value that a human has entered for a step."""
    supplied = _get_supplied(entry, step, entry.content)
    human = supplied.human and supplied.human.with_value(None)
    return _with_supplied(entry, step, replace(supplied, human=human))


def add_label(
    entry: Entry,
    value: bytes | None,
    marks: Mapping[bytes, bool],
    *,
    source: AnswerSource,
    at: float,
    step: str = LAST_STEP,
    content: bytes | None = None,
    draw: str = "",
    is_revision: bool = False,
) -> Entry:
    """Return a row with a human's label.

    Args:
        entry: The row.
        value: The encoded right output, or None if the human has only judged outputs.
        marks: Whether the judged outputs are right, by the result of `digest_output`.
        source: The origin of the label.
        at: Its Unix time.
        step: The name of an earlier step that the label is about.
        content: The input that the human saw. By default, the input of the row's run.
        draw: See `RightAnswer`.
        is_revision: Whether the label withdraws the latest label.
    """
    supplied = _get_supplied(entry, step, content or entry.content)
    known = RightAnswer() if is_revision else supplied.human or RightAnswer()
    effects = list_effects(entry) if step == LAST_STEP else []
    if value is not None:
        known = known.with_value(value)
        known.marks.pop(digest_output(value, effects), None)
    elif known.value is not None and marks.get(digest_output(known.value, effects)) is False:
        known = known.with_value(None)
    known = replace(
        known,
        marks={**known.marks, **marks},
        source=source,
        at=at,
        draw=draw,
        version=entry.version,
    )
    return _with_supplied(entry, step, replace(supplied, human=known))


def _get_supplied(entry: Entry, step: str, content: bytes) -> Supplied:
    found = entry.supplied.get(step)
    return found if found is not None and found.content == content else Supplied(content)


def _with_supplied(entry: Entry, step: str, supplied: Supplied) -> Entry:
    return replace(entry, supplied=entry.supplied | {step: supplied}, grades=None)
