"""Tests for `agentraft batch diagnose`. The tutorial runs its ordinary path."""

from pathlib import Path

import pytest

from tests.cli.test_batch_commands import Agentraft

pytestmark = pytest.mark.server

HALVES = """
from agentraft_ray import Step

async def read(ctx) -> int:
    number = int(ctx.task.inputs["id"])
    is_wrong = ctx.voter in (None, "own") and number % 2
    ctx.spend(tokens=10, usd=0.01)
    return await ctx.call(lambda: number + is_wrong + 1, name=ctx.voter or "own", kind="model")

def judge(output) -> bool:
    return True

step = Step("read", read)
"""


def test_forecast_budget_and_labels(agentraft: Agentraft, project: Path) -> None:
    (project / "halves.py").write_text(HALVES)
    (project / "halves.csv").write_text("\n".join(["id", *map(str, range(40))]))
    agentraft("batch", "run", "halves:step", "halves.csv", "--name", "halves", "--id-column", "id")
    command = ["batch", "diagnose", "halves", "--second", "b", "--strong", "c"]
    assert "--price b.input=USD" in agentraft(*command, code=2).err
    command += [f"--price={model}.{part}=1" for model in "bc" for part in ("input", "output")]
    assert "--report must be" in agentraft(*command, "--report", "steps.txt", code=2).err

    planned = agentraft(*command, "--judge", "halves:judge", "--dry-run", "--json").document
    assert (planned["probes"], planned["forecast"][:9]) == (0, "Forecast:")
    assert "is paused" in agentraft(*command, "--budget", "usd=0.02", code=4).out
    found = agentraft(*command, "--json").document
    assert ([*found["plan"]], found["confirmed"]) == (["read"], None)
    assert "a label" in agentraft("batch", "compare", "halves", "--draw", "5").out


def test_evaluation_says_that_an_unchecked_step_lets_faults_through(
    agentraft: Agentraft, project: Path
) -> None:
    (project / "unchecked.py").write_text(HALVES)
    (project / "unchecked.csv").write_text("id,goal\n2,Read\n")
    result = agentraft("eval", "unchecked:step", "--tasks", "unchecked.csv", "--yes")
    assert "A step without a check lets every fault through" in result.out
