"""Where the samples of a program go: into the file that `--json` names, else onto its last line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

__all__ = ["write_figures"]


def write_figures(found: Any, file: str | None) -> None:
    """Write what was found as JSON into `file` and say so; without one, print it on one line.
    Raises OSError.
    """
    text = msgspec.json.encode(found)
    if file:
        Path(file).write_bytes(msgspec.json.format(text, indent=2) + b"\n")
        print(f"figures: {file}")
    else:
        print(text.decode())
