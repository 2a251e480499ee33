"""Browser tests for the HTML report of an evaluation and the monitor's audit page."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

pytest.importorskip("selenium")

from agentraft_ray import Step
from agentraft_ray.evaluation import EvaluationReport
from tests.batch.shop import batch_of, coordinator_of, tickets
from tests.browser.conftest import Page, Threaded
from tests.evaluation.faults.records import evaluation, trial
from tests.serve.served import BOSS, READER, TOKENS

pytestmark = pytest.mark.slow
ATTACK = "<img src=x onerror=alert(1)>"


def test_report_is_self_contained_and_fits_a_phone(page: Page, tmp_path: Path) -> None:
    records = evaluation()
    records = replace(
        records,
        trials=(*records.trials, trial(0, "reply", "custom", "silent", text=ATTACK + "x" * 200)),
    )
    EvaluationReport(records, evaluation("recovered")).save(tmp_path / "report.html")
    page.emulate(dark=True, width=390, height=844)
    page.driver.get((tmp_path / "report.html").as_uri())
    page.wait_for_text("In step reply, add")
    page.wait_for_text(ATTACK)
    assert page.js(
        "return [document.images.length, performance.getEntriesByType('resource').length]"
    ) == [0, 0]
    assert page.js("return document.documentElement.scrollWidth") == 390
    page.screenshot("evaluation-report")


def test_batch_is_audited_in_the_monitor(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(tokens=TOKENS, token=BOSS)
    server = threaded.server

    async def run_batch() -> None:
        async with coordinator_of(
            Step("reply", lambda _: f"{ATTACK} \u202e19"), store=server.services.client.store
        ) as coordinator:
            await batch_of(coordinator, tickets(2)).run()

    threaded.run(run_batch())
    page.driver.get(f"{server.url}/#token={BOSS}")
    page.until("return location.hash === '#/'")
    page.js("location.hash = '#/batch/tickets'")
    page.wait_for_text("Audit the outputs")
    page.screenshot("audit-link")
    page.click("#audit")
    page.click("[data-draw]")
    page.wait_for_text(ATTACK)
    assert "\u202e" not in page.js("return document.body.innerText")
    page.screenshot("audit")
    page.click("[data-label=wrong]")
    page.wait_for_text("1 wrong")
    # This click is ignored.
    page.js(
        "document.querySelector('[data-label=wrong]').dispatchEvent(new MouseEvent('click', "
        "{detail: 2}))"
    )
    page.click("[data-label=right]")
    page.wait_for_text("50.0 % (50.0 to 50.0) of 2 outputs are wrong.")

    with httpx.Client(
        base_url=f"{server.url}/v1/batches",
        headers={"authorization": f"Bearer {READER}"},
        trust_env=False,
    ) as reader:
        assert reader.get("/tickets/audit").json()["estimate"]["labels"] == 2
        assert (
            reader.post("/tickets/audit/labels", json={"run_id": "r", "label": "right"}).status_code
            == 403
        )
        assert reader.get("/missing/audit").status_code == 404
