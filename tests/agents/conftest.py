"""Fixtures for the tests of agent adapters."""

import pytest

from tests.rate_limits import granted  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def short_waits(fast_polling: None) -> None:
    """Shorten the waits of every test in this folder."""
