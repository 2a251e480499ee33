"""Browser test for the checked nodes of a graph, in the monitor and the inbox."""

import pytest

pytest.importorskip("selenium")
pytest.importorskip("langgraph")

from agentraft_ray.client import Decision
from agentraft_ray.testing.model_server import ModelServer
from tests.agents.langgraph.nodes.graphs import Model
from tests.system.browser.test_batch_truth import entered

CONTAINS = "return document.querySelector(arguments[0])?.innerText.includes(arguments[1])"

NODES = "[...document.querySelectorAll('.tree-row[data-kind=node]')]"
TOKENS = f"""return String({NODES}.map((row) => parseInt(row.querySelector('.tokens').innerText)))
    === String(arguments[0])"""
FOUND = f"return String({NODES}.map((row) => row.dataset.name)) === String(arguments[0])"
LISTED = """const rows = [...document.querySelectorAll('.run[role=listitem]')];
return rows.length > 1 && rows.map((row) => row.querySelector('.state').innerText.slice(2))"""


def check_repaired_graph(page, model):
    """Compare the pages of a graph with its model's calls, after "c" has blamed "a" once."""
    run_id = page.js("return document.querySelector('h1').innerText")
    assert (model.calls["a"], model.hinted["a"]) == (2, 1)
    page.until(CONTAINS, "[data-kind=node][data-status=blamed]", "a#1")
    page.until(TOKENS, [100] * model.calls.total())
    page.until(CONTAINS, ".overview", f"{100 * model.calls.total()} tokens")
    page.js("location.hash = `#/?text=${arguments[0]}`", run_id)
    statuses = page.until(LISTED)
    assert [status for status in statuses if status != "succeeded"] == ["sent back"]
    page.screenshot("repaired-runs")
    page.click(".run:has(.is-sent_back) a.id")
    page.until(CONTAINS, "#output", "has blamed an earlier node")
    page.until(CONTAINS, ".log", "finished")
    page.screenshot("blaming-node")
    assert not page.js(CONTAINS, "main", "human")


def test_repaired_graph_has_no_failed_run(page, serve):
    model = Model()
    model.errs("a")
    threaded = serve(pipelines={"letters": "tests.agents.langgraph.nodes.releases:unattended"})
    with entered(threaded, ModelServer(model)) as server:
        inputs = {"url": server.base_url("openai")}
        threaded.run(threaded.server.submit("letters", run_id="letter", inputs=inputs))
        threaded.run(threaded.server.status("letter", "succeeded"))
    page.driver.get(f"{threaded.server.address.link}#/run/letter")
    page.until(CONTAINS, "h1", "letter")
    check_repaired_graph(page, model)


def test_nodes_appear_as_steps(page, serve):
    model = Model()
    model.errs("a")
    threaded = serve(pipelines={"letters": "tests.agents.langgraph.nodes.releases:second"})
    server = threaded.run(ModelServer(model).__aenter__())
    try:
        inputs = {"url": server.base_url("openai")}
        threaded.run(threaded.server.submit("letters", run_id="a", inputs=inputs))
        page.driver.get(threaded.server.address.link)
        page.click("a[data-run='a']")
        page.until(CONTAINS, ".card.wait h2", "graph/b#1 is waiting for your approval")
        page.until(CONTAINS, ".overview", "1 of 3 committed")
        client = threaded.server.services.client
        [wait] = threaded.run(client.view("a")).child_waits
        threaded.run(client.decide(Decision(wait.run_id, wait.id, "accept", by="reviewer")))
        page.until(CONTAINS, "[data-kind=node][data-status=blamed]", "a#1")
        page.until(CONTAINS, "[data-name='c#1'][data-status=rejected]", "blames a#1")
        page.until(CONTAINS, ".log", "blames graph/a#1")
        page.until(TOKENS, [100] * 5)
        page.click("[data-kind=node][data-name='c#1'] .toggle")
        page.until(CONTAINS, "[data-kind=verdict][data-name*=traces_back]", "Say good.")
        page.screenshot("nodes")
        page.driver.find_element("id", "search").send_keys("ttttt")
        page.until(FOUND, ["a#1", "a#1"])
        page.click("a.review")
        page.until(CONTAINS, "main", "graph/b#1: ")
    finally:
        threaded.run(server.__aexit__(None, None, None))
