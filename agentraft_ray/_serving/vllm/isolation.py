"""Finds the request that ends a model's server, among the requests that were lost with it.

The requests that were open during an exit are suspects. They are repeated in small groups, the
suspects of a second exit one at a time, and other requests wait meanwhile. A suspect that is alone
when the server exits again is the cause. This module performs no I/O.

Groups of the square root of the suspects need two further starts, each of which takes minutes.
Halving would need eight for 256 requests, and single requests would leave the GPU almost idle.

These rules decide which request is blamed, and what follows:

- The loss of a node blames no request.
- A request counts as open during an exit if it was lost, or got a status of 500 or more in the 15
  seconds before. Such a status therefore reaches its step only after that time.
- These waits do not count for a step's timeout.
- Requests are recognized by their content, so a prompt that contains the current time is never
  isolated.
- If the blamed request is a judge's, its row waits for a reviewer instead of failing, because the
  output may be right.
- For ten minutes, a blamed request fails without being sent. A later retry sends it alone.
"""

import hashlib
import math
import threading
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import msgspec
from cachetools import LRUCache

from agentraft_ray.taxonomy import FaultKind, VerifierFault

HELD = VerifierFault(
    FaultKind.BUSY,
    "the server is repeating the requests of its last exit, to find the cause",
    "vllm",
    retry_after_s=1.0,
    has_answered=True,
)
"""The outage of a request that has not had its turn."""

_MAX_SINGLES = 16  # For so few suspects, groups save less time than a further start takes.
_MAX_SUSPECTS = 65_536
_TURN_S = 3.0  # A waiting suspect keeps its turn for this long after its last try.
_BLOCK_S = 600.0  # The other samples of a vote must not end the server again.


class ServerExit(msgspec.Struct, frozen=True):
    """An exit of a server.

    Attributes:
        at_s: The Unix time.
        reason: The exit code and the last error in the server's log.
        requests: The digest of each request that was open.
    """

    at_s: float
    reason: str
    requests: tuple[str, ...]


@dataclass(eq=False)
class ServerRequest:
    """One call to a server.

    Attributes:
        content: The data that is equal when the call is repeated.
        limit: The maximum number of open requests while this request is open.
        open_until_s: The Unix time until which an exit counts against this request.
        is_lost: Whether the server has exited while this request was open.
    """

    content: object
    limit: float = math.inf
    open_until_s: float = math.inf
    is_lost: bool = False

    @cached_property
    def digest(self) -> str:
        """The digest of `content`. It is only computed after an exit."""
        return hashlib.sha256(msgspec.msgpack.encode(self.content)).hexdigest()[:24]


class _Suspect(NamedTuple):
    limit: int
    caused: ServerExit | None = None


class Isolation:
    """The open requests and the suspects of one server. It can be used from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: set[ServerRequest] = set()
        self._suspects = LRUCache[str, _Suspect](_MAX_SUSPECTS)
        self._turn_until_s = -math.inf

    def enter(self, request: ServerRequest, now_s: float) -> bool:
        """Open a request if that exceeds no suspect's limit, and return whether it is open."""
        with self._lock:
            if self._suspects and not self._has_room(request, now_s):
                return False
            self._open.add(request)
            return True

    def _has_room(self, request: ServerRequest, now_s: float) -> bool:
        suspect = self._suspects.get(request.digest)
        if suspect is None and now_s < self._turn_until_s:
            return False
        request.limit = suspect.limit if suspect else math.inf
        self._expire(now_s)
        has_room = len(self._open) < min(one.limit for one in (request, *self._open))
        if suspect and not has_room:
            self._turn_until_s = now_s + _TURN_S
        return has_room

    def leave(self, request: ServerRequest, *, is_answered: bool) -> None:
        """Close a request. An answer clears it of suspicion."""
        with self._lock:
            self._open.discard(request)
            if is_answered and request.limit < math.inf:
                self._suspects.pop(request.digest, None)

    def linger(self, request: ServerRequest, now_s: float, for_s: float) -> None:
        """Keep a failed request open, because a server may report an error before it exits."""
        with self._lock:
            self._expire(now_s)
            request.open_until_s = now_s + for_s

    def record_exit(self, reason: str, now_s: float) -> ServerExit:
        """Make suspects of the open requests, close them, and return the record of the exit."""
        with self._lock:
            self._expire(now_s)
            ended = ServerExit(now_s, reason, tuple(request.digest for request in self._open))
            self._suspect(ended)
            for request in self._open:
                request.is_lost = True
            self._open.clear()
        return ended

    def add(self, ended: ServerExit) -> None:
        """Make suspects of the requests that another server of the same model has lost."""
        with self._lock:
            self._suspect(ended)

    def _suspect(self, ended: ServerExit) -> None:
        count = len(ended.requests)
        for digest in set(ended.requests):
            if digest in self._suspects:
                self._suspects[digest] = _Suspect(1, ended if count == 1 else None)
            else:
                # This size minimizes the number of groups plus the size of the last group.
                self._suspects[digest] = _Suspect(math.isqrt(count) if count > _MAX_SINGLES else 1)

    def _expire(self, now_s: float) -> None:
        self._open = {request for request in self._open if now_s < request.open_until_s}

    def blame(self, request: ServerRequest, now_s: float) -> VerifierFault | None:
        """Return the final fault of a request that has recently ended the server, or None."""
        with self._lock:
            suspect = self._suspects.get(request.digest) if self._suspects else None
        if suspect is None or suspect.caused is None or now_s > suspect.caused.at_s + _BLOCK_S:
            return None
        message = (
            "this request ends the model's server, which has exited at least twice with it, the "
            f"last time with no other request: {suspect.caused.reason}"
        )
        return VerifierFault(FaultKind.CRASHED, message, "vllm")
