"""The user's state directory, as the XDG Base Directory Specification defines it."""

import os
from pathlib import Path


def state_directory() -> Path:
    """Return AgentRaft's folder in the user's state directory. It may not exist."""
    state = Path(os.environ.get("XDG_STATE_HOME", ""))
    if not state.is_absolute():  # The specification ignores a relative path.
        # Unlike `Path.home`, this does not raise for a user without a home directory.
        state = Path("/", os.path.expanduser("~/.local/state"))  # noqa: PTH111
    return state / "agentraft"


def user_directory() -> Path:
    """Return the directory of the user's own embedded store. It may not exist."""
    return state_directory() / "store"
