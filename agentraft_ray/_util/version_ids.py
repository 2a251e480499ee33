"""The relation between the version of a pipeline with first stages and that of its pilot.

The large model's answer is also a valid result of a step that has a first stage. Rows that ran
before such a stage was added are therefore not stale.
"""

from __future__ import annotations

import re

__all__ = ["covers", "extension_of"]

_EXTENSION = re.compile(r"~[0-9a-f]+")


def extension_of(pilot: str, own: str) -> str:
    """Return a digest that `covers` the `pilot` digest, and changes with `own`."""
    return own if own == pilot else f"{pilot}~{own}"


def covers(version: str, ids: str) -> bool:
    """Return True if work that ran under `ids`, joined by "+", is current under `version`.

    >>> covers("a~b.c", "a.c"), covers("a~b.c", "a.c+a~b.c"), covers("a.c", "a~b.c")
    (True, True, False)
    """
    return ids == version or {*ids.split("+")} <= {version, _EXTENSION.sub("", version)}
