"""The syntax trees of source files, parsed once for all tests that read the whole package."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path


@cache
def tree_of(file: Path) -> ast.Module:
    """Tests share it: do not change it."""
    return ast.parse(file.read_text())
