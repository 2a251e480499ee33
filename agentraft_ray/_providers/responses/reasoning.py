"""The removal of reasoning that a server has left in the text of a reply."""

import itertools
import re
from collections.abc import Callable, Iterator, Sequence

from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import OutputRejected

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
_MAX_TAGS = 64
# A tag between quotes or between the words of a sentence. NUL stands for the tag.
_MENTION = re.compile(r"(?s)\w \0[ .,]|.?([`'\"])\0\1")


def may_have_reasoning(reply: str) -> bool:
    """Return whether a reply has a tag that may start or end reasoning."""
    return bool(_OPENING.match(reply) or _CHANNEL.match(reply) or _CLOSING.search(reply))


def possible_answers(reply: str) -> Iterator[str]:
    """Yield a reply, and then the text after each of its first closing tags."""
    yield reply
    for tag in itertools.islice(_CLOSING.finditer(reply), _MAX_TAGS):
        yield _without_control(reply[tag.end() :], ())


def without_reasoning(
    reply: str,
    prompt: str = "",
    *,
    row: Sequence[str] = (),
    is_text: bool = False,
    has_answer: Callable[[str], object] = lambda _: False,
) -> str | None:
    """Return a reply without its leading reasoning, or None if the reasoning never ends.

    A chat template may put the opening tag into the prompt, so a closing tag alone also ends
    reasoning, unless the reply quotes it.

    Args:
        reply: The model's text.
        prompt: The text that the model may be quoting.
        row: The texts of the row, which are never removed if the reply repeats their tags.
        is_text: Whether the answer is free text, for which a prompt may request tags such as
            ``<analysis>``.
        has_answer: Returns True if the text before a closing tag is already the answer.

    Raises:
        OutputRejected: The model's own reasoning cannot be told from the row's text.
    """
    opening = _OPENING.match(reply)
    if channel := _CHANNEL.match(reply):
        if ends := list(_ANSWER_CHANNEL.finditer(reply)):
            end = ends[0] if _count(ends[-1][0], row) else ends[-1]
            return _answer(reply, end[0], _without_control(reply[end.end() :], row), row)
        return None if "<" in channel[0] else reply
    if opening and (
        opening["own"] or not is_text or (opening[1] in _AMBIGUOUS and opening[1] not in prompt)
    ):
        tag = opening[1]
        closing = tag.replace("begin", "end") if "begin" in tag else f"{tag[0]}/{tag[1:]}"
        found = re.compile(re.escape(closing), re.IGNORECASE).search(reply, opening.end())
        return _answer(reply, closing, reply[found.end() :], row) if found else None
    if (found := _CLOSING.search(reply)) is None:
        return reply
    before = reply[: found.start()]
    tag = found[0]
    is_quoted = (
        tag.replace("/", "") in before
        or (tag in prompt and not before.endswith("\n") and not _count(tag, row))
        or _is_mention(found)
    )
    if has_answer(before):
        return reply
    if is_quoted:
        # A model that reasons about the tags of its row also quotes them.
        if 0 < _count(tag, row) < _count(tag, [reply]):
            raise _surplus_error(reply, tag)
        return reply
    return _answer(reply, tag, _without_control(reply[found.end() :], row), row)


def _answer(reply: str, closing: str, rest: str, row: Sequence[str]) -> str:
    """Return `rest`, which follows the first closing tag, unless the row may have that block."""
    if not (in_row := _count(closing, row)):
        return rest
    in_reply = len(_occurrences(closing, reply))
    if in_reply <= in_row:
        warn_once(
            "A reply starts with a block that ends in %s, which is kept because its row has that "
            "tag too. If it is the model's own reasoning, use a typed output.",
            closing,
        )
        return reply
    # The first block may also be a copy of the row's, as in a request for two variants.
    may_be_copy = any(without_reasoning(text) != text for text in row)
    has_second_block = _OPENING.match(rest) or _CHANNEL.match(rest)
    if in_reply == in_row + 1 and (has_second_block or not may_be_copy):
        return rest
    raise _surplus_error(reply, closing)


def _surplus_error(reply: str, closing: str) -> OutputRejected:
    return OutputRejected(
        f"The reply has more {closing} tags than its row, so its reasoning cannot be told from "
        "the row's text. Use a typed output.",
        hint="Reply only with the requested text, without reasoning of your own.",
        output=reply,
    )


def _count(closing: str, row: Sequence[str]) -> int:
    """Return the number of closing tags in the texts that do more than mention such tags."""
    count = 0
    for text in row:
        closings = _occurrences(closing, text)
        if not all(map(_is_mention, closings + _occurrences(closing.replace("/", ""), text))):
            count += len(closings)
    return count


def _occurrences(tag: str, text: str) -> list[re.Match[str]]:
    return list(re.finditer(re.escape(tag), text, re.IGNORECASE))


def _is_mention(tag: re.Match[str]) -> bool:
    before = tag.string[max(0, tag.start() - 2) : tag.start()]
    return bool(_MENTION.match(f"{before}\0{tag.string[tag.end() : tag.end() + 1]}"))


def _without_control(answer: str, row: Sequence[str]) -> str:
    control = _CONTROL.search(answer)
    if control is None or any(control[0].strip() in text for text in row):
        return answer
    return answer[: control.start()]
