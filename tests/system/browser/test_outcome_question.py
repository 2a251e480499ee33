"""Browser tests of a clerk who answers the questions that one outage of a bank has left."""

from collections.abc import Callable

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Pipeline, StepContext
from agentraft_ray.client import Decision
from tests.core.worker.helpers import HttpError
from tests.system.browser.conftest import Page, Threaded
from tests.system.browser.test_inbox import open_inbox, press, shown

REQUESTS: list[str] = []


async def transfer(invoice: str) -> None:
    REQUESTS.append(invoice)
    if REQUESTS.count(invoice) == 1:
        raise KeyError("iban") if invoice == "invoice-0" else HttpError(503)


async def pay(ctx: StepContext) -> str:
    await ctx.once("transfer", transfer, ctx.run_id)
    return "paid"


payables = Pipeline([pay], "payables")


def test_one_answer_covers_the_checked_actions(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines={"payables": f"{__name__}:payables"}, undo_s=0.2)

    def await_run(number: int, condition: Callable[[dict], object]) -> None:
        threaded.run(threaded.server.until(f"invoice-{number}", condition))

    for number in (1, 2, 3, 4, 0):
        task = {"pipeline": "payables", "goal": "Pay the invoice", "run_id": f"invoice-{number}"}
        threaded.run(threaded.server.client.post("/v1/runs", json=task))
        await_run(number, lambda run: run["waits"])
    open_inbox(page, threaded)
    shown(page)
    labels = page.until("return document.querySelector('.calls')?.children")
    assert [it.text for it in labels] == [f"transfer (invoice: invoice-{n})" for n in (2, 3, 4)]
    page.driver.find_element("css selector", ".same-cause [name=all]").click()
    labels[-1].click()
    page.screenshot("unknown-outcome")

    page.driver.execute_script("document.activeElement.blur()")
    press(page, "2")
    for number in (1, 2, 3):
        await_run(number, lambda run: run["status"] == "succeeded")
    assert sorted(REQUESTS[5:]) == ["invoice-1", "invoice-2", "invoice-3"]


async def transfer_with_reference(invoice: str) -> str:
    raise HttpError(503)


async def pay_with_reference(ctx: StepContext) -> str:
    return await ctx.once("transfer", transfer_with_reference, ctx.run_id)


references = Pipeline([pay_with_reference], "references")


def test_yes_takes_the_result_of_its_own_item(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines={"references": f"{__name__}:references"}, undo_s=0)
    for run_id in ("first", "second"):
        task = {"pipeline": "references", "goal": "Pay the invoice", "run_id": run_id}
        threaded.run(threaded.server.client.post("/v1/runs", json=task))
        threaded.run(threaded.server.until(run_id, lambda run: run["waits"]))
    open_inbox(page, threaded)
    shown(page)
    page.click(".same-cause [name=all]")
    page.until("return document.querySelector('.item [data-field]')").send_keys("PAY-4711")
    page.screenshot("outcome-with-result")
    page.click("button.answer[value=yes]")

    threaded.run(threaded.server.status("first", "succeeded"))
    assert "PAY-4711" in threaded.run(threaded.server.client.get("/v1/runs/first/result")).text
    page.wait_for_text("What did the service return?")


def open_questions(page: Page, serve: Callable[..., Threaded], *run_ids: str) -> Threaded:
    threaded = serve(pipelines={"payables": f"{__name__}:payables"}, undo_s=0)
    for run_id in run_ids:
        task = {"pipeline": "payables", "goal": "Pay the invoice", "run_id": run_id}
        threaded.run(threaded.server.client.post("/v1/runs", json=task))
        threaded.run(threaded.server.until(run_id, lambda run: run["waits"]))
    open_inbox(page, threaded)
    shown(page)
    return threaded


def test_clerk_learns_of_a_colleagues_answer(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = open_questions(page, serve, "rent", "power")
    queued = page.until("return document.querySelector('.queued .is-whole')")
    assert queued.text == "transfer (invoice: rent)"
    page.click(".same-cause [name=all]")
    client = threaded.server.services.client
    [wait] = threaded.run(client.waits("power"))
    threaded.run(client.decide(Decision("power", wait.id, "answer", "no", by="bob")))
    page.click("button.answer[value=yes]")
    notice = page.until("return document.getElementById('missed').innerText")
    assert "does not apply to transfer (invoice: power)" in notice
    assert "by bob" in notice
    for run_id in ("rent", "power"):
        threaded.run(threaded.server.status(run_id, "succeeded"))
    assert (REQUESTS.count("rent"), REQUESTS.count("power")) == (1, 2)
    assert all("409" in entry["message"] for entry in page.driver.get_log("browser"))


def test_page_finds_out_that_a_lost_decision_was_saved(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = open_questions(page, serve, "water")
    page.js(
        """const send = fetch;
        window.isLosing = true;
        window.fetch = async (...request) => {
          const response = await send(...request);
          if (isLosing && request[1]?.body?.includes('"answer"')) throw new TypeError("lost");
          return response;
        };"""
    )
    page.click("button.answer[value=yes]")
    page.wait_for_text("may not be saved yet")
    threaded.run(threaded.server.status("water", "succeeded"))
    page.js("isLosing = false")
    page.wait_for_text("1 decided")
    assert REQUESTS.count("water") == 1


def test_dialog_names_its_run_and_closes_with_its_page(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = open_questions(page, serve, "gas", "phone")
    for run_id in ("gas", "phone"):
        page.js("location.hash = arguments[0]", f"#/run/{run_id}")
        page.until("return document.querySelector('h1')?.innerText === arguments[0]", run_id)
    page.click("#cancel")
    page.wait_for_text("Cancel phone?")
    page.driver.back()
    page.until("return document.querySelector('h1')?.innerText === 'gas'")
    page.until("return !document.querySelector('dialog')")
    assert threaded.run(threaded.server.services.client.view("phone")).status == "waiting"


def test_list_is_empty_only_after_its_search(page: Page, serve: Callable[..., Threaded]) -> None:
    open_questions(page, serve, "tax")
    page.js(
        """const send = fetch;
        const turn = new Promise((resolve) => { window.respond = resolve; });
        window.fetch = async (path, options) => {
          if (path.startsWith("/v1/runs?")) await turn;
          return send(path, options);
        };
        location.hash = "#/?text=nothing";"""
    )
    page.wait_for_text("Searching…")
    page.js("respond()")
    page.wait_for_text("No matching runs.")
    page.click("#submit")
    page.until("return document.querySelector('dialog [name=goal]')").send_keys("Pay")
    page.driver.find_element("name", "inputs").send_keys("{")
    page.click("dialog [type=submit]")
    assert page.js("return document.querySelector('dialog[open] [name=goal]').value") == "Pay"
