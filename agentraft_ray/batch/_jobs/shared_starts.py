"""The start that a request shares with others, which a live request reads from the prompt cache."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray._providers.prompt_cache import MIN_CHARS, MIN_REQUESTS
from agentraft_ray._providers.prompt_request import PromptRequest, text_of
from agentraft_ray._values.file import File

__all__ = ["SharedStart", "shared_starts"]


class SharedStart(NamedTuple):
    """The characters of text, and the share of a request's files, that are in its cached start."""

    chars: int = 0
    file_share: float = 0.0


def shared_starts(requests: Sequence[PromptRequest]) -> list[SharedStart]:
    """Return the start of each request that enough of these requests have to justify a write."""
    texts = [f"{request.system}\n{text_of(request.parts)}" for request in requests]
    ranked = sorted(range(len(texts)), key=texts.__getitem__)
    lengths = [0] * len(texts)
    for first in range(len(ranked) - MIN_REQUESTS):
        group = ranked[first : first + MIN_REQUESTS + 1]
        length = len(os.path.commonprefix([texts[group[0]], texts[group[-1]]]))  # noqa: RUF071
        for number in group:
            lengths[number] = max(lengths[number], length)
    return list(map(_start_of, requests, lengths))


def _start_of(request: PromptRequest, length: int) -> SharedStart:
    """Return the whole lines and files among the first characters of a request's text."""
    chars = 0
    files = 0
    pending = ""  # The text since the last file.
    for part in (f"{request.system}\n", *request.parts):
        text = text_of([part])
        if len(text) > length:
            pending += "" if isinstance(part, File) else text[:length]
            break
        length -= len(text)
        if isinstance(part, File):
            chars += len(pending)
            files += 1
            pending = ""
        else:
            pending += text
    else:
        pending += "\n"
    chars += pending.rfind("\n") + 1
    if not files:
        return SharedStart(chars if chars >= MIN_CHARS else 0)
    return SharedStart(chars, files / sum(isinstance(part, File) for part in request.parts))
