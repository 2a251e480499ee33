"""The settings of notifications, and the delivery of one message."""

import asyncio
import functools
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from agentraft_ray._util.extras import require_extra
from agentraft_ray.errors import InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings

INTERVAL_S = 300
_TIMEOUT_S = 30.0
_POLL_S = 0.05


@dataclass(frozen=True)
class NotifySettings:
    """The secret Apprise URLs, separated by spaces, and the other settings of notifications."""

    urls: str = field(default="", repr=False)
    monitor_url: str = ""
    interval_s: int = INTERVAL_S

    def validate(self) -> NotifySettings | None:
        """Return the settings, or None without URLs. Raises InvalidConfig and MissingExtra."""
        if not self.urls.split():
            return None
        require_extra("notify", "notify")
        if self.monitor_url and not re.fullmatch(r"https?://[^\s@?#]+", self.monitor_url):
            raise InvalidConfig(
                "monitor_url must be an HTTP URL without a password, query or token, because "
                "messages include it. Use a form such as https://agentraft.example.com."
            )
        _check_urls(self.urls)
        return self


def notifications_of(settings: ClusterSettings) -> NotifySettings:
    """Return the settings of notifications, not yet checked."""
    urls = settings.notify.get_secret_value() if settings.notify else ""
    return NotifySettings(urls, settings.monitor_url, settings.notify_interval_s)


@functools.lru_cache
def _check_urls(urls: str) -> None:
    for number, url in enumerate(urls.split(), 1):
        with _apprise(url, "") as process, suppress(subprocess.TimeoutExpired):
            process.wait(_TIMEOUT_S)
        if process.returncode:
            raise InvalidConfig(
                f"notify must have Apprise URLs separated by spaces, but could not load URL "
                f"{number}. For a webhook, use jsons://host/path."
            )


async def deliver(url: str, body: str) -> bool:
    """Send a message, and return True on success."""
    with suppress(OSError, TimeoutError), _apprise(url, body) as process:
        async with asyncio.timeout(_TIMEOUT_S):
            # Poll, because a thread pool accepts no work while the program exits.
            while process.poll() is None:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
        return process.returncode == 0
    return False


@contextmanager
def _apprise(url: str, body: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Apprise in a child process, because it and its HTTP libraries log secret URLs."""
    with subprocess.Popen(  # noqa: S603 - our own program
        [sys.executable, "-P", Path(__file__).with_name("_send.py")],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # Ctrl-C must not interrupt a delivery.
    ) as process:
        try:
            assert process.stdin is not None
            with process.stdin as request:
                request.write(json.dumps([url, body]).encode() + b"\n")
            yield process
        finally:
            process.kill()
