"""The commands about a cluster, as processes: one keeps a deployment up in the background, others
find it and its Ray, one ends it.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.lean_ray import lean_ray

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.server]

WAIT_S = 180


@pytest.fixture
def place() -> Iterator[Path]:
    """A short path: unix sockets live below it."""
    made = Path(tempfile.mkdtemp(prefix="ac", dir="/tmp"))
    yield made
    shutil.rmtree(made, ignore_errors=True)


def environment_of(place: Path) -> dict[str, str]:
    """Return the environment variables with which a process uses the Ray, the token and the store
    of `place`.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("RAY_", "AGENTRAFT_"))
    }
    own = {"HOME": str(place), "RAY_TMPDIR": str(place), "AGENTRAFT_VERIFIER_PROVIDER": "none"}
    return {**kept, **own, **lean_ray(), "RAY_worker_niceness": "5"}


def start(place: Path, *words: str) -> subprocess.Popen[str]:
    """A command in `place`, whose Ray, token and store are its own."""
    command = [sys.executable, "-m", "agentraft_ray", *words, "--json"]
    return subprocess.Popen(
        command,
        cwd=place,
        env=environment_of(place),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def connect(place: Path, address: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a program in another directory that joins the cluster by its address."""
    command = [
        sys.executable,
        "-c",
        (
            "from agentraft_ray.cluster import Cluster\nwith Cluster.connect() as cluster: "
            "print(cluster.name)"
        ),
    ]
    env = {**environment_of(place), "RAY_ADDRESS": address, **variables}
    return subprocess.run(
        command, cwd="/", env=env, capture_output=True, text=True, timeout=WAIT_S, check=False
    )


def call(place: Path, *words: str, code: int = 0) -> Any:
    """What a command says."""
    with start(place, *words) as process:
        out, err = process.communicate(timeout=WAIT_S)
    assert process.returncode == code, err
    return json.loads(out) if out else None


def served(place: Path, run_id: str) -> None:
    """A run is submitted to a server that lets the cluster drive it, and ends."""
    with start(place, "serve", "--cluster", "--pipeline", "tiny:say", "--port", "0") as server:
        try:
            assert server.stdout is not None
            said = json.loads(server.stdout.readline())
            headers = {
                "Content-Type": "application/json",
                "Authorization": f"Bearer {said['token']}",
            }
            body = json.dumps({"pipeline": "tiny:say", "goal": "hello", "run_id": run_id}).encode()
            urllib.request.urlopen(
                urllib.request.Request(f"{said['url']}/v1/runs", body, headers)
            ).close()
            asked = urllib.request.Request(f"{said['url']}/v1/runs/{run_id}", headers=headers)
            while json.load(urllib.request.urlopen(asked))["status"] != "succeeded":
                time.sleep(0.05)
        finally:
            server.terminate()
            server.communicate(timeout=WAIT_S)


@pytest.mark.drill
def test_a_cluster_is_kept_up_found_used_and_ended_by_commands(place: Path) -> None:
    (place / "tiny.py").write_text(
        "from agentraft_ray import Pipeline, Step\n\nsay = Pipeline([Step('say', lambda ctx: "
        "ctx.task.goal)])\n"
    )
    up = call(place, "cluster", "up", "--detach", "--workers", "1")
    try:
        assert up["is_ready"]
        joined = connect(place, up["address"])
        assert joined.stdout == "default\n", joined.stderr
        rejected = connect(
            place, up["address"], RAY_AUTH_MODE="disabled", RAY_NUM_REDIS_GET_RETRIES="1"
        )
        assert "set RAY_AUTH_MODE=token" in rejected.stderr.splitlines()[-1]
        assert any(
            name.startswith("default/worker") for name in call(place, "cluster", "status")["actors"]
        )
        assert (
            call(place, "run", "tiny:say", "--goal", "hello", "--id", "one", "--cluster")["output"]
            == "hello"
        )
        (place / "rows.csv").write_text("goal\nfirst\nsecond\n")
        assert (
            call(
                place,
                "batch",
                "run",
                "tiny:say",
                "rows.csv",
                "--name",
                "b",
                "--cluster",
                "-o",
                "out.jsonl",
            )["succeeded"]
            == 2
        )
        assert call(place, "cluster", "up", code=2) is None, "there is one already"
        if find_spec("uvicorn") is not None:
            served(place, "two")
            assert call(place, "cluster", "status")["actors"], (
                "the server had joined it, and leaves it"
            )
    finally:
        assert call(place, "cluster", "down")["is_down"]
    assert "one" in [run["run_id"] for run in call(place, "ls")["runs"]]
