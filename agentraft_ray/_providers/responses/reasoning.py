"""The removal of reasoning that a server has left in the text of a reply."""

from __future__ import annotations

import re

# Tags that open a model's reasoning, such as <think>, [THINK], ◁think▷, <seed:think> and
# <|begin_of_thought|>. Some models use channels instead.
_THINKING = re.compile(
    r"\s*([<\[◁]\|?(?:\w{1,12}:|begin_of_)?(?:think|thought|reason|analysis|reflection|"
    r"scratchpad)\w{0,8}\|?[>\]▷])",
    re.IGNORECASE,
)
_CHANNEL = re.compile(r"\s*(?:<\|start\|>\w{0,20})?<\|channel\|>")
_ANSWER_CHANNEL = "<|channel|>final<|message|>"
_CONTROL = re.compile(r"<\|(?:return|end|im_end|eot_id|endoftext)\|>\s*\Z")


def without_reasoning(reply: str) -> str | None:
    """Return a reply without its leading reasoning, or None if the reasoning never ends."""
    if _CHANNEL.match(reply):
        _, is_there, answer = reply.rpartition(_ANSWER_CHANNEL)
        return _CONTROL.sub("", answer) if is_there else None
    opening = _THINKING.match(reply)
    if opening is None:
        return reply
    tag = opening[1]
    closing = tag.replace("begin", "end") if "begin" in tag else f"{tag[0]}/{tag[1:]}"
    end = re.compile(re.escape(closing), re.IGNORECASE).search(reply, opening.end())
    return reply[end.end() :] if end else None
