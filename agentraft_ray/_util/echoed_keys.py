"""The masking of API keys that a provider repeats in an error message, in whole or in part."""

import re
from collections import deque
from collections.abc import Iterable, Mapping

_MASK = "[key]"
_HEADERS = ("authorization", "x-api-key", "api-key", "x-goog-api-key")
# A shorter key is a placeholder for a local server, and may be an ordinary word.
_MIN_KEY_CHARS = 8
_WORD = r"[\w*.…-]*[\w*]"
# The first group of each pattern is kept.
_ECHOES = (
    re.compile(rf"(API key provided: |API key ?= ?|api_key:(?=\w)){_WORD}", re.IGNORECASE),
    # The provider has masked the middle or the start of the key.
    re.compile(
        rf"(\b(?:api_?)?key\b[^\n*]{{0,40}}?[ '\"`])(?=[\w-]*(?:\*{{3}}|\w(?:\.{{3}}|…)\w)){_WORD}",
        re.IGNORECASE,
    ),
    re.compile(rf"(\b)sk-(?=[\w-]*(?:\*|\.{{3}}|…)|[\w-]{{20}}){_WORD}"),
)
# An SDK may remove the credentials from the request in its exception, but not from the message.
_of_failed_requests = deque[str](maxlen=1_024)


def remember_keys(headers: Mapping[str, str]) -> None:
    """Let `mask_keys` mask the credentials of a request that has received an error status."""
    _of_failed_requests.extend({*find_keys(headers)}.difference(_of_failed_requests.copy()))


def find_keys(headers: Mapping[str, str]) -> list[str]:
    """Return the credentials in a request's headers, whose names are not case-sensitive."""
    return [str(headers[name]).rpartition(" ")[2] for name in _HEADERS if name in headers]


def mask_keys(text: str, keys: Iterable[str] = ()) -> str:
    """Return `text` without the given or remembered keys, or any that a provider has quoted.

    >>> mask_keys("Incorrect API key provided: sk-proj-****a1B2. See your account.")
    'Incorrect API key provided: [key]. See your account.'
    >>> mask_keys("The API key is invalid: tenant-7-secret", ["tenant-7-secret"])
    'The API key is invalid: [key]'
    """
    for key in (*keys, *_of_failed_requests.copy()):
        if len(key) >= _MIN_KEY_CHARS:
            text = text.replace(key, _MASK)
    for echo in _ECHOES:
        text = echo.sub(rf"\1{_MASK}", text)
    return text
