"""The notes that tell which embedded store each of a user's scripts has used.

A script that moves to another project leaves its store behind, and would repeat its effects in a
new one. Nothing at the new location shows that, so the notes are in the user's state directory.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from agentraft_ray._files.private_files import private_folder
from agentraft_ray._util.identity import digest
from agentraft_ray.errors import InvalidConfig

__all__ = ["note_store"]


def note_store(script: Path, store: Path, has_data: Callable[[Path], bool]) -> None:
    """Remember the store of a script, unless the state directory is unusable.

    Raises:
        InvalidConfig: Another store belongs to this path, or to a script of this name that is gone.
    """
    content = os.fsencode(f"{script}\0{store}")
    with contextlib.suppress(OSError, RuntimeError):  # `Path.home` raises the latter.
        state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
        folder = state / "agentraft" / "scripts" / script.name
        note = folder / digest(content).hex()[:16]
        if note.exists():
            return
        for other in private_folder(folder).iterdir():
            old_script, _, old_store = os.fsdecode(other.read_bytes()).partition("\0")
            if not old_store or Path(old_store).resolve() == store.resolve():
                continue
            is_replaced = Path(old_script) == script or not Path(old_script).exists()
            if is_replaced and not has_data(Path(old_store)):
                other.unlink(missing_ok=True)
            elif is_replaced:
                raise InvalidConfig(
                    f"A script must keep its store, got {store} for {script}, but {old_script} "
                    f"has stored its runs in {old_store}. To continue with that store, move it or "
                    f"set AGENTRAFT_HOME={old_store}. If this is another program, delete {other}"
                )
        note.write_bytes(content)
