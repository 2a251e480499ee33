"""The "cascade" chaos plan, in which one step breaks in many concurrent runs.

The step's circuit breaker must open after a few attempts, allow one probe at a time, survive the
loss of its actor and leave another pipeline unaffected. Every run must finish once the step works
again.
"""

import asyncio
import contextlib
import hashlib
import math
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from agentraft_ray import (
    ErrorType,
    Pipeline,
    RunResult,
    Step,
    StepContext,
    Task,
    VerificationResult,
    Verifier,
    VerifyInput,
    wrap,
)
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import Pong, decode
from agentraft_ray.actors.rpc.ray_calls import RayPeer
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import AgentRaftError
from benchmarks.chaos.deployment import deployment
from benchmarks.chaos.work import BEGAN, ENDED, Line, attempt_id, note, read_all
from benchmarks.harness.runs import map_blocking
from benchmarks.harness.terminal import table

__all__ = [
    "COOLDOWN_S",
    "FRAGILE",
    "JUDGE",
    "SPREAD_S",
    "STEADY",
    "CascadeResult",
    "executions",
    "lines",
    "play",
    "shortfalls",
]

CONVERT = "convert"
CONVERT_S = 0.05
THRESHOLD, COOLDOWN_S = 5, 1.0
# Within this time after the breaker opens, all coordinators know it and in-flight attempts end.
SPREAD_S = 2.0

_NAME = "cascade"
# This allows three seconds of attempts. The first run at the broken step must survive until two
# more arrive and the breaker opens.
_MAX_RETRIES = 60
_STEADY_CONCURRENCY = 20
_BEFORE_S = 5.0
_POLL_S = 0.02
_WAIT_S = 120.0


def expected(run: str) -> str:
    """Return the expected output of a run."""
    return f"published: converted: sources of {run}"


def _share(run: str) -> float:
    """Hash a run id to a number in [0, 1)."""
    return int.from_bytes(hashlib.sha256(run.encode()).digest()[:6]) / 2**48


async def _gather(ctx: StepContext) -> str:
    await asyncio.sleep(ctx.task.inputs["spread_s"] * _share(ctx.run_id))
    return f"sources of {ctx.run_id}"


async def _convert(ctx: StepContext) -> str:
    inputs: dict[str, Any] = ctx.task.inputs
    call = (ctx.run_id, CONVERT, ctx.lineage, ctx.attempt)
    note(inputs["tally"], BEGAN, *call, attempt_id(ctx))
    await asyncio.sleep(CONVERT_S)
    is_broken = bool(inputs["broken"]) and os.access(inputs["broken"], os.F_OK)
    note(inputs["tally"], ENDED, *call, attempt_id(ctx))
    return f"garbage {attempt_id(ctx)}" if is_broken else f"converted: {ctx.outputs['gather']}"


async def _publish(ctx: StepContext) -> str:
    return f"published: {ctx.outputs[CONVERT]}"


class Judge(Verifier):
    """A verifier that rejects outputs starting with "garbage"."""

    async def verify(self, request: VerifyInput) -> VerificationResult:
        if request.output.startswith("garbage"):
            return VerificationResult.fail(
                ErrorType.HALLUCINATION, reasoning="nothing of the sources is in it", is_fact=True
            )
        return VerificationResult.ok()


def _pipeline(name: str) -> Pipeline:
    return Pipeline(
        [Step("gather", _gather), Step(CONVERT, _convert), Step("publish", _publish)], name=name
    )


FRAGILE = _pipeline("fragile")
STEADY = _pipeline("steady")
JUDGE = Judge()


class CascadeResult(msgspec.Struct):
    """The observations of a cascade test.

    Times are `time.time()` values. `lines` holds the executions of the middle step in both
    pipelines.
    """

    runs: int
    broken_at: float = 0.0
    opened_at: float = 0.0
    killed_at: float = 0.0
    back_at: float = 0.0
    healed_at: float = 0.0
    finished_at: float = 0.0
    succeeded: int = 0
    failed: list[str] = []
    wrong: list[str] = []  # Runs with an incorrect output.
    attempts: dict[str, int] = {}  # Logged attempts of the middle step, by run.
    # For each run of the healthy pipeline: start time, duration, attempts of the middle step, and
    # whether the output was correct.
    steady: list[tuple[float, float, int, bool]] = []
    lines: list[Line] = []


def play(
    directory: Path, *, runs: int, broken_s: float, log: Callable[[str], None]
) -> CascadeResult:
    """Run the cascade test on a cluster with two coordinators and two workers.

    Raises:
        TimeoutError: The breaker did not open.
    """
    tally, flag = directory / "tally", directory / "broken"
    tally.mkdir(parents=True)
    found = CascadeResult(runs)
    with deployment(_NAME, directory / "data", verifiers=1) as cluster:
        over = threading.Event()
        steady = threading.Thread(
            target=_run_steady, args=(cluster, tally, over, found), name="steady", daemon=True
        )
        script = threading.Thread(
            target=_follow_script,
            args=(found, tally, flag, broken_s, log),
            name="script",
            daemon=True,
        )
        steady.start()
        script.start()
        # Half of the runs reach the middle step before it breaks, and the rest while it is broken.
        tasks = [
            Task("cascade", _inputs(tally, flag, 2 * _BEFORE_S), f"fragile-{number:05}")
            for number in range(runs)
        ]
        for result in _mapped(cluster, "FRAGILE", tasks, runs):
            _record_result(found, result)
        found.finished_at = time.time()
        script.join(_WAIT_S)
        over.set()
        steady.join(_WAIT_S)
    found.lines = read_all(tally)
    return found


def _inputs(tally: Path, flag: Path | None, spread_s: float) -> dict[str, object]:
    return {"tally": str(tally), "broken": "" if flag is None else str(flag), "spread_s": spread_s}


def _mapped(
    cluster: Cluster, pipeline: str, tasks: Iterator[Task] | list[Task], max_concurrency: int
) -> Iterator[RunResult]:
    yield from map_blocking(
        wrap(
            f"benchmarks.chaos.cascade:{pipeline}",
            cluster=cluster,
            verifier="benchmarks.chaos.cascade:JUDGE",
            max_retries=_MAX_RETRIES,
            failure_threshold=THRESHOLD,
            cooldown_seconds=COOLDOWN_S,
        ),
        tasks,
        max_concurrency=max_concurrency,
    )


def _record_result(found: CascadeResult, result: RunResult) -> None:
    if not result.success:
        found.failed.append(f"{result.task_id}: {result.error}")
        return
    found.succeeded += 1
    found.attempts[result.task_id] = result.steps[1].attempts
    if result.output != expected(result.task_id):
        found.wrong.append(result.task_id)


def _run_steady(cluster: Cluster, tally: Path, over: threading.Event, found: CascadeResult) -> None:
    began: dict[str, float] = {}

    def tasks() -> Iterator[Task]:
        while not over.is_set():
            run = f"steady-{len(began):05}"
            began[run] = time.time()
            yield Task("steady", _inputs(tally, None, 0.0), run)

    for result in _mapped(cluster, "STEADY", tasks(), _STEADY_CONCURRENCY):
        run = result.task_id
        found.steady.append(
            (
                began[run],
                time.time() - began[run],
                result.steps[1].attempts,
                result.output == expected(run),
            )
        )


def _follow_script(
    found: CascadeResult, tally: Path, flag: Path, broken_s: float, log: Callable[[str], None]
) -> None:
    deadline = time.monotonic() + _WAIT_S
    while not any(line.run.startswith("fragile") for line in read_all(tally)):
        _check(deadline, "no run reached the middle step")
    time.sleep(_BEFORE_S)
    flag.touch()
    found.broken_at = time.time()
    log(f"step {CONVERT!r} is now broken in {found.runs:,} runs")
    while not asyncio.run(_breaker_stat("scopes_open")):
        _check(deadline, "no breaker opened")
    found.opened_at = time.time()
    log(f"the breaker opened after {found.opened_at - found.broken_at:.2f} s")
    time.sleep(broken_s / 2)
    os.kill(asyncio.run(_pid()), signal.SIGKILL)
    found.killed_at = time.time()
    while not asyncio.run(_pid()):
        _check(deadline, "the breaker actor did not restart")
    found.back_at = time.time()
    log(
        f"the breaker actor was killed, and restarted after {found.back_at - found.killed_at:.2f} s"
    )
    time.sleep(broken_s / 2)
    flag.unlink()
    found.healed_at = time.time()
    log("the step works again")


def _check(deadline: float, description: str) -> None:
    if time.monotonic() > deadline:
        raise TimeoutError(f"{description} within {_WAIT_S:.0f} s")
    time.sleep(_POLL_S)


async def _breaker_stat(name: str) -> float:
    with contextlib.suppress(AgentRaftError, TimeoutError):
        async with asyncio.timeout(5):
            return float((await RayPeer(names.breaker(_NAME)).call("stats"))[name])
    return 0.0


async def _pid() -> int:
    with contextlib.suppress(AgentRaftError, TimeoutError, msgspec.MsgspecError):
        async with asyncio.timeout(5):
            pong: Pong = decode(await RayPeer(names.breaker(_NAME)).call("ping"), Pong)
            return pong.pid
    return 0


Execution = tuple[float, float, str]  # Start time, end time and run id.


def executions(lines: Sequence[Line], pipeline: str) -> list[Execution]:
    """Return the executions of a pipeline's middle step, ordered by start time."""
    began: dict[tuple[str, int, int, int], float] = {}
    found: list[Execution] = []
    for line in lines:
        call = (line.run, line.lineage, line.attempt, line.pid)
        if not line.run.startswith(pipeline):
            continue
        if line.kind == BEGAN:
            began[call] = line.at
        elif line.kind == ENDED and call in began:
            found.append((began.pop(call), line.at, line.run))
    return sorted(found)


def _probes(played: CascadeResult) -> list[Execution]:
    """Return the executions that started while all coordinators knew the breaker was open."""
    return [
        execution
        for execution in executions(played.lines, "fragile")
        if played.opened_at + SPREAD_S <= execution[0] < played.healed_at
    ]


def _late(played: CascadeResult) -> list[Execution]:
    """Return the executions that were allowed before the breaker opened but started after."""
    return [
        execution
        for execution in executions(played.lines, "fragile")
        if played.opened_at <= execution[0] < played.opened_at + SPREAD_S
    ]


def peak_concurrency(found: Sequence[Execution]) -> int:
    """Return the largest number of executions that overlap."""
    edges = sorted([(began, 1) for began, _, _ in found] + [(ended, -1) for _, ended, _ in found])
    count = most = 0
    for _, change in edges:
        count += change
        most = max(most, count)
    return most


def _max_probes(played: CascadeResult) -> int:
    """Return the allowed number of probes.

    That is one per cooldown, plus one for rounding and one because the restarted breaker actor may
    not know about the last probe.
    """
    return int((played.healed_at - played.opened_at - SPREAD_S) / COOLDOWN_S) + 2


def shortfalls(played: CascadeResult) -> list[str]:
    """Return one line for each failed requirement, or an empty list if the test passed."""
    probes, attempts = (
        _probes(played),
        Counter(run for _, _, run in executions(played.lines, "fragile")),
    )
    again = [run for run, count in played.attempts.items() if attempts[run] != count]
    found = (
        [f"{len(played.failed)} runs failed, for instance {played.failed[0]}"]
        if played.failed
        else []
    )
    if played.succeeded != played.runs:
        found.append(f"{played.succeeded} of {played.runs} runs succeeded")
    if played.wrong:
        found.append(f"{len(played.wrong)} runs have a wrong output")
    if again:
        found.append(
            f"{len(again)} runs executed the middle step more or less often than logged, for "
            f"instance {again[0]}"
        )
    if peak_concurrency(probes) > 1:
        found.append(f"{peak_concurrency(probes)} probes ran concurrently")
    if len(probes) > _max_probes(played):
        found.append(f"{len(probes)} probes ran, above the limit of {_max_probes(played)}")
    if any(attempts != 1 or not is_right for _, _, attempts, is_right in played.steady):
        found.append("a run of the healthy pipeline was affected")
    return found


def lines(played: CascadeResult) -> Iterator[str]:
    """Yield the lines of the report."""
    all_executions = executions(played.lines, "fragile")
    before = [
        execution
        for execution in all_executions
        if played.broken_at - CONVERT_S <= execution[0] < played.opened_at
    ]
    probes = _probes(played)
    resumed = next((began for began, _, _ in all_executions if began >= played.healed_at), math.nan)
    yield (
        f"A step breaks in {played.runs:,} live runs. Its breaker opens after {THRESHOLD} "
        "rejections in a row"
    )
    yield f"from 3 runs, and lets one probe pass every {COOLDOWN_S:.0f} s."
    rows: list[tuple[str, float]] = [
        ("time until the breaker opened, s", played.opened_at - played.broken_at),
        ("attempts in that time", len(before)),
        (
            f"attempts already allowed, started within {SPREAD_S:.0f} s of opening",
            len(_late(played)),
        ),
        ("open for, s", played.healed_at - played.opened_at),
        (f"probes (limit {_max_probes(played)})", len(probes)),
        ("peak concurrent probes", peak_concurrency(probes)),
        (
            "restart time of the killed breaker actor, s",
            played.back_at - played.killed_at,
        ),
        ("from the repair to the next attempt, s", resumed - played.healed_at),
        ("from the repair to the end of the last run, s", played.finished_at - played.healed_at),
        ("runs that succeeded", played.succeeded),
    ]
    for period, (since, until) in {
        "before": (0.0, played.broken_at),
        "while broken": (played.broken_at, played.healed_at),
    }.items():
        took = [seconds for began, seconds, _, _ in played.steady if since <= began < until]
        rows += [
            (f"runs of another pipeline, {period}", len(took)),
            *([("  their p50, s", median(took))] if took else []),
        ]
    yield table(
        ("", ""),
        [
            (label, f"{value:,}" if isinstance(value, int) else f"{value:.2f}")
            for label, value in rows
        ],
    )
