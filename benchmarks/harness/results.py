"""JSON output of benchmark results, to the `--json` file or to standard output."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

__all__ = ["write_results"]


def write_results(found: Any, file: str | None) -> None:
    """Write the results as JSON to `file`, or print them on one line if no file is given.

    Raises:
        OSError: The file cannot be written.
    """
    text = msgspec.json.encode(found)
    if file:
        Path(file).write_bytes(msgspec.json.format(text, indent=2) + b"\n")
        print(f"results: {file}")
    else:
        print(text.decode())
