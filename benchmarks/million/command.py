"""`python -m benchmarks million`: Towers of Hanoi as one run of up to a million dependent steps on
a live cluster, audited by its log.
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
from agentraft_ray._identity import digest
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
from agentraft_ray.checkpoint._codec import decode_output, encode_output
from agentraft_ray.checkpoint._scripts import Keys
from agentraft_ray.checkpoint.base import RunStore
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import AgentRaftError, LogCorrupted
from benchmarks.machine import Machine, describe_machine
from benchmarks.million.work import Rates, moves_of, right_output, solution_move, start
from benchmarks.processes import rss_bytes
from benchmarks.terminal import paragraph, progress_on

__all__ = ["Audit", "Findings", "Game", "audit", "lines", "main", "play", "shortfalls"]

_PAGE = 5_000
_TENTHS = 10
_REMEMBERED = 100
_NAMED_MAX = 5


class Audit(msgspec.Struct):
    """What a log shows. `wrong_moves` differ from the solution; `errors_shipped` = outputs that are
    not right for the position they were made from, so one of them makes all moves after it wrong.
    `samples` and `verdicts` are all that the run was billed for, rejected ones included. `bytes_at`
    = stored bytes after each tenth of the commits.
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
        """Whether the run has succeeded without a wrong move."""
        return self.outcome == "succeeded" and not (
            self.wrong_moves or self.errors_shipped or self.committed_again
        )

    @property
    def bytes_per_step(self) -> float:
        return self.bytes / max(1, self.commits)


async def audit(store: RunStore, run: str, discs: int) -> Audit:
    """Read the whole log, a page at a time. The fold on the way checks the hash chain, and that
    each commit carries a passing certificate for exactly itself. Raises LogCorrupted where that
    does not hold.
    """
    judge, state = _Judge(discs), RunState(run)
    while True:
        page = await store.read(run, state.index, _PAGE)
        for stored in page:
            record = decode_record(stored)
            state.apply(record, stored)
            judge.take(record, len(stored))
        if len(page) < _PAGE:
            break
    found, meta = judge.found, await store.meta(run)
    if meta is None or (meta.index, meta.head) != (state.index, state.head):
        raise LogCorrupted(
            f"run {run}: its log does not end in the head that the store holds",
            run_id=run,
            index=state.index,
        )
    if state.index:
        found.samples, found.verdicts = state.cost.tokens, round(state.cost.usd or 0.0)
    return found


class _Judge:
    """Takes the records of a run one after the other."""

    def __init__(self, discs: int) -> None:
        self.found = Audit()
        self._discs = discs
        self._steps = moves_of(discs)
        # After the newest steps; as far back as a rollback may reach.
        self._pegs: dict[int, str] = {}
        self._standing = 0

    def take(self, record: Record, size: int) -> None:
        """Judge the next record, of `size` stored bytes."""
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
                self._standing -= len(removed)
            case RunFinished(outcome=outcome, error=error):
                found.outcome, found.error = outcome, error.message if error is not None else ""
            case _:
                pass

    def _take_commit(self, record: StepCommitted) -> None:
        found, step = self.found, record.certificate.step
        output: Any = decode_output(record.output.data or b"")
        found.commits += 1
        found.committed_again += step < self._standing
        self._standing = step + 1
        if output["move"] != list(solution_move(step + 1, self._discs)):
            found.wrong_moves += 1
        if output != self._right(step):
            found.errors_shipped += 1
            if len(found.first_wrong) < _NAMED_MAX:
                found.first_wrong.append(step + 1)
        self._pegs[step] = output["pegs"]
        self._pegs.pop(step - _REMEMBERED, None)
        if self._standing * _TENTHS // self._steps > len(found.bytes_at):
            found.bytes_at.append(found.bytes)

    def _right(self, step: int) -> dict[str, Any]:
        """The right output of a step, from the position that is in the log before it."""
        return right_output(self._pegs[step - 1] if step else start(self._discs), step + 1)


RUN = "hanoi"
_DISCS, _QUICK_DISCS = 12, 8
_LINEAR_WITHIN = 0.02  # of the bytes per step, between the first half of the log and the second
# That an owner of the run writes besides its steps: its claim, and attempts that it recovers.
_SESSION_BYTES = 1_024
_MEMORY_GROWS_MIB = 16.0  # of the coordinator between a tenth of the run and its end
_LOOKS_BACK = 64  # records: more than there ever are between two commits
_LOOK_S = 0.2
_POLL_S = 0.02
_RECOVERY_S_MAX = 300.0


class Game(msgspec.Struct, frozen=True):
    """`k` = how far a vote must be ahead; of `members` verifiers `needed` must pass."""

    discs: int
    rates: Rates
    k: int = 3
    members: int = 3
    needed: int = 2

    @property
    def steps(self) -> int:
        """One a move."""
        return moves_of(self.discs)

    @property
    def pipeline(self) -> str:
        """Where every process finds the pipeline."""
        return f"benchmarks.million.work:hanoi_{self.discs}_{self.k}"

    @property
    def verifier(self) -> str:
        """Where every process finds the verifiers."""
        return f"benchmarks.million.work:panel_{self.members}_{self.needed}"

    def task(self) -> Task:
        """What the run is given: the rates of error, as its inputs."""
        return Task("Move the tower to the last peg.", msgspec.structs.asdict(self.rates), id=RUN)


class Findings(msgspec.Struct):
    """What a run did, as seen from outside and in its log. `memory` = (steps, MiB of the
    coordinator) at times; `killed_at` = steps after which the coordinator was killed, and
    `recovery_s` until the next commit; both None where it was not.
    """

    game: Game
    audit: Audit
    seconds: float
    memory: list[tuple[int, float]]
    killed_at: int | None = None
    recovery_s: float | None = None


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 when the game went as it must, 1 otherwise."""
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
            look_s=_LOOK_S,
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
    progress: Callable[[int, int], None] = lambda made, total: None,  # noqa: ARG005
    look_s: float = 1.0,
) -> Findings:
    """One run on a Ray cluster of this machine, its coordinator killed after the share `kill_at` of
    the steps; then judged by its log.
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
        watch, began = _Watch(cluster, server), time.monotonic()
        run = cluster.submit(coordinator, game.task())
        while True:
            try:
                run.result(timeout_s=look_s)
                break
            except TimeoutError:
                progress(watch.look(), game.steps)
                if (
                    kill_at is not None
                    and watch.killed_at is None
                    and watch.steps() >= kill_at * game.steps
                ):
                    watch.kill()
        seconds = time.monotonic() - began
        watch.look()
    with server:  # the cluster was its last user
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
    """Looks at the run from outside: how far its log has come, and what memory its coordinator
    takes.
    """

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
        """How many steps are committed, by the last records of the log; as before while the server
        is away.
        """
        with contextlib.suppress(redis.RedisError):
            for stored in self._client.lrange(Keys("agentraft").run(RUN).log, -_LOOKS_BACK, -1):
                assert isinstance(stored, bytes)
                record = decode_record(stored)
                if isinstance(record, StepCommitted):
                    self._steps = max(self._steps, record.certificate.step + 1)
        return self._steps

    def look(self) -> int:
        """Note the memory; how many steps are committed."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, IndexError):
            self.memory.append((self.steps(), rss_bytes(self._coordinator) / 2**20))
        return self._steps

    def kill(self) -> None:
        """Kill the coordinator, and wait until the run resumes."""
        self.killed_at, killed = self._steps, time.monotonic()
        os.kill(self._coordinator, signal.SIGKILL)
        before = self.steps()  # what it had sent may have arrived after the last look
        while time.monotonic() - killed < _RECOVERY_S_MAX:
            time.sleep(_POLL_S)
            if self.steps() > before:
                self.recovery_s = time.monotonic() - killed
                self._coordinator = _pid_of_coordinator(self._cluster)
                return


def _pid_of_coordinator(cluster: Cluster) -> int:
    deadline = time.monotonic() + _RECOVERY_S_MAX
    while time.monotonic() < deadline:
        with contextlib.suppress(AgentRaftError):
            for name, figures in cluster.stats().items():
                if "/coordinator/" in name:
                    return int(figures["pid"])
        time.sleep(_POLL_S)
    raise RuntimeError("the coordinator did not come back")


def _machine_lines(machine: Machine) -> Iterator[str]:
    yield (
        f"{machine.cores} cores ({machine.cpu}), load {machine.load:.1f} before the start; "
        f"{machine.fsync_us:,.0f} us per fdatasync"
    )


def lines(found: Findings) -> Iterator[str]:
    """Everything that was found, beside what the rates of error let one expect."""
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
            "it never went on"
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
    """Bytes per step from the first tenth to the fifth, and from there to the end; None for a log
    that is too short.
    """
    if len(bytes_at) < 10:
        return None
    return (bytes_at[4] - bytes_at[0]) / (0.4 * steps), (bytes_at[9] - bytes_at[4]) / (0.5 * steps)


def _memory_at(found: Findings, share: float) -> float | None:
    """At the first look at which so many steps were committed; of all steps, at the last look."""
    there = [mib for steps, mib in found.memory if steps >= share * found.game.steps]
    return there[0] if there else found.memory[-1][1] if found.memory else None


def shortfalls(found: Findings) -> list[str]:
    """What did not hold; empty for a game that went as it must."""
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
        and last - first > _MEMORY_GROWS_MIB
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
            "Does a run of a million dependent steps end without an error, although workers and "
            "verifiers err? Towers of Hanoi as one run of 2^N - 1 steps through a live cluster. "
            "Samples vote, first to be ahead by 3, and two of three verifiers must pass the "
            "winner. Afterwards every move in the log is checked against the known solution. The "
            "anchor is MAKER (arXiv 2511.09030), which has done 20 discs without an error by "
            "voting."
        ),
    )
    parser.add_argument("--discs", type=int, help=f"default {_DISCS}; 20 are 1,048,575 steps")
    parser.add_argument("--quick", action="store_true", help=f"{_QUICK_DISCS} discs")
    parser.add_argument(
        "--kill",
        type=float,
        nargs="?",
        const=0.5,
        metavar="SHARE",
        help="kill -9 the coordinator there (default: halfway)",
    )
    parser.add_argument("--workers", type=int, default=2, help="worker processes (default 2)")
    parser.add_argument(
        "--directory",
        help="where the run's own directory goes (default: the system's temporary one)",
    )
    parser.add_argument("--json", metavar="FILE", help="write the findings there")
    for field, what in _RATES.items():
        value = getattr(usual, field)
        parser.add_argument(
            f"--{field.replace('_', '-')}",
            type=type(value),
            default=value,
            help=f"{what} (default {value})",
        )
    return parser


_RATES = {
    "seed": "of all errors",
    "wrong": "share of wrong samples",
    "agree": "how likely a wrong sample gives its step's favourite wrong answer",
    "malformed": "share of samples that are no answer",
    "burst_share": "share of the steps that lie in bursts of errors",
    "burst_steps": "length of a burst",
    "burst_wrong": "share of wrong samples in a burst, all of which agree",
    "recall": "how likely a verifier finds what is wrong",
    "false_alarm": "how likely it takes right for wrong",
}
