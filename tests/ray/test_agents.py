"""End-to-end tests of the agent benchmark on a live cluster."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from agentraft_ray.testing.model_server import ModelServer, Reply
from benchmarks.__main__ import main
from benchmarks.agents.answers import AgentUnavailable, Served
from benchmarks.agents.trials import Layer, Stage, TrialOutcome, launched, play, runner
from benchmarks.faults.scenario import Outcome

pytestmark = pytest.mark.ray


def test_agent_trials_on_cluster_match_single_process(nodes: Any, tmp_path: Path) -> None:
    report_file = tmp_path / "statistics.json"
    arguments = [
        "--scenario",
        "back-office",
        "--scenario",
        "calendar",
        "--layer",
        "none",
        "--layer",
        "rules",
        "--layer",
        "checks",
    ]
    assert (
        main(
            [
                "faults",
                "agents",
                "--cluster",
                "--trials",
                "8",
                *arguments,
                "--json",
                str(report_file),
            ]
        )
        == 0
    )
    found = json.loads(report_file.read_bytes())["scenarios"]
    for layers in found.values():
        assert (layers["rules"]["differing"], layers["checks"]["differing"]) == (0, 0)
        assert (
            layers["none"]["silent_corruption"][0] > layers["checks"]["silent_corruption"][0] == 0
        )
        assert layers["checks"]["attempts"] > layers["checks"]["steps"]


async def test_workers_reuse_cached_model_replies_in_repeated_trials(
    nodes: Any, short_directory: Path
) -> None:
    bank, asked = short_directory / "bank.jsonl", []

    def says(request: Any) -> Reply:
        asked.append(request)
        return (
            Reply(text="yes\n") if len(asked) <= 6 else Reply(status=400, message="no more of that")
        )

    def through_a_cluster(stage: Stage) -> tuple[list[TrialOutcome], str]:
        with launched(str(short_directory / "data"), workers=1) as cluster:
            run = runner(stage, Layer("rules"), 2, cluster)
            ended = asyncio.run(play(run, stage, "first", 2)) + asyncio.run(
                play(run, stage, "again", 2)
            )
            with pytest.raises(AgentUnavailable, match="no more of that"):
                asyncio.run(play(run, stage, "more", 3))
            return ended, bank.read_text(encoding="utf-8")

    async with ModelServer(says) as server:
        stage = Stage("trap", served=Served(server.base_url("openai"), "any", "chat", 0.7, bank))
        ended, banked = await asyncio.to_thread(through_a_cluster, stage)
    assert ended == [TrialOutcome(Outcome.SILENT_CORRUPTION, steps=3, attempts=3)] * 4
    assert len(banked.splitlines()) == 6
