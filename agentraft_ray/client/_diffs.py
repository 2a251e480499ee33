"""The changes of a `Folder`, in a form that a page can draw."""

from dataclasses import dataclass
from typing import Literal

from agentraft_ray._folders.changes import is_binary
from agentraft_ray._folders.entries import EXECUTABLE, LINK, PLAIN, is_file
from agentraft_ray._folders.value import Folder, diff_path, touched_paths
from agentraft_ray._util.display import format_count
from agentraft_ray._util.untrusted_text import replace_hidden

# A browser draws this much in about a second.
_MAX_FILES = 200
_MAX_LINES = 10_000
_MAX_CHARS = 1_000_000
_MAX_FILE_LINES = 2_000
_MAX_LINE_CHARS = 2_000


@dataclass(frozen=True, slots=True)
class FileDiff:
    """The changes of one path. Invisible characters are escaped in all texts.

    Attributes:
        notes: The changes that have no lines, such as a new mode or other binary content.
        lines: The hunks of a unified diff, without the file's header and without line ends.
        is_complete: False if lines were omitted or shortened.
        is_latest: Whether the latest step has changed the path.
    """

    path: str
    status: Literal["added", "deleted", "changed"]
    notes: tuple[str, ...]
    lines: tuple[str, ...]
    is_complete: bool
    is_latest: bool


@dataclass(frozen=True, slots=True)
class FolderDiff:
    """The changes of a folder since its capture.

    Attributes:
        step: The latest step that has edited the folder, or "".
        files: The first changed paths, starting with those of `step`.
        total: The number of all changed paths.
        description: The answers of the steps, with invisible characters escaped.
    """

    step: str
    files: tuple[FileDiff, ...]
    total: int
    description: str = ""


def folder_diff(folder: Folder) -> FolderDiff:
    """Return as much of a folder's diff as a page can show. This never reads its base."""
    touched, changes = set(touched_paths(folder)), folder._changes
    changed = set(folder.changed)
    # A directory is worth a mention only if no changed file lies in it.
    implied = {path[:at] for path in changes for at, char in enumerate(path) if char == "/"}
    paths = sorted(changed | (changes.keys() - implied), key=lambda it: (it not in touched, it))
    files = []
    lines_left, chars_left = _MAX_LINES, _MAX_CHARS
    for path in paths[:_MAX_FILES]:
        file = _file_diff(
            folder, path, path in touched, min(lines_left, _MAX_FILE_LINES), chars_left
        )
        lines_left -= len(file.lines)
        chars_left -= sum(map(len, file.lines))
        files.append(file)
    step = folder._steps[-1] if folder._steps else ""
    return FolderDiff(step, tuple(files), len(paths), _visible(folder.description))


def _file_diff(
    folder: Folder, path: str, is_latest: bool, max_lines: int, max_chars: int
) -> FileDiff:
    old, new, _, was_binary = folder._changes[path]
    notes = []
    if new and new.mode == LINK:
        notes.append("symbolic link")
    elif new and is_file(new) and (old.mode if old and is_file(old) else PLAIN) != new.mode:
        notes.append("executable" if new.mode == EXECUTABLE else "an ordinary file now")
    lines: list[str] = []
    is_complete, is_in_hunk = True, False
    is_hidden = is_binary(new.data) if new else was_binary
    if is_hidden:
        size = f" of {format_count(len(new.data), 'byte')}" if new else ""
        notes.append(f"A binary file{size}, whose content is not shown.")
    for ended in () if is_hidden else diff_path(folder, path):
        is_in_hunk = ended.startswith("@@") or (is_in_hunk and not ended.startswith("diff"))
        if ended.startswith("#"):
            note = ended.rpartition(": ")[2] if is_file(old) or is_file(new) else "empty directory"
            notes.append(_visible(note.strip("# \n")))
        elif is_in_hunk:
            if len(lines) >= max_lines or max_chars <= 0:
                is_complete = False
                break
            for line in ended.removesuffix("\n").split("\n"):
                rest = len(line) - _MAX_LINE_CHARS
                is_complete &= rest <= 0
                more = f" [{rest:,} more characters]" if rest > 0 else ""
                lines.append(_visible(line[:_MAX_LINE_CHARS]) + more)
                max_chars -= len(lines[-1])
    return FileDiff(
        path=_visible(path).replace("\n", "\\n"),
        status="added" if old is None else "deleted" if new is None else "changed",
        notes=tuple(notes),
        lines=tuple(lines),
        is_complete=is_complete,
        is_latest=is_latest,
    )


def _visible(text: str) -> str:
    return replace_hidden(text, lambda char, times: char.encode("unicode_escape").decode() * times)
