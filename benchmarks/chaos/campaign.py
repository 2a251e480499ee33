"""Keeps runs going on a live cluster while the faults of a plan strike. Then audits the logs and
the tally, without asking the library.

What goes wrong, and in which order, is a function of the seed alone. How far the runs have got when
a fault strikes depends on the machine, so the same seed gives the same plan, not the same
interleaving. A fault counts only if it hit work in flight (of a run that had not ended):

- "worker", "verifier" (SIGKILL): an execution, or a verdict, was in flight in that very process;
- "coordinator" (SIGKILL): an execution or a verdict for a run of that coordinator was in flight;
- "store" (SIGKILL of the store actor), "breaker" (SIGKILL), "server" (SIGKILL of the store server),
  "stall" (SIGSTOP of the store server for longer than the client's time-out of 5 s, then SIGCONT),
  "flush" (SCRIPT FLUSH): an execution or a verdict was in flight anywhere;
- "zombie" (SIGSTOP of a coordinator until another one has claimed one of its runs, then SIGCONT):
  as "coordinator", and such a claim is in the log;
- "die", "hang", "huge", "unpicklable" (a step dies after its side effect, hangs, returns 10 MB,
  raises what does not pickle): it happened, as its own note in the tally says; it is work in flight
  itself.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from urllib.parse import unquote

import msgspec
import redis

from agentraft_ray import RunResult, Task
from agentraft_ray._identity import digest
from agentraft_ray._protocol.records import (
    AttemptFailed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
)
from agentraft_ray._protocol.state import fold
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray.checkpoint._codec import decode_output
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.encryption import NoCipher
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.cluster import Cluster
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.taxonomy import FailureCause
from benchmarks.chaos.strikes import COORDINATORS, WORKERS, Fault, Strike, Striker, Watch
from benchmarks.chaos.work import (
    BEGAN,
    GOAL,
    JUDGED,
    PIPELINE,
    TROUBLE,
    TROUBLES,
    Line,
    Tally,
    expected_values,
    inputs_of,
    read_all,
)
from benchmarks.terminal import paragraph

__all__ = [
    "FAILURE_THRESHOLD",
    "MAX_RETRIES",
    "Audited",
    "Case",
    "Findings",
    "Runs",
    "audit",
    "cases",
    "faults",
    "judge",
    "lines",
    "run_campaign",
    "shortfalls",
    "trouble_of",
]

# What must hold, judged from the logs on the server and the outside tally; never from what the
# library says about itself.
#
# The results that the program received are compared with the logs too: they must not say more than
# the logs.

KINDS = (
    "lost runs",
    "lost commits",
    "doubled commits",
    "unverified commits",
    "steps run again",
    "wrong outputs",
    "false reports",
)


@dataclass(frozen=True)
class Case:
    """All that is known of one run. `records` as they are in the store, oldest first, empty where
    it has none.

    `expected` = the values of its steps as an undisturbed pipeline gives them; `must_fail` = one of
    its steps returns what no log takes. `head` = the end of its hash chain as the store has it.
    `seen` = (index, digest of the last stored record) as observed during the campaign. `reported` =
    the result that the program received, "" for nothing.
    """

    run: str
    pipeline: Pipeline
    records: Sequence[tuple[Record, bytes]]
    lines: Sequence[Line]
    expected: Mapping[str, str]
    must_fail: bool = False
    head: bytes = b""
    seen: Sequence[tuple[int, bytes]] = ()
    reported: str = ""


class Audited(msgspec.Struct):
    """Counts, and the violations of each kind, which must be empty."""

    runs: int = 0
    commits: int = 0
    rejections: int = 0
    rollbacks: int = 0
    executions: int = 0
    # Of attempts whose outcome was not recorded when something died: allowed, steps run at least
    # once.
    executed_again: int = 0
    verdicts: int = 0
    claims: int = 0
    violations: dict[str, list[str]] = msgspec.field(
        default_factory=lambda: {kind: [] for kind in KINDS}
    )

    @property
    def found(self) -> int:
        """How many violations there are."""
        return sum(map(len, self.violations.values()))


def audit(cases: Iterable[Case], total: Audited | None = None) -> Audited:
    """Judge all these runs, and add what was found to `total`."""
    total = total if total is not None else Audited()
    for case in cases:
        _Judge(case, total).judge()
    return total


@dataclass
class _Judge:
    case: Case
    total: Audited
    commits: list[StepCommitted] = field(default_factory=list)

    def judge(self) -> None:
        case, total = self.case, self.total
        total.runs += 1
        began = [line for line in case.lines if line.kind == BEGAN]
        total.executions += len(began)
        total.executed_again += sum(
            count - 1 for count in Counter(line[2:5] for line in began).values()
        )
        total.verdicts += sum(line.kind == JUDGED for line in case.lines)
        if not case.records:
            self._violation("lost runs", "it was submitted and is not in the store")
            return
        records = [record for record, _ in case.records]
        self.commits = [record for record in records if isinstance(record, StepCommitted)]
        total.commits += len(self.commits)
        kinds = Counter(type(record).__name__ for record in records)
        total.rejections += kinds["AttemptRejected"]
        total.rollbacks += kinds["RolledBack"]
        total.claims += kinds["OwnerClaimed"]
        self._judge_log()
        self._judge_end(records)
        self._judge_history()
        self._judge_verdicts()
        self._judge_executions(began)

    def _judge_log(self) -> None:
        """The fold checks the hash chain, and that each certificate is a passing one and covers
        exactly its commit.
        """
        try:
            if fold(self.case.run, self.case.records).head != self.case.head:
                self._violation(
                    "lost commits", "its hash chain does not end in the head that the store holds"
                )
        except AgentRaftError as error:
            self._violation("lost commits", f"its log does not fold: {error}")
        for (step, lineage), times in Counter(
            (one.certificate.step, one.certificate.lineage) for one in self.commits
        ).items():
            if times > 1:
                self._violation(
                    "doubled commits",
                    f"step {self._name(step)}, lineage {lineage}, was committed {times} times",
                )

    def _judge_end(self, records: Sequence[Record]) -> None:
        case, last = self.case, records[-1]
        outcome = (
            last.outcome
            if isinstance(last, RunFinished)
            else f"not finished, its log ends in {type(last).__name__}"
        )
        too_large = any(
            isinstance(record, AttemptFailed) and record.cause == FailureCause.TOO_LARGE.value
            for record in records
        )
        wanted = "failed" if case.must_fail else "succeeded"
        if outcome != wanted or too_large != case.must_fail:
            why = (
                f": {last.error.message}"
                if isinstance(last, RunFinished) and last.error is not None
                else ""
            )
            self._violation("lost runs", f"it is {outcome}{why}; it should have {wanted}")
        if case.reported and case.reported != outcome:
            self._violation(
                "false reports", f"the program received {case.reported!r}; it is {outcome}"
            )
        if not case.reported:
            self._violation("lost runs", "the program never received its result")
        self._judge_values(records, whole=outcome == "succeeded")

    def _judge_values(self, records: Sequence[Record], *, whole: bool) -> None:
        standing: dict[str, StepCommitted] = {}
        for record in records:
            if isinstance(record, StepCommitted):
                standing[self._name(record.certificate.step)] = record
            elif isinstance(record, RolledBack):
                for removed, _ in record.removed:
                    standing.pop(self._name(removed), None)
        for step, commit in standing.items():
            output = decode_output(commit.output.data) if commit.output.data is not None else None
            if output is None or output["value"] != self.case.expected[step]:
                self._violation(
                    "wrong outputs", f"step {step} has another output than in an undisturbed run"
                )
            elif output["draft"]:
                self._violation(
                    "unverified commits",
                    f"step {step}: a draft was committed, which the verifier rejects",
                )
        if whole:
            for missing in self.case.expected.keys() - standing.keys():
                self._violation(
                    "lost commits", f"it has succeeded without a commit of step {missing}"
                )

    def _judge_history(self) -> None:
        for index, last in self.case.seen:
            if index > len(self.case.records) or digest(self.case.records[index - 1][1]) != last:
                self._violation(
                    "lost commits",
                    f"its log had {index} records, the last of which is not there any more",
                )

    def _judge_verdicts(self) -> None:
        passed = {
            (line.step, line.word.partition(":")[2])
            for line in self.case.lines
            if line.kind == JUDGED and line.word[0] == "p"
        }
        for commit in self.commits:
            step = self._name(commit.certificate.step)
            if commit.output.data is None or digest(commit.output.data) != commit.output.digest:
                self._violation(
                    "unverified commits",
                    f"step {step}: its output is not what its certificate covers",
                )
            elif (step, decode_output(commit.output.data)["value"]) not in passed:
                self._violation(
                    "unverified commits",
                    f"step {step} was committed, and no verifier has noted a pass of that output",
                )

    def _judge_executions(self, began: Sequence[Line]) -> None:
        """An execution that begins after the commit of its step and lineage, or before those of its
        parents.
        """
        committed: dict[tuple[str, int], float] = {}
        first: dict[str, float] = {}
        for commit in self.commits:
            step = self._name(commit.certificate.step)
            committed.setdefault((step, commit.certificate.lineage), commit.at)
            first.setdefault(step, commit.at)
        index = {self._name(position): position for position in range(len(self.case.pipeline))}
        for line in began:
            at = committed.get((line.step, line.lineage))
            if at is not None and line.at > at:
                text = (
                    f"{line.step}, lineage {line.lineage}, attempt {line.attempt}, ran "
                    f"{line.at - at:.3f} s after its commit"
                )
                self._violation(
                    "steps run again", f"step {text} at {at:.3f}, in process {line.pid}"
                )
            for parent in map(self._name, self.case.pipeline.parents(index[line.step])):
                if first.get(parent, line.at + 1) > line.at:
                    self._violation(
                        "lost commits",
                        f"step {line.step} ran at {line.at:.3f}, before any commit of {parent} in "
                        "the log",
                    )

    def _name(self, step: int) -> str:
        return self.case.pipeline.step_name(step)

    def _violation(self, kind: str, text: str) -> None:
        self.total.violations[kind].append(f"{self.case.run}: {text}")


KILLED = ("coordinator", "worker", "verifier", "store", "breaker", "server")
STALLED = ("stall", "zombie")
KILL_P95_S, STALL_P95_S = 4.4, 3.0
REDUNDANT_KILL_P95_S = 3.0  # with a second verifier, beside the second coordinator
MAX_RETRIES = 8  # killed workers and planned troubles use some up; a run must not fail for that
# A quarter of all first attempts is rejected on purpose; no breaker is to open for it.
FAILURE_THRESHOLD = 10_000

# Recoveries that make a p95; with fewer, one slow moment of the machine decides it, so it is shown
# and not judged.
_JUDGED_MIN = 50
_LISTED_MAX = 5
_LEASE_TTL_S = 4.0
_AT_A_TIME = 10
_STRUCK_SHARE = 0.8  # of the faults; the others are troubles of steps
_DECK = {
    "coordinator": 4, "worker": 4, "verifier": 3, "store": 3, "breaker": 3, "server": 3, "stall": 1, "zombie": 1, "flush": 2,
}  # fmt: skip
_TROUBLED = 1 / 8  # of all runs
_PAUSE_S_MAX = 0.5
_OVERLAPPING = 0.25


_log = logging.getLogger("agentraft_ray")


class Findings(msgspec.Struct):
    """What a campaign did and saw."""

    seed: int
    faults: int
    strikes: list[Strike] = []
    troubles: dict[str, int] = {}
    audited: Audited = msgspec.field(default_factory=Audited)
    stuck: list[str] = []  # what did not resume, or did not come back, in time
    seconds: float = 0.0
    verifiers: int = 1

    @property
    def effective(self) -> int:
        """Faults that hit work in flight."""
        return sum(strike.affected > 0 for strike in self.strikes) + sum(self.troubles.values())


def faults(seed: int) -> Iterator[Fault]:
    """The faults that are brought about from outside, for ever: decks of 24 in which every kind has
    its share, each one shuffled.
    """
    rng = random.Random(f"faults {seed}")
    while True:
        deck = [kind for kind, count in _DECK.items() for _ in range(count)]
        rng.shuffle(deck)
        for kind in deck:
            yield Fault(
                kind, rng.random(), rng.random() * _PAUSE_S_MAX, rng.random() < _OVERLAPPING
            )


def trouble_of(seed: int, number: int) -> tuple[str, str] | None:
    """Which step of run `number` misbehaves, and how; most runs have none."""
    rng = random.Random(f"trouble {seed} {number}")
    if rng.random() >= _TROUBLED:
        return None
    return PIPELINE.step_name(rng.randrange(len(PIPELINE))), rng.choice(TROUBLES)


@dataclass
class Runs:
    """`trouble` says which step of a run misbehaves, by the run's number. `reported` = the result
    of each run, `seen` = how long its log was at times, and the digest of the last record then.
    """

    tally: Path
    trouble: Callable[[int], tuple[str, str] | None]
    count_min: int
    prefix: str = "chaos"
    enough: threading.Event = field(default_factory=threading.Event)
    made: dict[str, tuple[str, str] | None] = field(default_factory=dict)
    reported: dict[str, str] = field(default_factory=dict)
    seen: dict[str, list[tuple[int, bytes]]] = field(default_factory=lambda: defaultdict(list))

    @classmethod
    def under(
        cls,
        directory: Path,
        trouble: Callable[[int], tuple[str, str] | None],
        count_min: int,
        prefix: str,
    ) -> Self:
        """Runs whose tally is in `directory`, which is made."""
        tally = directory / "tally"
        for made in (tally, Path(f"{tally}.marks")):
            made.mkdir(parents=True)
        return cls(tally, trouble, count_min, prefix)

    def tasks(self) -> Iterator[Task]:
        """Tasks with ids of their own, until there were enough faults and runs."""
        while not self.enough.is_set() or len(self.made) < self.count_min:
            number = len(self.made)
            run, trouble = f"{self.prefix}-{number:05}", self.trouble(number)
            self.made[run] = trouble
            yield Task(GOAL, inputs_of(self.tally, trouble), run)

    def take(self, result: RunResult) -> None:
        """The program has received the result of a run."""
        is_over = result.status in {"succeeded", "failed"}
        self.reported[result.task_id] = (
            result.status if is_over else f"{result.status}: {result.error}"
        )

    def live(self) -> set[str]:
        """The runs in flight."""
        # Copies: another thread hands out and takes in.
        return self.made.copy().keys() - self.reported.copy().keys()


class _Campaign:
    """One cluster and what is done to it. `directory` is its own and empty."""

    def __init__(
        self,
        directory: Path,
        *,
        count: int,
        runs: int,
        seed: int,
        verifiers: int,
        tell: Callable[[str], None],
    ) -> None:
        self._count = count
        self._plan = faults(seed)
        self._tell = tell
        self.server = EmbeddedServer(directory / "data")
        self.runs = Runs.under(directory, lambda number: trouble_of(seed, number), runs, "chaos")
        self._tally = Tally(self.runs.tally)
        self.found = Findings(seed, count, verifiers=verifiers)

    def run(self) -> Findings:
        """Strike until there were enough faults and runs, and let every run end; the logs are not
        judged yet.
        """
        started = time.monotonic()
        with Cluster.launch(
            name="chaos", coordinators=COORDINATORS, workers=WORKERS, worker_cpus=0.5, verifiers=self.found.verifiers,
            directory=self.server.directory, num_cpus=4, log_to_driver=False,
            lease_ttl_s=_LEASE_TTL_S, unresponsive_timeout_s=60.0, worker_unresponsive_timeout_s=120.0, max_restarts=1_000_000,
        ) as cluster:  # fmt: skip
            striking = threading.Thread(target=self._strike_all, name="faults", daemon=True)
            striking.start()
            results = cluster.map(
                "benchmarks.chaos.work:PIPELINE", self.runs.tasks(), max_concurrency=_AT_A_TIME, verifier="benchmarks.chaos.work:JUDGE",
                max_retries=MAX_RETRIES, failure_threshold=FAILURE_THRESHOLD,
            )  # fmt: skip
            for result in results:
                self.runs.take(result)
            striking.join()
        self.found.seconds = time.monotonic() - started
        return self.found

    def _strike_all(self) -> None:
        try:
            asyncio.run(self._striking())
        except Exception as error:  # noqa: BLE001 - a thread has nobody to raise to; the report says it
            _log.exception("the faults ended early")
            self.found.stuck.append(f"the faults ended early: {type(error).__name__}: {error}")
        finally:
            self.runs.enough.set()

    async def _striking(self) -> None:
        watch = Watch(unquote(self.server.url.removeprefix("unix://")))
        striker = Striker(
            "chaos", self.found.verifiers, self.server, self._tally, watch, self.runs.live
        )
        try:
            while not self._has_enough():
                await self._strike(striker, watch, next(self._plan))
            await striker.settle()
        finally:
            watch.close()

    async def _strike(self, striker: Striker, watch: Watch, fault: Fault) -> None:
        strike = await striker.strike(fault)
        self.found.strikes.append(strike)
        self._tell(_line(len(self.found.strikes), strike, len(self.runs.reported)))
        if strike.affected and strike.recovery_s is None:
            self.found.stuck.append(
                f"{strike.kind} ({strike.victim}): none of {strike.affected} affected runs went on"
            )
        if not fault.overlaps:
            await striker.settle()
        try:
            for run, (index, last) in watch.lasts(self.runs.live()).items():
                self.runs.seen[run].append((index, digest(last)))
        except redis.RedisError:  # the server is away: the next look will do
            pass

    def _has_enough(self) -> bool:
        self._tally.look()
        self.found.troubles = dict(self._tally.troubles)
        struck = sum(strike.affected > 0 for strike in self.found.strikes)
        is_lost = len(self.found.stuck) >= 3
        return is_lost or (
            struck >= _STRUCK_SHARE * self._count
            and struck + self._tally.troubles.total() >= self._count
        )


def _line(number: int, strike: Strike, ended: int) -> str:
    hit = f"hit {strike.affected} runs" if strike.affected else "hit nothing"
    stalled = f", stopped for {strike.stalled_s:.1f} s" if strike.stalled_s else ""
    went_on = (
        ""
        if not strike.affected
        else ", never went on"
        if strike.recovery_s is None
        else f", went on after {strike.recovery_s:.2f} s"
    )
    return (
        f"{number:>5} {strike.kind:<12} {strike.victim}: {hit}{stalled}{went_on}; {ended} runs "
        "have ended"
    )


async def judge(total: Audited, server: EmbeddedServer, runs: Runs) -> None:
    """Judge every run by its log, read from the server, which must run, and by the tally."""
    async for case in cases(server.url, runs, read_all(runs.tally)):
        audit([case], total)


async def cases(store_url: str, runs: Runs, tally: Iterable[Line]) -> AsyncIterator[Case]:
    """All that is known of each run, one after the other."""
    lines: dict[str, list[Line]] = defaultdict(list)
    for line in tally:
        lines[line.run].append(line)
    store = RedisCheckpointStore(store_url)
    logs = RunLogs(store, NoCipher())
    try:
        for run, trouble in runs.made.items():
            meta = await store.meta(run)
            records = await logs.records(run)
            yield Case(
                run, PIPELINE, records, lines[run], expected_values(run), trouble is not None and trouble[1] == "huge",
                meta.head if meta is not None else b"", runs.seen[run], runs.reported.get(run, ""),
            )  # fmt: skip
    finally:
        await store.close()


def run_campaign(
    directory: Path,
    *,
    count: int,
    runs: int,
    seed: int,
    verifiers: int,
    tell: Callable[[str], None],
) -> Findings:
    """Bring about `count` effective faults over at least `runs` runs; then judge every log."""
    campaign = _Campaign(
        directory, count=count, runs=runs, seed=seed, verifiers=verifiers, tell=tell
    )
    found = campaign.run()
    with campaign.server:  # the cluster was its last user; the audit needs it
        asyncio.run(judge(found.audited, campaign.server, campaign.runs))
    found.troubles = dict(
        Counter(line.word for line in read_all(campaign.runs.tally) if line.kind == TROUBLE)
    )
    return found


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that at least `share` of all do not exceed; NaN for none."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else math.nan


def _recoveries(found: Findings, kinds: Sequence[str]) -> list[float]:
    return [
        strike.recovery_s
        for strike in found.strikes
        if strike.kind in kinds and strike.recovery_s is not None
    ]


def shortfalls(found: Findings) -> list[str]:
    """What did not hold, each in a line; empty for a campaign that passed."""
    short = [f"{kind}: {len(texts)}" for kind, texts in found.audited.violations.items() if texts]
    short += found.stuck
    if found.effective < found.faults:
        short.append(f"{found.effective} effective faults; {found.faults} were wanted")
    kill_p95_s = KILL_P95_S if found.verifiers == 1 else REDUNDANT_KILL_P95_S
    for kinds, limit_s, what in (
        (KILLED, kill_p95_s, "a killed process"),
        (STALLED, STALL_P95_S, "the end of a stall"),
    ):
        times = _recoveries(found, kinds)
        p95 = percentile(times, 0.95)
        if len(times) >= _JUDGED_MIN and p95 > limit_s:
            short.append(
                f"p95 from {what} to the next commit is {p95:.2f} s; {limit_s:g} s are allowed"
            )
    return short


def _row(kind: str, strikes: Sequence[Strike]) -> str:
    hits = [strike for strike in strikes if strike.affected]
    times = [strike.recovery_s for strike in hits if strike.recovery_s is not None]
    runs = sum(strike.affected for strike in hits) / len(hits) if hits else 0.0
    spread = (
        f"{percentile(times, 0.5):>8.2f} {percentile(times, 0.95):>8.2f} {max(times):>8.2f}"
        if times
        else f"{'-':>8} {'-':>8} {'-':>8}"
    )
    return f"  {kind:<14} {len(strikes):>8} {len(hits):>10} {runs:>10.1f} {spread}"


def lines(found: Findings) -> Iterator[str]:
    """A table of the faults, what the logs and the tally say, and what did not hold."""
    audited = found.audited
    yield (
        f"faults: {len(found.strikes) + sum(found.troubles.values())}, of which {found.effective} "
        f"hit work in flight; seed {found.seed}"
    )
    yield (
        f"  {'kind':<14} {'faults':>8} {'effective':>10} {'runs hit':>10} {'p50 s':>8} "
        f"{'p95 s':>8} {'max s':>8}"
    )
    for kind in sorted({strike.kind for strike in found.strikes}):
        yield _row(kind, [strike for strike in found.strikes if strike.kind == kind])
    for how, count in sorted(found.troubles.items()):
        yield f"  {'step: ' + how:<20} {count:>2} {count:>10}"
    for kinds, what in ((KILLED, "a killed process"), (STALLED, "the end of a stall")):
        times = _recoveries(found, kinds)
        if times:
            yield f"from {what} to the next commit of a run that it hit:"
            yield f"  p50 {percentile(times, 0.5):.2f} s, p95 {percentile(times, 0.95):.2f} s"
    yield paragraph(
        f"runs: {audited.runs:,}, commits {audited.commits:,}, verdicts {audited.verdicts:,} "
        f"(rejected attempts {audited.rejections:,}), rollbacks {audited.rollbacks:,}, claims "
        f"{audited.claims:,}, executions {audited.executions:,}, of which "
        f"{audited.executed_again:,} repeat an attempt whose outcome was lost; "
        f"{found.seconds:,.0f} s",
        "  ",
    )
    for kind, texts in audited.violations.items():
        yield f"  {kind:<20} {len(texts)}"
        yield from (f"    {text}" for text in texts[:_LISTED_MAX])
    short = shortfalls(found)
    yield "PASSED" if not short else paragraph("NOT PASSED: " + "; ".join(short), "  ")
