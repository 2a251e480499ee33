"""Tests for the loading of language data."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from agentraft_ray.verifier.grounding._vocabulary import _load_once


def test_concurrent_first_calls_load_once() -> None:
    start = threading.Barrier(8)

    @_load_once
    def load() -> object:
        time.sleep(0.05)  # lets the other threads arrive during the load
        return object()

    def call(_: int) -> object:
        start.wait()
        return load()

    with ThreadPoolExecutor(8) as threads:
        assert len(set(threads.map(call, range(8)))) == 1
