"""A browser test that compares the list of runs with the errors that its steps have raised."""

from collections.abc import Callable

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Pipeline, Step, StepContext
from tests.system.browser.conftest import Page, Threaded
from tests.system.browser.test_live_pages import LISTED_IDS, start

ERRORS = {"a": "the disk is full", "b": "no such IBAN", "c": "", "d": "The DISK has gone"}
REASONS = """return Object.fromEntries([...document.querySelectorAll('.run[role=listitem]')]
    .map((row) => [row.querySelector('.id').innerText, row.querySelector('.why').textContent]))"""


def write(ctx: StepContext) -> str:
    if error := ERRORS[ctx.run_id]:
        raise ValueError(error)
    return "written"


writer = Pipeline([Step("write", write, max_retries=0)], "writer")


def test_errors_are_shown_and_searched(page: Page, serve: Callable[..., Threaded]) -> None:
    threaded = serve(pipelines={"writer": f"{__name__}:writer"})
    for run_id, error in ERRORS.items():
        start(threaded, "writer", run_id, "failed" if error else "succeeded")
    page.driver.get(threaded.server.address.link)
    page.until(f"{LISTED_IDS}.length === 4")
    assert {key: it.partition(" (")[0] for key, it in page.js(REASONS).items()} == {
        run_id: error and f"write: ValueError: {error}" for run_id, error in ERRORS.items()
    }
    page.screenshot("run-errors")
    page.driver.find_element("id", "search").send_keys("disk")
    page.until(f"{LISTED_IDS}.join() === 'a,d'")

    # Pages of one run each must neither skip nor repeat a match.
    found, query = [], {"text": "disk", "limit": 1}
    while query.get("after", "") is not None:
        listed = threaded.run(threaded.server.client.get("/v1/runs", params=query)).json()
        found += [run["run_id"] for run in listed["runs"]]
        query["after"] = listed["next"]
    assert found == ["d", "a"]
