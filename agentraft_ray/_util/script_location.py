"""The location of the user's script. The package imports this module to note where it started."""

import sys
from pathlib import Path


def working_directory() -> Path | None:
    """Return the working directory, or None if it has been deleted."""
    try:
        return Path.cwd()
    except FileNotFoundError:
        return None


_FIRST_DIRECTORY = working_directory()


def has_changed_directory() -> bool:
    """Return True if the program has chosen its working directory, instead of its launcher."""
    processes = sys.modules.get("multiprocessing.process")
    if processes and processes.parent_process() and processes.ORIGINAL_DIR:
        # A worker starts in the directory that its parent has chosen.
        return working_directory() != Path(processes.ORIGINAL_DIR)
    return working_directory() != _FIRST_DIRECTORY


def script_path() -> Path | None:
    """Return the main script with its links unresolved, or None for a tool or without a file."""
    main = sys.modules.get("__main__")
    script = getattr(main, "__file__", None) or ""
    # The location of a tool, such as pytest or our own command, says nothing about the project.
    is_tool = "-packages" in script or getattr(main, "__package__", None) == "agentraft_ray"
    return Path(script).absolute() if script.endswith(".py") and not is_tool else None


def script_directory() -> Path | None:
    """Return the real directory of `script_path`, or None."""
    script = script_path()
    return None if script is None else script.resolve().parent
