"""The questions about effects: before a rollback, about an earlier effect, and about an outcome.

The first line of a question stands alone. The other lines describe the listed calls and the
answers, for readers who see only text.
"""

from collections.abc import Sequence

from agentraft_ray._core.protocol.data.calls import ListedCall, ListedEffect, Question, WaitCause
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import EffectRef, OutcomeAnswer
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._util.identity import digest_of_parts

MAX_LISTED_EFFECTS = 200
OUTCOMES: dict[str, OutcomeAnswer] = {"yes": "happened", "no": "absent", "error": "failed"}
"""The answers to the question whether an effect has happened."""

_MAX_CALL_CHARS = 300
_MAX_OUTPUT_CHARS = 1_000
_FEWER_QUESTIONS = (
    "For developers: an effect asks less often with keyed=True (the service accepts an idempotency "
    "key) or atomic=True (the function only sends HTTP requests)."
)


def differing(first: ListedCall, second: ListedCall) -> list[str]:
    """Return the names of the arguments in which two calls differ."""
    return [
        name
        for name in first.arguments | second.arguments
        if first.arguments.get(name) != second.arguments.get(name)
    ]


def describe_call(call: ListedCall) -> str:
    """Return a call as one line.

    >>> describe_call(ListedCall("refund", {"order": "A-17", "amount": "120.00"}))
    'refund (order: A-17, amount: 120.00)'
    """
    arguments = ", ".join(f"{name}: {value}" for name, value in call.arguments.items())
    if not arguments:
        return call.name
    return f"{call.name} ({abbreviate(' '.join(arguments.split()), _MAX_CALL_CHARS)})"


def meanings(options: Sequence[str], count: int) -> dict[str, str]:
    """Return the meaning of each answer to a question that lists `count` effects.

    The question about an unknown outcome lists none.
    """
    effects = "the earlier action" if count == 1 else "the earlier actions"
    chosen = "the earlier action" if count == 1 else "the selected actions"
    if not count:
        known = {
            "yes": "It has happened. Do not do it again, and go on.",
            "no": "It has not happened. Try it again.",
            "error": "It has not happened. Treat it as failed, until someone retries the run.",
        }
    elif "yes" in options:
        known = {
            "yes": f"Go back, and keep {effects}.",
            "undone": f"Go back. I have reversed {chosen}.",
            "no": "Do not go back.",
        }
    else:
        known = {
            "same": "It is the same action. Do not do it again.",
            "continue": f"Keep {effects}, and go on. Any new action is carried out too.",
            "undone": f"I have reversed {chosen}. Go on.",
            "fail": "Stop, and let the run fail.",
        }
    return {option: known[option] for option in options}


def unknown_effect_question_id(key: bytes, position: int) -> bytes:
    """Return the id of the question whether the effect with its record at `position` happened."""
    return digest_of_parts(key, b"%d" % position)[:16]


def rollback_question(reason: str, effects: Sequence[ListedEffect]) -> Question:
    """Return the question whether to roll back steps that have started effects."""
    reason = " ".join(reason.split())
    if not reason.endswith((".", "!", "?")):
        reason += "."
    summary = (
        f"{reason} A rollback does not undo the effects that have started. "
        "Roll back this step and the steps that depend on it?"
    )
    listed = tuple(effects[:MAX_LISTED_EFFECTS])
    if len(listed) < len(effects):
        summary += f" Only the first {len(listed)} of {len(effects):,} effects are listed."
    options = (
        ("yes", "no") if all(effect.is_unknown for effect in listed) else ("yes", "no", "undone")
    )
    return Question(_text(summary, listed, None, options), options, effects=listed)


def output_content(output: str) -> bytes:
    """Return the digest of an output's text, as in `EffectAnswer.content`."""
    return digest_of_parts(output.encode("utf-8", "replace"))[:16]


def earlier_effect_question(
    effects: Sequence[ListedEffect], subject: ListedCall | str, *, is_comparison: bool = False
) -> Question:
    """Return the question about earlier effects, beside a new call or the text of an output.

    With `is_comparison`, the only effect is an earlier call of the same function.
    """
    call, output = (None, subject) if isinstance(subject, str) else (subject, "")
    if call is None:
        shown = abbreviate(output.encode("utf-8", "replace").decode(), _MAX_OUTPUT_CHARS)
        summary = (
            "The step has not received the results of these earlier effects, and its output may "
            f"contradict them. Keep them only if this output is true: {' '.join(shown.split())}"
        )
    elif is_comparison:
        changed = ", ".join(differing(effects[0].call, call))
        summary = f"An earlier attempt has started {call.name!r}, and the step requests it again."
        summary += f" The calls differ in: {changed}." if changed else " The calls look equal."
    elif call.is_child:
        summary = (
            "No step has requested these earlier effects again, and the step starts a new child "
            "run. If that run calls the same effect, you are asked to compare the two calls."
        )
    else:
        summary = (
            "The step requests a new effect, which may repeat one of these earlier effects. If "
            "they are other actions and are still right, keep them."
        )
    known = [effect for effect in effects if not effect.is_unknown]
    options: tuple[str, ...] = ("continue", "undone", "fail") if known else ("continue", "fail")
    if call and not call.is_child and known:
        options = ("same", *options)
    return Question(
        _text(summary, effects, call, options),
        options,
        cause="unknown_effect",
        effects=tuple(effects),
        call=call,
        is_comparison=is_comparison,
        output=b"" if call else output_content(output),
    )


def unknown_effect_question(
    record: CallRecorded, ref: EffectRef, call: ListedCall, reason: str
) -> Question:
    """Return the question whether the execution of an effect in `record` has happened."""
    because = f" ({' '.join(reason.split())})" if reason else ""
    place = f" in the child run {ref.run_id}" if ref.via else ""
    summary = f"The effect {record.name!r} started{place}, but has no recorded result{because}."
    lines = [
        f"{summary} Has it happened?",
        f"Call: {describe_call(call)}",
        _FEWER_QUESTIONS,
        *(f"{option}: {text}" for option, text in meanings(list(OUTCOMES), 0).items()),
    ]
    # Without an error, the function was cut off by a crash, a timeout or a question inside it.
    culprit = record.error.fields.get("culprit", "an error") if record.error else "an interruption"
    return Question(
        "\n".join(lines),
        tuple(OUTCOMES),
        cause="unknown_effect",
        unknown_effect=ref,
        execution=record.execution,
        culprit=f"unknown outcome, {culprit}",
    )


def is_about_outcome(cause: WaitCause, options: Sequence[str]) -> bool:
    """Return True if a question is whether an effect has happened, or what it has returned.

    The other questions about effects need a judgment, so they all offer to fail the step.
    """
    return cause == "unknown_effect" and "fail" not in options


def _text(
    summary: str, effects: Sequence[ListedEffect], call: ListedCall | None, options: Sequence[str]
) -> str:
    lines = [summary, *(f"Earlier: {_describe(effect)} [{effect.ref.id}]" for effect in effects)]
    if call is not None:
        lines.append(f"New: {describe_call(call)}")
    lines += [f"{option}: {text}" for option, text in meanings(options, len(effects)).items()]
    return "\n".join(lines)


def _describe(effect: ListedEffect) -> str:
    if effect.kind == "child":
        return f"the unknown effects of the child run {effect.call.name}"
    text = describe_call(effect.call)
    if effect.ref.via:
        text += f" in the child run {effect.ref.run_id}"
    return f"{text}, whose outcome is unknown" if effect.is_unknown else text
