"""A game of Towers of Hanoi in one run, with its report and requirements.

The run has up to a million dependent steps and executes on a local cluster.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import unquote, urlsplit

import msgspec
import redis

from agentraft_ray import RedisCheckpointStore, Task, wrap
from agentraft_ray._core.protocol.data.records import (
    StepCommitted,
    decode_record,
)
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis._scripts import Keys
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import AgentRaftError
from benchmarks.faults.million.audit import Audit, audit
from benchmarks.faults.million.work import Rates, moves_of
from benchmarks.harness.processes import rss_bytes

RUN = "hanoi"
# The allowed relative difference in bytes per step between the halves of the log.
_LINEAR_WITHIN = 0.02
# The extra bytes that each owner writes: its claim and the attempts that it recovers.
_SESSION_BYTES = 1_024
_MAX_GROWTH_MIB = 16.0  # The allowed growth of the coordinator after the first tenth of the run.
_TAIL_RECORDS = 64  # More records than ever lie between two commits.
_POLL_S = 0.02
_RECOVERY_TIMEOUT_S = 300.0


class Game(msgspec.Struct, frozen=True):
    """The settings of a game.

    `k` is the winning margin of a vote, and `needed` of the `members` verifiers must pass each
    move.
    """

    discs: int
    rates: Rates
    k: int = 3
    members: int = 3
    needed: int = 2

    @property
    def steps(self) -> int:
        """The number of steps, one per move."""
        return moves_of(self.discs)

    @property
    def pipeline(self) -> str:
        """The import path of the pipeline."""
        return f"benchmarks.faults.million.work:hanoi_{self.discs}_{self.k}"

    @property
    def verifier(self) -> str:
        """The import path of the verifier."""
        return f"benchmarks.faults.million.work:panel_{self.members}_{self.needed}"

    def task(self) -> Task:
        """Return the task, whose inputs are the error rates."""
        return Task("Move the tower to the last peg.", msgspec.structs.asdict(self.rates), id=RUN)


class Findings(msgspec.Struct):
    """The measurements and the audit of one game.

    Attributes:
        memory: Samples of the committed steps and the coordinator's memory in MiB.
        killed_at: The number of steps after which the coordinator was killed, or None.
        recovery_s: The seconds from the kill to the next commit, or None.
    """

    game: Game
    audit: Audit
    seconds: float
    memory: list[tuple[int, float]]
    killed_at: int | None = None
    recovery_s: float | None = None


def play(
    game: Game,
    directory: Path,
    *,
    workers: int = 2,
    kill_at: float | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,  # noqa: ARG005
    poll_s: float = 1.0,
) -> Findings:
    """Run one game on a local Ray cluster and audit its log.

    If `kill_at` is set, the coordinator is killed after that fraction of the steps.
    """
    server = EmbeddedServer(directory)
    with (
        Cluster.launch(
            name="million",
            directory=directory,
            workers=workers,
            worker_cpus=0.0,
            verifier_cpus=0.0,
            log_to_driver=False,
        ) as cluster,
        ExitStack() as stack,
    ):
        stack.callback(cluster.shutdown)
        coordinator = wrap(game.pipeline, verifier=game.verifier, cluster=cluster)
        watch, started = _Watch(cluster, server), time.monotonic()
        run = asyncio.run(coordinator.submit(game.task()))
        while True:
            try:
                asyncio.run(asyncio.wait_for(run.result(), poll_s))
                break
            except TimeoutError:
                progress(watch.sample(), game.steps)
                if (
                    kill_at is not None
                    and watch.killed_at is None
                    and watch.steps() >= kill_at * game.steps
                ):
                    watch.kill()
        seconds = time.monotonic() - started
        watch.sample()
    with server:  # The server stopped with the cluster, and the audit needs it.
        return Findings(
            game,
            asyncio.run(_audit(server, game.discs)),
            seconds,
            watch.memory,
            watch.killed_at,
            watch.recovery_s,
        )


async def _audit(server: EmbeddedServer, discs: int) -> Audit:
    store = RedisCheckpointStore(server.url)
    try:
        return await audit(store, RUN, discs)
    finally:
        await store.close()


class _Watch:
    """An external monitor of the run's progress and of its coordinator's memory."""

    def __init__(self, cluster: Cluster, server: EmbeddedServer) -> None:
        self.memory: list[tuple[int, float]] = []
        self.killed_at: int | None = None
        self.recovery_s: float | None = None
        self._cluster = cluster
        self._coordinator = _pid_of_coordinator(cluster)
        self._client = redis.Redis(
            unix_socket_path=unquote(urlsplit(server.url).path), socket_timeout=5.0, protocol=2
        )
        self._steps = 0

    def steps(self) -> int:
        """Return the number of committed steps, or the last known number during an outage."""
        with contextlib.suppress(redis.RedisError):
            for stored in self._client.lrange(Keys("agentraft").run(RUN).log, -_TAIL_RECORDS, -1):
                assert isinstance(stored, bytes)
                record = decode_record(stored)
                if isinstance(record, StepCommitted):
                    self._steps = max(self._steps, record.certificate.step + 1)
        return self._steps

    def sample(self) -> int:
        """Sample the coordinator's memory and return the number of committed steps."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, IndexError):
            self.memory.append((self.steps(), rss_bytes(self._coordinator) / 2**20))
        return self._steps

    def kill(self) -> None:
        """Kill the coordinator, and wait until the run resumes."""
        self.killed_at, killed = self._steps, time.monotonic()
        os.kill(self._coordinator, signal.SIGKILL)
        # The coordinator's last writes may have arrived since the previous poll.
        before = self.steps()
        while time.monotonic() - killed < _RECOVERY_TIMEOUT_S:
            time.sleep(_POLL_S)
            if self.steps() > before:
                self.recovery_s = time.monotonic() - killed
                self._coordinator = _pid_of_coordinator(self._cluster)
                return


def _pid_of_coordinator(cluster: Cluster) -> int:
    deadline = time.monotonic() + _RECOVERY_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(AgentRaftError):
            for name, actor_stats in cluster.stats().items():
                if "/coordinator/" in name:
                    return int(actor_stats["pid"])
        time.sleep(_POLL_S)
    raise RuntimeError("the coordinator did not restart in time")


def lines(found: Findings) -> Iterator[str]:
    """Yield the lines of the report, with the values expected from the error rates."""
    game, audited = found.game, found.audit
    rates, steps, commits = game.rates, game.steps, max(1, audited.commits)
    yield f"{steps:,} dependent steps as one run: {audited.outcome}"
    expected = rates.expected_wrong(steps, game.k, game.members, game.needed)
    yield (
        f"wrong moves: {audited.wrong_moves:,}; errors shipped: {audited.errors_shipped:,} "
        f"(expected: at most {expected:.2g})"
    )
    if audited.first_wrong:
        yield f"  the first at moves {', '.join(map(str, audited.first_wrong))}"
    yield (
        f"rejected: {audited.rejected_wrong:,} wrong outputs that had won their vote, "
        f"{audited.rejected_right:,} right ones"
    )
    yield (
        f"samples per step: {audited.samples / commits:.3f} (expected "
        f"{rates.expected_samples(game.k):.3f})"
    )
    yield f"verdicts of single verifiers per step: {audited.verdicts / commits:.3f}"
    yield (
        f"time: {found.seconds:,.1f} s, {found.seconds / steps * 1e3:.3f} ms per step, "
        f"{steps / found.seconds:,.0f} steps/s"
    )
    if found.killed_at is not None:
        after = (
            "the run never resumed"
            if found.recovery_s is None
            else f"the next commit {found.recovery_s:.1f} s later"
        )
        yield f"kill -9 of the coordinator after {found.killed_at:,} steps, {after}"
    halves = _halves(audited.bytes_at, steps)
    slope = (
        ""
        if halves is None
        else f"; {halves[0]:.1f} in the first half and {halves[1]:.1f} in the second"
    )
    yield f"log: {audited.bytes:,} bytes, {audited.bytes_per_step:.1f} per step{slope}"
    marks = [
        (share, mib) for share in (0.1, 0.5, 1.0) if (mib := _memory_at(found, share)) is not None
    ]
    yield (
        "memory of the coordinator: "
        f"{', '.join(f'{mib:.0f} MiB at {share:.0%}' for share, mib in marks) or 'not seen'}"
    )


def _halves(bytes_at: Sequence[int], steps: int) -> tuple[float, float] | None:
    """Return the bytes per step from 10 % to 50 % of the run and from 50 % to its end.

    Return None if the log is too short.
    """
    if len(bytes_at) < 10:
        return None
    return (bytes_at[4] - bytes_at[0]) / (0.4 * steps), (bytes_at[9] - bytes_at[4]) / (0.5 * steps)


def _memory_at(found: Findings, share: float) -> float | None:
    """Return the coordinator's MiB when `share` of the steps was reached, or its last sample."""
    reached = [mib for steps, mib in found.memory if steps >= share * found.game.steps]
    return reached[0] if reached else found.memory[-1][1] if found.memory else None


def shortfalls(found: Findings) -> list[str]:
    """Return one line for each failed requirement, or an empty list if the game passed."""
    audited, steps = found.audit, found.game.steps
    short = []
    if audited.outcome != "succeeded":
        short.append(f"the run is {audited.outcome}: {audited.error}")
    if audited.wrong_moves or audited.errors_shipped:
        short.append(
            f"{audited.wrong_moves:,} wrong moves, {audited.errors_shipped:,} errors shipped"
        )
    if audited.commits != steps + audited.rolled_back or audited.committed_again:
        short.append(
            f"{audited.commits:,} commits for {steps:,} steps, {audited.committed_again:,} of "
            "them a second time"
        )
    halves = _halves(audited.bytes_at, steps)
    allowed = (
        0.0
        if halves is None
        else halves[0] * _LINEAR_WITHIN
        + _SESSION_BYTES * (1 + (found.killed_at is not None)) / (steps / 2)
    )
    if halves is not None and abs(halves[1] - halves[0]) > allowed:
        short.append(
            f"the log is not linear: {halves[0]:.1f} and {halves[1]:.1f} bytes per step in its "
            "halves"
        )
    first, last = _memory_at(found, 0.1), _memory_at(found, 1.0)
    if (
        found.killed_at is None
        and first is not None
        and last is not None
        and last - first > _MAX_GROWTH_MIB
    ):
        short.append(f"the coordinator grew from {first:.0f} to {last:.0f} MiB")
    if found.killed_at is not None and found.recovery_s is None:
        short.append("the run did not resume after its coordinator was killed")
    return short
