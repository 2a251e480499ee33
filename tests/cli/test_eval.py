"""`agentraft eval`."""

from __future__ import annotations

import io
import json
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.conftest import Said

MODULE = """
from pathlib import Path
from agentraft_ray import Pipeline
from agentraft_ray.evaluation import Fault

def lookup(order):
    return f"order {order}"

def refund(text):
    with Path("refunds.txt").open("a") as file:
        file.write(text)

def reply(ctx):
    text = ctx.call(lookup, ctx.task.inputs["order"])
    ctx.once("refund", refund, text)
    return text

pipeline = Pipeline([reply], name="evaluated")
faults = [Fault("empty", lambda value, context: ""), Fault("mixed", lambda value, context: context.others[0])]
"""


@pytest.fixture
def tasks(project: Path) -> str:
    (project / "evaluated.py").write_text(MODULE)
    (project / "refunds.txt").unlink(missing_ok=True)
    (project / "orders.jsonl").write_text("\n".join(json.dumps({"goal": "Refund", "inputs": {"order": order}}) for order in range(5)))
    return "orders.jsonl"


def test_undeclared_tools_are_listed_and_need_confirmation(
    agentraft: Callable[..., Said], tasks: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = ("eval", "evaluated:pipeline", "--tasks", tasks, "--fault", "evaluated:faults")
    monkeypatch.setattr("sys.stdin", io.StringIO(""))
    assert "would run again: lookup" in agentraft(*command, code=2).err
    assert "Pass --yes" in agentraft(*command, "--read-only", "lookup", code=2).err
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    said = agentraft(*command, "--max-silent-rate", "0.1", "--report", "report.html", code=1)
    assert "above the limit" in said.err
    assert "silent" in said.out
    assert Path("report.html").exists()
    assert not Path("refunds.txt").exists()


def test_trial_of_a_stored_run_is_reproduced(agentraft: Callable[..., Said], tasks: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for order in range(5):
        agentraft("run", "evaluated:pipeline", "--goal", "Refund", "--input", f"order={order}")
    refunds = Path("refunds.txt").read_text()
    command = ("eval", "evaluated:pipeline", "--recent", 5, "--fault", "evaluated:faults", "--seed", 3, "--yes")
    trials = agentraft(*command, "--json").document["evaluation"]["trials"]
    assert len(trials) == 10
    wanted = trials[-1]
    monkeypatch.setattr("sys.stdin", io.StringIO("y\n"))
    again = agentraft(*shlex.split(wanted["reproduce"])[1:]).document
    assert (again["id"], again["after"], again["verified"]["outcome"]) == (wanted["id"], wanted["after"], "silent")
    assert Path("refunds.txt").read_text() == refunds
