"""Browser tests that compare what a clerk is told about a decision with what its run has done."""

from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Pipeline, Step, StepContext
from tests.batch.shop import batch_of, coordinator_of, tickets
from tests.system.browser.conftest import READY, Page, Threaded
from tests.system.browser.test_entries import enter, problems_on_saving, start
from tests.system.browser.test_inbox import SUBMIT, open_inbox, press, shown

type Serve = Callable[..., Threaded]

BOOKED: list[tuple[str, Any]] = []
TEXTS_OF = "return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)"


def read(ctx: StepContext) -> Any:
    total = 8.5 if ctx.hint and ctx.run_id == "learning" else 9.5
    return {"total": total, "tip": None, "code": None}


def book(ctx: StepContext) -> str:
    BOOKED.append((ctx.run_id, ctx.outputs["read"]))
    return "booked"


@dataclass
class Payment:
    payee: str
    amount: Decimal


async def transfer(payment: Payment) -> None:
    raise TimeoutError


async def pay(ctx: StepContext) -> str:
    await ctx.once("transfer", transfer, Payment("Müller & Söhne", Decimal("1250.00")))
    return "paid"


receipts = Pipeline([Step("read", read, needs_approval=True, max_retries=1), book], "receipts")
payments = Pipeline([pay], "payments")


def open_items(page: Page, serve: Serve, pipeline: str, *run_ids: str) -> Threaded:
    BOOKED.clear()
    threaded = serve(pipelines={pipeline: f"{__name__}:{pipeline}"})
    for run_id in run_ids:
        start(threaded, pipeline, run_id)
    open_inbox(page, threaded)
    return threaded


def test_clerk_says_whether_an_untyped_entry_is_a_number(page: Page, serve: Serve) -> None:
    threaded = open_items(page, serve, "receipts", "r")
    for field, text in {"total": "12,-", "tip": "12,50", "code": "0815"}.items():
        enter(page, field, text)
    assert [*problems_on_saving(page)] == ["code", "tip"]
    assert page.js(TEXTS_OF, "[data-notation]") == [
        *("the number 12.50", "the text “12,50”", "the number 815", "the text “0815”")
    ]
    page.screenshot("untyped-entry")
    page.click("[data-field=tip] ~ .message [data-notation]")
    page.click("[data-field=code] ~ .message [data-notation=text]")
    press(page, SUBMIT)
    threaded.run(threaded.server.status("r", "succeeded"))
    assert BOOKED == [("r", {"total": 12.0, "tip": 12.5, "code": "0815"})]


def test_clerk_learns_that_a_rejection_has_failed_a_run(page: Page, serve: Serve) -> None:
    threaded = open_items(page, serve, "receipts", "stubborn", "learning")
    item = {"id": ""}
    for _ in range(2):
        item = shown(page, item["id"])
        press(page, "d")
    page.wait_for_text("learning: rejected. It fails, unless a retry remains")
    threaded.run(threaded.server.status("stubborn", "failed"))
    page.until("return document.getElementById('failed')")
    page.screenshot("failed-after-rejection")
    assert shown(page, item["id"])["row"] == "learning"
    press(page, "a")
    threaded.run(threaded.server.status("learning", "succeeded"))
    assert page.js(TEXTS_OF, "#failed a") == ["stubborn"]
    assert [run_id for run_id, _ in BOOKED] == ["learning"]
    page.click("#failed button")
    assert not page.js(TEXTS_OF, "#failed")


@pytest.mark.parametrize("has_arrived", [True, False])
def test_correction_with_a_lost_response_is_settled_after_a_reload(
    page: Page, serve: Serve, has_arrived: bool
) -> None:
    threaded = open_items(page, serve, "receipts", "r")
    enter(page, "total", "7,25")
    page.js(
        """const [send, hasArrived] = [fetch, arguments[0]];
        window.fetch = async (...request) => {
          if (!request[1]?.body?.includes('"accept"')) return send(...request);
          if (hasArrived) await send(...request);
          window.isLost = true;
          throw new TypeError("lost");
        };""",
        has_arrived,
    )
    press(page, SUBMIT)
    page.until("return window.isLost")
    page.driver.refresh()
    page.wait_for_text("r: your decision was saved.")
    threaded.run(threaded.server.status("r", "succeeded"))
    assert BOOKED == [("r", {"total": 7.25, "tip": None, "code": None})]
    page.until("return !main.innerText.includes('draft')")
    assert all("409" in entry["message"] for entry in page.driver.get_log("browser"))


def test_unknown_payment_is_shown_without_json(page: Page, serve: Serve) -> None:
    open_items(page, serve, "payments", "r")
    call = "transfer (payment: (payee: Müller & Söhne, amount: 1250.00))"
    assert shown(page)["cause"] == "has this happened?"
    assert page.until("return document.querySelector('.queued .is-whole')").text == call
    assert page.js(TEXTS_OF, ".item .question strong") == [call]
    assert "{" not in page.js("return main.innerText")
    page.screenshot("unknown-payment")
    page.js("location.hash = '#/run/r'")
    assert page.until("return document.querySelector('.wait .question strong')").text == call


def test_list_of_an_audit_agrees_with_its_rate(page: Page, serve: Serve) -> None:
    threaded = serve(drives=False)
    client = threaded.server.services.client

    async def run_batch() -> None:
        step = Step("read", lambda _: {"total": Decimal("2.50")})
        async with coordinator_of(step, store=client.store) as coordinator:
            await batch_of(coordinator, tickets(2)).run()

    threaded.run(run_batch())
    page.driver.get(f"{threaded.server.address.link}#/audit/tickets")
    page.click("[data-draw]")
    labels = []
    for text, label in (("2,5", "right"), ("2,6", "corrected")):
        enter(page, "total", text)
        row = page.js("return document.querySelector('[data-row]').dataset.row")
        labels.insert(0, f"{row} {label}")
        page.click(f"{READY} [data-label=right]")
        page.wait_for_text(f"({len(labels) - 1} wrong)")
        assert page.js(TEXTS_OF, "#given-labels li") == labels
