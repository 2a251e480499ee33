"""The paths of working copies, which differ in every execution of a step.

A new path keeps the threads and processes of an earlier attempt away from its retry. But prompts,
arguments and results contain the path. So a call is identified with `NEUTRAL` in its place, and a
replayed result receives the current path.

A path states the length of its temporary directory. It can therefore be found in any text, even if
it comes from a node that has another temporary directory.
"""

import os
import re
import secrets
import tempfile

MARK = "/agentraft-work-"
NEUTRAL = f"{MARK}0/0000000000/work"
"""The path that stands for any working copy."""

_END = re.compile(rf"{MARK}\d+/(?P<length>[0-9a-f]{{3}})[0-9a-f]{{7}}/work")


def new_workdir() -> str:
    """Return an unused path. Its parent is for one copy, and its grandparent for one user."""
    temporary = os.path.realpath(tempfile.gettempdir()).rstrip("/")
    return f"{temporary}{MARK}{os.geteuid()}/{len(temporary):03x}{secrets.token_hex(4)[:7]}/work"


def find_workdirs(text: str, workdir: str) -> list[tuple[int, int, str]]:
    """Return the start and end of each working copy's path in a text, and its replacement."""
    found = []
    previous_end = 0
    for match in _END.finditer(text):
        start = match.start() - int(match["length"], 16)
        if start >= previous_end and text[start] == "/":
            found.append((start, match.end(), workdir))
        elif workdir == NEUTRAL:  # The text has only the end, which may continue another text.
            found.append((*match.span(), NEUTRAL))
        previous_end = match.end()
    return found


def relocate_text(text: str, workdir: str = NEUTRAL) -> str:
    """Return a text in which `workdir` replaces the path of any working copy."""
    if MARK not in text:
        return text
    parts = []
    done = 0
    for start, end, new in find_workdirs(text, workdir):
        parts += [text[done:start], new]
        done = end
    return "".join(parts) + text[done:]


def relocate_bytes(data: bytes, workdir: str = NEUTRAL) -> bytes:
    """Apply `relocate_text` to UTF-8 text. Other data is returned unchanged."""
    if b"/agentraft-work-" not in data or b"\0" in data:
        return data
    try:
        return relocate_text(data.decode(), workdir).encode()
    except UnicodeError:
        return data
