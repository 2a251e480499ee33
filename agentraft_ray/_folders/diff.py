"""The changes of a folder in the format of `git diff`."""

import base64
import difflib
import hashlib
import os
import re
import string
import zlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from agentraft_ray._folders.changes import as_text, is_binary
from agentraft_ray._folders.conversion import Conversion
from agentraft_ray._folders.entries import (
    DIRECTORY,
    EXECUTABLE,
    LINK,
    TreeEntry,
    is_file,
    plain_digest,
)

_CONTEXT_LINES = 3
_BINARY_LINE_BYTES = 52
_LENGTH_LETTERS = string.ascii_uppercase + string.ascii_lowercase
_MAX_COMPARED_LINES = 10_000  # difflib is quadratic, so a longer part is replaced as a whole.


class PatchTarget(NamedTuple):
    """The way in which `git apply` reads the patch of one path."""

    hash_name: str
    conversion: Conversion


def diff_lines(
    path: str, old: TreeEntry | None, new: TreeEntry | None, target: PatchTarget | None = None
) -> Iterator[str]:
    """Yield the diff of one path. A line that starts with "#" stands for a directory.

    With a `target`, the diff is a patch. Otherwise it is for a reader, and such a line also stands
    for a binary file, or names an encoding.
    """
    if TreeEntry(DIRECTORY) in (old, new):
        verb = "new" if new == TreeEntry(DIRECTORY) else "deleted"
        yield f"# {verb} directory {_quote(f'b/{path}')}\n"
    old = old if is_file(old) else None
    new = new if is_file(new) else None
    if old and new and (old.mode == LINK) != (new.mode == LINK):
        yield from diff_lines(path, old, None, target)
        yield from diff_lines(path, None, new, target)
    elif old or new:
        yield from _patch_file(path, old, new, target) if target else _show_file(path, old, new)


def note_line(path: str, note: str) -> str:
    """Return a line about a path that `git apply` skips."""
    return f"# {_quote(f'b/{path}')}: {note}\n"


def describe_entry(entry: TreeEntry | None) -> str:
    """Return the size, mode and digest of a file that a diff does not show."""
    if entry is None or entry.mode == DIRECTORY:
        return "no file"
    return f"{len(entry.data):,} bytes, mode {entry.mode}, digest {plain_digest(entry).hex()[:12]}"


def rejecting_hunk(message: str) -> str:
    """Return a hunk without a file, which `git apply` quotes when it rejects the whole patch."""
    return f"@@ -0,0 +0,0 @@ {message}\n"


def rejecting_lines(path: str, cause: str) -> str:
    """Return a `rejecting_hunk` for a path, after a note that separates it from the last file."""
    message = f"{_quote(path)} has no patch, because {cause}. Use Folder.apply_to()."
    return note_line(path, "no patch") + rejecting_hunk(message)


def _show_file(path: str, old: TreeEntry | None, new: TreeEntry | None) -> Iterator[str]:
    contents = [entry.data if entry else b"" for entry in (old, new)]
    if any(map(is_binary, contents)):
        yield note_line(path, f"binary, from {describe_entry(old)} to {describe_entry(new)}")
        return
    before, after = map(as_text, contents)
    if before is None or after is None:
        # Both sides are decoded alike, so that a change of the encoding is visible.
        before, after = (data.decode("latin-1") for data in contents)
        yield note_line(path, "not UTF-8, so it is shown as Latin-1")
    yield from _header(path, old, new)
    yield from _text_patch(path, old and before, new and after, _CONTEXT_LINES)


def _patch_file(
    path: str, old: TreeEntry | None, new: TreeEntry | None, target: PatchTarget
) -> Iterator[str]:
    """Yield the patch of a file. Git converts the old file before it applies the patch."""
    modes = {entry.mode for entry in (old, new) if entry}
    conversion = Conversion() if LINK in modes else target.conversion
    try:
        old_data, new_data = (conversion.decode(it.data if it else b"") for it in (old, new))
    except ValueError as error:
        yield rejecting_lines(path, str(error))
        yield from _show_file(path, old, new)
        return
    yield from _header(path, old, new)
    stored = conversion.normalize(old_data)
    written = conversion.content_to_write(new_data)
    before, after = as_text(old_data), as_text(new_data)
    # Git LFS leaves content that is not a pointer as it is, so the patch needs no LFS object.
    is_pointer = conversion.is_lfs and stored != old_data
    old_id = _blob_id(old and stored, target.hash_name)
    new_id = _blob_id(new and written, target.hash_name)
    mode = f" {old.mode}" if old and new and old.mode == new.mode else ""
    index = f"index {old_id}..{new_id}{mode}\n"
    # Without a hunk, a patch must change the mode, and Git then converts the file's line ends.
    lacks_hunk = before == after and (bool(mode) or stored != written)
    if before is None or after is None or is_pointer or lacks_hunk:
        yield index
        yield "GIT binary patch\n"
        yield from _literal(written)
        yield from _literal(stored)  # This is for `git apply --reverse`.
        return
    if mode == f" {EXECUTABLE}":  # Git takes the mode from this line if core.fileMode is false.
        yield index
    # Git converts the line ends of the whole file, unless it finds a CRLF in the patch.
    is_mixed = any(0 < text.count("\r\n") < text.count("\n") for text in (before, after))
    context = len(before) if is_mixed and conversion.text != "no" else _CONTEXT_LINES
    yield from _text_patch(path, old and before, new and after, context)


def _header(path: str, old: TreeEntry | None, new: TreeEntry | None) -> Iterator[str]:
    yield f"diff --git {_quote(f'a/{path}')} {_quote(f'b/{path}')}\n"
    if old and new and old.mode != new.mode:
        yield f"old mode {old.mode}\nnew mode {new.mode}\n"
    elif old and not new:
        yield f"deleted file mode {old.mode}\n"
    elif new and not old:
        yield f"new file mode {new.mode}\n"


def _text_patch(path: str, before: str | None, after: str | None, context: int) -> Iterator[str]:
    """Yield the hunks between two texts. None stands for a missing file."""
    if (before or "") == (after or ""):
        return
    end = "\t\n" if " " in path else "\n"  # The tab marks the end of the name.
    yield "--- /dev/null\n" if before is None else f"--- {_quote(f'a/{path}')}{end}"
    yield "+++ /dev/null\n" if after is None else f"+++ {_quote(f'b/{path}')}{end}"
    for line in _hunks(_split_lines(before or ""), _split_lines(after or ""), context):
        yield line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n"


def _literal(content: bytes) -> Iterator[str]:
    """Yield content as `git diff --binary` does."""
    yield f"literal {len(content)}\n"
    packed = zlib.compress(content)
    for start in range(0, len(packed), _BINARY_LINE_BYTES):
        part = packed[start : start + _BINARY_LINE_BYTES]
        yield f"{_LENGTH_LETTERS[len(part) - 1]}{base64.b85encode(part, pad=True).decode()}\n"
    yield "\n"


def _blob_id(data: bytes | None, hash_name: str) -> str:
    digest = hashlib.new(hash_name, usedforsecurity=False)
    if data is None:
        return "00" * digest.digest_size
    digest.update(b"blob %d\0%s" % (len(data), data))
    return digest.hexdigest()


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


def _hunks(before: list[str], after: list[str], context: int) -> Iterator[str]:
    for group in _Matcher(before, after).get_grouped_opcodes(context):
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
