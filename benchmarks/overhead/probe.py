"""The measurements, each in a process of its own, so that none sees another's memory: a `Probe` as JSON comes in, its figures go out.

With `turns` it measures again and again, by turns with another checkout.
"""

from __future__ import annotations

import asyncio
import gc
import json
import math
import secrets
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import msgspec
import numpy as np
import redis
import redis.asyncio

from agentraft_ray import (
    Checkpoint,
    Coordinator,
    InMemoryCheckpointStore,
    Pipeline,
    RulesVerifier,
    Step,
    StepContext,
    Task,
    VerifyInput,
    wrap,
)
from benchmarks.by_turns import serve_turns
from benchmarks.overhead.figures import (
    Figures,
    LiveRuns,
    Load,
    LongRun,
    PlainSteps,
    Probe,
    ProbeKind,
    RecordedCalls,
    Sample,
    ServerFacts,
    Storage,
)
from benchmarks.processes import cpu_s, rss_bytes

if TYPE_CHECKING:
    from agentraft_ray import RedisCheckpointStore

__all__ = ["SIZES", "measure_calls", "measure_live_runs", "measure_load", "measure_long_run", "measure_plain_steps", "measure_storage"]

SIZES = (10, 100, 1_000)
_CONNECTIONS_MAX = 64
_WARM_UP_STEPS = 2_000
_BARE_CALLS = 10_000
_REPETITION_RUNS_MAX = 200_000
_START_S_MAX = 120.0

RunOnce = Callable[[str], Awaitable[None]]


class _Bench:
    """A store and, where it has one, its server."""

    def __init__(self, store: InMemoryCheckpointStore | RedisCheckpointStore, url: str, prefix: str) -> None:
        self.store = store
        self.url = url
        self.prefix = prefix
        self._pid: int | None = None
        self._before: dict[str, Any] = {}

    @property
    def has_server(self) -> bool:
        return bool(self.url)

    def client(self) -> redis.asyncio.Redis:
        """A plain client for the baseline: one connection per run, up to what a careful user would open."""
        pool = redis.asyncio.BlockingConnectionPool.from_url(self.url, max_connections=_CONNECTIONS_MAX, timeout=60)
        return redis.asyncio.Redis.from_pool(pool)

    def server_cpu_s(self) -> float:
        """CPU seconds of the server so far; 0 where there is none, or none that can be seen from here."""
        return cpu_s(self._pid) if self._pid is not None else 0.0

    def begin(self) -> None:
        """Note where the server stands."""
        if self.has_server:
            self._before = self.info()
            pid = int(self._before["process_id"])
            name = Path(f"/proc/{pid}/comm")
            ours = name.is_file() and name.read_text().startswith(("valkey", "redis"))
            self._pid = pid if ours else None

    def info(self) -> dict[str, Any]:
        """Everything that INFO says."""
        with redis.Redis.from_url(self.url) as client:
            found: dict[str, Any] = client.info()
            return found

    def file_bytes(self) -> int:
        """Size of the server's append-only file; 0 where it keeps none."""
        return int(self.info().get("aof_current_size", 0)) if self.has_server else 0

    def facts(self) -> ServerFacts | None:
        """What the server was and did since `begin`."""
        if not self.has_server:
            return None
        now, before = self.info(), self._before
        with redis.Redis.from_url(self.url) as client:
            setting = client.config_get("appendfsync").get("appendfsync", "unknown") if now["aof_enabled"] else "off"
        kind = "valkey" if "valkey_version" in now else "redis"
        return ServerFacts(
            f"{kind} {now.get('valkey_version', now['redis_version'])}",
            setting,
            now["total_connections_received"] - before["total_connections_received"],
            now["rejected_connections"] - before["rejected_connections"],
        )

    async def clean_up(self) -> None:
        """Remove every key that was written."""
        if self.has_server:
            async with self.client() as client:
                async for key in client.scan_iter(f"{self.prefix}:*", count=1_000):
                    await client.unlink(key)


@asynccontextmanager
async def _open_bench(probe: Probe) -> AsyncIterator[_Bench]:
    """The store that the probe names: "memory", "embedded" (a server of ours, its data in the probe's directory) or a URL."""
    if probe.store == "memory":
        yield _Bench(InMemoryCheckpointStore(), "", "")
        return
    from agentraft_ray import RedisCheckpointStore  # noqa: PLC0415 - loads the redis client, which a run in memory does not need

    prefix = f"bench-{secrets.token_hex(4)}"
    durability = probe.durability or "fsync"
    if probe.store == "embedded":
        store = RedisCheckpointStore.embedded(Path(probe.directory), prefix=prefix, durability=durability)
    else:
        store = RedisCheckpointStore(probe.store, prefix=prefix, durability=durability)
    await store.open()
    bench = _Bench(store, store.url, prefix)
    bench.begin()
    try:
        yield bench
    finally:
        if probe.store != "embedded":
            await bench.clean_up()
        await store.close()


def _say(ctx: StepContext) -> str:
    return f"{ctx.step_name} of {ctx.task.goal} is done."


async def _say_async(ctx: StepContext) -> str:
    return _say(ctx)


def _chain_of(steps: int, *, plain: bool = False) -> Pipeline:
    """A chain of trivial asynchronous steps, or of `plain` functions."""
    return Pipeline([Step(f"s{index}", _say if plain else _say_async) for index in range(steps)], name="overhead")


async def measure_load(probe: Probe) -> Load:
    """Repeat: our runs, then the baseline's, so that what else the machine does falls on both."""
    async with _open_bench(probe) as bench, _coordinator(probe, bench) as coordinator:
        baseline_name, baseline = _baseline(bench, probe.steps)
        loads = _ClosedLoop(probe, bench, _run_with(coordinator)), _ClosedLoop(probe, bench, baseline)
        ours, theirs = await _by_turns(probe, *loads)
        return Load(probe.store, probe.runs_at_a_time, loads[0].runs, baseline_name, ours, theirs, bench.facts())


async def measure_calls(probe: Probe) -> RecordedCalls:
    """Repeat: runs of one step that makes `probe.steps` recorded calls, then runs of a chain of as many steps."""
    calls, commits = list[float](), list[float]()

    async def agent(ctx: StepContext) -> int:
        for index in range(probe.steps):
            began = time.perf_counter()
            await ctx.call(_look, index)
            calls.append(time.perf_counter() - began)
        return probe.steps

    begun: dict[str, float] = {}

    async def step(ctx: StepContext) -> str:
        before, begun[ctx.run_id] = begun.get(ctx.run_id), time.perf_counter()
        if before is not None:
            commits.append(begun[ctx.run_id] - before)
        return await _look(len(ctx.outputs))

    chain = Pipeline([Step(f"s{index}", step) for index in range(probe.steps)], "commits")
    async with _open_bench(probe) as bench:
        loads = [
            _ClosedLoop(probe, bench, _run_with(wrap(pipeline, verifier=RulesVerifier(), store=bench.store)), single)
            for pipeline, single in ((Pipeline([Step("agent", agent)], "calls"), calls), (chain, commits))
        ]
        ours, theirs = await _by_turns(probe, *loads)
        began = time.perf_counter()
        for index in range(_BARE_CALLS):
            await _look(index)
        bare_us = (time.perf_counter() - began) / _BARE_CALLS * 1e6
        return RecordedCalls(probe.store, probe.runs_at_a_time, ours, theirs, bare_us)


async def _look(index: int) -> str:
    return f"Page {index} says that all is well."


async def measure_plain_steps(probe: Probe) -> PlainSteps:
    """Repeat: a chain of `def` steps, then the same of `async def` ones, in this process."""
    kinds = [msgspec.structs.replace(probe, plain=plain) for plain in (True, False)]
    async with _open_bench(probe) as bench, _coordinator(kinds[0], bench) as plain, _coordinator(kinds[1], bench) as coroutines:
        loads = [_ClosedLoop(probe, bench, _run_with(coordinator)) for coordinator in (plain, coroutines)]
        return PlainSteps(probe.runs_at_a_time, *await _by_turns(probe, *loads))


@asynccontextmanager
async def _open_load(probe: Probe) -> AsyncIterator[_ClosedLoop]:
    """Our load alone, warm: for whoever measures it beside another checkout's."""
    async with _open_bench(probe) as bench, _coordinator(probe, bench) as coordinator:
        load = _ClosedLoop(probe, bench, _run_with(coordinator))
        await load.warm_up()
        yield load


def _coordinator(probe: Probe, bench: _Bench) -> Coordinator:
    return wrap(_chain_of(probe.steps, plain=probe.plain), verifier=RulesVerifier(), store=bench.store)


def _run_with(coordinator: Coordinator) -> RunOnce:
    async def run_once(run_id: str) -> None:
        result = await coordinator.run(Task("measure", id=run_id))
        if not result.success:
            raise RuntimeError(f"run {run_id} failed under load: {result.error}")

    return run_once


async def _by_turns(probe: Probe, first: _ClosedLoop, second: _ClosedLoop) -> tuple[tuple[Sample, ...], tuple[Sample, ...]]:
    for load in (first, second):
        await load.warm_up()
    pairs = [(await first.repetition(), await second.repetition()) for _ in range(probe.repetitions)]
    return tuple(pair[0] for pair in pairs), tuple(pair[1] for pair in pairs)


class _ClosedLoop:
    """As many workers as runs at a time; each starts its next run when its last one has ended.

    `single` = where the load notes how many seconds each step took. Else that is the whole time of a run over its steps.
    """

    def __init__(self, probe: Probe, bench: _Bench, run_once: RunOnce, single: list[float] | None = None) -> None:
        self._single = single
        self._probe = probe
        self._bench = bench
        self._run_once = run_once
        self._name = secrets.token_hex(4)  # loads share a store, and a run that has finished there is answered from its log
        self._next_id = 0
        self._rounds = 1

    @property
    def runs(self) -> int:
        """Runs in one repetition."""
        return self._rounds * self._probe.runs_at_a_time

    async def warm_up(self) -> None:
        """Run a little, and find how many rounds a repetition needs to last long enough."""
        max_concurrency = self._probe.runs_at_a_time
        self._rounds = max(1, _WARM_UP_STEPS // (max_concurrency * self._probe.steps))
        rate = (await self.repetition()).steps_per_s
        wanted = rate * self._probe.seconds / (max_concurrency * self._probe.steps)
        self._rounds = max(1, min(math.ceil(wanted), _REPETITION_RUNS_MAX // max_concurrency))

    async def repetition(self) -> Sample:
        """Keep the runs going for as many rounds as the warm-up found."""
        taken: list[float] = []
        probe, bench = self._probe, self._bench
        if self._single is not None:
            self._single.clear()
        server_before, python_before, started = bench.server_cpu_s(), time.process_time(), time.perf_counter()
        with _CollectorClock() as collector:
            await asyncio.gather(*(self._worker(taken) for _ in range(probe.runs_at_a_time)))
        elapsed = time.perf_counter() - started
        steps = len(taken) * probe.steps
        p50, p99 = np.percentile(self._single or [one / probe.steps for one in taken], [50, 99])
        return Sample(
            steps / elapsed,
            float(p50) * 1e6,
            float(p99) * 1e6,
            (time.process_time() - python_before) / steps * 1e6,
            (bench.server_cpu_s() - server_before) / steps * 1e6,
            collector.seconds / steps * 1e6,
        )

    async def _worker(self, taken: list[float]) -> None:
        for _ in range(self._rounds):
            self._next_id += 1
            run_id = f"{self._name}-{self._next_id}"
            started = time.perf_counter()
            await self._run_once(run_id)
            taken.append(time.perf_counter() - started)


class _CollectorClock:
    """How long Python's garbage collector worked while this was open: it visits every live object, so it grows with the live runs."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._started = 0.0

    def __enter__(self) -> Self:
        gc.callbacks.append(self._note)
        return self

    def __exit__(self, *_: object) -> None:
        gc.callbacks.remove(self._note)

    def _note(self, phase: str, _info: object) -> None:
        if phase == "start":
            self._started = time.perf_counter()
        else:
            self.seconds += time.perf_counter() - self._started


def _baseline(bench: _Bench, steps: int) -> tuple[str, RunOnce]:
    """Without a server: the steps and their verdicts alone. With one: the same, and an unfenced RPUSH of a checkpoint per step."""
    pipeline, verifier = _chain_of(steps), RulesVerifier()
    client = bench.client() if bench.has_server else None

    async def run_once(run_id: str) -> None:
        task = Task("measure", id=run_id)
        history: list[tuple[str, object]] = []
        for index, step in enumerate(pipeline.steps):
            output = await step.fn(StepContext(task=task, outputs=dict(history), run_id=run_id, step_name=step.name))  # type: ignore[arg-type]
            verdict = await verifier.verify(VerifyInput(task, step, output, history))
            if client is not None:
                checkpoint = Checkpoint(run_id, index, step.name, output, 0, verdict.to_dict())
                await client.rpush(f"{bench.prefix}:loop:{run_id}", json.dumps(checkpoint.to_dict()))
            history.append((step.name, output))

    return ("RPUSH loop" if client is not None else "bare loop"), run_once


async def measure_storage(probe: Probe) -> Storage:
    """Run a chain of each size once and weigh what is left of it."""
    log_bytes, file_bytes = {}, {}
    async with _open_bench(probe) as bench:
        for steps in SIZES:
            before = bench.file_bytes()
            run_id = f"storage-{steps}"
            coordinator = wrap(_chain_of(steps), verifier=RulesVerifier(), store=bench.store)
            result = await coordinator.run(Task("measure", id=run_id))
            meta = await bench.store.meta(run_id)
            if not result.success or meta is None:
                raise RuntimeError(f"run {run_id} failed: {result.error}")
            log_bytes[steps] = meta.size_bytes
            file_bytes[steps] = bench.file_bytes() - before
    return Storage(probe.store, log_bytes, file_bytes)


async def measure_live_runs(probe: Probe) -> LiveRuns:
    """Let all runs come to a gate in the middle of their pipeline and weigh the process before and then."""
    gate = asyncio.Event()
    everybody = asyncio.Event()
    waiting = 0
    expected = 1

    async def step(ctx: StepContext) -> str:
        nonlocal waiting
        if ctx.step_name == f"s{probe.steps // 2}":
            waiting += 1
            if waiting == expected:
                everybody.set()
            await gate.wait()
        return f"{ctx.step_name} is done."

    pipeline = Pipeline([Step(f"s{index}", step) for index in range(probe.steps)])
    async with _open_bench(probe) as bench:
        coordinator = wrap(pipeline, verifier=RulesVerifier(), store=bench.store)
        gate.set()
        await coordinator.run(Task("warm up"))
        gate.clear()
        everybody.clear()
        waiting, expected = 0, probe.runs_at_a_time
        gc.collect()
        before = rss_bytes()
        runs = [asyncio.ensure_future(coordinator.run(Task("measure", id=f"live-{n}"))) for n in range(expected)]
        await asyncio.wait_for(everybody.wait(), _START_S_MAX)
        gc.collect()
        grown = rss_bytes() - before
        gate.set()
        for result in await asyncio.gather(*runs):
            result.raise_for_error()
        await coordinator.close()
    return LiveRuns(probe.store, expected, grown / expected)


async def measure_long_run(probe: Probe) -> LongRun:
    """One run of `probe.steps` steps; looks at clock and memory at 10 %, 50 % and 100 % of them."""
    at = {max(1, probe.steps * percent // 100) for percent in (10, 50, 100)}
    marks: list[tuple[int, float, int]] = []
    done = 0
    started = time.perf_counter()

    async def step(ctx: StepContext) -> str:
        nonlocal done
        done += 1
        if done in at:
            marks.append((done, time.perf_counter() - started, rss_bytes()))
        return f"{ctx.step_name} is done."

    pipeline = Pipeline.repeat(Step("step", step), probe.steps, name="long")
    async with _open_bench(probe) as bench:
        coordinator = wrap(pipeline, verifier=RulesVerifier(), store=bench.store)
        cpu_before, started = time.process_time(), time.perf_counter()
        result = await coordinator.run(Task("measure", id="long"))
        result.raise_for_error()
        cpu_us = (time.process_time() - cpu_before) / probe.steps * 1e6
        await coordinator.close()
    return LongRun(probe.store, probe.steps, tuple(marks), cpu_us)


_MEASURE: dict[ProbeKind, Callable[[Probe], Awaitable[Figures]]] = {
    "load": measure_load,
    "calls": measure_calls,
    "plain": measure_plain_steps,
    "storage": measure_storage,
    "live": measure_live_runs,
    "long": measure_long_run,
}


async def _answer(probe: Probe) -> None:
    if probe.gc_threshold:
        gc.set_threshold(probe.gc_threshold, *gc.get_threshold()[1:])
    if not probe.turns:
        print(msgspec.json.encode(await _MEASURE[probe.kind](probe)).decode())
        return
    with tempfile.TemporaryDirectory(dir=probe.directory) as work:  # both checkouts were given the same one
        probe = msgspec.structs.replace(probe, directory=work)
        if probe.kind == "live":
            await serve_turns(lambda: measure_live_runs(probe))
            return
        async with _open_load(probe) as load:
            await serve_turns(load.repetition)


if __name__ == "__main__":
    asyncio.run(_answer(msgspec.json.decode(sys.argv[1], type=Probe)))
