"""The detection of optional packages."""

import sys
from types import ModuleType

import pytest

from agentraft_ray._util.extras import is_installed


def test_stub_without_a_spec_counts_as_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google.genai", ModuleType("google.genai"))
    assert is_installed("google.genai")
