"""Browser tests for the comparison of two versions."""

from collections.abc import Callable

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Step
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.client import Client
from tests.batch.quality.test_compare_edits import Chain
from tests.batch.shop import batch_of, coordinator_of, tickets
from tests.serve.versions import BROKEN, REPAIRED, right_intent, run_versions
from tests.system.browser.conftest import Page, Threaded
from tests.system.browser.test_inbox import press

NEXT_ROW = """const row = document.querySelector('[data-row]')?.dataset.row;
return row !== arguments[0] && row"""
TEXTS_OF = "return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)"


def test_twenty_labels_by_keyboard_find_the_better_version(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(drives=False)
    name = threaded.run(run_versions(threaded.server.services.client))
    page.emulate(dark=False, width=1280, height=860)
    page.driver.get(threaded.server.address.link)
    page.click("a[data-key=june]")
    page.click("#compare")
    page.wait_for_text(name)
    page.screenshot("experiments")
    page.click(f"a[data-key='{name}']")
    page.wait_for_text("28 of 60 rows differ")
    assert page.js(TEXTS_OF, "#verdict") == ["Undecided"]
    page.click("#draw")
    page.js("document.querySelector('dialog input').value = 20")
    page.screenshot("comparison-draw")
    page.click("dialog button[type=submit]")

    # A mistake can be taken back.
    first = page.until(NEXT_ROW, "")
    page.screenshot("comparison-label")
    press(page, "4")
    page.until(NEXT_ROW, first)
    press(page, "u")
    page.until("return document.querySelector('[data-row]').dataset.row === arguments[0]", first)
    page.wait_for_text("neither is right")

    labelled = [""]
    for _ in range(20):
        row = page.until(NEXT_ROW, labelled[-1])
        labelled.append(row)
        assert name not in page.js("return document.querySelector('main').innerText")
        press(page, str(page.js(TEXTS_OF, ".choice .leaf").index(right_intent(int(row))) + 1))
    page.wait_for_text("All drawn rows have a label")
    press(page, "v")

    page.wait_for_text("The new version is better")
    page.wait_for_text("20 labels of random rows that differ")
    repaired = {row for row in labelled[1:] if int(row) in REPAIRED}
    assert len(repaired) >= 20 - len(BROKEN)
    page.screenshot("comparison")
    page.click(".chip[data-key=repaired]")
    page.wait_for_text(f"1 to {len(repaired)} of {len(repaired)}")
    assert {*page.js(TEXTS_OF, "#differences tbody th")} == repaired
    links = page.js("return [...differences.querySelectorAll('td a')].map((one) => one.hash)")
    assert [link.partition(".")[0] for link in links[:2]] == ["#/run/june", f"#/run/{name}"]
    assert len(set(links)) == 2 * len(repaired)

    page.js("location.hash = '#/batch/june'")
    page.click(".chip[data-key=wrong]")
    page.until(
        "return document.querySelector('#range')?.innerText === arguments[0]",
        f"1 to {len(repaired)}",
    )
    assert {*page.js(TEXTS_OF, ".rows tbody .id")} == repaired
    page.screenshot("wrong-rows")


def test_versions_are_told_apart_and_a_filter_survives_back(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(drives=False)
    client = threaded.server.services.client
    name = threaded.run(run_versions(client, has_answers=True))

    async def run_other_code() -> str:
        async with coordinator_of(Step("sort", lambda _: "other"), store=client.store) as shop:
            await batch_of(shop, tickets(1)).run()
        old, new = [await AsyncBatch(client, one).status() for one in ("june", name)]
        assert old.pipeline_version != new.pipeline_version
        return new.pipeline_version

    version = threaded.run(run_other_code())
    page.driver.get(f"{threaded.server.address.link}#/compare/june")
    page.until("return document.querySelector('[aria-label=Batches] [data-key=tickets]')")
    assert page.js(TEXTS_OF, "[aria-label=Experiments] td code") == [version]
    assert "version" not in page.js(TEXTS_OF, "[aria-label=Batches] th")

    page.click(f"a[data-key='{name}']")
    page.click(".chip[data-key=broken]")
    page.wait_for_text(f"1 to {len(BROKEN)} of {len(BROKEN)}")
    page.click("#differences td a")
    page.until("return document.querySelector('.tree')")
    page.driver.back()
    page.until("return document.querySelector('.chip[data-key=broken][aria-pressed=true]')")
    assert {*page.js(TEXTS_OF, "#differences tbody th")} == {*map(str, BROKEN)}


async def run_edited_versions(client: Client) -> str:
    chain = Chain(7, store=client.store)
    chain.text = "Please ask the {} team about this."
    await chain.reviewed("a", range(7))
    chain.text = "The {} team can help you with this."
    return (await chain.batch(chain.version("b")).experiment()).new.name


def test_text_of_an_edited_step_is_labelled(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(drives=False)
    name = threaded.run(run_edited_versions(threaded.server.services.client))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-key=week]")
    page.click("#compare")
    page.click(f"a[data-key='{name}']")
    page.wait_for_text("7 rows are compared at an earlier step")
    page.click("#draw")
    page.click("dialog button[type=submit]")
    row = ""
    for _ in range(7):
        row = page.until(NEXT_ROW, row)
        page.wait_for_text("Which output of the step “sort” is right?")
        first, _ = page.js(TEXTS_OF, ".choice")
        press(page, "1" if "can help" in first else "2")
        page.wait_for_text("Which output is right?")  # The same row returns with its results.
        press(page, "3")
    page.wait_for_text("All drawn rows have a label")
    press(page, "v")
    page.wait_for_text("The new version is better")
    page.wait_for_text("at step sort")
