"""Retries of calls to a store that is unavailable or full, and the messages about them.

A running batch waits without a deadline, because giving up would lose the results of effects in
flight. Its start keeps the deadline, so that a wrong URL fails.
"""

import asyncio
import contextlib
import logging
import math
import random
import re
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from redis.exceptions import ClusterCrossSlotError

from agentraft_ray.checkpoint.embedded import full_disk
from agentraft_ray.checkpoint.redis._connections import Repair, is_foreign_type, is_full, repair_for
from agentraft_ray.errors import (
    AgentRaftError,
    ForeignKey,
    InvalidConfig,
    StoreError,
    StoreFull,
    StoreUnavailable,
)

_FIRST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 1.0
_SILENCE_S = 2.0  # Longer waits are logged.
_WARNING_INTERVAL_S = 30.0
_CLEANUP_WAIT_S = 0.5  # The deadline of the calls that follow an interrupted wait.
# Warnings about each store URL are suppressed until this `time.monotonic()` time.
_quiet_until: dict[str, float] = {}
_log = logging.getLogger("agentraft_ray")


class StoreRetryPolicy:
    """The deadline of one store's calls, and the descriptions of their failures.

    `directory` is the data directory of an embedded server.
    """

    def __init__(self, url: str, wait_s: float, directory: Path | None = None) -> None:
        self.url = url
        self._wait_s = wait_s
        self._directory = directory
        self._conditions: list[Callable[[], bool]] = []
        self._cleanup_until = 0.0

    @property
    def wait_s(self) -> float:
        """The current time limit of a call, which also applies to the calls in progress."""
        if any(condition() for condition in tuple(self._conditions)):
            return math.inf
        is_cleanup = time.monotonic() < self._cleanup_until
        return min(self._wait_s, _CLEANUP_WAIT_S) if is_cleanup else self._wait_s

    @contextlib.contextmanager
    def without_deadline(self, condition: Callable[[], bool]) -> Iterator[None]:
        """Remove the deadline. See `RunStore.without_deadline`."""
        self._conditions.append(condition)
        try:
            yield
        except asyncio.CancelledError:
            # After Ctrl-C during a reported outage, each call of the cleanup would wait again.
            if time.monotonic() < _quiet_until.get(self.url, 0.0) + _SILENCE_S:
                self._cleanup_until = time.monotonic() + self._wait_s
            raise
        finally:
            self._conditions.remove(condition)

    def final_error(self, error: Exception, waited_s: float, key: str = "") -> AgentRaftError:
        """Convert a client error to the error raised after `waited_s` seconds of retries."""
        if isinstance(error, AgentRaftError):
            return error
        if is_foreign_type(error):
            return ForeignKey(
                f"Key {key!r} holds a value of a type that AgentRaft did not write. Choose another "
                "prefix=.",
                key=key,
            )
        if isinstance(error, ClusterCrossSlotError) and "+cluster://" not in self.url:
            scheme = "rediss" if self.url.startswith("rediss") else "redis"
            return InvalidConfig(
                f"The server at {self.url} is in cluster mode. Start its URL with "
                f"{scheme}+cluster://."
            )
        if repair_for(error) is Repair.NONE:
            return StoreError(
                f"The store at {self.url} rejected a command: {str(error) or type(error).__name__}"
                ". Check the server's permissions and settings."
            )
        message = f"{self.describe(error, waited_s)} Then resume the run if it has stopped."
        if is_full(error):
            return StoreFull(message)
        return StoreUnavailable(message, url=self.url, waited_s=waited_s)

    def describe(self, error: Exception, waited_s: float) -> str:
        """Return the cause of an outage and its remedy."""
        directory = self._directory
        text = str(error) or type(error).__name__
        store = f"The store in {directory}" if directory else f"The store at {self.url}"
        if is_full(error):
            command = (
                "`AGENTRAFT_EMBEDDED_MEMORY_MB=<megabytes> agentraft show --store embedded "
                f"--directory {shlex.quote(str(directory))}`, and keep that variable set"
                if directory
                else "the server command `CONFIG SET maxmemory <bytes>`"
            )
            return (
                f"{store} is full: it has been out of memory for {waited_s:.1f} s. Raise its limit "
                f"with {command}."
            )
        if directory and (problem := full_disk(directory)):
            return problem
        if "No space left" in text:
            return f"{store} cannot write, because its server's disk is full. Free space on it."
        # For Sentinel, redis-py keeps only the text of the error, which has OpenSSL's code.
        if rejection := re.search(r"CERTIFICATE_VERIFY_FAILED\] ([^(]*)", text):
            return (
                f"{store} has a certificate that is not trusted ({rejection[1].strip()}). Use the "
                "host name in the certificate, and name its authority's file with ssl_ca_certs= "
                "in the URL."
            )
        if repair_for(error) is Repair.LOAD_SCRIPTS:
            text = "the server has restarted"
        advice = (
            f"See {directory / 'server.log'}"
            if directory
            else "Check that the server is running, and that its disk is not full"
        )
        return f"{store} did not respond for {waited_s:.1f} s (last error: {text}). {advice}."


class StoreRetries:
    """Exponential backoff with jitter for a call that began at the monotonic time `since`."""

    def __init__(self, policy: StoreRetryPolicy, since: float | None = None) -> None:
        self._policy = policy
        self._since = time.monotonic() if since is None else since
        self._pause_s = _FIRST_PAUSE_S
        self._last_repair = Repair.NONE

    async def wait_out(self, error: Exception, key: str = "") -> Repair:
        """Back off after an error, and return the recovery action to take.

        Raises a store error if retrying cannot help or the deadline has passed.
        """
        repair = self._classify(error, key)
        if repair is not Repair.LOAD_SCRIPTS or repair is self._last_repair:
            await asyncio.sleep(self._next_pause_s())
        self._last_repair = repair
        return repair

    def wait_out_blocking(self, error: Exception, key: str = "") -> None:
        """Back off after an error like `wait_out`, but block the calling thread."""
        self._classify(error, key)
        time.sleep(self._next_pause_s())

    def _classify(self, error: Exception, key: str) -> Repair:
        policy = self._policy
        repair = repair_for(error)
        now = time.monotonic()
        waited_s = now - self._since
        left_s = policy.wait_s - waited_s
        if repair is Repair.NONE or left_s <= 0:
            raise policy.final_error(error, waited_s, key) from error
        if min(waited_s, left_s) >= _SILENCE_S and now >= _quiet_until.get(policy.url, 0.0):
            _quiet_until[policy.url] = now + min(left_s, _WARNING_INTERVAL_S)
            outlook = (
                "The batch waits, and then continues automatically. Keep it running, because it "
                "may hold results of effects that are not stored yet."
                if left_s == math.inf
                else f"Waiting for up to {left_s:.0f} s more."
            )
            _log.warning(
                "%s %s", policy.describe(error, waited_s), outlook, extra={"is_periodic": True}
            )
        return repair

    def _next_pause_s(self) -> float:
        pause_s = self._pause_s
        self._pause_s = min(_LONGEST_PAUSE_S, self._pause_s * 2)
        return pause_s * random.uniform(0.5, 1.0)  # noqa: S311 - jitter
