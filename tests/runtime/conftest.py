"""Fixtures for the tests of the runtime."""

from tests.rate_limits import granted  # noqa: F401 - a fixture
