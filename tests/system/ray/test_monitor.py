"""The monitor of a cluster in Chromium, compared with the calls that its model has received."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

pytest.importorskip("selenium")
pytest.importorskip("langgraph")

from agentraft_ray import wrap
from agentraft_ray.client import Client
from agentraft_ray.cluster import Cluster
from agentraft_ray.serve._cluster_host import ClusterHost
from agentraft_ray.serve._services import Services
from agentraft_ray.serve.settings import ServeSettings
from agentraft_ray.testing.model_server import ModelServer
from tests.agents.langgraph.nodes.graphs import Model
from tests.agents.langgraph.nodes.releases import unattended
from tests.serve.served import serving
from tests.system.browser.conftest import Page, driver  # noqa: F401 - a fixture
from tests.system.browser.test_node_pages import check_repaired_graph

pytestmark = pytest.mark.ray


async def test_pages_of_a_repaired_graph(cluster: Cluster, driver: Any) -> None:  # noqa: F811
    settings, store, model, page = ServeSettings(), cluster.new_store(), Model(), Page(driver)
    model.errs("a")
    await store.open()
    client = Client(store, cluster.cipher)
    compiled = (await asyncio.to_thread(wrap, unattended, cluster=cluster)).compiled

    @asynccontextmanager
    async def opening() -> AsyncIterator[Services]:
        try:
            yield Services(
                client, ClusterHost(cluster._client, client, {"letters": compiled}), settings
            )
        finally:
            await client.close()
            await store.close()

    def use_monitor(link: str, model_url: str) -> None:
        try:
            driver.get(link)
            page.click("nav [data-page=runs]")
            page.click("#submit")
            driver.find_element("name", "goal").send_keys("Write a letter")
            driver.find_element("name", "inputs").send_keys(f'{{"url": "{model_url}"}}')
            page.click("dialog [type=submit]")
            page.until("return document.querySelector('h1 + .is-succeeded')")
            check_repaired_graph(page, model)
        finally:
            driver.get("about:blank")

    async with ModelServer(model) as server, serving(settings, opening) as address:
        await asyncio.to_thread(use_monitor, address.link, server.base_url("openai"))
