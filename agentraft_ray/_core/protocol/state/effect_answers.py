"""The answers of humans about earlier effects, and the identities that follow from them.

An undone effect keeps its id and its records. An equal call gets the next id, and with it a new
idempotency key.

A service that remembers the old key therefore performs the new call. Answers are stored as
decisions, which already reach retries, forks and children. If a question lists several effects,
"same" and "undone" must name theirs, because marking a standing payment as undone would pay it
twice.
"""

from collections.abc import Container, Iterable, Sequence

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.calls import ListedEffect, Question
from agentraft_ray._core.protocol.data.values import EffectAnswer, HumanDecision, Payload
from agentraft_ray._core.protocol.state.effect_questions import OUTCOMES
from agentraft_ray._util.identity import digest, digest_of_parts

_NO_OUTPUT = Payload(digest(b""), 0, b"")
_MAX_NAMED_EFFECTS = 20


def current_id(effect_id: bytes, undone: Container[bytes]) -> bytes:
    """Return the id of the effect that takes the place of an undone effect, or the id itself."""
    while effect_id in undone:
        effect_id = digest_of_parts(b"after", effect_id)[:16]
    return effect_id


def call_content(name: str, arguments: bytes) -> bytes:
    """Return the digest of a call's name and arguments, as in `EffectAnswer.content`."""
    return digest_of_parts(name.encode(), arguments)[:16]


def child_source(child_id: bytes, result: bytes) -> bytes:
    """Return the digest under which the result of a child run counts as the source of an effect."""
    return digest_of_parts(child_id, result)[:16]


def with_sources(decision: HumanDecision, sources: Iterable[bytes]) -> HumanDecision:
    """Return the decision that undoes an effect, with further `EffectAnswer.sources`."""
    answer = decision.effect
    assert answer is not None
    united = tuple(sorted({*answer.sources, *sources}))
    return replace(decision, effect=replace(answer, sources=united))


def select_effects(listed: Sequence[ListedEffect], names: Sequence[str]) -> list[ListedEffect]:
    """Return the effects with these ids or names, or all effects if there are no names."""
    return [
        effect
        for effect in listed
        if not names or effect.ref.id in names or effect.call.name in names
    ]


def selection_problem(listed: Sequence[ListedEffect], names: Sequence[str], answer: str) -> str:
    """Return the reason why the answer "same" or "undone" cannot apply to the effects, or ""."""
    known = ", ".join(
        f"{effect.ref.id} ({effect.call.name})" for effect in listed[:_MAX_NAMED_EFFECTS]
    )
    if len(listed) > _MAX_NAMED_EFFECTS:
        known += ", ..."
    for name in names:
        if len(select_effects(listed, [name])) != 1:
            return (
                f"an effect must be given by its id or its unique name, got {name!r:.100}. "
                f"The effects are: {known or 'none'}."
            )
    chosen = select_effects(listed, names)
    if len(chosen) > 1 and (answer == "same" or not names):
        wanted = "one effect" if answer == "same" else "the effects that you have reversed"
        return f"the answer {answer!r} must name {wanted}. Select from: {known}."
    for effect in chosen:
        if effect.is_unknown:
            return (
                f"the outcome of {effect.call.name!r} is unknown, and must be resolved first. Let "
                "the run continue without marking it, and answer whether it has happened."
            )
    return ""


def undoing(effects: Iterable[ListedEffect]) -> list[EffectAnswer]:
    """Return the answers that mark effects as undone, together with the effects inside them."""
    answers = []
    for effect in effects:
        answers.append(EffectAnswer("undone", effect.ref, undone_call=effect.call.content))
        answers += [EffectAnswer("undone", ref) for ref in effect.inner]
    return answers


def answers_to(question: Question, answer: str, names: Sequence[str]) -> list[EffectAnswer]:
    """Return the lasting part of the answer to a question about effects."""
    if question.unknown_effect is not None and question.execution:
        return [EffectAnswer(OUTCOMES[answer], question.unknown_effect, content=question.execution)]
    effects = select_effects(question.effects, names)
    call = question.call
    if answer == "undone":
        answers = undoing(effects)
    elif answer == "same":
        answers = [EffectAnswer("same", effect.ref) for effect in effects]
    elif answer == "continue":
        answers = [EffectAnswer("continue", effect.ref) for effect in effects]
    else:
        return []
    if call is None:
        return [replace(answer, content=question.output) for answer in answers]
    return [
        replace(answer, call=call.id, content=call.content, is_compared=question.is_comparison)
        for answer in answers
    ]


def as_decision(
    answer: EffectAnswer,
    run_id: str,
    step: int,
    name: str,
    at: float,
    *,
    by: str = "",
    note: str = "",
    wait: str = "",
) -> HumanDecision:
    """Return an answer as a decision on the step `name`, which later runs inherit."""
    subject = (answer.kind.encode(), answer.effect.id.encode(), answer.call, answer.content)
    return HumanDecision(
        id=digest_of_parts(*subject, wait.encode()).hex()[:32],
        kind="accept",
        step=step,
        name=name,
        inputs=b"",
        output=_NO_OUTPUT,
        by=by,
        note=note,
        at=at,
        run=run_id,
        about="effect",
        effect=answer,
    )
