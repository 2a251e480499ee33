"""A chaos campaign that injects faults into a busy cluster and then audits the result.

The audit compares the logs with a tally that the steps keep independently of the library. The seed
determines the faults and their order, but not how they interleave with the runs.

A fault is *effective* only if it hits in-flight work of an unfinished run:

- "worker", "verifier" (SIGKILL): an execution or a verdict was in flight in that process.
- "coordinator" (SIGKILL): an execution or a verdict was in flight for one of its runs.
- "store", "breaker" (SIGKILL of the actor), "server" (SIGKILL of the store server), "stall"
  (SIGSTOP of the store server for longer than the client's 5 s timeout, then SIGCONT), "flush"
  (SCRIPT FLUSH): an execution or a verdict was in flight anywhere.
- "zombie" (SIGSTOP of a coordinator until another claims one of its runs, then SIGCONT): as for
  "coordinator", and the claim is in the log.
- "die", "hang", "huge", "unpicklable" (a step dies after its side effect, hangs, returns 10 MB or
  raises an unpicklable error): the tally shows that it happened.

A local cluster (an embedded Valkey with fsync, two coordinators, two workers and one verifier)
keeps ten runs in progress while faults are injected. Each run has twenty steps in two branches. A
quarter of first attempts are rejected, and each run rolls back one earlier step.

The campaign continues until `--faults` faults (default 1,000) have counted over at least `--runs`
runs (default 2,000). Every log is then compared with a tally that steps and verifiers write to
their own files. The campaign fails if a run is missing or has the wrong outcome, a commit is lost,
duplicated or unverified, a step started after its own commit or before those of its dependencies,
an output differs from that of an undisturbed run, or a reported result is not in the log. Repeating
a step whose outcome was lost is allowed, and is counted.

Recovery time lasts from a kill, or from the end of a pause, to the next commit of an affected run.
It is only reported, unless no run resumes within a minute. Most of it is the time that Ray takes to
start a process. A failed campaign exits with code 1 and prints its data directory.
"""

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

from agentraft_ray import RunResult, Task, wrap
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
)
from agentraft_ray._core.protocol.folding.apply import fold
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import RedisCheckpointStore
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import Pipeline
from agentraft_ray.taxonomy import FailureCause
from benchmarks.chaos.deployment import deployment
from benchmarks.chaos.strikes import Fault, Strike, Striker, Watch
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
from benchmarks.harness.runs import map_blocking
from benchmarks.harness.terminal import paragraph, table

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

# The kinds of violation. They are detected from the stored logs and the independent tally, never
# from the library's own reports.
#
# The results that the client received must also agree with the logs.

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
    """The evidence that the audit has about one run.

    Attributes:
        records: The stored records, oldest first. Empty if the run is not in the store.
        lines: The run's lines in the tally.
        expected: The value of each step in a run without faults.
        must_fail: Whether a step returns an output that is too large to store.
        head: The head of the run's hash chain in the store.
        seen: The log's length and the digest of its last record, sampled during the campaign.
        reported: The status that the client received, or "" if it received none.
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
    """The totals of an audit, and the violations that it found by kind."""

    runs: int = 0
    commits: int = 0
    rejections: int = 0
    rollbacks: int = 0
    executions: int = 0
    # Repeats of attempts whose outcome was lost in a crash. Steps run at least once, so these are
    # allowed.
    executed_again: int = 0
    verdicts: int = 0
    claims: int = 0
    violations: dict[str, list[str]] = msgspec.field(
        default_factory=lambda: {kind: [] for kind in KINDS}
    )

    @property
    def found(self) -> int:
        """The total number of violations."""
        return sum(map(len, self.violations.values()))


def audit(cases: Iterable[Case], total: Audited | None = None) -> Audited:
    """Audit the runs and add the findings to `total`."""
    total = total if total is not None else Audited()
    for case in cases:
        _Auditor(case, total).judge()
    return total


@dataclass
class _Auditor:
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
            self._violation("lost runs", "the run was submitted but is not in the store")
            return
        records = [record for record, _ in case.records]
        self.commits = [record for record in records if isinstance(record, StepCommitted)]
        total.commits += len(self.commits)
        kinds = Counter(type(record).__name__ for record in records)
        total.rejections += kinds["AttemptRejected"]
        total.rollbacks += kinds["RolledBack"]
        total.claims += kinds["OwnerClaimed"]
        self._check_log()
        self._check_outcome(records)
        self._check_history()
        self._check_verdicts()
        self._check_executions(began)

    def _check_log(self) -> None:
        """Check the hash chain, and that each step has one commit with a valid certificate."""
        try:
            if fold(self.case.run, self.case.records).head != self.case.head:
                self._violation("lost commits", "the hash chain does not end at the stored head")
        except AgentRaftError as error:
            self._violation("lost commits", f"the log cannot be replayed: {error}")
        for (step, lineage), times in Counter(
            (commit.certificate.step, commit.certificate.lineage) for commit in self.commits
        ).items():
            if times > 1:
                self._violation(
                    "doubled commits",
                    f"step {self._name(step)}, lineage {lineage}, was committed {times} times",
                )

    def _check_outcome(self, records: Sequence[Record]) -> None:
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
            self._violation("lost runs", f"the run's outcome is {outcome}{why}, expected {wanted}")
        if case.reported and case.reported != outcome:
            self._violation(
                "false reports",
                f"the client received {case.reported!r}, but the logged outcome is {outcome}",
            )
        if not case.reported:
            self._violation("lost runs", "the client never received the result")
        self._check_values(records, whole=outcome == "succeeded")

    def _check_values(self, records: Sequence[Record], *, whole: bool) -> None:
        current: dict[str, StepCommitted] = {}
        for record in records:
            if isinstance(record, StepCommitted):
                current[self._name(record.certificate.step)] = record
            elif isinstance(record, RolledBack):
                for removed, _ in record.removed:
                    current.pop(self._name(removed), None)
        for step, commit in current.items():
            output = decode_output(commit.output.data) if commit.output.data is not None else None
            if output is None or output["value"] != self.case.expected[step]:
                self._violation(
                    "wrong outputs",
                    f"the output of step {step} differs from that of a run without faults",
                )
            elif output["draft"]:
                self._violation(
                    "unverified commits",
                    f"step {step} committed a draft, which the verifier rejects",
                )
        if whole:
            for missing in self.case.expected.keys() - current.keys():
                self._violation(
                    "lost commits", f"the run succeeded without a commit of step {missing}"
                )

    def _check_history(self) -> None:
        for index, last in self.case.seen:
            if index > len(self.case.records) or digest(self.case.records[index - 1][1]) != last:
                self._violation(
                    "lost commits",
                    f"record {index} was in the log earlier, but is now missing or changed",
                )

    def _check_verdicts(self) -> None:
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
                    f"the output of step {step} does not match its certificate",
                )
            elif (step, decode_output(commit.output.data)["value"]) not in passed:
                self._violation(
                    "unverified commits",
                    f"step {step} was committed, but no verifier recorded a pass for its output",
                )

    def _check_executions(self, began: Sequence[Line]) -> None:
        """Report executions that started after their own commit or before a parent's commit."""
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
MAX_RETRIES = 8  # Injected faults use up retries, which must not fail a run.
# A quarter of all first attempts are rejected on purpose, which must not open a breaker.
FAILURE_THRESHOLD = 10_000

_MAX_LISTED = 5
_LEASE_TTL_S = 4.0
_CONCURRENCY = 10
_STRUCK_SHARE = 0.8  # The share of external faults. The rest are step faults.
_DECK = {
    "coordinator": 4,
    "worker": 4,
    "verifier": 3,
    "store": 3,
    "breaker": 3,
    "server": 3,
    "stall": 1,
    "zombie": 1,
    "flush": 2,
}
_TROUBLED = 1 / 8  # The share of runs with a step fault.
_MAX_PAUSE_S = 0.5
_OVERLAPPING = 0.25


_log = logging.getLogger("agentraft_ray")


class Findings(msgspec.Struct):
    """The faults that a campaign injected and the results of its audit."""

    seed: int
    faults: int
    strikes: list[Strike] = []
    troubles: dict[str, int] = {}
    audited: Audited = msgspec.field(default_factory=Audited)
    stuck: list[str] = []  # Runs or processes that did not recover in time.
    seconds: float = 0.0
    verifiers: int = 1

    @property
    def effective(self) -> int:
        """The number of faults that hit in-flight work."""
        return sum(strike.affected > 0 for strike in self.strikes) + sum(self.troubles.values())


def faults(seed: int) -> Iterator[Fault]:
    """Yield external faults forever, in shuffled rounds of 24 with a fixed share of each kind."""
    rng = random.Random(f"faults {seed}")
    while True:
        deck = [kind for kind, count in _DECK.items() for _ in range(count)]
        rng.shuffle(deck)
        for kind in deck:
            yield Fault(
                kind, rng.random(), rng.random() * _MAX_PAUSE_S, rng.random() < _OVERLAPPING
            )


def trouble_of(seed: int, number: int) -> tuple[str, str] | None:
    """Return the faulty step of run `number` and its fault, or None for most runs."""
    rng = random.Random(f"trouble {seed} {number}")
    if rng.random() >= _TROUBLED:
        return None
    return PIPELINE.step_name(rng.randrange(len(PIPELINE))), rng.choice(TROUBLES)


@dataclass
class Runs:
    """The tasks of a campaign and the observations about their runs.

    Attributes:
        trouble: Returns the faulty step and its fault, given the number of a run.
        reported: The status that the client received for each run.
        seen: Samples of each log's length and the digest of its last record.
    """

    tally: Path
    trouble: Callable[[int], tuple[str, str] | None]
    min_count: int
    prefix: str = "chaos"
    enough: threading.Event = field(default_factory=threading.Event)
    submitted: dict[str, tuple[str, str] | None] = field(default_factory=dict)
    reported: dict[str, str] = field(default_factory=dict)
    seen: dict[str, list[tuple[int, bytes]]] = field(default_factory=lambda: defaultdict(list))

    @classmethod
    def under(
        cls,
        directory: Path,
        trouble: Callable[[int], tuple[str, str] | None],
        min_count: int,
        prefix: str,
    ) -> Self:
        """Create the tally directories under `directory`, and return an empty set of runs."""
        tally = directory / "tally"
        for folder in (tally, Path(f"{tally}.marks")):
            folder.mkdir(parents=True)
        return cls(tally, trouble, min_count, prefix)

    def tasks(self) -> Iterator[Task]:
        """Yield tasks with unique ids until the campaign has had enough faults and runs."""
        while not self.enough.is_set() or len(self.submitted) < self.min_count:
            number = len(self.submitted)
            run, trouble = f"{self.prefix}-{number:05}", self.trouble(number)
            self.submitted[run] = trouble
            yield Task(GOAL, inputs_of(self.tally, trouble), run)

    def take(self, result: RunResult) -> None:
        """Record the result that the client received for a run."""
        is_over = result.status in {"succeeded", "failed"}
        self.reported[result.task_id] = (
            result.status if is_over else f"{result.status}: {result.error}"
        )

    def live(self) -> set[str]:
        """Return the ids of the runs that are in flight."""
        # Copy the dicts, because another thread modifies them.
        return self.submitted.copy().keys() - self.reported.copy().keys()


class _Campaign:
    """A cluster and the faults injected into it. `directory` must be empty."""

    def __init__(
        self,
        directory: Path,
        *,
        count: int,
        runs: int,
        seed: int,
        verifiers: int,
        log: Callable[[str], None],
    ) -> None:
        self._count = count
        self._plan = faults(seed)
        self._log = log
        self.server = EmbeddedServer(directory / "data")
        self.runs = Runs.under(directory, lambda number: trouble_of(seed, number), runs, "chaos")
        self._tally = Tally(self.runs.tally)
        self.found = Findings(seed, count, verifiers=verifiers)

    def run(self) -> Findings:
        """Inject faults until the targets are reached, then wait for all runs to finish.

        The logs are audited separately.
        """
        started = time.monotonic()
        with deployment(
            "chaos",
            self.server.directory,
            verifiers=self.found.verifiers,
            lease_ttl_s=_LEASE_TTL_S,
            unresponsive_timeout_s=60.0,
            worker_unresponsive_timeout_s=120.0,
            max_restarts=1_000_000,
        ) as cluster:
            striking = threading.Thread(target=self._strike_all, name="faults", daemon=True)
            striking.start()
            results = map_blocking(
                wrap(
                    "benchmarks.chaos.work:PIPELINE",
                    cluster=cluster,
                    verifier="benchmarks.chaos.work:JUDGE",
                    max_retries=MAX_RETRIES,
                    failure_threshold=FAILURE_THRESHOLD,
                ),
                self.runs.tasks(),
                max_concurrency=_CONCURRENCY,
            )
            for result in results:
                self.runs.take(result)
            striking.join()
        self.found.seconds = time.monotonic() - started
        return self.found

    def _strike_all(self) -> None:
        try:
            asyncio.run(self._striking())
        except Exception as error:  # noqa: BLE001 - a thread has nobody to raise to; the report says it
            _log.exception("fault injection stopped early")
            self.found.stuck.append(
                f"fault injection stopped early: {type(error).__name__}: {error}"
            )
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
        self._log(_line(len(self.found.strikes), strike, len(self.runs.reported)))
        if strike.affected and strike.recovery_s is None:
            self.found.stuck.append(
                f"{strike.kind} ({strike.victim}): none of the {strike.affected} affected runs "
                "resumed"
            )
        if not fault.overlaps:
            await striker.settle()
        try:
            for run, (index, last) in watch.lasts(self.runs.live()).items():
                self.runs.seen[run].append((index, digest(last)))
        except redis.RedisError:  # The server is unavailable. Sample again after the next fault.
            pass

    def _has_enough(self) -> bool:
        self._tally.poll()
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
    resumed = (
        ""
        if not strike.affected
        else ", never resumed"
        if strike.recovery_s is None
        else f", resumed after {strike.recovery_s:.2f} s"
    )
    return (
        f"{number:>5} {strike.kind:<12} {strike.victim}: {hit}{stalled}{resumed}; {ended} runs "
        "have ended"
    )


async def judge(total: Audited, server: EmbeddedServer, runs: Runs) -> None:
    """Audit every run against its log and the tally. The server must be running."""
    async for case in cases(server.url, runs, read_all(runs.tally)):
        audit([case], total)


async def cases(store_url: str, runs: Runs, tally: Iterable[Line]) -> AsyncIterator[Case]:
    """Yield the audit evidence for each run."""
    lines: dict[str, list[Line]] = defaultdict(list)
    for line in tally:
        lines[line.run].append(line)
    store = RedisCheckpointStore(store_url)
    logs = RunLogs(store, NoCipher())
    try:
        for run, trouble in runs.submitted.items():
            meta = await store.meta(run)
            records = await logs.records(run)
            yield Case(
                run,
                PIPELINE,
                records,
                lines[run],
                expected_values(run),
                trouble is not None and trouble[1] == "huge",
                meta.head if meta is not None else b"",
                runs.seen[run],
                runs.reported.get(run, ""),
            )
    finally:
        await store.close()


def run_campaign(
    directory: Path,
    *,
    count: int,
    runs: int,
    seed: int,
    verifiers: int,
    log: Callable[[str], None],
) -> Findings:
    """Inject `count` effective faults into at least `runs` runs, then audit every log."""
    campaign = _Campaign(directory, count=count, runs=runs, seed=seed, verifiers=verifiers, log=log)
    found = campaign.run()
    with campaign.server:  # The server stopped with the cluster, and the audit needs it.
        asyncio.run(judge(found.audited, campaign.server, campaign.runs))
    found.troubles = dict(
        Counter(line.word for line in read_all(campaign.runs.tally) if line.kind == TROUBLE)
    )
    return found


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile for `share` (0 to 1), or NaN if there are no values."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else math.nan


def _recoveries(found: Findings, kinds: Sequence[str]) -> list[float]:
    return [
        strike.recovery_s
        for strike in found.strikes
        if strike.kind in kinds and strike.recovery_s is not None
    ]


def shortfalls(found: Findings) -> list[str]:
    """Return one line for each failed requirement, or an empty list if the campaign passed."""
    short = [f"{kind}: {len(texts)}" for kind, texts in found.audited.violations.items() if texts]
    short += found.stuck
    if found.effective < found.faults:
        short.append(f"expected {found.faults} effective faults, got {found.effective}")
    return short


def _row(kind: str, strikes: Sequence[Strike]) -> list[str]:
    hits = [strike for strike in strikes if strike.affected]
    times = [strike.recovery_s for strike in hits if strike.recovery_s is not None]
    runs = sum(strike.affected for strike in hits) / len(hits) if hits else 0.0
    spread = (percentile(times, 0.5), percentile(times, 0.95), max(times)) if times else ()
    cells = [f"{seconds:.2f}" for seconds in spread] or ["-"] * 3
    return [kind, str(len(strikes)), str(len(hits)), f"{runs:.1f}", *cells]


def lines(found: Findings) -> Iterator[str]:
    """Yield the lines of the report: a table of faults, the audit totals and any failures."""
    audited = found.audited
    yield (
        f"faults: {len(found.strikes) + sum(found.troubles.values())}, of which {found.effective} "
        f"hit work in flight; seed {found.seed}"
    )
    rows = [
        _row(kind, [strike for strike in found.strikes if strike.kind == kind])
        for kind in sorted({strike.kind for strike in found.strikes})
    ]
    rows += [
        [f"step: {how}", str(count), str(count)] for how, count in sorted(found.troubles.items())
    ]
    headers = ("kind", "faults", "effective", "runs hit", "p50 s", "p95 s", "max s")
    yield from table(headers, rows).splitlines()
    for kinds, description in ((KILLED, "a killed process"), (STALLED, "the end of a stall")):
        times = _recoveries(found, kinds)
        if times:
            yield f"from {description} to the next commit of an affected run:"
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
        yield from (f"    {text}" for text in texts[:_MAX_LISTED])
    yield "NOT PASSED" if shortfalls(found) else "PASSED"
