"""Random histories of a batch before its comparison, for `python -m benchmarks versions verdicts`.

Two versions of a two-step pipeline err at known rates. A history runs them through the product,
with a random mix of the things that users do in between. The true change is the difference of the
two versions' chances of shipping a right output without help.
"""

import contextlib
import datetime as dt
import random
from collections import Counter
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from agentraft_ray import (
    Coordinator,
    InMemoryCheckpointStore,
    Pipeline,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray.batch import AsyncBatch, BatchComparison
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.evaluation import Audit, ComparisonAudit, ComparisonItem
from agentraft_ray.verifier import RulesVerifier

Kind = Literal["better", "equal", "clear gain"]
KINDS: tuple[Kind, ...] = ("better", "equal", "clear gain")
"""A "clear gain" is 20 points on 200 rows, with all labels and without a selective retry."""

_STEPS = ("read", "reply")
_RIGHT = "right"
_NAME = "old"
_GOAL = "Answer"
_QUIET: dict[str, Any] = {"progress": lambda _: None}


class Quality(NamedTuple):
    """The chances that a version fails a row, and that each of its steps errs."""

    failure: float
    errors: tuple[float, float]

    @classmethod
    def split(cls, right: float, failure: float, share: float) -> Quality:
        """Return a version with this chance of a right output. `share` is the first step's part."""
        passing = right / (1 - failure)
        return cls(failure, (1 - passing**share, 1 - passing ** (1 - share)))


@dataclass(frozen=True)
class History:
    """The choices of one history.

    Attributes:
        change: The true change in the share of right outputs.
        shared_luck: The share of rows that are as easy or hard for every run of every version.
        source: Whether the old side is a batch, or a collection of single runs.
        new_side: Whether the new side is an experiment, or a second batch.
        approvals: The steps that need an approval.
        attention: The chance that a reviewer notices a wrong output.
        corrects: Whether reviewers also correct finished results.
        answers: The source of the labels.
        labelled: The share of the requested labels that are given.
        retry: The rows that run again, or "".
        retry_version: The version with which they run again.
        retries_late: Whether they run again after the new side.
    """

    seed: int
    kind: Kind
    rows: int
    change: float
    qualities: dict[str, Quality]
    shared_luck: float
    source: str
    new_side: str
    has_effects: bool
    approvals: tuple[str, ...]
    attention: float
    corrects: bool
    answers: str
    labelled: float
    retry: str
    retry_version: str
    retries_late: bool

    @classmethod
    def draw(cls, seed: int) -> History:
        """Return the history of a seed. The kinds take turns."""
        choose = random.Random(seed)
        kind = KINDS[seed % len(KINDS)]
        is_clear = kind == "clear gain"
        change = {"better": choose.uniform(0.05, 0.25), "equal": 0.0, "clear gain": 0.2}[kind]
        right = choose.uniform(0.5, 0.7)
        failure = choose.choice([0.0, 0.04])
        share = choose.random()
        new_share = choose.choice([share, choose.random()])
        source = choose.choice(["batch", "batch", "collected"])
        is_batch = source == "batch"
        answers = choose.choice(["draw", "audit", "table"] if is_batch else ["draw", "audit"])
        retries = ["", "failed"] if answers == "draw" else ["", "failed", "wrong", "wrong"]
        return cls(
            seed=seed,
            kind=kind,
            rows=200 if is_clear else choose.randint(60, 200),
            change=change,
            qualities={
                "old": Quality.split(right, failure, share),
                "new": Quality.split(right + change, failure, new_share),
                "other": Quality.split(choose.uniform(0.5, 0.9), failure, choose.random()),
            },
            shared_luck=choose.random(),
            source=source,
            new_side=choose.choice(["experiment", "batch"]) if is_batch else "experiment",
            has_effects=choose.random() < 0.4,
            approvals=tuple(step for step in _STEPS if choose.random() < 0.4),
            attention=choose.uniform(0.3, 1.0),
            corrects=choose.random() < 0.3,
            answers=answers,
            labelled=1.0 if is_clear or choose.random() < 0.75 else choose.random(),
            retry=choose.choice(retries) if is_batch and not is_clear else "",
            retry_version=choose.choice(["old", "new", "other"]),
            retries_late=choose.random() < 0.3,
        )


async def play(history: History) -> BatchComparison:
    """Run a history, and return its last comparison."""
    world = _World(history)
    async with contextlib.AsyncExitStack() as stack:
        for name in history.qualities:
            world.versions[name] = await stack.enter_async_context(world.wrap(name))
        return await world.play()


class _World:
    """The store, the bank and the humans of one history."""

    def __init__(self, history: History) -> None:
        self.versions: dict[str, Coordinator] = {}
        self._history = history
        self._store = InMemoryCheckpointStore()
        self._paid = set[int]()
        self._runs = Counter[tuple[str, str, int]]()
        self._reviews = Counter[tuple[str, str]]()

    def _chance(self, *key: object) -> float:
        return random.Random(repr((self._history.seed, *key))).random()

    def _luck(self, version: str, event: str, row: int) -> float:
        """Return a uniform number. It is new for each run, unless the row's luck is shared."""
        self._runs[version, event, row] += 1
        if self._chance("shared", row) < self._history.shared_luck:
            return self._chance(event, row)
        return self._chance(event, row, version, self._runs[version, event, row])

    def wrap(self, version: str) -> Coordinator:
        """Return the coordinator of a version."""
        history = self._history
        quality = history.qualities[version]

        async def is_paid(row: int) -> bool:
            return row in self._paid

        async def pay(row: int) -> None:
            self._paid.add(row)

        async def read(ctx: StepContext) -> str:
            row = ctx.task.inputs["id"]
            if self._luck(version, "failure", row) < quality.failure:
                raise NonRetryableError("This row is too hard.")
            return "misread" if self._luck(version, "read", row) < quality.errors[0] else _RIGHT

        async def reply(ctx: StepContext) -> str:
            row = ctx.task.inputs["id"]
            if history.has_effects:
                if await ctx.call(is_paid, row, name="is_paid"):
                    return "paid before"
                await ctx.once("pay", pay, row)
                if not await ctx.call(is_paid, row, name="is_paid"):
                    return "not paid"
            is_wrong = self._luck(version, "reply", row) < quality.errors[1]
            return "rude" if is_wrong else str(ctx.outputs["read"])

        steps = [
            Step(name, function, version=version, needs_approval=name in history.approvals)
            for name, function in zip(_STEPS, (read, reply), strict=True)
        ]
        return wrap(Pipeline(steps, name="desk"), verifier=RulesVerifier(), store=self._store)

    async def play(self) -> BatchComparison:
        history = self._history
        if history.source == "collected":
            await self._serve()
        else:
            await self._run_batch("old", _NAME)
        if history.answers == "audit":
            await self._audit()
        if not history.retries_late:
            await self._retry()
        name = await self._run_new_side()
        if history.retries_late:
            await self._retry()
        audit = ComparisonAudit(self.versions["new"], _NAME, name)
        comparison = await audit.comparison()
        if comparison.unfinished:
            raise RuntimeError(f"All rows must have ended in {history}:\n{comparison}")
        is_open = comparison.basis is None or comparison.unlabelled > 0
        if comparison.differing and is_open and (history.labelled == 1 or not comparison.labels):
            await self._label_differences(audit)
        return await audit.comparison()

    async def _run_batch(self, version: str, name: str) -> None:
        history = self._history
        has_answers = history.answers == "table"
        rows = [
            {"id": row} | ({"gold": _RIGHT} if has_answers else {}) for row in range(history.rows)
        ]
        batch = self.versions[version].batch(
            rows,
            name=name,
            id_column="id",
            goal=_GOAL,
            answer_column="gold" if has_answers else None,
            max_failure_rate=1.0,
        )
        await batch.aio.run(**_QUIET)
        await self._finish(version, batch.aio)
        for row in await batch.aio.rows(status="succeeded"):
            await self._correct(version, str(row.run_id), row.id, row.output)

    async def _finish(self, version: str, batch: AsyncBatch) -> None:
        """Review the waiting rows until none is left that a reviewer of outputs can decide."""
        while True:
            rows = await batch.rows(status="waiting")
            if not any([await self._review(version, str(it.run_id), it.id) for it in rows]):
                return
            await batch.run(allow="mixed_versions", **_QUIET)

    async def _serve(self) -> None:
        old = self.versions["old"]
        since = dt.datetime.now(dt.UTC) - dt.timedelta(hours=1)
        for row in range(self._history.rows):
            run_id = f"run-{row}"
            result = await old.run(Task(_GOAL, {"id": row}, run_id))
            while await self._review("old", run_id, row):
                result = await old.resume(run_id)
            if result.success:
                await self._correct("old", run_id, row, result.output)
        await old.collect(_NAME, since=since, sample=self._history.rows)

    async def _review(self, version: str, run_id: str, row: object) -> bool:
        """Approve, edit or reject the output that a run waits with. Return False without one."""
        coordinator = self.versions[version]
        waits = [it for it in await coordinator.client.waits(run_id) if it.cause == "approval"]
        if not waits:
            return False
        step = waits[0].step
        output = (await coordinator.client.output(run_id, step)).value
        self._reviews[run_id, step] += 1
        is_noticed = self._chance("review", version, step, row) < self._history.attention
        rejects = self._reviews[run_id, step] == 1 and self._chance("reject", step, row) < 0.2
        if output == _RIGHT or not is_noticed:
            await coordinator.accept(run_id, step, by="reviewer")
        elif rejects:
            await coordinator.reject(run_id, step, by="reviewer", note="Try again.")
        else:
            await coordinator.accept(run_id, step, _RIGHT, by="reviewer")
        return True

    async def _correct(self, version: str, run_id: str, row: object, output: object) -> None:
        is_noticed = self._chance("complaint", version, row) < self._history.attention
        if self._history.corrects and output != _RIGHT and is_noticed:
            await self.versions[version].correct(run_id, _RIGHT, by="reviewer")

    def _given[T](self, items: list[T]) -> list[T]:
        """Return the items that the labellers get around to."""
        return items[: round(self._history.labelled * len(items))]

    async def _audit(self) -> None:
        history = self._history
        audit = Audit(self.versions["old"], _NAME)
        await audit.draw(size=history.rows if history.kind == "clear gain" else history.rows // 2)
        for item in self._given(await audit.unlabelled(None)):
            if item.effects:  # Such a row takes no value.
                await audit.label(item.run_id, "right" if item.output == _RIGHT else "wrong")
            else:
                await audit.label(item.run_id, value=_RIGHT)

    async def _retry(self) -> None:
        history = self._history
        if not history.retry:
            return
        batch = self.versions[history.retry_version].batch(name=_NAME).aio
        options = {"allow": "mixed_versions", **_QUIET}
        if history.retry == "failed":
            await batch.retry(**options)
        elif history.retry_version == "old":
            await batch.fork("read", wrong=True, **options)
        else:
            await batch.retry(wrong=True, **options)
        await self._finish(history.retry_version, batch)

    async def _run_new_side(self) -> str:
        if self._history.new_side == "batch":
            self._paid = set()  # A second batch with effects needs a bank of its own.
            await self._run_batch("new", "new")
            return "new"
        batch = self.versions["new"].batch(name=_NAME).aio
        return (await batch.experiment(sample=self._history.rows, confirm=True, **_QUIET)).new.name

    async def _label_differences(self, audit: ComparisonAudit) -> None:
        await audit.draw(200 if self._history.kind == "clear gain" else 50)
        await self._choose(audit, self._given(await audit.unlabelled(None)))
        if self._history.labelled == 1:  # Reviewed rows return with their results.
            await self._choose(audit, await audit.unlabelled(None))

    async def _choose(self, audit: ComparisonAudit, items: list[ComparisonItem]) -> None:
        for item in items:
            match [output == _RIGHT for output in item.outputs]:
                case [True, True]:
                    await audit.label(item.row_id, "both")
                case [True, False]:
                    await audit.label(item.row_id, "first")
                case [False, True]:
                    await audit.label(item.row_id, "second")
                case _:
                    await audit.label(item.row_id, "neither")
