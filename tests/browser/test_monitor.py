"""The monitor in a real browser: runs are submitted over HTTP, watched live, approved, cancelled
and forked from the page.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from agentraft_ray import ErrorType
from agentraft_ray.verifier import LabelledCase, read_cases
from agentraft_ray.verifier.calibration._cases import write_cases
from tests.browser.conftest import SHOTS, Page, Threaded
from tests.browser.measuring import busy_server, felt, shows
from tests.serve.served import BOSS, READER, TOKENS, gate

pytestmark = pytest.mark.slow
RUNS = 10_000


def test_runs_are_watched_live_and_decided_about_from_the_page(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve()
    server = threaded.server
    page.driver.get(server.address.link)
    page.says("No such runs.")
    page.until("return document.getElementById('link').textContent === 'live'")
    assert server.address.token not in page.driver.current_url
    first = page.driver.current_window_handle
    page.driver.switch_to.new_window("tab")
    page.driver.get(server.url)
    page.says("No such runs.")  # the other tab has told it the token
    page.driver.close()
    page.driver.switch_to.window(first)
    threaded.run(
        server.submit("memo", run_id="memo-1", goal="Write the Q3 board memo", inputs={"n": 3})
    )
    threaded.run(server.submit("slow", run_id="slow-1", goal="Wait for the gate"))
    threaded.run(
        server.submit("shaky", run_id="shaky-1", goal="Say <img src=x onerror=alert(1)> plainly")
    )
    row = (
        "const row = document.querySelector(`a[data-run='${arguments[0]}']`)?.closest('.run'); "
        "return row?.innerText.includes(arguments[1])"
    )
    page.until(row, "memo-1", "waiting")
    page.until(row, "slow-1", "running")
    page.until(row, "shaky-1", "succeeded")
    page.shoot("runs")

    page.click("a[data-run='memo-1']")
    page.says("publish waits for your approval")
    page.says("published 0")
    page.until("return document.querySelector('.node.is-waiting')?.dataset.step === 'publish'")
    page.shoot("run-waiting")
    page.click(".wait .approve")
    page.until(
        "return document.querySelector('.badge.is-succeeded') && !document.querySelector('.wait')"
    )
    page.until("return document.querySelectorAll('.node.is-committed').length === 3")
    page.says("approve by local")
    page.shoot("run-succeeded")

    page.driver.get(f"{server.url}/#/run/slow-1")
    page.until("return document.querySelector('.node.is-running')?.dataset.step === 'wait'")
    page.shoot("run-running")
    page.click("#cancel")
    page.click("dialog button[value=yes]")
    page.until("return document.querySelector('h1 + .badge.is-cancelled')")

    page.click("#fork")
    page.until("return document.querySelector('dialog select')")
    page.shoot("dialog")
    page.js(
        "document.querySelector('dialog select').value = 'wait'; document.querySelector('dialog "
        "input').value = 'slow-2';document.querySelector('dialog button[value=yes]').click()"
    )
    page.until("return document.querySelector('h1')?.textContent === 'slow-2'")
    page.until("return document.querySelector('.node.is-running')?.dataset.step === 'wait'")
    threaded.run(_open("slow-2"))
    page.until("return document.querySelector('h1 + .badge.is-succeeded')")
    assert threaded.run(server.status("slow-2", "succeeded"))["forked_from"] == "slow-1"

    threaded.run(server.submit("letters", run_id="letters-1"))
    page.driver.get(f"{server.url}/#/run/letters-1")
    page.says("pay waits for your approval")
    for why in (
        "over 10,000 a person decides",
        "compare it with the order",
        "no interest was agreed",
        "KeyError: 'total'",
    ):
        page.says(why)
    page.click(".is-rejected button")
    page.says("We pay 5% interest.")
    page.shoot("rejected-output")
    page.click("dialog button[value=yes]")

    page.driver.get(f"{server.url}/#/verifiers")
    page.says("HALLUCINATION")
    page.shoot("verifiers")
    page.driver.get(f"{server.url}/#/breakers")
    page.says("shaky/say")
    page.shoot("breakers")


def test_a_question_of_a_step_is_answered_from_the_page(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve()
    threaded.run(threaded.server.submit("tickets", run_id="trip", goal="Go to Berlin"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='trip']")
    page.says("book asks")
    page.says("Book it for 900 EUR?")
    page.says(", since ")
    page.says("asked a human: Book it")
    assert page.js(
        "return [...document.querySelectorAll('.wait .answer')].map((one) => one.innerText)"
    ) == ["book", "wait"]
    page.shoot("run-asking")
    page.click(".wait .answer")
    page.until(
        "return document.querySelector('.badge.is-succeeded') && !document.querySelector('.wait')"
    )


def test_question_of_child_is_answered_on_parent_page(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(pipelines={"trips": "tests.serve.served:trips"})
    threaded.run(threaded.server.submit("trips", run_id="trip"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='trip']")
    page.says("In child run trip.1.")
    page.click(".wait .answer")
    page.until(
        "return document.querySelector('.badge.is-succeeded') && !document.querySelector('.wait')"
    )


def test_long_question_is_shown_in_full(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines={"wordy": "tests.serve.served:wordy"})
    threaded.run(
        threaded.server.submit(
            "wordy", run_id="long", goal="line\u202e\u3164\n", inputs={"times": 2_000}
        )
    )
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='long']")
    page.says("ask asks")
    assert (
        page.js("return document.querySelector('.question').innerText")
        == "line[U+202E][U+3164]\n" * 2_000 + " The end?"
    )


def test_an_answer_of_several_parts_is_filled_in(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve()
    threaded.run(threaded.server.submit("parcels", run_id="parcel"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='parcel']")
    page.says("Where to?")
    fill = (
        "for (const [name, value] of Object.entries(arguments[0])) document.querySelector(`.wait "
        "[aria-label=${name}]`).value = value"
    )
    page.js(fill, {"street": "Main street 5", "copies": "", "express": "true"})
    page.click(".wait .answer")
    page.says("copies: Field required")
    page.shoot("run-asking-for-parts")
    page.js(fill, {"street": "Main street 5", "copies": "3", "express": "true"})
    page.click(".wait .answer")
    page.until(
        "return document.querySelector('.badge.is-succeeded') && !document.querySelector('.wait')"
    )


def test_outputs_in_doubt_are_labelled_from_the_page(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path
) -> None:
    file = tmp_path / "cases.jsonl"
    doubt = {
        "step": "letter",
        "origin": "log:committed",
        "doubt": "rules said pass, and was 55% sure",
    }
    text = "We pay <img src=x onerror=alert(1)> 3% less."
    write_cases(
        file,
        [
            LabelledCase.of(text, goal="Tell what we pay", run=f"invoice-{number}", **doubt)
            for number in range(22)
        ],
    )
    server = serve(tokens=TOKENS, token=BOSS, cases=file).server
    page.driver.get(f"{server.url}/#token={BOSS}")
    page.click("nav a[data-page=review]")
    page.says("22 outputs to look at")
    page.says(text)
    labels = page.js(
        "return [...document.querySelector('.case').querySelectorAll('[data-label]')].map((one) "
        "=> one.dataset.label)"
    )
    assert labels == [kind.value for kind in ErrorType]
    page.shoot("review")
    page.click(".case [data-label=HALLUCINATION]")
    page.says("21 outputs to look at")
    page.click(".case [data-label=NONE]")
    page.says("20 outputs to look at")
    page.click(".more")
    page.until(
        "return document.querySelectorAll('.case').length === 20 && "
        "document.querySelector('.more').hidden"
    )
    assert [(str(one.expected), one.origin) for one in read_cases(file)[:3]] == [
        ("HALLUCINATION", "person"), ("NONE", "person"), ("NONE", "log:committed")
    ]  # fmt: skip
    page.js("sessionStorage.setItem('agentraft-token', arguments[0]); location.reload()", READER)
    page.says("20 outputs to look at")
    assert page.js("return document.querySelectorAll('[data-label]').length") == 0


def test_an_output_is_read_to_its_end_and_hides_nothing_before_it_is_approved(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve()
    threaded.run(threaded.server.submit("odd", run_id="odd-1", goal="Pay \u202e19"))
    page.driver.get(threaded.server.address.link)
    page.click("a[data-run='odd-1']")
    page.says('"total": "\\u202e19"')
    page.says("Pay [U+202E]19")
    page.says("Only the first 65,536 characters are shown")
    # Twice is once.
    page.js("const more = document.querySelector('.wait .more'); more.click(); more.click()")
    page.until("return !document.querySelector('.wait .more')")
    assert (
        page.js("return document.querySelector('.wait .output').textContent.split('a line').length")
        == 8_001
    )
    page.click(".wait .approve")
    page.until("return document.querySelector('.badge.is-succeeded')")


def test_ten_thousand_runs_and_a_thousand_events_a_second_leave_the_page_at_work(
    page: Page,
) -> None:
    """It keeps up, draws what is in sight, and obeys keys. How quick it was is printed: on a shared
    machine that is no matter of a test.
    """
    with busy_server(RUNS, 1_000.0) as url:
        page.driver.get(url)
        shown_s = shows(page.driver, RUNS)
        figures = {"runs": RUNS, "shown_after_s": round(shown_s, 2), **felt(page.driver, 2.0)}
        page.shoot("many-runs")
        page.until(
            "document.querySelector('#runs').scrollTop = 1e9; return "
            "document.querySelector('#runs').scrollTop > 40 * 600"
        )
        page.until("return document.querySelector('.news').hidden === false")
        page.click(".news")
        page.until(
            "return document.querySelector('#runs').scrollTop === 0 && "
            "document.querySelector('.news').hidden"
        )
        page.driver.get("about:blank")
    print(json.dumps(figures))
    (SHOTS / "many-runs.json").write_text(json.dumps(figures, indent=1))
    assert figures["rows_in_document"] < 120, "only what is in sight is in the document"
    assert figures["records_per_s"] > 0
    assert figures["keys"] > 0


def test_the_page_asks_for_a_token_and_shows_only_what_it_may(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(tokens=TOKENS, token=BOSS)
    threaded.run(threaded.server.submit("memo", run_id="memo-1"))
    page.driver.get(threaded.server.url)
    page.says("This server needs a token")
    page.shoot("token")
    page.driver.switch_to.active_element.send_keys("wrong\ue007")
    page.until("return document.querySelector('dialog input')?.value === ''")
    page.driver.switch_to.active_element.send_keys(f"{READER}\ue007")
    page.click("a[data-run='memo-1']")
    page.says("publish waits for your approval")
    assert page.js("return document.querySelectorAll('#cancel, #fork, .approve').length") == 0
    page.js("sessionStorage.setItem('agentraft-token', arguments[0]); location.reload()", BOSS)
    page.click(".wait .deny")
    page.until("return document.querySelector('.wait .output')?.textContent === 'published 1'")


def test_a_run_is_submitted_from_the_page_with_keys_alone(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve()
    page.driver.get(threaded.server.address.link)
    page.until("return document.getElementById('submit')")
    page.js("document.getElementById('submit').focus()")
    page.driver.switch_to.active_element.send_keys("\ue007")
    page.until("return document.activeElement.name === 'goal'")
    page.js("document.querySelector('dialog select').value = 'quick'")
    page.driver.switch_to.active_element.send_keys("from the page")
    page.js("document.querySelector('dialog [name=inputs]').value = '{\"n\": 1}'")
    page.click("dialog button[value=yes]")
    page.until("return document.querySelector('h1 + .badge.is-succeeded')")
    page.says("from the page")
    body = page.driver.find_element("tag name", "body")
    body.send_keys("?")
    page.says("move in the list")
    page.shoot("keys")
    page.driver.switch_to.active_element.send_keys("\ue00c")
    page.until("return !document.querySelector('dialog')")
    body.send_keys("g")
    page.until("return document.getElementById('search')")
    body.send_keys("/")
    page.until("return document.activeElement.id === 'search'")
    page.click("#theme")
    page.until("return document.documentElement.dataset.theme === 'dark'")
    page.js("localStorage.clear()")


async def _open(run_id: str) -> None:
    gate(run_id).set()
