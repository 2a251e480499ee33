"""Browser tests for a run's overview and transcript."""

from __future__ import annotations

from collections.abc import Callable

import pytest

pytest.importorskip("selenium")

from tests.browser.conftest import Page, Threaded
from tests.serve.served import gate
from tests.serve.support_desk import LARGE_ID, PIPELINES

pytestmark = pytest.mark.slow
CONTAINS = "return document.querySelector(arguments[0])?.innerText.includes(arguments[1])"


def test_transcript_shows_blocked_call_and_rejected_attempt(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(pipelines=PIPELINES)
    threaded.run(threaded.server.submit("desk", run_id="a", inputs={"order": "A-17"}))
    threaded.run(threaded.server.submit("forgetful", run_id="b"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='a']")
    for selector, text in [
        ("#input", "A-17"),
        ("#output", "We refunded 120"),
        ("#effects", "Refunded 120"),
        ("#blocked", "within_total"),
    ]:
        page.until(CONTAINS, selector, text)
    page.until(CONTAINS, ".call[data-status=blocked]", "At most 120 EUR")
    page.click(".chip[data-status=rejected]")
    assert page.until("return document.querySelector('.outcome mark')?.textContent") == "12 EUR"
    assert page.driver.current_url.endswith("#/run/a/reply/0")
    page.until(
        CONTAINS, "[data-label=Assistant]", "<img src=x onerror=alert(1)> [U+001B][2J[U+202E]"
    )
    assert page.js("return document.querySelectorAll('main img, main b').length") == 0
    page.screenshot("transcript")
    page.driver.find_element("css selector", ".transcript input").send_keys("teapot")
    page.until("return document.querySelectorAll('.call').length === 1")
    page.click("#timing")
    page.until(CONTAINS, ".timing", "lookup_order")

    page.driver.get(f"{threaded.server.url}/#/run/b")
    page.until(CONTAINS, "#output", "The run failed")
    page.until(CONTAINS, "#effects", "Refunded 120")
    page.until(CONTAINS, ".outcome", "wrap(keep_rejected=True)")


def test_transcript_follows_running_attempt(page: Page, serve: Callable[..., Threaded]) -> None:
    async def open_gate() -> None:
        gate("a").set()

    threaded = serve(pipelines=PIPELINES)
    threaded.run(threaded.server.submit("shipping", run_id="a"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='a']")
    page.until(CONTAINS, ".call[data-status=running]", "ship")
    page.until(CONTAINS, ".call", str(LARGE_ID))
    page.click(".shortened button")
    page.until(CONTAINS, ".call", "the end")
    threaded.run(open_gate())
    page.until(CONTAINS, ".call[data-status=waiting]", "notify")
    assert page.js(CONTAINS, ".call", "the end"), "an update keeps expanded values"
    page.click(".call a.child")
    page.until(CONTAINS, ".call[data-status=shadow]", "Would have been blocked by within_total")
    layout = "const box = document.querySelector('.outcome'); return box && getComputedStyle(box)"
    assert page.until(f"{layout}.display") == "block", "the batch chart's rules do not apply"
    page.review(".answer")
    page.until(CONTAINS, "[data-label=Answer]", "yes")
