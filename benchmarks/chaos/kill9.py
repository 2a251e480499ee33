"""The "kill9" chaos plan, which kills a single process, its embedded server or both.

If the process is killed, a new process recovers its runs. If only the server is killed, the process
must resume automatically. Running this module starts that process.

SIGKILL preserves the kernel's page cache, so this plan does not test power loss, which depends on
fsync.
"""

import asyncio
import contextlib
import json
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Literal, NamedTuple
from urllib.parse import unquote

import redis

from agentraft_ray import RedisCheckpointStore, Task, wrap
from agentraft_ray._util.identity import digest
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.limits import Limits
from benchmarks.chaos.campaign import FAILURE_THRESHOLD, MAX_RETRIES, Findings, Runs, judge
from benchmarks.chaos.strikes import Strike, Watch
from benchmarks.chaos.work import BEGAN, GOAL, JUDGE, PIPELINE, Line, Tally, inputs_of, read_all

__all__ = ["Kill", "plan_kills", "run_kills", "twice_in_one_process"]

_ROOT = Path(__file__).resolve().parents[2]
_CONCURRENCY = 10
# The longest delay from a process's first step to its kill. Runs without faults take about two
# seconds.
_MAX_DELAY_S = 1.0
_TIMEOUT_S = 60.0  # A process that makes no progress for this long is reported as stuck.
_POLL_S = 0.005
_LEASE_TTL_S = 1.0  # The next process waits this long for a killed process's lease.

Kind = Literal["process", "server", "both"]


class Kill(NamedTuple):
    """A planned kill. `moment` is its delay as a fraction of the maximum delay."""

    kind: Kind
    moment: float
    server_first: bool


def plan_kills(kills: int, seed: int) -> list[Kill]:
    """Return `kills` kills, a third of each kind, with a seeded random order and timing."""
    rng = random.Random(seed)
    kinds: list[Kind] = [("process", "server", "both")[index % 3] for index in range(kills)]
    rng.shuffle(kinds)
    return [Kill(kind, rng.random(), rng.random() < 0.5) for kind in kinds]


async def run_kills(
    directory: Path, *, kills: int, seed: int, log: Callable[[str], None]
) -> Findings:
    """Run batches of ten runs until all kills are injected, then audit every log."""
    started = time.monotonic()
    campaign = _Kills(directory, Findings(seed, kills), plan_kills(kills, seed), log)
    found = campaign.found
    tasks = campaign.runs.tasks()
    while campaign.plan and not found.stuck:
        batch = [next(tasks).id for _ in range(_CONCURRENCY)]
        while not found.stuck and not await campaign.live(batch):
            pass
    with campaign.server:  # The server may have stopped with its last client.
        await judge(found.audited, campaign.server, campaign.runs)
    found.audited.violations["steps run again"] += twice_in_one_process(
        read_all(campaign.runs.tally)
    )
    found.seconds = time.monotonic() - started
    return found


def twice_in_one_process(lines: Iterable[Line]) -> list[str]:
    """Report attempts that one process executed more than once.

    A process remembers its own attempts, so no server failure can justify a repeat.
    """
    ran = Counter(
        (line.run, line.step, line.lineage, line.attempt, line.pid)
        for line in lines
        if line.kind == BEGAN
    )
    return [
        (f"{run}: {step}, lineage {lineage}, attempt {attempt}, ran {times} times in process {pid}")
        for (run, step, lineage, attempt, pid), times in ran.items()
        if times > 1
    ]


class _Kills:
    """A campaign that starts and kills one process after another."""

    def __init__(
        self, directory: Path, found: Findings, plan: list[Kill], log: Callable[[str], None]
    ) -> None:
        self.found, self.plan = found, plan
        self.server = EmbeddedServer(directory / "data")
        self.runs = Runs.under(directory, lambda _number: None, 0, "kill9")
        self._tally = Tally(self.runs.tally)
        self._log = log

    async def live(self, runs: Sequence[str]) -> bool:
        """Start a process for the runs, inject kills, and return whether it finished all runs."""
        arguments = [str(self.server.directory), str(self.runs.tally), *runs]
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "benchmarks.chaos.kill9",
            *arguments,
            cwd=_ROOT,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            while self.plan and await self._wait_for_step(process):
                if await _ends_within(
                    process, self.plan[0].moment * _MAX_DELAY_S
                ) or not await self._server_is_up(process):
                    break
                kill = self.plan.pop(0)
                self._note(kill)
                await self._inject(kill, process)
                if kill.kind != "server":
                    return False
            return await self._ended(process)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _wait_for_step(self, process: asyncio.subprocess.Process) -> bool:
        """Wait until a step runs in the process. Return False if it exits or times out first."""
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            self._tally.poll()
            if self._tally.open_at(process.pid):
                return True
            if await _ends_within(process, _POLL_S):
                return False
        return False

    async def _server_is_up(self, process: asyncio.subprocess.Process) -> bool:
        """Wait until the server has restarted. Return False if the process exits first."""
        deadline = time.monotonic() + _TIMEOUT_S
        while self.server.pid is None and time.monotonic() < deadline:
            if await _ends_within(process, _POLL_S):
                return False
        return self.server.pid is not None

    def _note(self, kill: Kill) -> None:
        """Record the kill and the log lengths, so that the audit can detect lost records."""
        live = self._tally.open_now()
        watch = Watch(unquote(self.server.url.removeprefix("unix://")))
        with contextlib.suppress(redis.RedisError):
            for run, (index, last) in watch.lasts(live).items():
                self.runs.seen[run].append((index, digest(last)))
        watch.close()
        self.found.strikes.append(Strike(kill.kind, kill.kind, time.time(), affected=len(live)))
        self._log(
            f"{len(self.found.strikes):>5} {kill.kind:<8} killed with {len(live)} runs in flight; "
            f"{len(self.runs.reported)} have ended"
        )

    async def _inject(self, kill: Kill, process: asyncio.subprocess.Process) -> None:
        if kill.kind != "process" and kill.server_first:
            self._kill_server()
        if kill.kind != "server":
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if kill.kind != "process" and not kill.server_first:
            self._kill_server()

    def _kill_server(self) -> None:
        pid = self.server.pid
        if pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def _ended(self, process: asyncio.subprocess.Process) -> bool:
        assert process.stdout is not None
        try:
            output = await asyncio.wait_for(process.stdout.read(), _TIMEOUT_S)
        except TimeoutError:
            self.found.stuck.append(f"a process made no progress for {_TIMEOUT_S:.0f} s")
            return False
        if await process.wait() or not output:
            self.found.stuck.append(
                f"a process exited unexpectedly with status {process.returncode}. See its output "
                "above."
            )
            return False
        self.runs.reported |= json.loads(output.splitlines()[-1])
        return True


async def _ends_within(process: asyncio.subprocess.Process, seconds: float) -> bool:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(process.wait(), seconds)
    return process.returncode is not None


async def _live(directory: Path, tally: Path, runs: Sequence[str]) -> dict[str, str]:
    """Run or resume the runs, and return the final status of each."""
    store = RedisCheckpointStore.embedded(directory)
    limits = Limits(lease_ttl_s=_LEASE_TTL_S)
    async with wrap(
        PIPELINE,
        verifier=JUDGE,
        store=store,
        max_retries=MAX_RETRIES,
        failure_threshold=FAILURE_THRESHOLD,
        limits=limits,
    ) as coordinator:
        results = await asyncio.gather(
            *(coordinator.run(Task(GOAL, inputs_of(tally, None), run)) for run in runs)
        )
    await store.close()
    return {
        result.run_id: result.status if result.error is None else f"{result.status}: {result.error}"
        for result in results
    }


if __name__ == "__main__":
    print(
        json.dumps(asyncio.run(_live(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:]))),
        flush=True,
    )
