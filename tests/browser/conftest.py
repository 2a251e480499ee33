"""Debian's Chromium, driven headless, and a server with its monitor in a thread. Without the
browser the tests are skipped.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
import os
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

from tests.serve.served import Served, served

T = TypeVar("T")

SHOTS = Path(__file__).resolve().parents[2] / "build" / "screenshots"
WAIT_S = 60.0
_SIZES = {"wide": {"width": 1280, "height": 860}, "narrow": {"width": 390, "height": 844}}


class Page:
    """The browser with the monitor in it."""

    def __init__(self, driver: Any) -> None:
        self.driver = driver

    def js(self, script: str, *words: Any) -> Any:
        """What a script in the page returns."""
        return self.driver.execute_script(script, *words)

    def until(self, script: str, *words: Any) -> Any:
        """What the script returns, once that is something."""
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            found = self.js(script, *words)
            if found:
                return found
            time.sleep(0.05)
        raise AssertionError(
            f"after {WAIT_S:.0f} s still not: {script} {words}\n"
            f"{self.js('return document.body.innerText')}"
        )

    def click(self, selector: str) -> None:
        """Click what the selector finds, once it is there."""
        self.until(
            "const found = document.querySelector(arguments[0]); found?.click(); return "
            "Boolean(found)",
            selector,
        )

    def says(self, text: str) -> None:
        """Wait for a text in the page."""
        self.until("return document.body.innerText.includes(arguments[0])", text)

    def look(self, *, dark: bool, width: int, height: int) -> None:
        """A screen of this size, light or dark."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        features = [{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def shoot(self, name: str) -> None:
        """Draw the page dark and narrow, too. With SCREENSHOTS=1 in the environment, save it in
        `SHOTS` in both themes and both sizes.
        """
        SHOTS.mkdir(parents=True, exist_ok=True)
        saves = bool(os.environ.get("SCREENSHOTS"))
        for dark, form in itertools.product((False, True), _SIZES) if saves else [(True, "narrow")]:
            self.look(dark=dark, **_SIZES[form])
            self.js(
                "return new Promise(done => requestAnimationFrame(() => "
                "requestAnimationFrame(done)))"
            )
            if saves:
                # The list draws anew after its size has changed, in a frame of its own.
                time.sleep(0.15)
                self.driver.save_screenshot(
                    str(SHOTS / f"{name}-{'dark' if dark else 'light'}-{form}.png")
                )
        self.look(dark=False, **_SIZES["wide"])


class Threaded:
    """A server on an event loop in a thread."""

    def __init__(self, **words: Any) -> None:
        self._words = words
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="server", daemon=True)
        self.server: Served

    def __enter__(self) -> Threaded:
        self._thread.start()
        self._context = served(**self._words)
        self.server = self.run(self._context.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.run(self._context.__aexit__(None, None, None))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of work on the server's loop."""
        return self.begin(work).result(WAIT_S)

    def begin(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Begin work there; the caller may cancel it."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)


@pytest.fixture(scope="session")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """One browser for all tests."""
    pytest.importorskip("selenium")
    from tests.browser.chromium import chromium, is_here

    if not is_here():
        pytest.skip("Chromium is not installed: apt-get install chromium chromium-driver")
    with chromium(tmp_path_factory.mktemp("chromium")) as found:
        yield found


@pytest.fixture
def serve() -> Iterator[Callable[..., Threaded]]:
    """Starts servers, and ends them."""
    begun: list[Threaded] = []

    def start(**words: Any) -> Threaded:
        made = Threaded(**words).__enter__()
        begun.append(made)
        return made

    yield start
    for one in begun:
        one.__exit__()


@pytest.fixture
def page(driver: Any, serve: Callable[..., Threaded]) -> Iterator[Page]:
    """The browser, empty; at the end nothing may stand in its console. It leaves before the servers
    do.
    """
    driver.get_log("browser")
    yield (shown := Page(driver))
    driver.get("about:blank")
    problems = [
        entry["message"]
        for entry in driver.get_log("browser")
        if entry["level"] == "SEVERE" and "401" not in entry["message"]
    ]
    assert problems == [], shown
