"""Quotes offending values for hints, errors and evidence.

Quoted values are truncated and escaped, and credentials are masked. An evidence line that names a
value ends with that value as JSON, for example
``number at line 2: "9,876"``. A truncated value is followed by ``...``, so the string is always a
literal part of the output. `offending_values` parses the values back.
"""

import json
import re
from collections.abc import Container, Iterable
from typing import Any

from agentraft_ray._util.tracebacks import without_secrets
from agentraft_ray._util.untrusted_text import replace_hidden
from agentraft_ray._values.content import leaves, render

MAX_QUOTED_CHARS = 80
MASK = "[secret]"

_MAX_LISTED = 5
_CONTEXT_CHARS = 300
_EVIDENCE = re.compile(r': (?:("(?:[^"\\\n]|\\.)*+")(?:\.\.\.)?|(-?\d[\d.e+-]*|true|false))\Z')
_SECRET_NAME = (
    r"(?:pass(?:word|wd|phrase|code)|secret|(?:api|access|private|secret)[ _-]?key|token"
    r"|credentials?|\bpin|\bcvv)"
)
_SECRET_FIELD = re.compile(rf"{_SECRET_NAME}(?:\[\d+\])*\Z", re.IGNORECASE)
_SECRET = re.compile(
    # Well-known prefixes.
    r"\b(?:[sr]k[-_]|gh[opsur]_|github_pat_|glpat-|xox[a-z]-|hf_|AIza|AKIA|ASIA|eyJ)[\w.+/=-]{12,}"
    # A long random token.
    r"|(?<![\w+/])(?=[\w+/]*[a-z])(?=[\w+/]*[A-Z])(?=[\w+/]*\d)[A-Za-z\d+/]{24,}"
    r"|\b[\da-f]{32,}\b"
    r"|(?<=://)[^\s/@]+(?=@)"
    rf"|(?i:\b(?:Bearer|Basic) +(?=[\w.~+/=-]*\d)|{_SECRET_NAME}[\"'*]{{0,2}}(?: ?[:=]"
    rf"| is:?) *[\"'*`]{{0,2}} ?)(?P<value>[^\s\"']+)"
)


def quote_value(
    value: Any,
    *,
    path: str = "",
    text: str = "",
    start: int = 0,
    max_chars: int = MAX_QUOTED_CHARS,
) -> str:
    r"""Return `value` as a truncated JSON string, or `MASK` if it looks like a credential.

    Args:
        value: The offending value. A number or boolean gets no quotation marks, and other data is
            quoted as its JSON.
        path: The field that holds the value. Values of fields such as ``password`` are masked.
        text: The text that contains the value, which shows whether the value is part of a
            credential.
        start: The position of the value in `text`.
        max_chars: The number of characters to keep.

    >>> print(quote_value('a "b"'), quote_value("abcdef", max_chars=3))
    "a \"b\"" "abc"...
    >>> print(quote_value("hunter2", path="user.password"))
    [secret]
    """
    whole = value if isinstance(value, str) else " ".join(render(value).split())
    if _SECRET_FIELD.search(path) or _is_within_secret(text or whole, start):
        return MASK
    if isinstance(value, (int, float)) and len(whole) <= max_chars:
        return whole
    shown = _SECRET.sub(_mask_secret, without_secrets(whole[: max_chars + _CONTEXT_CHARS]))
    return f'"{_escape_text(shown[:max_chars])}"' + ("..." if len(shown) > max_chars else "")


def quoted_leaves(value: Any, paths: Container[str]) -> dict[str, str]:
    """Return the quoted scalar at each of the given paths in `value`.

    Paths that hold None or a container are omitted.
    """
    return {
        path: quote_value(leaf, path=path)
        for path, leaf in leaves(value)
        if path in paths and leaf is not None
    }


def escape_path(path: str) -> str:
    """Truncate and escape a field path, because its keys come from the untrusted output."""
    return _escape_text(_SECRET.sub(_mask_secret, path[: 2 * MAX_QUOTED_CHARS])[:MAX_QUOTED_CHARS])


def evidence_line(problem: str, quoted_value: str) -> str:
    """Return the evidence line ``problem: value``, which `offending_values` can parse."""
    return f"{problem}: {quoted_value}"


def offending_values(evidence: Iterable[str]) -> list[str]:
    """Return the parts of the output that a verdict's evidence names, for highlighting.

    Examples:
        >>> offending_values(['number at line 2: "9,876"', "window 1 of 2"])
        ['9,876']
    """
    values = []
    for line in evidence:
        if found := _EVIDENCE.search(line):
            try:
                values.append(found[2] or json.loads(found[1]))
            except ValueError:  # a custom verifier may write any evidence
                continue
    return list(dict.fromkeys(filter(None, values)))


def listing(items: Iterable[str]) -> str:
    """Join the first few distinct items, and count the others."""
    distinct = list(dict.fromkeys(items))
    more = len(distinct) - _MAX_LISTED
    return ", ".join(distinct[:_MAX_LISTED]) + (f" and {more} more" if more > 0 else "")


def _is_within_secret(text: str, start: int) -> bool:
    first = max(0, start - _CONTEXT_CHARS)
    for found in _SECRET.finditer(text[first : start + 2 * _CONTEXT_CHARS]):
        secret_start, end = found.span("value") if found["value"] else found.span()
        if secret_start <= start - first < end:
            return True
    return False


def _mask_secret(found: re.Match[str]) -> str:
    return found[0].removesuffix(found["value"]) + MASK if found["value"] else MASK


def _escape_text(text: str) -> str:
    return replace_hidden(
        json.dumps(text, ensure_ascii=False)[1:-1],
        lambda char, times: json.dumps(char)[1:-1] * times,
    )
