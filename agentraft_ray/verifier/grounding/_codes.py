"""Detects a field that holds only a part of a code, such as "604" for the postcode 604-8571."""

import re

from agentraft_ray.verifier.grounding._mentions import exact, mentions
from agentraft_ray.verifier.grounding._sources import Sources

CODE_KEYS = frozenset(
    (
        "code postcode zipcode zip plz id identifier number no ref reference sku serial isbn iban "
        "phone telephone fax account"
    ).split()
)

_CONTEXT_CHARS = 64
_PART = r"(?:[A-Za-z]*+\d[A-Za-z\d]*+|[A-Z]++)"
_CODE = re.compile(
    rf"(?<![A-Za-z\d])(?:{_PART}(?:[-\u2010\u2011/._]{_PART})+"
    r"|[A-Z]{1,2}\d[A-Z\d]? \d[A-Z][A-Z\d])(?![A-Za-z\d])"  # British and Canadian postcodes
)
_NUMBER = r"(?:0|[1-9]\d*)(?:\.\d+)?"
_RANGE = re.compile(rf"({_NUMBER})[-\u2010\u2011]({_NUMBER})[a-z]*")
# Decimals, ratios, and periods between two dates or times.
_VALUES = re.compile(
    r"[\d.]+\.\d{3}|\d+\.\d+[A-Za-z]*|[\d.]{1,3}/\d{1,3}|(?i:\d+(?:[ap]m)?-\d+[ap]m)"
    r"|(?:(?:\d{4}-\d\d-\d\d|\d\d?[./]\d\d?[./]\d{4})[-/]?){2}"
)


def is_partial_code(leaf: str | int, sources: Sources) -> bool:
    """Return whether `leaf` occurs in the sources, but only within longer codes."""
    value = leaf.strip() if isinstance(leaf, str) else str(exact(leaf))
    if not value or len(value) > _CONTEXT_CHARS:
        return False
    pattern = re.compile(rf"(?<![A-Za-z\d]){re.escape(value)}(?![A-Za-z\d])", re.IGNORECASE)
    are_parts = (
        _is_within_code(found)
        for index in sources.indexes
        for found in pattern.finditer(index.text)
    )
    return next(are_parts, False) and all(are_parts)


def _is_within_code(found: re.Match[str]) -> bool:
    text = found.string
    start, end = found.span()
    for code in _CODE.finditer(text, max(0, start - _CONTEXT_CHARS), end + _CONTEXT_CHARS):
        if code.start() <= start and end <= code.end() and code[0] != found[0]:
            has_digit = any(map(str.isdigit, code[0]))
            return has_digit and not (_VALUES.fullmatch(code[0]) or _is_range(code))
    return False


def _is_range(code: re.Match[str]) -> bool:
    """Return whether two joined numbers ascend, and are small, round, years or quantities."""
    ends = _RANGE.fullmatch(code[0])
    if ends is None or (low := float(ends[1])) >= (high := float(ends[2])):
        return False
    if (
        high <= 100
        or 1800 <= low < high <= 2100
        or (low % 10 == high % 10 == 0 and high <= 10 * low)
    ):
        return True
    first = next(mentions(code.string[max(0, code.start() - 1) : code.end() + _CONTEXT_CHARS]))
    return bool(first.units) or first.size > 1
