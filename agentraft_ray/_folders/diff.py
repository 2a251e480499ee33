"""The changes of a folder in the format of `git diff`."""

from __future__ import annotations

import base64
import difflib
import hashlib
import os
import re
import string
import zlib
from collections.abc import Iterator, Sequence

from agentraft_ray._folders.changes import as_text
from agentraft_ray._folders.entries import DIRECTORY, LINK, TreeEntry, is_file, plain_digest

_CONTEXT_LINES = 3
_BINARY_LINE_BYTES = 52
_LENGTH_LETTERS = string.ascii_uppercase + string.ascii_lowercase
_MAX_COMPARED_LINES = 10_000  # difflib is quadratic, so a longer part is replaced as a whole.


def diff_lines(
    path: str,
    old: TreeEntry | None,
    new: TreeEntry | None,
    *,
    is_patch: bool = False,
    is_converted: bool = False,
) -> Iterator[str]:
    """Yield the diff of one path. A line that starts with "#" stands for a directory.

    Unless the diff `is_patch`, such a line also stands for a file that is not UTF-8 text.
    `is_converted` tells that Git reads the CRLF line ends of the old file as LF.
    """
    if TreeEntry(DIRECTORY) in (old, new):
        verb = "new" if new == TreeEntry(DIRECTORY) else "deleted"
        yield f"# {verb} directory {_quote(f'b/{path}')}\n"
    old = old if is_file(old) else None
    new = new if is_file(new) else None
    if old and new and (old.mode == LINK) != (new.mode == LINK):
        yield from diff_lines(path, old, None, is_patch=is_patch, is_converted=is_converted)
        yield from diff_lines(path, None, new, is_patch=is_patch)
    elif old or new:
        yield from _diff_file(path, old, new, is_patch=is_patch, is_converted=is_converted)


def note_line(path: str, note: str) -> str:
    """Return a line about a path that `git apply` skips."""
    return f"# {_quote(f'b/{path}')}: {note}\n"


def describe_entry(entry: TreeEntry | None) -> str:
    """Return the size, mode and digest of a file that a diff does not show."""
    if entry is None or entry.mode == DIRECTORY:
        return "no file"
    return f"{len(entry.data):,} bytes, mode {entry.mode}, digest {plain_digest(entry).hex()[:12]}"


def _diff_file(
    path: str, old: TreeEntry | None, new: TreeEntry | None, *, is_patch: bool, is_converted: bool
) -> Iterator[str]:
    before = as_text(old.data) if old else ""
    after = as_text(new.data) if new else ""
    if (before is None or after is None) and not is_patch:
        yield note_line(path, f"binary, from {describe_entry(old)} to {describe_entry(new)}")
        return
    old_name = _quote(f"a/{path}")
    new_name = _quote(f"b/{path}")
    yield f"diff --git {old_name} {new_name}\n"
    if old and new and old.mode != new.mode:
        yield f"old mode {old.mode}\nnew mode {new.mode}\n"
    elif old and not new:
        yield f"deleted file mode {old.mode}\n"
    elif new and not old:
        yield f"new file mode {new.mode}\n"
    if before is None or after is None:
        if old and is_converted:  # Git compares the id of the file after that conversion.
            old = TreeEntry(old.mode, old.data.replace(b"\r\n", b"\n"))
        yield from _binary_patch(old, new)
    elif before != after:
        end = "\t\n" if " " in path else "\n"  # The tab marks the end of the name.
        yield f"--- {old_name}{end}" if old else "--- /dev/null\n"
        yield f"+++ {new_name}{end}" if new else "+++ /dev/null\n"
        for line in _hunks(_split_lines(before), _split_lines(after)):
            yield line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"


def unappliable_lines(path: str) -> str:
    """Return a placeholder for an unreadable file. It makes `git apply` reject the patch."""
    names = _quote(f"a/{path}"), _quote(f"b/{path}")
    return "diff --git {0} {1}\nindex 0..1\nBinary files {0} and {1} differ\n".format(*names)


def _binary_patch(old: TreeEntry | None, new: TreeEntry | None) -> Iterator[str]:
    """Yield the new content as `git diff --binary` does, for a repository with SHA-1."""
    yield f"index {_blob_id(old)}..{_blob_id(new)}\n"
    content = new.data if new else b""
    yield f"GIT binary patch\nliteral {len(content)}\n"
    packed = zlib.compress(content)
    for start in range(0, len(packed), _BINARY_LINE_BYTES):
        part = packed[start : start + _BINARY_LINE_BYTES]
        yield f"{_LENGTH_LETTERS[len(part) - 1]}{base64.b85encode(part, pad=True).decode()}\n"
    yield "\n"


def _blob_id(entry: TreeEntry | None) -> str:
    if entry is None:
        return "0" * 40
    blob = b"blob %d\0%s" % (len(entry.data), entry.data)
    return hashlib.sha1(blob, usedforsecurity=False).hexdigest()


def _split_lines(text: str) -> list[str]:
    """Split a text as Git does. `str.splitlines` also splits at "\\r" and other characters."""  # noqa: D301
    return re.findall(r"[^\n]*\n|[^\n]+", text)


class _Matcher(difflib.SequenceMatcher[str]):
    """A matcher that searches only between the equal start and the equal end of two files."""

    def __init__(self, before: list[str], after: list[str]) -> None:
        super().__init__()
        start = count_equal(before, after)
        end = count_equal(before[start:][::-1], after[start:][::-1])
        old = before[start : len(before) - end]
        new = after[start : len(after) - end]
        inner = []
        if max(len(old), len(new)) <= _MAX_COMPARED_LINES:
            inner = difflib.SequenceMatcher(None, old, new).get_matching_blocks()
        self._blocks = [
            difflib.Match(0, 0, start),
            *(difflib.Match(start + a, start + b, size) for a, b, size in inner if size),
            difflib.Match(len(before) - end, len(after) - end, end),
        ]

    def get_matching_blocks(self) -> list[difflib.Match]:
        return self._blocks


def count_equal(first: Sequence[str], second: Sequence[str]) -> int:
    """Return the number of equal lines at the start of two files."""
    differences = (at for at, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differences, min(len(first), len(second)))


def _hunks(before: list[str], after: list[str]) -> Iterator[str]:
    for group in _Matcher(before, after).get_grouped_opcodes(_CONTEXT_LINES):
        first, last = group[0], group[-1]
        yield f"@@ -{_range(first[1], last[2])} +{_range(first[3], last[4])} @@\n"
        for tag, old_start, old_end, new_start, new_end in group:
            sign = " " if tag == "equal" else "-"
            yield from (sign + line for line in before[old_start:old_end])
            if tag != "equal":
                yield from (f"+{line}" for line in after[new_start:new_end])


def _range(start: int, end: int) -> str:
    if end - start == 1:
        return str(end)
    return f"{start + 1 if end > start else start},{end - start}"


def _quote(name: str) -> str:
    """Return a name as Git writes it. Invisible characters are escaped, so that none can hide."""
    if name.isprintable() and '"' not in name and "\\" not in name:
        return name

    def escape(char: str) -> str:
        if char in '"\\':
            return f"\\{char}"
        return char if char.isprintable() else "".join(f"\\{it:03o}" for it in os.fsencode(char))

    return f'"{"".join(map(escape, name))}"'
