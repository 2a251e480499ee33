"""Notices a model server that accepts requests and sends nothing, long before their timeout."""

import asyncio
import functools
import time
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import urlsplit

from agentraft_ray._util.load import OutageNotice
from agentraft_ray._util.outages import Outage
from agentraft_ray.taxonomy import FaultKind

_MIN_SILENCE_S = 6.0
_FIRST_SILENCE_S = 30.0  # Before its first reply, a server may simply have a slow model.
_SLOWEST_FACTOR = 3
_DECAY = 0.99  # One very slow reply must not hide all later outages.
_REPEAT_S = 8.0  # A batch forgets a notice after ten seconds.


@dataclass(slots=True)
class _Server:
    """The replies that this process has had from a server."""

    replied_at: float = 0.0
    slowest_s: float = 0.0

    @property
    def patience_s(self) -> float:
        if not self.replied_at:
            return _FIRST_SILENCE_S
        return max(_MIN_SILENCE_S, _SLOWEST_FACTOR * self.slowest_s)


@functools.lru_cache(maxsize=256)
def _find_server(_base_url: str) -> _Server:
    return _Server()


class SilenceWatch:
    """A timer that reports while a request waits, and its server has long replied to nobody."""

    def __init__(self, base_url: str, report: Callable[[OutageNotice], None]) -> None:
        self._base_url = base_url
        self._server = _find_server(base_url)
        self._report = report
        self._sent_at = time.monotonic()
        self._timer = asyncio.get_running_loop().call_later(_MIN_SILENCE_S, self._check)

    def note_reply(self) -> None:
        """Note the first data of the reply."""
        server = self._server
        server.replied_at = time.monotonic()
        server.slowest_s = max(server.replied_at - self._sent_at, _DECAY * server.slowest_s)
        self.stop()

    def stop(self) -> None:
        """End the watch."""
        self._timer.cancel()

    def _check(self) -> None:
        silent_since = max(self._sent_at, self._server.replied_at)
        left_s = silent_since + self._server.patience_s - time.monotonic()
        if left_s <= 0:
            endpoint = urlsplit(self._base_url).netloc.rpartition("@")[2]  # Without credentials.
            has_answered = bool(self._server.replied_at)
            outage = Outage(FaultKind.TIMEOUT, endpoint=endpoint, has_answered=has_answered)
            self._report(OutageNotice("", outage, "it accepts requests, but has sent no reply"))
        delay_s = _REPEAT_S if left_s <= 0 else min(left_s, _MIN_SILENCE_S)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check)
