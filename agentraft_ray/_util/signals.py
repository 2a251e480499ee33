"""Signal handling for long-running commands."""

from __future__ import annotations

import signal
import threading

__all__ = ["wait_for_stop_signal"]


def wait_for_stop_signal() -> None:
    """Block the main thread until Ctrl-C or SIGTERM, then restore the previous handlers."""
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
