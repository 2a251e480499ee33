"""The members of a list of verifiers, read from the identity that a plan stores."""

from __future__ import annotations

import re
from functools import lru_cache

from agentraft_ray._util.identity import digest

__all__ = ["id_of", "member_ids"]

_PANEL = re.compile(r"[^()]*\(veto, k=(\d+), \[(.*)\]\)", re.DOTALL)
_TOKEN = re.compile(r"""(?<!\w)'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|[()\[\]{}]|, """)


def id_of(identity: str) -> str:
    """Return the short id of the verifier with this identity."""
    return digest(ascii(identity).encode()).hex()[:16]


@lru_cache(maxsize=256)
def member_ids(identity: str) -> frozenset[str]:
    """Return the ids of the verifiers that must each pass an output for this verifier to pass it.

    Only a list and `AllOf` have several. Any other panel gives one verdict as a whole.

    >>> member_ids("all-of(veto, k=2, [a(x, y), b])") == {id_of("a(x, y)"), id_of("b")}
    True
    """
    if (panel := _PANEL.fullmatch(identity)) and len(parts := _split(panel[2])) == int(panel[1]):
        return frozenset().union(*map(member_ids, parts))
    return frozenset([id_of(identity)] if identity else [])


def _split(text: str) -> list[str]:
    """Split text at the commas outside brackets and quotes, or return [] if it is unbalanced."""
    parts = []
    depth = 0
    start = 0
    for token in _TOKEN.finditer(text):
        if token[0] in ("(", "[", "{"):
            depth += 1
        elif token[0] in (")", "]", "}"):
            depth -= 1
        elif token[0] == ", " and depth == 0:
            parts.append(text[start : token.start()])
            start = token.end()
        if depth < 0:
            return []
    return [] if depth else [*parts, text[start:]]
