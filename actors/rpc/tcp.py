"""TCP options that detect a lost machine.

Options that the platform lacks are skipped. Health checks through Ray still detect the loss.
"""

from __future__ import annotations

import contextlib
import socket

__all__ = ["configure", "family_of", "set_user_timeout"]

_KEEPALIVE_S = 5


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family of an IP address or host name."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def configure(sock: socket.socket) -> None:
    """Enable `TCP_NODELAY` and keepalive probes on a socket."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    _set_option(sock, "TCP_NODELAY", 1)
    # TCP_KEEPALIVE is the macOS name of TCP_KEEPIDLE.
    for name in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL"):
        _set_option(sock, name, _KEEPALIVE_S)


def set_user_timeout(sock: socket.socket, timeout_ms: int) -> None:
    """Make the connection close when the peer accepts no data for `timeout_ms`.

    0 selects the system default. This option exists only on Linux.
    """
    _set_option(sock, "TCP_USER_TIMEOUT", timeout_ms)


def _set_option(sock: socket.socket, name: str, value: int) -> None:
    option = getattr(socket, name, None)
    if option is not None:
        # The kernel lacks the option, or the peer has already closed the connection.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
