"""The injection of faults into the text that a step has written to a folder.

`evaluate` injects its faults for text, such as `changed_number`, into the lines that a step has
written to one file.
"""

from collections.abc import Callable
from random import Random
from typing import Any

from agentraft_ray._folders.changes import as_text
from agentraft_ray._folders.diff import count_equal
from agentraft_ray._folders.entries import EXECUTABLE, PLAIN, TreeEntry
from agentraft_ray._folders.value import (
    Folder,
    path_changes,
    touched_paths,
    with_path_changes,
)


def change_written_text(folder: Folder, change: Callable[[str], Any], random: Random) -> Folder:
    """Apply `change` to the edited lines of one file. Return `folder` if it applies to none."""
    changes = path_changes(folder)
    paths = [path for path in touched_paths(folder) if path in changes]
    for path in random.sample(paths, len(paths)):
        old, new, *_ = changes[path]
        if new is None or new.mode not in (PLAIN, EXECUTABLE) or not (text := as_text(new.data)):
            continue
        head, written, tail = _split_edit((old and as_text(old.data)) or "", text)
        if not written or not isinstance(wrong := change(written), str) or wrong == written:
            continue
        entry = TreeEntry(new.mode, f"{head}{wrong}{tail}".encode())
        if not changes[path].is_old(entry):
            return with_path_changes(folder, {**changes, path: changes[path]._replace(new=entry)})
    return folder


def _split_edit(old: str, new: str) -> tuple[str, str, str]:
    """Return the lines of `new` before, within and after its differences from `old`."""
    before = old.splitlines(keepends=True)
    after = new.splitlines(keepends=True)
    start = count_equal(before, after)
    end = len(after) - count_equal(before[start:][::-1], after[start:][::-1])
    return "".join(after[:start]), "".join(after[start:end]), "".join(after[end:])
