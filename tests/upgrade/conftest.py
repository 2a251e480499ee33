"""Fixtures for the data of earlier releases."""

from __future__ import annotations

from typing import Any

import pytest

from agentraft_ray import llm
from tests.upgrade import contract
from tests.upgrade.v0_4 import shop


@pytest.fixture
def _with_token_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the only setting that 0.5 has removed from the version of a prompt."""

    def released(*arguments: Any, **options: Any) -> Any:
        prompt = llm(*arguments, **options)
        prompt.settings["max_tokens"] = options.get("max_tokens", 4_096)
        return prompt

    for module in (contract, shop):
        monkeypatch.setattr(module, "llm", released)
