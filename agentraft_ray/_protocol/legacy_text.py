"""The parsers for waits, causes, pauses and actions that release 0.4 stored only as text.

Later releases store fields, so no other module parses these messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

_STEP_END = r"(?=$|: | \(.*\)$| before it runs$)"
_CHILD = re.compile(rf": child run ([^:]+): (.*?){_STEP_END}", re.DOTALL)
_LEASE = re.compile(r"\(lease ([0-9a-f]+)/([0-9a-f]+)\)$")
_ACTION = re.compile(r"May (?:the agent call (.+?) with |(.+?) run with .*\? The rule )", re.DOTALL)


def asked_action(question: str) -> str:
    """Return the tool or effect whose call a question asks to approve, or ""."""
    found = _ACTION.match(question)
    return (found[1] or found[2]) if found else ""


def wait_fields(text: str, steps: Iterable[str]) -> dict[str, Any]:
    """Return the fields of a `Wait`. `steps` has the names of the steps that may be waiting."""
    label, _, rest = text.partition(":")
    kind, cause = ("approval", label) if label in ("rejected", "disagreement") else (label, "")
    if kind not in ("approval", "answer", "entity", "outage", "verifier"):
        return {"kind": kind, "message": rest}
    names = "|".join([*map(re.escape, sorted(steps, key=len, reverse=True)), ".*?"])
    named = re.match(f"({names}){_STEP_END}", rest, re.DOTALL)
    assert named is not None
    rest, children = rest[named.end() :], []
    while child := _CHILD.match(rest):
        children.append((child[1], child[2]))
        rest = rest[child.end() :]
    fields = {"kind": kind, "cause": cause, "step": named[1], "children": tuple(children)}
    if rest == " before it runs":
        return fields | {"is_start": True}
    message = rest[2:-1] if kind == "approval" and rest.startswith(" (") else rest[2:]
    if kind == "verifier":
        fields["error"], _, message = message.partition(": ")
    elif kind == "entity" and (lease := _LEASE.search(message)):
        fields["lease"] = lease.groups()
    return fields | {"message": message}


def cause_kind(cause: str, reason: str) -> str:
    """Return the kind of a row's wait or error."""
    kind = cause.partition(":")[0]
    if kind in ("NonRetryableError", "MaxRetriesExceeded") and "FileUnavailable" in reason:
        return "FileUnavailable"
    return "approval" if kind in ("rejected", "disagreement") else kind


def pause_fields(text: str) -> tuple[str, str]:
    """Return the reason for a batch's pause, and the last failure before it."""
    reason, _, failure = text.partition(" Last failure: ")
    return reason, failure


def rejecting_verifier(message: str) -> str:
    """Return the name of the verifier in the message of a `CallRejected`."""
    return message.partition(" rejected ")[0].partition(" could ")[0]
