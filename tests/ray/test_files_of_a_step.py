"""How many files of ours a run of one step passes: a reader who follows it in a debugger has to know them all."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import Any

import agentraft_ray
from agentraft_ray import Pipeline, RulesVerifier, RunResult, Step, StepContext, Task, wrap
from agentraft_ray.cluster import Cluster

IN_ONE_PROCESS, ON_A_CLUSTER = 20, 35
_PACKAGE = f"{Path(agentraft_ray.__file__).parent}/"
_RUNS = 50


async def greet(ctx: StepContext) -> str:
    if "calls" in ctx.task.inputs:  # a worker has a thread for its steps, besides the one that it starts in
        trace_thread(Path(ctx.task.inputs["calls"]))
    return f"hello {ctx.task.goal}"


GREETING = Pipeline([Step("greet", greet)], name="greeting")


def _calls_of(program: int) -> Path:
    return Path(f"/tmp/agentraft-calls-{program}")


def trace_thread(calls: Path) -> None:
    """From now on, note the time and the file of the calls of our code on this thread."""
    file, last = os.open(calls, os.O_WRONLY | os.O_CREAT | os.O_APPEND), ("", 0.0)

    def note(frame: FrameType, event: str, _: Any) -> None:
        nonlocal last
        name = frame.f_code.co_filename
        if event == "call" and name.startswith(_PACKAGE) and (name != last[0] or time.monotonic() > last[1] + 0.0001):
            last = name, time.monotonic()
            os.write(file, f"{last[1]} {name.removeprefix(_PACKAGE)}\n".encode())

    sys.setprofile(note)


def __getattr__(name: str) -> Callable[[], None]:
    """``trace_for_PID``: what an actor calls on its event loop when it starts."""
    if not name.startswith("trace_for_"):
        raise AttributeError(name)
    return lambda: trace_thread(_calls_of(int(name.removeprefix("trace_for_"))))


async def files_of(run: Callable[[Task], Awaitable[RunResult]]) -> set[str]:
    """What each of some runs passes. So set-up, heartbeats and reports do not count: they do not come with a step."""
    calls, spans = _calls_of(os.getpid()), []
    tasks = [Task("goal") for _ in range(_RUNS)]
    trace_thread(calls)
    try:
        for task in tasks:
            began = time.monotonic()
            assert (await run(task)).success
            spans.append((began, time.monotonic()))
    finally:
        sys.setprofile(None)
    noted = [(float(at), file) for at, file in map(str.split, calls.read_text().splitlines())]
    return set.intersection(*({file for at, file in noted if began <= at <= ended} for began, ended in spans))


async def test_a_step_in_one_process() -> None:
    try:
        async with wrap(GREETING, verifier=RulesVerifier()) as coordinator:
            files = await files_of(coordinator.run)
    finally:
        _calls_of(os.getpid()).unlink()
    print(len(files), *sorted(files))
    assert {"runtime/scheduler.py", "verifier/rules.py"} <= files
    assert len(files) <= IN_ONE_PROCESS


async def test_a_step_on_a_cluster(nodes: Any, short_directory: Path) -> None:
    """The program, the coordinator and the worker, and the lines between them."""
    calls, setup = _calls_of(os.getpid()), f"{__name__}:trace_for_{os.getpid()}"
    try:
        with Cluster.launch(name="files", directory=short_directory, workers=1, telemetry=setup) as cluster:
            cluster.background.call(lambda: trace_thread(calls))
            coordinator = wrap(GREETING, verifier=RulesVerifier(), cluster=cluster)
            await coordinator.run(Task("goal", {"calls": str(calls)}))
            files = await files_of(coordinator.run)
    finally:
        calls.unlink()
    print(len(files), *sorted(files))
    assert {"cluster/coordinator.py", "actors/rpc/lines.py", "actors/coordinator.py", "actors/worker.py"} <= files
    assert len(files) <= ON_A_CLUSTER
