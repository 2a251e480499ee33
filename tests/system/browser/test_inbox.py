"""Browser tests for the review inbox."""

import csv
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from selenium.webdriver import Keys

from agentraft_ray.client import Decision
from agentraft_ray.client._review_inbox import CAUSES
from agentraft_ray.serve._auth import new_token
from tests.batch.rows.test_new_checks import Office, classifier
from tests.serve.served import BOSS, READER, TOKENS
from tests.system.browser.chromium import chromium
from tests.system.browser.conftest import READY, Page, Threaded
from tests.system.browser.tickets import PIPELINES, run_tickets

SUBMIT = Keys.CONTROL + Keys.ENTER
EDITOR = "return document.querySelector('.item textarea').value"


def shown(page: Page, other_than: str = "") -> dict[str, str]:
    """Wait until an item accepts keys, and describe it."""
    return page.until(
        """const item = document.querySelector(arguments[0]);
        const text = (selector) => item.querySelector(selector).textContent;
        return item && item.dataset.wait !== arguments[1] &&
          {id: item.dataset.wait, row: text('h2').replace('Row ', ''), cause: text('.badge')}""",
        f"{READY} .item",
        other_than,
    )


def press(page: Page, *keys: str) -> None:
    for key in keys:
        page.until("return document.querySelector(arguments[0])", READY)
        page.driver.switch_to.active_element.send_keys(key)


def type_edit(page: Page, amount: object, text: str) -> None:
    press(page, "e", f"{amount}{Keys.TAB}", Keys.CONTROL + "a", text)


def open_inbox(page: Page, threaded: Threaded, token: str = "") -> None:
    page.emulate(dark=False, width=1280, height=860)
    page.driver.get(f"{threaded.server.url}/#token={token or threaded.server.address.token}#/")
    page.until("return document.getElementById('runs')")
    page.driver.switch_to.active_element.send_keys("r")


def test_two_reviewers_clear_a_mixed_batch_by_keyboard(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    tokens = {name: new_token(name) for name in ("ann", "bob")}
    lines = ";".join(line for _, line in tokens.values())
    threaded = serve(pipelines=PIPELINES, tokens=lines, token=tokens["ann"][0])
    client, kinds = threaded.server.services.client, CAUSES * 6
    threaded.run(run_tickets(client, kinds))
    seen, causes, expected = dict[str, str](), Counter[str](), dict[str, tuple[str, str]]()
    with chromium(tmp_path / "profile") as second:
        pages = {"ann": page, "bob": Page(second)}
        for name, tab in pages.items():
            open_inbox(tab, threaded, tokens[name][0])
            tab.until("return document.getElementById('waiting').textContent === '30'")
        for _ in range(15):
            for name, item in [(name, shown(tab)) for name, tab in pages.items()]:
                tab, row, cause = pages[name], item["row"], item["cause"]
                assert row not in seen
                seen[row] = name
                causes[cause] += 1
                if causes[cause] == 1:
                    tab.screenshot(f"inbox-{cause.replace(' ', '-')}")
                    assert tab.js("return main.innerText.includes('<b>broken</b>')")
                expected[row] = ("200" if cause == "approval" else "20", "")
                if cause == "rejected":
                    type_edit(tab, 15, f"Corrected {row}")
                    expected[row] = ("15", f"reply: {name}")
                elif cause == "disagreement":
                    marked = "return document.querySelector('.choice:nth-child(2) bdi').innerText"
                    expected[row] = (tab.js(marked), "")
                    press(tab, "2", "2")
                press(
                    tab, {"approval": "a", "rejected": SUBMIT, "disagreement": "a"}.get(cause, "1")
                )
        for tab in pages.values():
            tab.wait_for_text("15 decided")
        page.wait_for_text("Nothing needs review")
        page.screenshot("inbox-empty")
    assert list(causes.values()) == [6] * 5
    batch = threaded.run(run_tickets(client, kinds))
    assert (
        threaded.run(batch.export(tmp_path / "out.csv", status="succeeded", bookkeeping=True)) == 30
    )
    rows = list(csv.DictReader((tmp_path / "out.csv").read_text("utf-8-sig").splitlines()))
    for row in rows:
        output = json.loads(row["output"])
        assert (str(output["amount"]), row["edited_by"]) == expected[row["id"]]
        assert (output["text"] == f"Corrected {row['id']}") == bool(row["edited_by"])


def test_repeated_keys_decide_one_item(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines=PIPELINES)
    client = threaded.server.services.client
    threaded.run(run_tickets(client, ["approval"] * 3))
    open_inbox(page, threaded)
    first = shown(page)
    # Press again during the request, and in the first frame of the next item.
    page.js(
        """const hit = () => main.dispatchEvent(new KeyboardEvent('keydown', {key: 'a'}));
        const watcher = new MutationObserver(() => {
          watcher.disconnect(); requestAnimationFrame(hit);
        });
        watcher.observe(document.querySelector('.stage'), {childList: true});
        hit(); hit();"""
    )
    second = shown(page, first["id"])
    held = {"type": "keyDown", "key": "a", "autoRepeat": True}
    page.driver.execute_cdp_cmd("Input.dispatchKeyEvent", held)
    assert shown(page) == second
    assert len(threaded.run(client.reviews.page()).entries) == 2

    press(page, "s")
    third = shown(page, second["id"])
    assert threaded.run(client.reviews.claim_next("bob")).wait.id == second["id"]
    assert threaded.run(client.reviews.claim_next("eve")) is None
    page.driver.refresh()
    assert shown(page) == third
    page.click(f".queued[data-key='{second['id']}']")
    page.wait_for_text("Another reviewer has this item open")
    assert threaded.run(client.reviews.claim_next("eve")).wait.id == third["id"]


def test_item_passes_to_the_second_approver(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines=PIPELINES, approvers=2)
    client = threaded.server.services.client
    threaded.run(run_tickets(client, ["approval"]))
    open_inbox(page, threaded)
    page.click(".item a[href='#/batch/november']")
    page.click("#review")
    press(page, "a")
    page.wait_for_text("It needs 1 more reviewer")
    page.wait_for_text("No further items for you")
    assert page.js("return search.value") == "november"
    assert threaded.run(client.reviews.claim_next("bob")).row_id == "100"


def test_approvers_are_offered_the_items_that_lack_their_approval(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(pipelines=PIPELINES, approvers="2")  # As from an environment variable.
    client = threaded.server.services.client
    threaded.run(run_tickets(client, ["approval"] * 3))
    held = threaded.run(client.reviews.claim_next("bob"))
    open_inbox(page, threaded)
    item = {"id": ""}
    for _ in range(2):
        item = shown(page, item["id"])
        press(page, "a")
    page.wait_for_text("No further items for you")
    threaded.run(client.reviews.claim("bob", held.wait, release=True))
    assert shown(page)["id"] == held.wait.id
    press(page, "a")
    page.wait_for_text("3 decided")
    page.driver.refresh()
    page.wait_for_text("No further items for you")
    entries = threaded.run(client.reviews.page()).entries
    assert [len(entry.proposed) for entry in entries] == [1, 1, 1]


def test_typed_text_survives_errors(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines=PIPELINES)
    client = threaded.server.services.client
    threaded.run(run_tickets(client, ["rejected"]))
    open_inbox(page, threaded)
    type_edit(page, "1,5", edit := "Sorry")
    press(page, SUBMIT)
    page.until("return document.activeElement.matches('[aria-invalid]')")
    page.wait_for_text("Enter a whole number")
    page.driver.refresh()
    shown(page)
    assert page.js(EDITOR) == edit
    press(page, "e", Keys.TAB, Keys.END + "?")
    page.screenshot("inbox-invalid-edit")

    wait = threaded.run(client.reviews.page()).entries[0].wait
    threaded.run(client.decide(Decision(wait.run_id, wait.id, "accept", by="bob", note="Checked")))
    page.wait_for_text("accept by bob")  # The renewal of the claim finds this.
    assert page.js(EDITOR) == edit + "?"
    press(page, Keys.ESCAPE, "s")
    page.click(".draft button")
    page.wait_for_text(edit + "?")
    assert all("409" in entry["message"] for entry in page.driver.get_log("browser"))


def test_overruling_and_releasing_need_confirmation(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(pipelines=PIPELINES, tokens=TOKENS, token=BOSS)
    server = threaded.server
    for kind in ("rejected", "unknown_effect", "blocked"):
        threaded.run(server.submit("tickets", run_id=kind, inputs={"kind": kind, "order": 1}))
        threaded.run(server.until(kind, lambda run: run["waits"]))
    open_inbox(page, threaded, READER)
    first = shown(page)
    page.wait_for_text("This token is read-only")
    assert page.js("return document.querySelectorAll('.item button').length") == 1
    press(page, "s")
    shown(page, first["id"])
    page.js("sessionStorage.setItem('agentraft-token', arguments[0])", BOSS)
    page.driver.refresh()
    press(page, Keys.ENTER, "1", "a", Keys.ENTER)
    assert shown(page) == first
    page.screenshot("inbox-overrule")
    press(page, "Agreed" + Keys.ENTER)
    threaded.run(server.status("rejected", "succeeded"))
    press(page, "s", "r", Keys.ENTER)
    threaded.run(server.status("blocked", "succeeded"))
    page.wait_for_text("Start from the top")
    press(page, "p")
    page.wait_for_text("pickup asks")
    page.click(".chip.is-unknown_effect")
    page.js("location.hash = location.hash.replace('unknown_effect', 'question')")
    page.wait_for_text("No items match these filters")
    press(page, "?")
    page.wait_for_text("undo the last decision")


def test_most_suspect_item_comes_first(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded, office = serve(pipelines=PIPELINES), Office()
    office.store, office.totals = threaded.server.services.client.store, [30, 40, 50]
    threaded.run(office.run(office.steps(classifier(0.01))))
    threaded.run(office.close())
    open_inbox(page, threaded)
    shown(page)
    page.js("document.getElementById('by-score').click()")
    page.until("return document.querySelector('.queued')?.textContent.includes('score 0.05')")
    first = shown(page)
    press(page, "s")
    assert (first["row"], shown(page, first["id"])["row"]) == ("50", "40")
