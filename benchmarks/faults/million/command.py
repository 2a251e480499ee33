"""`python -m benchmarks million`: solve Towers of Hanoi in one run, then audit its log.

The run has up to a million dependent steps and executes on a local cluster.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec
import redis

from agentraft_ray import RedisCheckpointStore, Task, wrap
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    OwnerClaimed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
    decode_record,
)
from agentraft_ray._protocol.state import RunState
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis._scripts import Keys
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import AgentRaftError, LogCorrupted
from benchmarks.faults.million.work import Rates, moves_of, right_output, solution_move, start
from benchmarks.harness.machine import Machine, describe_machine
from benchmarks.harness.processes import rss_bytes
from benchmarks.harness.terminal import paragraph, progress_on

__all__ = ["Audit", "Findings", "Game", "audit", "lines", "main", "play", "shortfalls"]

_PAGE = 5_000
_TENTHS = 10
_REMEMBERED = 100
_MAX_LISTED = 5


class Audit(msgspec.Struct):
    """The totals from auditing a run's log.

    Attributes:
        wrong_moves: The committed moves that differ from the solution.
        errors_shipped: The committed outputs that are wrong for their input position. One such
            error makes all later moves wrong.
        samples: All billed samples, including rejected ones.
        verdicts: All billed verdicts.
        bytes_at: The size of the log after each tenth of the commits.
    """

    outcome: str = "not finished"
    error: str = ""
    records: int = 0
    bytes: int = 0
    commits: int = 0
    committed_again: int = 0
    rolled_back: int = 0
    wrong_moves: int = 0
    errors_shipped: int = 0
    first_wrong: list[int] = []
    rejected_wrong: int = 0
    rejected_right: int = 0
    failed_attempts: int = 0
    claims: int = 0
    samples: int = 0
    verdicts: int = 0
    bytes_at: list[int] = []

    @property
    def is_sound(self) -> bool:
        """Whether the run succeeded without a wrong or repeated move."""
        return self.outcome == "succeeded" and not (
            self.wrong_moves or self.errors_shipped or self.committed_again
        )

    @property
    def bytes_per_step(self) -> float:
        return self.bytes / max(1, self.commits)


async def audit(store: RunStore, run: str, discs: int) -> Audit:
    """Read a run's log page by page and check every move.

    Raises:
        LogCorrupted: The hash chain is broken, or a commit lacks a matching, passing certificate.
    """
    auditor, state = _Auditor(discs), RunState(run)
    while True:
        page = await store.read(run, state.index, _PAGE)
        for stored in page:
            record = decode_record(stored)
            state.apply(record, stored)
            auditor.take(record, len(stored))
        if len(page) < _PAGE:
            break
    found, meta = auditor.found, await store.meta(run)
    if meta is None or (meta.index, meta.head) != (state.index, state.head):
        raise LogCorrupted(
            f"the log of run {run} does not end at the stored head",
            run_id=run,
            index=state.index,
        )
    if state.index:
        found.samples, found.verdicts = state.cost.tokens, round(state.cost.usd or 0.0)
    return found


class _Auditor:
    """An incremental checker of a run's records."""

    def __init__(self, discs: int) -> None:
        self.found = Audit()
        self._discs = discs
        self._steps = moves_of(discs)
        # The positions after the latest steps, as far back as a rollback can reach.
        self._pegs: dict[int, str] = {}
        self._committed_steps = 0

    def take(self, record: Record, size: int) -> None:
        """Check the next record, which takes `size` bytes in the store."""
        found = self.found
        found.records += 1
        found.bytes += size
        match record:
            case StepCommitted():
                self._take_commit(record)
            case AttemptRejected(certificate=certificate):
                is_right = certificate.output == digest(
                    encode_output(self._right(certificate.step))
                )
                found.rejected_right += is_right
                found.rejected_wrong += not is_right
            case AttemptFailed():
                found.failed_attempts += 1
            case OwnerClaimed():
                found.claims += 1
            case RolledBack(removed=removed):
                found.rolled_back += len(removed)
                self._committed_steps -= len(removed)
            case RunFinished(outcome=outcome, error=error):
                found.outcome, found.error = outcome, error.message if error is not None else ""
            case _:
                pass

    def _take_commit(self, record: StepCommitted) -> None:
        found, step = self.found, record.certificate.step
        output: Any = decode_output(record.output.data or b"")
        found.commits += 1
        found.committed_again += step < self._committed_steps
        self._committed_steps = step + 1
        if output["move"] != list(solution_move(step + 1, self._discs)):
            found.wrong_moves += 1
        if output != self._right(step):
            found.errors_shipped += 1
            if len(found.first_wrong) < _MAX_LISTED:
                found.first_wrong.append(step + 1)
        self._pegs[step] = output["pegs"]
        self._pegs.pop(step - _REMEMBERED, None)
        if self._committed_steps * _TENTHS // self._steps > len(found.bytes_at):
            found.bytes_at.append(found.bytes)

    def _right(self, step: int) -> dict[str, Any]:
        """Return the correct output of a step, given the logged position before it."""
        return right_output(self._pegs[step - 1] if step else start(self._discs), step + 1)


RUN = "hanoi"
_DISCS, _QUICK_DISCS = 12, 8
# The allowed relative difference in bytes per step between the halves of the log.
_LINEAR_WITHIN = 0.02
# The extra bytes that each owner writes: its claim and the attempts that it recovers.
_SESSION_BYTES = 1_024
_MAX_GROWTH_MIB = 16.0  # The allowed growth of the coordinator after the first tenth of the run.
_TAIL_RECORDS = 64  # More records than ever lie between two commits.
_SAMPLE_INTERVAL_S = 0.2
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


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmark. Return 0 if all requirements hold, otherwise 1."""
    options = _parser().parse_args(arguments)
    rates = Rates(**{field: getattr(options, field) for field in Rates.__struct_fields__})
    game = Game(options.discs or (_QUICK_DISCS if options.quick else _DISCS), rates)
    directory = Path(tempfile.mkdtemp(prefix="million-", dir=options.directory)).resolve()
    machine = describe_machine(directory)
    print(f"{game.discs} discs, {game.steps:,} steps")
    with progress_on("steps") as progress:
        found = play(
            game,
            directory,
            workers=options.workers,
            kill_at=options.kill,
            progress=progress,
            poll_s=_SAMPLE_INTERVAL_S,
        )
    short = shortfalls(found)
    for text in (*_machine_lines(machine), *lines(found), *(f"NOT MET: {text}" for text in short)):
        print(paragraph(text, "  "))
    if options.json:
        Path(options.json).write_bytes(
            msgspec.json.format(msgspec.json.encode(found), indent=2) + b"\n"
        )
    if short:
        print(f"the log is in {directory}", file=sys.stderr)
        return 1
    shutil.rmtree(directory)
    return 0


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
    with Cluster.launch(
        name="million",
        directory=directory,
        workers=workers,
        worker_cpus=0.0,
        verifier_cpus=0.0,
        log_to_driver=False,
    ) as cluster:
        coordinator = wrap(game.pipeline, verifier=game.verifier, cluster=cluster)
        watch, started = _Watch(cluster, server), time.monotonic()
        run = cluster.submit(coordinator, game.task())
        while True:
            try:
                run.result(timeout_s=poll_s)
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


def _machine_lines(machine: Machine) -> Iterator[str]:
    yield (
        f"{machine.cores} cores ({machine.cpu}), load {machine.load:.1f} before the start; "
        f"{machine.fsync_us:,.0f} us per fdatasync"
    )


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


def _parser() -> argparse.ArgumentParser:
    usual = Rates()
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks million",
        description=(
            "Check that a run of a million dependent steps stays correct although workers and "
            "verifiers err. Towers of Hanoi runs as 2^N - 1 steps on a local cluster. Samples "
            "vote until one answer leads by 3, and two of three verifiers must pass the winner. "
            "Every logged move is then checked against the known solution. For comparison, MAKER "
            "(arXiv 2511.09030) solved 20 discs without an error by voting."
        ),
    )
    parser.add_argument(
        "--discs",
        type=int,
        help=f"number of discs (default {_DISCS}); 20 discs take 1,048,575 steps",
    )
    parser.add_argument("--quick", action="store_true", help=f"{_QUICK_DISCS} discs")
    parser.add_argument(
        "--kill",
        type=float,
        nargs="?",
        const=0.5,
        metavar="SHARE",
        help="kill -9 the coordinator after this share of the steps (default: 0.5)",
    )
    parser.add_argument("--workers", type=int, default=2, help="worker processes (default 2)")
    parser.add_argument(
        "--directory",
        help="parent of the data directory (default: the system's temporary directory)",
    )
    parser.add_argument("--json", metavar="FILE", help="write the findings to FILE")
    for field, label in _RATES.items():
        value = getattr(usual, field)
        parser.add_argument(
            f"--{field.replace('_', '-')}",
            type=type(value),
            default=value,
            help=f"{label} (default {value})",
        )
    return parser


_RATES = {
    "seed": "random seed for all errors",
    "wrong": "share of wrong samples",
    "agree": "probability that a wrong sample gives the step's most common wrong answer",
    "malformed": "share of samples that contain no answer",
    "burst_share": "share of the steps that lie in bursts of errors",
    "burst_steps": "number of steps in a burst",
    "burst_wrong": "share of wrong samples in a burst, all of which agree",
    "recall": "probability that a verifier rejects a wrong output",
    "false_alarm": "probability that a verifier rejects a correct output",
}
