"""A small language model on the CPU, so that `make run` needs no API key.

It runs in its own process, so that a crash of the runtime or a stalled download ends only that
process. For real work, use a server such as vLLM or Ollama.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

NAME = "granite-4.0-350m"


class Unavailable(Exception):
    """The model cannot run on this machine."""


@contextmanager
def serving() -> Iterator[str]:
    """Start the model and yield its base URL, or raise Unavailable."""
    with subprocess.Popen(  # noqa: S603
        [sys.executable, "-m", __name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # On Ctrl-C, the server must outlive its callers.
    ) as server:
        try:
            assert server.stdout is not None
            line = server.stdout.readline().strip()
            if not line.startswith("http://"):
                raise Unavailable(line or f"its process ended with code {server.wait()}")
            yield line
        finally:
            server.kill()
