"""For the programs that tests start: they collect garbage less often, which saves a fifth of the
CPU that imports take.

Not for tests that measure memory.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

_FOLDER = Path(__file__).resolve().parent
LEAN_PATH = os.pathsep.join([str(_FOLDER.parents[1]), str(_FOLDER)])
"""A PYTHONPATH with which a program does so, and finds this repository."""


@pytest.fixture(autouse=True)
def lean_python() -> Iterator[None]:
    """Every program that inherits the environment does so."""
    # Not the test's own, whose changes would then outlast its other fixtures.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", LEAN_PATH)
        yield
