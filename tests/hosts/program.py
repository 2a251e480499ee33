"""The program of the test: it is submitted as a job, and maps tasks until the file /tmp/enough
exists.

At the end it writes to /tmp/runs.json which runs there were, and what it was told of the end of
each.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path

import ray

from agentraft_ray import Task
from agentraft_ray.cluster import Cluster
from benchmarks.chaos.campaign import FAILURE_THRESHOLD, MAX_RETRIES, Runs

TALLY = Path("/tmp/tally")  # of the host that a step runs on


def _long(task: Task) -> Task:
    """The task with inputs that do not travel with each step: workers and verifiers read them from
    the store.
    """
    return Task(task.goal, {**task.inputs, "more": "x" * 20_000}, task.id)


def main(max_concurrency: int, cpus: int) -> None:
    ray.init(address="auto", logging_level="warning")
    while ray.cluster_resources().get("CPU", 0) < cpus:  # nodes join one after the other
        time.sleep(0.1)
    runs = Runs(TALLY, lambda _number: None, 0, "hosts")
    with Cluster.auto() as cluster:
        results = cluster.map(
            "benchmarks.chaos.work:PIPELINE", map(_long, runs.tasks()), max_concurrency=max_concurrency,
            verifier="benchmarks.chaos.work:JUDGE", max_retries=MAX_RETRIES, failure_threshold=FAILURE_THRESHOLD,
        )  # fmt: skip
        for result in results:
            runs.take(result)
            print(result.task_id, runs.reported[result.task_id], flush=True)
            if Path("/tmp/enough").exists():
                runs.enough.set()
    report = Path("/tmp/runs.new")
    report.write_text(json.dumps([list(runs.made), runs.reported]))
    report.rename("/tmp/runs.json")  # it is read as soon as it exists


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
