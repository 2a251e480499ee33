"""Waiting for a signal to stop, for commands that keep something running."""

from __future__ import annotations

import signal
import threading

__all__ = ["wait_for_stop_signal"]


def wait_for_stop_signal() -> None:
    """Return at Ctrl-C or SIGTERM; restores the previous handlers. For the main thread."""
    signalled = threading.Event()
    before = {
        number: signal.signal(number, lambda *_: signalled.set())
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        signalled.wait()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
