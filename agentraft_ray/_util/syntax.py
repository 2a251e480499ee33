"""Parsing of Python source in any thread."""

from __future__ import annotations

import ast
import contextlib
import threading

_TRIES = 10
_lock = threading.RLock()


def parse(source: str | bytes) -> ast.Module:
    """Return the syntax tree of source code.

    In Python 3.11.7, concurrent `ast.parse` calls can raise a spurious SystemError. The lock
    separates our own calls, and the retries cover those of other code.
    """
    with _lock:
        for _ in range(_TRIES - 1):
            with contextlib.suppress(SystemError):
                return ast.parse(source)
        return ast.parse(source)
