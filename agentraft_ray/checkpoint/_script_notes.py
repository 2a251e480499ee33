"""The notes that tell which embedded store each of a user's scripts has used.

A script that moves to another project leaves its store behind, and would repeat its effects in a
new one. Nothing at the new location shows that, so the notes are in the user's state directory.
"""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Callable
from pathlib import Path

from agentraft_ray._files.private_files import private_folder
from agentraft_ray._util.identity import digest
from agentraft_ray.errors import InvalidConfig

__all__ = ["note_store"]


def note_store(script: Path, store: Path, has_data: Callable[[Path], bool]) -> None:
    """Remember the store of a script, unless the state directory is unusable.

    Raises:
        InvalidConfig: Another store belongs to this path, or to a script that is gone and had the
            same name or content.
    """
    with contextlib.suppress(OSError, RuntimeError):  # `Path.home` raises the latter.
        state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
        folder = private_folder(state / "agentraft" / "scripts")
        source = digest(script.read_bytes()).hex()
        place = os.fsencode(f"{script}\0{store}")
        note = folder / digest(place).hex()[:16]
        if not note.exists():
            for other in folder.iterdir():
                # Another process may be writing or deleting that note.
                with contextlib.suppress(FileNotFoundError):
                    _check_note(other, script, source, store, has_data)
        note.write_bytes(b"%s\0%s" % (place, source.encode()))


def _check_note(
    note: Path, script: Path, source: str, store: Path, has_data: Callable[[Path], bool]
) -> None:
    """Raise InvalidConfig if a note is about `script` and another store. Delete an obsolete one."""
    parts = os.fsdecode(note.read_bytes()).split("\0")
    if len(parts) != 3:
        return
    old_script, old_store, old_source = Path(parts[0]), Path(parts[1]), parts[2]
    if old_script != script and os.path.lexists(old_script):
        return
    if not has_data(old_store):
        note.unlink()
        return
    is_same_program = old_script.name == script.name or old_source == source
    if is_same_program and old_store.resolve() != store.resolve():
        move = "" if has_data(store) else f", or move it to {store}"
        raise InvalidConfig(
            f"A script must keep its store, got {store} for {script}, but {old_script} has stored "
            f"its runs in {old_store}. To continue with that store, set "
            f"AGENTRAFT_HOME={shlex.quote(str(old_store))}{move}. "
            f"If this is another program, delete {note}"
        )
