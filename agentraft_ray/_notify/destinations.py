"""The settings of notifications, and the delivery of one message."""

from __future__ import annotations

import functools
import json
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from agentraft_ray._util.extras import require_extra
from agentraft_ray.errors import InvalidConfig

INTERVAL_S = 300
_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class NotifySettings:
    """The secret Apprise URLs, separated by spaces, and the other settings of notifications."""

    urls: str = field(default="", repr=False)
    monitor_url: str = ""
    interval_s: int = INTERVAL_S

    def checked(self) -> NotifySettings | None:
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


def settings_for(urls: str | Sequence[str] | None) -> NotifySettings | None:
    """Return the checked settings for `wrap(notify=urls)` and the environment."""
    urls = os.environ.get("AGENTRAFT_NOTIFY", "") if urls is None else urls
    if not isinstance(urls, Sequence) or not all(isinstance(url, str) for url in urls):
        raise InvalidConfig("notify must be an Apprise URL or a list of URLs, as strings.")
    interval = os.environ.get("AGENTRAFT_NOTIFY_INTERVAL_S") or str(INTERVAL_S)
    if not interval.isdecimal() or int(interval) < 1:
        raise InvalidConfig(
            f"AGENTRAFT_NOTIFY_INTERVAL_S must be a positive integer, got {interval!r}."
        )
    text = urls if isinstance(urls, str) else " ".join(urls)
    return NotifySettings(
        text, os.environ.get("AGENTRAFT_MONITOR_URL", ""), int(interval)
    ).checked()


@functools.lru_cache
def _check_urls(urls: str) -> None:
    for number, url in enumerate(urls.split(), 1):
        if not call_apprise(url):
            raise InvalidConfig(
                f"notify must have Apprise URLs separated by spaces, but URL {number} is invalid. "
                "For a webhook, use jsons://host/path. For details: `apprise -vv --dry-run URL`."
            )


def call_apprise(url: str, body: str = "") -> bool:
    """Send a message, or only check the URL if `body` is empty. Return True on success.

    Apprise runs in a child process, because it and its HTTP libraries log URLs with their secrets.
    """
    try:
        subprocess.run(  # noqa: S603 - our own program
            [sys.executable, "-P", Path(__file__).with_name("_send.py")],
            input=json.dumps([url, body]).encode(),
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=True,
            start_new_session=True,  # Ctrl-C must not interrupt a delivery.
        )
    except (OSError, subprocess.SubprocessError):
        return False
    return True
