"""Signal handling for blocking calls and long-running commands.

SIGTERM and SIGHUP cancel a blocking call only on the main thread, and not if the program handles or
ignores the signal itself.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Iterator
from typing import NoReturn

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_SIGNAL_EXIT_STATUS = 128  # A shell adds the signal's number to this.


@contextlib.contextmanager
def exit_on_stop_signals() -> Iterator[None]:
    """Make SIGTERM and SIGHUP raise SystemExit in a block, so that it can finish its effects.

    This applies only on the main thread, and only to signals that would otherwise end the process.
    A server has its own handlers, and `nohup` ignores SIGHUP.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    try:
        for number in _STOP_SIGNALS:
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, _exit)
        yield
    finally:
        _restore_defaults()


def _exit(number: int, _frame: object) -> NoReturn:
    # A closing terminal and systemd send two signals, and the second must not end the cleanup.
    for other in _STOP_SIGNALS:
        if signal.getsignal(other) is _exit:
            signal.signal(other, _ignore)
    raise SystemExit(_SIGNAL_EXIT_STATUS + number)


def _ignore(_number: int, _frame: object) -> None:
    """Do nothing. Unlike SIG_IGN, this handler is not inherited by subprocesses."""


def _restore_defaults() -> None:
    for number in _STOP_SIGNALS:
        if signal.getsignal(number) in (_exit, _ignore):
            signal.signal(number, signal.SIG_DFL)


os.register_at_fork(after_in_child=_restore_defaults)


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
