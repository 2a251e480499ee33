"""Browser tests for pages that stay current, and for finding a run and acting on it."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

pytest.importorskip("selenium")

from agentraft_ray import Pipeline, Step, StepContext, Task, wrap
from agentraft_ray.checkpoint import InMemoryCheckpointStore
from agentraft_ray.errors import NonRetryableError
from tests.serve.served import LIMITS, PIPELINES, gate
from tests.system.browser.conftest import Page, Threaded

RUN_STATUS = "return document.querySelector(`h1 + .badge.is-${arguments[0]}`)"
NODE_STATUS = (
    "return document.querySelector(`.tree [data-name=${arguments[0]}]`)?.dataset.status "
    "=== arguments[1]"
)
LISTED_STATUS = (
    "return document.querySelector(`a[data-run='${arguments[0]}']`)?.closest('.run')"
    ".querySelector(`.badge.is-${arguments[1]}`)"
)
LISTED_IDS = "return [...document.querySelectorAll('a[data-run]')].map(it => it.innerText).sort()"
LINK_STATE = "return document.getElementById('link').textContent === arguments[0]"


def need_repair(ctx: StepContext) -> str:
    if not gate("repair").is_set():
        raise NonRetryableError("The service is broken.")
    return "repaired"


async def wait_for_own_gate(ctx: StepContext) -> str:
    await gate(ctx.step_name).wait()
    return "waited"


async def run_child(ctx: StepContext) -> Any:
    return await ctx.run(slow_child if ctx.task.goal == "slow" else broken, {})


broken = Pipeline([Step("read", lambda ctx: "read"), Step("send", need_repair)], name="broken")
slow_child = Pipeline(
    [Step("first", wait_for_own_gate), Step("second", wait_for_own_gate)], name="child"
)
parent = Pipeline([Step("parent", run_child, children=[slow_child, broken], max_retries=0)])
SERVED = {"broken": f"{__name__}:broken", "parent": f"{__name__}:parent", **PIPELINES}


class Network:
    """A relay between the browser and a server, which a test can cut or lead to another server."""

    def __init__(self, threaded: Threaded) -> None:
        self._threaded = threaded
        self._target: Threaded | None = threaded
        self._relays: set[asyncio.Task[None]] = set()
        self._server = threaded.run(asyncio.start_server(self._accept, "127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def link(self, route: str = "") -> str:
        return f"{self.url}/#token={self._threaded.server.address.token}{route}"

    def switch(self, target: Threaded | None) -> None:
        """End all connections, and lead new ones to `target`."""

        async def cut() -> None:
            self._target = target
            for relay in self._relays:
                relay.cancel()
            await asyncio.gather(*self._relays, return_exceptions=True)

        self._threaded.run(cut())

    def close(self) -> None:
        async def stop_listening() -> None:
            self._server.close()

        self._threaded.run(stop_listening())
        self.switch(None)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relay = asyncio.create_task(self._relay(reader, writer))
        relay.add_done_callback(lambda _: writer.transport.abort())
        self._relays.add(relay)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            with contextlib.closing(target), contextlib.suppress(OSError):
                while data := await source.read(2**16):
                    target.write(data)

        if self._target is not None:
            port = int(self._target.server.url.rpartition(":")[2])
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(far_writer):
                await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


@pytest.fixture
def threaded(serve: Callable[..., Threaded]) -> Threaded:
    return serve(pipelines=SERVED)


@pytest.fixture
def network(threaded: Threaded, page: Page) -> Iterator[Network]:
    yield (created := Network(threaded))
    page.driver.get("about:blank")
    created.close()
    # A lost connection is logged as an error, but a fault of the page's code must not be.
    assert [it for it in page.driver.get_log("browser") if it["source"] == "javascript"] == []


def open_gate(threaded: Threaded, name: str) -> None:
    async def set_event() -> None:
        gate(name).set()

    threaded.run(set_event())


def act(threaded: Threaded, run_id: str, action: str) -> None:
    """Cancel or retry a run as another client."""
    threaded.run(threaded.server.client.post(f"/v1/runs/{run_id}/{action}")).raise_for_status()


def start(threaded: Threaded, pipeline: str, run_id: str, status: str, goal: str = "work") -> Any:
    threaded.run(threaded.server.submit(pipeline, run_id=run_id, goal=goal))
    return threaded.run(threaded.server.status(run_id, status))


def child_of(threaded: Threaded, run_id: str) -> str:
    return str(
        threaded.run(threaded.server.services.client.tree(run_id)).steps[0].children[0].child_run_id
    )


def test_list_catches_up_after_a_lost_connection(
    page: Page, threaded: Threaded, network: Network
) -> None:
    start(threaded, "slow", "old", "running")
    page.driver.get(network.link("#/"))
    page.until(LISTED_STATUS, "old", "running")
    page.until(LINK_STATE, "live")

    network.switch(None)
    page.until(LINK_STATE, "reconnecting")
    act(threaded, "old", "cancel")
    threaded.run(threaded.server.status("old", "cancelled"))
    start(threaded, "broken", "new", "failed")
    network.switch(threaded)

    page.until(LINK_STATE, "live")
    for run in threaded.run(threaded.server.services.client.page()).runs:
        page.until(LISTED_STATUS, run.run_id, run.status)
    assert page.js(LISTED_IDS) == ["new", "old"]


def test_ended_run_shows_a_retry_from_elsewhere(page: Page, threaded: Threaded) -> None:
    start(threaded, "broken", "run", "failed")
    page.driver.get(f"{threaded.server.address.link}#/run/run")
    page.until(NODE_STATUS, "send", "failed")
    page.until(LINK_STATE, "live")
    page.click("#fork")
    assert page.until("return document.querySelector('dialog select')?.value") == "send"
    page.click("dialog button.quiet")

    open_gate(threaded, "repair")
    act(threaded, "run", "retry")
    stored = threaded.run(threaded.server.status("run", "succeeded"))
    page.until(RUN_STATUS, "succeeded")
    page.until(NODE_STATUS, "send", "committed")
    page.until(
        "return document.querySelectorAll('.entry').length === arguments[0]", stored["records"]
    )


def test_opened_child_follows_its_run(page: Page, threaded: Threaded) -> None:
    start(threaded, "parent", "run", "running", goal="slow")
    page.driver.get(f"{threaded.server.address.link}#/run/run")
    page.click(".tree [data-name=child] .toggle")
    page.until(NODE_STATUS, "first", "running")

    open_gate(threaded, "first")
    page.until(NODE_STATUS, "first", "committed")
    page.until(NODE_STATUS, "second", "running")

    act(threaded, "run", "cancel")
    threaded.run(threaded.server.status(child_of(threaded, "run"), "cancelled"))
    page.until(NODE_STATUS, "child", "cancelled")
    page.until("return !document.querySelector('[data-status=unknown], [data-status=running]')")


def test_page_that_is_opened_during_an_outage_recovers(
    page: Page, threaded: Threaded, network: Network
) -> None:
    start(threaded, "slow", "run", "running")
    page.driver.get(network.link())
    page.until(LISTED_STATUS, "run", "running")
    network.switch(None)
    page.click("a[data-run=run]")
    page.wait_for_text("The server does not respond. This page keeps trying.")
    network.switch(threaded)
    page.until(RUN_STATUS, "running")

    # The page itself loads, but cannot learn the scopes of its token.
    page.driver.execute_cdp_cmd("Network.enable", {})
    page.driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/v1/me"]})
    try:
        page.driver.refresh()
        page.wait_for_text("The server does not respond.")
    finally:
        page.driver.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})
    page.until("return document.getElementById('cancel')")


def test_page_asks_for_the_token_of_a_restarted_server(
    page: Page, threaded: Threaded, network: Network, serve: Callable[..., Threaded]
) -> None:
    start(threaded, "slow", "run", "running")
    page.driver.get(network.link("#/run/run"))
    page.until(RUN_STATUS, "running")

    restarted = serve(store=threaded.server.services.client.store, drives=False)
    network.switch(restarted)
    open_gate(threaded, "run")
    threaded.run(threaded.server.status("run", "succeeded"))
    page.wait_for_text("This server needs a token")
    assert page.js("return document.querySelectorAll('dialog').length") == 1
    page.js(
        "document.querySelector('dialog input').value = arguments[0]",
        restarted.server.address.token,
    )
    page.click("dialog button[value=yes]")
    page.until(RUN_STATUS, "succeeded")
    page.until(LINK_STATE, "live")


def test_double_click_on_a_failed_child_retries_its_parent_once(
    page: Page, threaded: Threaded
) -> None:
    start(threaded, "parent", "run", "failed")
    child = child_of(threaded, "run")
    page.driver.get(f"{threaded.server.address.link}#/run/{child}")
    page.wait_for_text("Retry the parent")
    open_gate(threaded, "repair")
    page.js("for (const _ of [1, 2]) document.getElementById('retry').click()")

    assert threaded.run(threaded.server.status("run", "succeeded"))["records"]
    threaded.run(threaded.server.status(child, "succeeded"))
    page.until("return document.querySelector('h1')?.textContent === 'run'")
    page.until(RUN_STATUS, "succeeded")
    assert not page.js("return document.querySelector('.toast.is-bad')")


def test_filters_find_a_row_and_survive_back(page: Page, serve: Callable[..., Threaded]) -> None:
    store = InMemoryCheckpointStore(limits=LIMITS)
    sort = Pipeline([Step("sort", lambda ctx: "sorted")], name="tickets")
    with wrap(sort, store=store) as coordinator:
        rows = [{"id": f"ticket-{number:02}"} for number in range(60)]
        coordinator.batch(rows, name="week", id_column="id", goal="Sort").run()
        coordinator.run_sync(Task("Sort", id="single"))
    page.driver.get(f"{serve(store=store, drives=False).server.address.link}#/")

    page.until("return document.querySelector('select option[value=tickets]')")
    page.click(".chip[data-status=succeeded]")
    page.driver.find_element("id", "search").send_keys("ticket-07")
    only_the_row = f"return (() => {{ {LISTED_IDS} }})().join() === 'ticket-07'"
    page.until(only_the_row)
    page.click("a[data-run]")
    page.until(RUN_STATUS, "succeeded")
    page.click("a.skip")
    assert page.js("return [document.activeElement.id, location.hash.slice(0, 6)]") == [
        "main",
        "#/run/",
    ]
    page.driver.back()
    page.until(only_the_row)
    assert (
        page.js("return document.querySelector('.chip[aria-pressed=true]').innerText")
        == "succeeded"
    )

    page.js("location.hash = '#/?row=30'")
    page.until("return document.getElementById('runs')?.scrollTop > 1000")

    page.js("location.hash = '#/batch/week'")
    page.click(".chip[data-key=succeeded]")
    page.until(
        "return location.hash.includes('succeeded') && !document.querySelector('[aria-busy=true]')"
    )
    page.js("[...document.querySelectorAll('button')].find(it => it.innerText === 'Next').click()")
    page.wait_for_text("ticket-59")
    page.click("#rows a")
    page.until(RUN_STATUS, "succeeded")
    page.driver.back()
    page.wait_for_text("ticket-59")
    page.until("return document.querySelector('.chip[data-key=succeeded][aria-pressed=true]')")
