"""Browser test of an approver who sends a misread invoice back."""

from __future__ import annotations

from collections.abc import Callable

import pytest

pytest.importorskip("selenium")

from selenium.webdriver import Keys

from agentraft_ray import Pipeline, Step
from tests.browser.conftest import Page, Threaded
from tests.browser.test_inbox import open_inbox, press, shown
from tests.engine.misread_invoice import NOTE, Payables, nested

pytestmark = pytest.mark.slow

DESK = Payables()
STEPS = (
    DESK.read(goal="Read the total of the invoice"),
    Step("match", lambda _: {"supplier": "Acme", "order": "PO-7"}, "Find the order"),
)
plain = Pipeline([*STEPS, DESK.pay("action")], "payables")
delegating = Pipeline([*STEPS, nested(DESK.pay("action"), 1)], "payables")


@pytest.mark.parametrize("name", ["plain", "delegating"])
def test_approver_sends_a_misread_amount_back(
    page: Page, serve: Callable[..., Threaded], name: str
) -> None:
    DESK.bank.clear()
    threaded = serve(pipelines={"payables": f"{__name__}:{name}"}, undo_s=0.2)
    server, inputs = threaded.server, {"invoice": "Acme, invoice 7\nTotal: 100.00 EUR"}
    task = {"pipeline": "payables", "goal": "Pay the invoice", "inputs": inputs}
    threaded.run(server.client.post("/v1/runs", json={**task, "run_id": "invoice-7"}))
    open_inbox(page, threaded)
    misread = shown(page)
    page.wait_for_text('"amount": 1000}')
    page.screenshot(f"send-back-{name}-misread")

    press(page, "B")
    page.click("dialog input[value=read]")
    note = page.driver.find_element("css selector", "dialog input[name=note]")
    note.send_keys(NOTE)
    page.screenshot(f"send-back-{name}-dialog")
    note.send_keys(Keys.ENTER)
    page.wait_for_text("sent back to read")

    shown(page, other_than=misread["id"])
    page.wait_for_text('"amount": 100}')
    page.screenshot(f"send-back-{name}-corrected")
    assert DESK.bank == []
    press(page, "1")
    threaded.run(server.until("invoice-7", lambda run: run["status"] == "succeeded"))
    assert DESK.bank == [100]
