"""Fixtures that share one store server among the tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.checkpoint.servers import TestServer, binaries, running


@pytest.fixture(scope="module")
def shared_server() -> Iterator[TestServer]:
    with running(binaries()["bundled"]) as server:
        yield server


@pytest.fixture
def server(shared_server: TestServer) -> TestServer:
    shared_server.flush()
    return shared_server
