"""The removal of reasoning that a server has left in the text of a reply."""

from __future__ import annotations

import re
from collections.abc import Callable

# Tags that open a model's reasoning, such as <think>, [THINK], ◁think▷, <seed:think> and
# <|begin_of_thought|>.
_OPENING = re.compile(
    r"\s*([<\[◁]\|?(?:\w{1,12}:|begin_of_)?(?:(?P<own>think|thought\|)|thought|reason|analysis|"
    r"reflection|scratchpad)\w{0,8}\|?[>\]▷])",
    re.IGNORECASE,
)
# The markers of gpt-oss, which a server may strip to their words, and of Gemma.
_CHANNEL = re.compile(r"\s*(?:(?:<\|start\|>\w{0,20})?<\|channel\|?>|analysis[A-Z])")
_ANSWER = r"<\|channel\|>final[^\n]{0,40}?<\|message\|>|<channel\|>"
_ANSWER_CHANNEL = re.compile(rf"{_ANSWER}|assistantfinal")
_CONTROL = re.compile(r"<\|(?:return|end|im_end|eot_id|endoftext)\|>\s*\Z")
# Some servers put reasoning into these tags, but a prompt may also request them.
_AMBIGUOUS = ("<reasoning>", "<thought>")
_CLOSING = re.compile(
    rf"[<\[◁]/(?:\w{{1,12}}:)?think(?:ing)?[>\]▷]|</thought>|{_ANSWER}", re.IGNORECASE
)
# A tag between quotes or between the words of a sentence. NUL stands for the tag.
_MENTION = re.compile(r"(?s)\w \0[ .,]|.?([`'\"])\0\1")


def without_reasoning(
    reply: str,
    prompt: str = "",
    *,
    is_text: bool = False,
    has_answer: Callable[[str], object] = lambda _: False,
) -> str | None:
    """Return a reply without its leading reasoning, or None if the reasoning never ends.

    A chat template may put the opening tag into the prompt, so a closing tag alone also ends
    reasoning, unless the reply quotes it.

    Args:
        reply: The model's text.
        prompt: The text that the model may be quoting.
        is_text: Whether the answer is free text, for which a prompt may request tags such as
            ``<analysis>``.
        has_answer: Returns True if the text before a closing tag is already the answer.
    """
    opening = _OPENING.match(reply)
    if channel := _CHANNEL.match(reply):
        if ends := list(_ANSWER_CHANNEL.finditer(reply)):
            return _CONTROL.sub("", reply[ends[-1].end() :])
        return None if "<" in channel[0] else reply
    if opening and (
        opening["own"] or not is_text or (opening[1] in _AMBIGUOUS and opening[1] not in prompt)
    ):
        tag = opening[1]
        closing = tag.replace("begin", "end") if "begin" in tag else f"{tag[0]}/{tag[1:]}"
        end = re.compile(re.escape(closing), re.IGNORECASE).search(reply, opening.end())
        return reply[end.end() :] if end else None
    if (end := _CLOSING.search(reply)) is None:
        return reply
    before = reply[: end.start()]
    tag = end[0]
    after = reply[end.end() :]
    is_quoted = (
        tag.replace("/", "") in before
        or (tag in prompt and not before.endswith("\n"))
        or _MENTION.match(f"{before[-2:]}\0{after[:1]}")
    )
    return reply if is_quoted or has_answer(before) else _CONTROL.sub("", after)
