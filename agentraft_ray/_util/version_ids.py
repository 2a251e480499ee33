"""The parts of a version's id that stand for first stages and for edited code.

The large model's answer is also a valid result of a step that has a first stage. Rows that ran
before such a stage was added are therefore not stale.
"""

import re

_EXTENSION = re.compile(r"~[0-9a-f]+")
_CODE = re.compile(r"@[0-9a-f]*")


def with_code(digest: str, code: str | None) -> str:
    """Return a digest that also changes with `code`, unless that is None."""
    return digest if code is None else f"{digest}@{code}"


def without_code(version: str) -> str:
    """Return the `CompiledPipeline.version` within a batch's version."""
    return _CODE.sub("", version)


def extension_of(pilot: str, own: str) -> str:
    """Return a digest that `covers` the `pilot` digest, and changes with `own`."""
    return own if own == pilot else f"{pilot}~{own}"


def covers(version: str, ids: str) -> bool:
    """Return True if work that ran under `ids`, joined by "+", is current under `version`.

    >>> covers("a~b.c", "a.c"), covers("a~b.c", "a.c+a~b.c"), covers("a.c", "a~b.c")
    (True, True, False)
    """
    return ids == version or {*ids.split("+")} <= {version, _EXTENSION.sub("", version)}
