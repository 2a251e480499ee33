"""Browser tests for the monitor's batch pages."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Budget, Guard, NonRetryableError, Step, StepContext, llm, wrap
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.errors import ActionBlocked
from agentraft_ray.testing.model_server import JobQueue, ModelServer, Reply
from agentraft_ray.verifier import CallableVerifier
from tests.batch.jobs.world import World
from tests.batch.shop import batch_of, coordinator_of
from tests.serve.batches import add_invalid_rows, plain, reviewed, run_orders
from tests.serve.served import READER, TOKENS
from tests.system.browser.conftest import Page, Threaded

FIRST_ROW_IS = "return document.querySelector('.rows tbody tr')?.dataset.position === arguments[0]"
CONFIRM = "dialog button[type=submit]"


def test_batch_rows_are_sorted_filtered_and_reviewed(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(
        pipelines={
            "orders": {
                "path": "tests.serve.batches:reviewed",
                "verifier": "tests.serve.batches:verifier",
            }
        }
    )
    client = threaded.server.services.client
    threaded.run(run_orders(client, plain, 12, "october", budget=Budget(tokens=3_000)))
    batch = threaded.run(run_orders(client, reviewed, 11, "november"))
    page.driver.get(threaded.server.address.link)
    page.click("nav a[data-page=batches]")
    page.wait_for_text("paused")
    page.screenshot("batches")
    page.click("a[data-key=november]")
    page.wait_for_text("<img src=x onerror=alert(1)> [U+202E]")
    assert page.js("return document.querySelectorAll('main img').length") == 0
    page.click("#sort-cost")
    page.until(FIRST_ROW_IS, "7")
    for position in (7, 4, 1):
        page.click(f"#select-{position}")
    page.wait_for_text("Why rows have not succeeded")
    page.screenshot("batch")
    page.click("#accept")
    page.wait_for_text("Accept 2 rows?")
    page.click(CONFIRM)
    page.wait_for_text("0 selected")
    page.wait_for_text("2 succeeded")

    page.click(".cause[data-key='failed NonRetryableError:draft']")
    page.wait_for_text("1 to 3 of 3")
    page.click("#select-1")
    page.click("#select-all")
    page.click("#select-1")
    page.wait_for_text("3 selected")
    page.click("#retry")
    page.click(CONFIRM)
    page.wait_for_text("0 selected")
    page.wait_for_text("no process is running this batch")
    page.click(".chip[data-key=waiting]")
    page.wait_for_text("1 to 5 of 5")
    page.click("#select-page")
    page.click("#cancel")
    page.click(CONFIRM)
    page.wait_for_text("5 cancelled")
    status = threaded.run(batch.status())
    assert (status.succeeded, status.pending, status.cancelled, status.failed) == (2, 3, 5, 1)


def test_chart_filters_rows_and_runs_link_to_their_batch(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    guard, threaded = Guard(), serve(drives=False)

    @guard.effect
    async def refund(amount: int) -> None: ...

    @guard.before(refund)
    async def is_small(amount: int) -> bool:
        return amount < 11

    async def reply(ctx: StepContext) -> str:
        amount = ctx.task.inputs["amount"]
        with contextlib.suppress(ActionBlocked):
            await refund(amount)
        if amount == 3:
            raise NonRetryableError("The customer has no address.")
        is_bad = amount == 5 or (amount % 4 == 0 and not ctx.attempt)
        return "bad" if is_bad else "We are sorry that your order arrived damaged. " * 4

    store = threaded.server.services.client.store

    async def run() -> None:
        verifier = CallableVerifier(lambda request: request.output != "bad")
        async with coordinator_of(Step("reply", reply), store=store, verifier=verifier) as shop:
            await batch_of(shop, [{"id": f"T-{n}", "amount": n} for n in range(14)]).run()

    threaded.run(run())
    page.driver.get(f"{threaded.server.address.link}#/")
    page.wait_for_text("T-5")
    page.screenshot("runs-of-batch")
    page.click(".run .pipe a")
    page.wait_for_text("1 to 14 of 14")
    page.screenshot("verification")
    for key, rows in {"corrected": 4, "with_blocked_actions": 3, "failed_after_effect": 1}.items():
        page.click(f".outcome[data-key={key}]")
        page.wait_for_text(f"1 to {rows} of {rows}")
    page.click("#expand-3")
    page.until("return !document.querySelector('.is-compact')")
    page.screenshot("verification-filtered")
    page.click(".rows tbody a")
    page.until("return document.querySelector('#batch')?.hash === '#/batch/tickets'")
    page.wait_for_text("T-3")


def test_read_only_user_sees_rows_but_no_actions(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(drives=False, tokens=TOKENS)
    threaded.run(run_orders(threaded.server.services.client, plain, 3))
    threaded.run(add_invalid_rows(threaded.server.services.client, "orders", 60))
    page.driver.get(f"{threaded.server.url}/#token={READER}")
    page.click("nav a[data-page=batches]")
    page.click("a[data-key=orders]")
    page.click("#next")
    page.wait_for_text("51 to 63 of 63")
    assert page.js(
        "return document.querySelector('.selection').hidden && "
        "!document.querySelector('input[type=checkbox]')"
    )
    page.driver.find_element("id", "search").send_keys("2\n")
    page.wait_for_text("No rows match")
    page.driver.find_element("id", "search").send_keys("\b0\n")
    page.click(".rows tbody a")
    page.until(
        "return document.querySelector('#output')?.innerText.includes('We have refunded order 0')"
    )


@pytest.fixture
def store(tmp_path: Path) -> Iterator[str]:
    with EmbeddedServer(tmp_path) as url:
        yield url


def test_open_job_is_named(store: str, page: Page, serve: Callable[..., Threaded]) -> None:
    async def leave_a_job() -> str:
        jobs = JobQueue(is_held=True)
        async with ModelServer(lambda _: Reply(text="Yes."), jobs=jobs) as server:
            ask = llm("Is {n} even?", model="openai:scripted", base_url=server.base_url("openai"))
            async with wrap(Step("ask", ask), store=store) as coordinator:
                rows = [{"n": n} for n in range(4)]
                batch = coordinator.batch(rows, name="june", canary=1, provider_jobs=True).aio
                await World(server, store, "june", contextlib.AsyncExitStack()).leave(batch)
        return jobs.submitted[0].id

    threaded = serve(store=store)
    job_id = threaded.run(leave_a_job())
    page.driver.get(threaded.server.address.link)
    page.click("nav a[data-page=batches]")
    page.click("a[data-key=june]")
    page.wait_for_text(f"Job {job_id} of openai:scripted is running: 3 rows, submitted")


def test_output_of_an_earlier_step_adds_no_column(
    page: Page, serve: Callable[..., Threaded]
) -> None:
    threaded = serve(drives=False)

    def sort(ctx: StepContext) -> dict[str, str]:
        return {"intent": "cash" if ctx.task.inputs["id"] else "card"}

    async def run() -> None:
        steps = (
            Step("sort", sort, needs_approval=lambda output: output["intent"] == "cash"),
            Step("reply", lambda ctx: {"reply": "Hello"}),
        )
        async with coordinator_of(*steps, store=threaded.server.services.client.store) as shop:
            await batch_of(shop, [{"id": 0}, {"id": 1}]).run()

    threaded.run(run())
    page.driver.get(f"{threaded.server.address.link}#/batch/tickets")
    page.wait_for_text("sort \u203a intent: cash")
    assert "Intent" not in page.js("return document.querySelector('.rows thead').innerText")
