"""Estimates of a request's tokens, for limits that apply before its usage is known."""

import re
from collections.abc import Mapping

from agentraft_ray._providers.responses.values import Json

_BYTES_PER_TOKEN = 4
_MEDIA_TOKENS = 1_500  # The tokens of an image depend little on the size of its file.
_ENCODED_MEDIA = re.compile(r"data:[\w/.+-]+;base64,|[A-Za-z0-9+/_-]{1024}")
_MAX_DEPTH = 24
_DEFAULT_OUTPUT_TOKENS = 1_024
_MAX_LOST_OUTPUT_TOKENS = 1_024
_SETTINGS = ("inferenceConfig", "generationConfig", "generation_config", "options")
_OUTPUT_LIMITS = (
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "max_gen_len",
    "maxTokens",
    "maxOutputTokens",
    "num_predict",
)


def estimate_tokens(value: object) -> int:
    """Return the approximate tokens of the text and media in JSON data."""
    return -(-_size(value, _MAX_DEPTH) // _BYTES_PER_TOKEN)


def _size(value: object, depth: int) -> int:
    if isinstance(value, str) and not _ENCODED_MEDIA.match(value):
        return len(value.encode(errors="replace"))
    if isinstance(value, str | bytes):
        return _MEDIA_TOKENS * _BYTES_PER_TOKEN
    if isinstance(value, Mapping):
        value = list(value.values())
    if depth and isinstance(value, list | tuple):
        return sum(_size(item, depth - 1) for item in value)
    return 0


def samples_of(body: Json) -> int:
    """Return the number of replies that a request demands."""
    settings = body.get("generationConfig")
    count = settings.get("candidateCount") if isinstance(settings, Mapping) else body.get("n")
    return max(1, count) if isinstance(count, int) else 1


def output_tokens_of(body: Json) -> int:
    """Return the output limit of all replies to a request, or a typical length without a limit."""
    return samples_of(body) * _limit_of(body)


def _limit_of(body: Json) -> int:
    for settings in (body, *map(body.get, _SETTINGS)):
        for key in _OUTPUT_LIMITS:
            if isinstance(settings, Mapping) and isinstance(limit := settings.get(key), int):
                return limit if limit > 0 else _DEFAULT_OUTPUT_TOKENS
    return _DEFAULT_OUTPUT_TOKENS


def lost_output_tokens(body: Json) -> int:
    """Return the output tokens to charge for a request whose response was lost."""
    return samples_of(body) * min(_limit_of(body), _MAX_LOST_OUTPUT_TOKENS)
