"""Browser tests that compare a batch's page with its store, its bank and its model server."""

import asyncio
import contextlib
import csv
import itertools
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, get_args
from urllib.parse import urlsplit

import pytest

pytest.importorskip("selenium")

import agentraft_ray
from agentraft_ray import Step, StepContext, llm
from agentraft_ray._batch_table.statuses import Bottleneck
from agentraft_ray.batch._display import progress_text
from agentraft_ray.batch._results import BOTTLENECK_TEXTS
from agentraft_ray.errors import BatchNotFound
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.batch.rows.test_unread import ROWS, Bank
from tests.batch.shop import batch_of, coordinator_of, tickets
from tests.system.browser.conftest import Page, Threaded

CONFIRM = "dialog button[type=submit]"
DOWNLOAD = """
const { download } = await import(document.querySelector("script[type=module]").src.replace("main.js", "api.js"));
const blobs = [];
URL.createObjectURL = (blob) => { blobs.push(blob); return "#"; };
HTMLAnchorElement.prototype.click = () => {};
await download("/v1/batches/tickets/export", "tickets.csv");
return blobs[0].text();
"""  # noqa: E501
CHART = """
const address = document.querySelector("script[type=module]").src.replace("main.js", "course.js");
const periods = sizes.map((passed, at) => ({ passed, waiting: 0, failed: 0, ended_at: 1e9 + at }));
const card = Object.assign(document.createElement("div"), { className: "card" });
card.append((await import(address)).courseCharts(periods, {}));
main.replaceChildren(card);
return [...card.querySelectorAll(".axis > span > :last-child")]
  .filter((time) => time.checkVisibility({ visibilityProperty: true }))
  .map((time) => time.getBoundingClientRect()).map(({ left, right }) => [left, right]);
"""


@contextlib.contextmanager
def entered(threaded: Threaded, context: Any) -> Any:
    """Enter an asynchronous context on the server's event loop."""
    try:
        yield threaded.run(context.__aenter__())
    finally:
        threaded.run(context.__aexit__(None, None, None))


@pytest.mark.parametrize("is_file", [True, False])
def test_counts_downloads_and_cancellation_cover_unread_rows(
    page: Page, serve: Callable[..., Threaded], tmp_path: Path, is_file: bool
) -> None:
    threaded, bank = serve(drives=False), Bank()
    (path := tmp_path / "in.csv").write_text("id,text\n" + "".join(f"{n},a\n" for n in range(ROWS)))
    source = path if is_file else tickets(ROWS, text="a")
    store = threaded.server.services.client.store
    with entered(threaded, coordinator_of(Step("pay", bank.pay), store=store)) as shop:
        batch = batch_of(shop, source, max_concurrency=2)
        running = threaded.run(bank.start(batch))
        page.driver.get(f"{threaded.server.address.link}#/batch/tickets")
        unfinished = "return document.querySelector('.outcome[data-key=unfinished] strong')"
        assert page.until(f"{unfinished}?.textContent") == str(ROWS)
        rows = list(csv.DictReader(page.js(f"return (async () => {{{DOWNLOAD}}})()").splitlines()))
        assert len(rows) == ROWS
        assert rows[-1]["text"] == "a" if is_file else "not available" in rows[-1]["reason"]

        page.click(".chip[data-key=pending]")
        page.wait_for_text(f"1 to 50 of {ROWS - 2}")
        page.click("#select-page")
        page.click("#select-all")
        page.click("#cancel")
        page.wait_for_text(f"Cancel {ROWS - 2} rows?")
        page.click(CONFIRM)
        page.wait_for_text(f"Cancelled {ROWS - 2} rows.")
        page.until(
            "return document.querySelector('.cause .amount')?.textContent === arguments[0]",
            str(ROWS - 2),
        )

        async def finish() -> Any:
            bank.opened.set()
            await running
            return await batch.run()

        status = threaded.run(finish())
    assert (status.succeeded, status.cancelled, bank.started) == (2, ROWS - 2, ["0", "1"])


@contextlib.asynccontextmanager
async def running_batch(batch: Any) -> AsyncIterator[None]:
    running = asyncio.create_task(batch.run())
    while not running.done():
        with contextlib.suppress(BatchNotFound):
            if (await batch.status(refresh=False)).succeeded:
                break
        await asyncio.sleep(0.01)
    try:
        yield
    finally:
        running.cancel()
        await asyncio.wait([running])


@pytest.mark.parametrize("error", ["HTTP 500", "HTTP 503", "ConnectionRefusedError"])
def test_page_and_status_name_an_outage_and_mark_estimates(
    page: Page, serve: Callable[..., Threaded], error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agentraft_ray.batch._running.driver._SHORTAGE_S", 0.2)
    threaded = serve(drives=False)
    replies = iter([Reply(text="The row is done.", tokens=(0, 0))])
    store = threaded.server.services.client.store
    failure = Reply(status=503 if error == "HTTP 503" else 500, message="private")
    server = ModelServer(lambda _: next(replies, failure))
    is_down = asyncio.Event()

    async def sort(ctx: StepContext) -> Any:
        if ctx.task.id != "0":
            await is_down.wait()
        return await ask(ctx)

    async def break_server() -> None:
        if not error.startswith("HTTP"):
            await stack.aclose()
        is_down.set()

    with entered(threaded, contextlib.AsyncExitStack()) as stack:
        url = threaded.run(stack.enter_async_context(server)).base_url("openai")
        ask = llm("Sort {id}", model="openai:gpt-4o-mini", base_url=url)
        with entered(threaded, coordinator_of(Step("sort", sort), store=store)) as shop:
            batch = batch_of(shop, tickets(3))
            with entered(threaded, running_batch(batch)):
                page.driver.get(f"{threaded.server.address.link}#/batch/tickets")
                threaded.run(break_server())
                shown = page.until("return document.querySelector('#stall')?.textContent")
                page.wait_for_text("(partly estimated)")
                text = page.js("return document.body.innerText")
                page.screenshot("batch-outage")
                status = threaded.run(batch.status(refresh=False))
                page.click(".rows tr:has(.badge:is(.is-running, .is-waiting)) .id a")
                page.until("return document.querySelector('.tree')")
                in_run = page.until("return document.querySelector('#stall')?.textContent")
                page.screenshot("run-outage")
                page.driver.get(f"{threaded.server.address.link}#/breakers")
                page.wait_for_text("tickets is stalled")
    for reason in (shown, in_run, status.reason):
        assert urlsplit(url).netloc in reason
        assert error in reason
        assert "private" not in reason
    assert status.bottleneck == ("overload" if error == "HTTP 503" else "outage")
    assert (status.rows_per_s, status.eta_s) == (0, None)
    assert "(partly estimated)" in progress_text(status)
    assert "Time left" not in text
    assert "No row has failed or waits" not in text


@pytest.mark.parametrize("is_paused", [False, True])
def test_no_row_runs_without_a_process(
    page: Page, serve: Callable[..., Threaded], is_paused: bool
) -> None:
    threaded, bank = serve(drives=False), Bank()
    store = threaded.server.services.client.store

    async def interrupt() -> None:
        async with coordinator_of(Step("pay", bank.pay), store=store) as shop:
            running = await bank.start(batch := batch_of(shop, tickets(ROWS), max_concurrency=2))
            if is_paused:
                await batch.pause("Ann has paused it.")
            running.cancel()
            await asyncio.wait([running])
            bank.opened.set()

    threaded.run(interrupt())
    page.driver.get(f"{threaded.server.address.link}#/batch/tickets")
    page.wait_for_text(
        "Ann has paused it." if is_paused else "Rows remain, and no process is running this batch."
    )
    page.wait_for_text(f"{len(bank.started)} interrupted")
    page.wait_for_text(f"{len(bank.started)} rows stopped with the process")
    page.until("return !document.querySelector('.rows .badge.is-running')")
    page.screenshot("batch-interrupted")
    assert "partial_input" not in page.js("return document.body.innerText")


def test_reopened_row_has_a_cause_in_words(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(drives=False)
    client = threaded.server.services.client

    async def fail() -> None:
        step = Step("pay", lambda ctx: 1 / int(ctx.task.id), max_retries=0)
        async with coordinator_of(step, store=client.store) as shop:
            await batch_of(shop, tickets(9), max_concurrency=1).run()

    threaded.run(fail())
    page.driver.get(f"{threaded.server.address.link}#/batch/tickets")
    page.click(".rows tr:has(.is-failed) .id a")
    page.click("#retry")
    page.wait_for_text("The run was reopened.")
    page.click("#batch")
    page.until("return document.querySelector('.cause .name')?.innerText === 'not resumed yet'")
    assert "drained" not in page.js("return document.body.innerText")


@pytest.mark.parametrize("sizes", [[100] * 16, [700, 5, 290, 5], [1]])
def test_times_of_the_chart_do_not_overlap_on_a_phone(
    page: Page, serve: Callable[..., Threaded], sizes: list[int]
) -> None:
    page.driver.get(serve(drives=False).server.address.link)
    page.until("return document.getElementById('runs')")
    page.emulate(dark=False, width=360, height=800)
    spans = page.js(f"return (async (sizes) => {{{CHART}}})(arguments[0])", sizes)
    page.screenshot(f"chart-{len(sizes)}")
    assert spans
    assert all(left[1] < right[0] for left, right in itertools.pairwise(spans))


def test_page_has_the_words_of_the_command_line() -> None:
    script = (Path(agentraft_ray.__file__).parent / "serve/static/batches.js").read_text()
    assert {*BOTTLENECK_TEXTS} == {*get_args(Bottleneck)}
    assert all(f'{name}: "{text}",' in script for name, text in BOTTLENECK_TEXTS.items())


def test_run_of_a_killed_process_is_not_shown_as_running(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded, bank = serve(drives=False), Bank()
    store = threaded.server.services.client.store

    async def is_never_alive(owner: str) -> bool:
        return False

    with entered(threaded, coordinator_of(Step("pay", bank.pay), store=store)) as shop:
        running = threaded.run(bank.start(batch_of(shop, tickets(ROWS), max_concurrency=2)))
        page.driver.get(f"{threaded.server.address.link}#/runs")
        page.until("return document.querySelectorAll('.state .is-running').length === 2")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(store, "lease_alive", is_never_alive)
            page.driver.refresh()
            page.until("return document.querySelectorAll('.state .is-interrupted').length === 2")
            page.click(".run:has(.is-interrupted) a.id")
            page.wait_for_text("No output yet. The run has stopped with its process.")
            page.click("#cancel")
            page.wait_for_text("Cancel the row ")
        running.get_loop().call_soon_threadsafe(running.cancel)
        running.get_loop().call_soon_threadsafe(bank.opened.set)
