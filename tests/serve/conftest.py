"""Fixtures for the tests of the HTTP server."""

import pytest


@pytest.fixture(autouse=True)
def short_waits(fast_polling: None, short_drain: None) -> None:
    """Shorten the waits of every test in this folder."""
