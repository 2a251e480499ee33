"""`python -m benchmarks versions verdicts`: how often do a few labels find the better model?

The versions replay the recorded classes of two real models. Each pair runs once, as a batch and an
experiment on all of its rows. Only the draw of the rows that differ is repeated. The second part
plays random histories with retries, reviews and effects; see `benchmarks.versions.histories`.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from agentraft_ray import Coordinator, InMemoryCheckpointStore, Step, StepContext, wrap
from agentraft_ray.batch import BatchComparison
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.evaluation import ComparisonAudit
from agentraft_ray.verifier import RulesVerifier
from benchmarks.datasets.command import default_folder
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.verifiers.recorded_classes import read_rows
from benchmarks.versions.histories import KINDS, History, play

_Outputs = Sequence[str | None]  # A version fails the rows whose output is None.

_BATCH = "rows"
_VERDICTS = ("better", "worse", "undecided")
_MIN_FOUND = 0.85
_MAX_FALSE = 0.07
_MIN_COVERED = 0.92
_JUDGED_DRAWS = 200  # Fewer draws are too noisy for these limits.
_JUDGED_HISTORIES = 300
_MAX_WORSE = 0.03
_MIN_CLEAR = 0.8


@dataclass(frozen=True)
class Verdicts:
    """The results of repeated draws for one pair of versions.

    Attributes:
        true_change: The change in the share of right outputs over all rows.
        covered: The number of intervals that contain it.
    """

    differing: int
    true_change: float
    counts: dict[str, int]
    covered: int


@dataclass(frozen=True)
class Outcome:
    """The comparison at the end of a history. `low` and `high` bound the change, from -1 to 1."""

    history: History
    verdict: str
    low: float
    high: float

    @property
    def is_covered(self) -> bool:
        """True if the interval contains the true change."""
        return self.low <= self.history.change <= self.high


@benchmark(quick={"draws": 3, "rows": 300, "histories": 6}, is_timed=False)
@click.option("--data", type=options.FOLDER, help="The folder of the set (default: download it).")
@click.option("--rows", type=options.COUNT, help="The number of rows (default: all).")
@click.option("--labels", type=options.COUNT, default=80, help="The labels of each draw.")
@click.option(
    "--draws",
    type=click.IntRange(0),
    default=_JUDGED_DRAWS,
    help="The number of draws. With 0, no set is needed.",
)
@click.option(
    "--histories",
    type=click.IntRange(0),
    default=_JUDGED_HISTORIES,
    help="The number of random histories.",
)
def main(data: Path | None, rows: int | None, labels: int, draws: int, histories: int) -> Results:
    """Count the verdicts on better and equal versions, from recorded models and in histories."""
    logger = logging.getLogger("agentraft_ray")
    logger.addHandler(handler := logging.NullHandler())  # Some versions fail rows on purpose.
    click.get_current_context().call_on_close(lambda: logger.removeHandler(handler))
    found = _count_draws(data, rows, labels, draws) if draws else {}
    outcomes = [_play(seed) for seed in range(histories)]
    shortfalls = []
    if rows is None and draws >= _JUDGED_DRAWS:
        shortfalls += _shortfalls(found, draws)
    if outcomes:
        _print_outcomes(outcomes)
    if histories >= _JUDGED_HISTORIES:
        shortfalls += _history_shortfalls(outcomes)
    return Results({"verdicts": found, "histories": outcomes}, shortfalls)


def _play(seed: int) -> Outcome:
    history = History.draw(seed)
    comparison = asyncio.run(play(history))
    change = comparison.right_change
    return Outcome(history, comparison.verdict, change.low, change.high)


def _print_outcomes(outcomes: Sequence[Outcome]) -> None:
    lines = []
    for kind in KINDS:
        own = [outcome for outcome in outcomes if outcome.history.kind == kind]
        counts = Counter(outcome.verdict for outcome in own)
        covered = sum(outcome.is_covered for outcome in own)
        lines.append((kind, *map(str, (len(own), *(counts[it] for it in _VERDICTS), covered))))
    print(table(("new version", "histories", *_VERDICTS, "covered"), lines))


def _history_shortfalls(outcomes: Sequence[Outcome]) -> list[str]:
    better, equal, clear = (
        [outcome.verdict for outcome in outcomes if outcome.history.kind == kind] for kind in KINDS
    )
    checks = {
        f"at most {_MAX_WORSE:.0%} of the histories may call a better version worse": (
            (better + clear).count("worse") <= _MAX_WORSE * len(better + clear)
        ),
        f"at most {_MAX_FALSE:.0%} of the histories may find a winner among equal versions": (
            len(equal) - equal.count("undecided") <= _MAX_FALSE * len(equal)
        ),
        f"{_MIN_COVERED:.0%} of the histories' intervals must cover the true change": (
            sum(outcome.is_covered for outcome in outcomes) >= _MIN_COVERED * len(outcomes)
        ),
        f"{_MIN_CLEAR:.0%} of the histories with a clear gain must find it": (
            clear.count("better") >= _MIN_CLEAR * len(clear)
        ),
    }
    return [requirement for requirement, is_met in checks.items() if not is_met]


def _count_draws(
    data: Path | None, rows: int | None, labels: int, draws: int
) -> dict[str, Verdicts]:
    """Print the verdicts on a better version, an equal one, and two that only seem better."""
    data = data or default_folder("banking")
    if (path := next(data.glob("banking.jsonl*"), None)) is None:
        raise InvalidConfig(f"--data must contain banking.jsonl, got {data}.")
    recorded = read_rows(path)[:rows]
    gold = [row.gold for row in recorded]
    strong = [row.samples[0].output for row in recorded]
    cheap = [row.samples[1].output for row in recorded]
    first, second = _equally_good(strong, cheap, gold)
    shy = [output if output == right else None for output, right in zip(strong, gold, strict=True)]
    found = {
        "better": asyncio.run(_repeated(cheap, strong, gold, labels, draws)),
        "equal": asyncio.run(_repeated(first, second, gold, labels, draws)),
        "fails its hard rows": asyncio.run(_repeated(cheap, shy, gold, labels, min(draws, 20))),
        "equal, only reviews": asyncio.run(_after_reviews(first, second, gold)),
    }
    lines = [
        (
            name,
            f"{one.differing:,}",
            f"{100 * one.true_change:+.1f}",
            *(str(one.counts.get(verdict, 0)) for verdict in _VERDICTS),
            str(one.covered),
        )
        for name, one in found.items()
    ]
    print(table(("new version", "rows that differ", "true change", *_VERDICTS, "covered"), lines))
    return found


def _shortfalls(found: dict[str, Verdicts], draws: int) -> list[str]:
    better, equal, *misleading = found.values()
    checks = {
        f"{_MIN_FOUND:.0%} of the draws must find the better version": (
            better.counts.get("better", 0) >= _MIN_FOUND * draws
        ),
        f"at most {_MAX_FALSE:.0%} may declare a winner among equal versions": (
            draws - equal.counts.get("undecided", 0) <= _MAX_FALSE * draws
        ),
        f"{_MIN_COVERED:.0%} of the intervals must cover the true change": (
            min(better.covered, equal.covered) >= _MIN_COVERED * draws
        ),
        "a version that only seems better must not be called better": (
            not any("better" in one.counts for one in misleading)
        ),
    }
    return [requirement for requirement, is_met in checks.items() if not is_met]


def _equally_good(one: _Outputs, other: _Outputs, gold: Sequence[str]) -> tuple[_Outputs, _Outputs]:
    """Deal the two outputs of each row to two versions, which get the right ones in turn."""
    generator = random.Random(0)
    first = list(one)
    second = list(other)
    turn = 0
    for at in generator.sample(range(len(gold)), len(gold)):
        if first[at] != second[at] and gold[at] in (first[at], second[at]):
            turn += 1
            if (first[at] == gold[at]) == bool(turn % 2):
                first[at], second[at] = second[at], first[at]
    return first, second


def _version(name: str, outputs: _Outputs, store: InMemoryCheckpointStore) -> Coordinator:
    async def classify(ctx: StepContext) -> str:
        if (output := outputs[ctx.task.inputs["id"]]) is None:
            raise NonRetryableError("This row is too hard.")
        return str(output)

    return wrap(Step("classify", classify, version=name), verifier=RulesVerifier(), store=store)


async def _run(old: Coordinator, new: Coordinator, size: int) -> BatchComparison:
    rows = [{"id": number} for number in range(size)]
    batch = old.batch(rows, name=_BATCH, id_column="id", goal="Classify", max_failure_rate=1.0)
    await batch.aio.run(progress=lambda _: None)
    return await new.batch(name=_BATCH).aio.experiment(sample=size, progress=lambda _: None)


async def _repeated(
    old: _Outputs, new: _Outputs, gold: Sequence[str], labels: int, draws: int
) -> Verdicts:
    store = InMemoryCheckpointStore()
    async with _version("old", old, store) as before, _version("new", new, store) as after:
        audit = ComparisonAudit(after, _BATCH, (await _run(before, after, len(gold))).new.name)
        comparisons = []
        for _ in range(draws):
            await audit.draw(labels, again=True)
            for item in await audit.unlabelled(None):
                await audit.label(item.row_id, value=gold[int(item.row_id)])
            comparisons.append(comparison := await audit.comparison())
            if (comparison.basis, comparison.labels) != ("draw", min(labels, comparison.differing)):
                raise RuntimeError(f"The verdict must use exactly the drawn rows:\n{comparison}")
    return _verdicts(comparisons, old, new, gold)


async def _after_reviews(old: _Outputs, new: _Outputs, gold: Sequence[str]) -> Verdicts:
    """Compare after a reviewer has corrected every error of the old version, and nothing else."""
    store = InMemoryCheckpointStore()
    async with _version("old", old, store) as before, _version("new", new, store) as after:
        name = (await _run(before, after, len(gold))).new.name
        batch = before.batch(name=_BATCH).aio
        for row in await batch.rows():
            if row.output != (right := gold[int(str(row.id))]):
                await before.correct(str(row.run_id), right, by="reviewer")
        return _verdicts([await batch.compare(name)], old, new, gold)


def _verdicts(
    comparisons: Sequence[BatchComparison], old: _Outputs, new: _Outputs, gold: Sequence[str]
) -> Verdicts:
    gains = ((b == right) - (a == right) for a, b, right in zip(old, new, gold, strict=True))
    change = sum(gains) / len(gold)
    intervals = [one.right_change for one in comparisons]
    return Verdicts(
        differing=comparisons[0].differing,
        true_change=change,
        counts=dict(Counter(str(one.verdict) for one in comparisons)),
        covered=sum(interval.low <= change <= interval.high for interval in intervals),
    )
