"""The report of what verification did in a batch."""

from collections import Counter, defaultdict
from collections.abc import AsyncIterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from agentraft_ray._batch_table.counters import NOTHING
from agentraft_ray._batch_table.entry import Entry, RowGrades
from agentraft_ray._core.protocol.data.values import Answers, StageUse
from agentraft_ray._core.protocol.state.impact import (
    AGREED,
    AT_ONCE,
    BY_HUMAN,
    REDRAWN,
    ROLLBACK,
    STOPPED,
)
from agentraft_ray._util.display import cost_text, format_count
from agentraft_ray.batch._results import ROW_OUTCOMES, RowOutcome
from agentraft_ray.taxonomy import CostView

_COLUMNS = {
    AT_ONCE: "at_once",
    AGREED: "at_once",
    ROLLBACK: "rollback",
    BY_HUMAN: "human",
    STOPPED: "stopped",
}


@dataclass(frozen=True, slots=True)
class AnswerCounts:
    """The rows with a known answer that have ended or wait for review, by outcome.

    Attributes:
        right: The rows whose result matches the answer.
        wrong: The rows whose result does not match it.
        no_result: The rows that failed, were held back, or had a reply that the step could not use.
        unmeasured: The rows whose result is unknown or cannot be compared with the answer.
        differs: The rows whose free text is unlike a human's text, and may be right too.
    """

    right: int = 0
    wrong: int = 0
    no_result: int = 0
    unmeasured: int = 0
    differs: int = 0


@dataclass(frozen=True, slots=True)
class StepCounts:
    """The rows that have passed a step, including its child runs, or have stopped there.

    Attributes:
        at_once: The rows whose first output passed.
        retry: The rows that passed after a retry, or after a vote replaced the first output.
        rollback: The rows that passed after a rollback of this step or an earlier step.
        human: The rows for which a reviewer chose the output or overruled a verifier.
        stopped: The rows that have failed or wait at this step.
    """

    at_once: int = 0
    retry: int = 0
    rollback: int = 0
    human: int = 0
    stopped: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StageReport:
    """The use of one stage of a step, in the rows' latest runs and their child runs.

    Attributes:
        rows: The rows that have reached the stage.
        answered: The rows whose committed output is from the stage.
        abstained: The rows on which the stage has abstained.
        spot_checks: The rows of which the stage was sure, but which a later stage has answered, so
            that the batch can compare both.
        differing: The spot checks in which the answers differ.
        cost: The cost of the stage's replies, and of their verdicts.
    """

    rows: int
    answered: int
    abstained: int
    spot_checks: int
    differing: int
    cost: CostView


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchReport:
    """A printable summary of what verification did. Each row has exactly one outcome.

    Attributes:
        rows: The number of rows that the batch has read.
        outcomes: The number of rows with each `RowOutcome`.
        repaired: The corrected rows, by their last repair, such as "extract: retry 1",
            "sql: stage 2", "sql: vote" (the first voter was outvoted) or "rollback".
        steps: The counts of each step by name, if the pipeline has several steps.
        stages: The stages of the steps with voters, by names such as "sort: openai:NAME".
        redrawn: The number of results that were drawn again, so that no error bound covers them.
        blocked_actions: The calls that a guard blocked or a human refused in the rows' latest runs.
        cost: The cost of all rows.
        extra_cost: The part of `cost` for verdicts on outputs, and for all replies of a step but
            the first. Checks inside a step, such as guards, count as part of its reply.
        cached_share: The share of the input tokens that providers read from their prompt caches, or
            None if no model has reported its input.
        without_verification: The outcomes of the first replies (in a vote, the first voter's), or
            None without known answers. A row is unmeasured if verification changed or stopped an
            earlier step, or blocked a call.
        with_verification: The outcomes of the same rows as shipped, including human decisions. An
            output that waits only to protect a human's value counts as shipped.
        before_review: The outcomes of the same rows before any human's decision.
        selected_answers: The number of answers from reviews and comparisons. Those rows are no
            random sample, so the counts are no error rate.
        retried: The part of `with_verification` that passed only after a retry, a later stage or
            a rollback, or None if no such row has a known answer. A longer search gets more wrong
            results past a weak check.
    """

    rows: int
    outcomes: dict[RowOutcome, int]
    repaired: dict[str, int]
    steps: dict[str, StepCounts]
    stages: dict[str, StageReport]
    redrawn: int
    blocked_actions: int
    cost: CostView
    extra_cost: CostView
    cached_share: float | None
    without_verification: AnswerCounts | None
    with_verification: AnswerCounts | None
    before_review: AnswerCounts | None
    retried: AnswerCounts | None
    selected_answers: int

    def to_dict(self) -> dict[str, Any]:
        """Return the report as plain data for JSON."""
        return asdict(self)

    def __str__(self) -> str:
        return "\n".join(self._lines())

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        """Show the report in a notebook as it is printed."""
        printer.text(str(self))

    def _total_lines(self) -> Iterator[str]:
        if self.blocked_actions:
            yield f"  Blocked actions: {self.blocked_actions:,}"
        if self.extra_cost.tokens or self.extra_cost.usd != 0:
            yield f"  Extra cost: {cost_text(self.extra_cost)}"
        if self.cached_share:
            yield f"  Input read from the prompt cache: {self.cached_share:.0%}"
        if self.redrawn:
            yield f"  Drawn again, and not covered by an error bound: {self.redrawn:,}"

    def _lines(self) -> Iterator[str]:
        yield "Verification:"
        width = len(f"{self.rows:,}")
        repairs = ", ".join(f"{number:,} by {name}" for name, number in self.repaired.items())
        for outcome, number in self.outcomes.items():
            if number:
                detail = f" ({repairs})" if outcome == "corrected" else ""
                yield f"  {number:>{width},} {outcome.replace('_', ' ')}{detail}"
        yield from self._total_lines()
        yield from self._answer_lines()
        if self.steps:
            yield from _table("Steps:", self.steps)
            yield "  A step that passes at once may still be wrong. To find the steps that err,"
            yield "  call batch.diagnose(), or run `agentraft batch diagnose`."
        if self.stages:
            yield "Stages:"
            for name, stage in self.stages.items():
                yield f"  {name}"
                yield f"    {_stage_text(stage)}"

    def _answer_lines(self) -> Iterator[str]:
        before = self.without_verification
        after = self.with_verification
        if before is None or after is None:
            yield "  Wrong results: unmeasured (no known answers)"
        else:
            rows = {"without verification": before, "with verification": after}
            if self.retried is not None:
                rows["  of these, retried"] = self.retried
            if self.before_review is not None and self.before_review != after:
                rows["before review"] = self.before_review
            yield from _table("Known answers:", rows)
            if after.unmeasured:
                yield "  An answer is unmeasured unless it is a whole output or its only field."
            if self.selected_answers:
                answers = format_count(self.selected_answers, "answer is", "answers are")
                yield f"  {answers} from reviews or comparisons, so"
                yield "  these counts are no error rate. An audit measures that."
            if before.unmeasured > after.unmeasured:
                span = f"{before.wrong:,} to {before.wrong + before.unmeasured:,}"
                yield f"  Without verification, {span} rows would be wrong. A row is unmeasured"
                yield "  if verification intervened before the last step's first reply."


def _stage_report(use: StageUse) -> StageReport:
    return StageReport(
        rows=use.counts.rows,
        answered=use.counts.answered,
        abstained=use.counts.abstained,
        spot_checks=use.counts.spot_checks,
        differing=use.counts.differing,
        cost=use.cost.view(),
    )


def _stage_text(stage: StageReport) -> str:
    parts = [f"answered {stage.answered:,} of {format_count(stage.rows, 'row')}"]
    if stage.abstained:
        parts.append(f"abstained on {stage.abstained:,}")
    if stage.spot_checks:
        parts.append(
            f"differed in {stage.differing:,} of {format_count(stage.spot_checks, 'spot check')}"
        )
    return f"{', '.join(parts)}; cost: {cost_text(stage.cost)}"


def _table(title: str, rows: Mapping[str, AnswerCounts | StepCounts]) -> Iterator[str]:
    width = max(20, *map(len, rows))
    counts = [asdict(row) for row in rows.values()]
    has_texts = any(row.get("differs") for row in counts)
    columns = [name for name in counts[0] if name != "differs" or has_texts]
    yield title.ljust(width + 2) + "".join(f"{column.replace('_', ' '):>11}" for column in columns)
    for name, row in zip(rows, counts, strict=True):
        yield f"  {name:<{width}}" + "".join(f"{row[column]:>11,}" for column in columns)


def _is_retried(entry: Entry) -> bool:
    """Return whether a row has passed after a further attempt. Outvoting a voter needs none."""
    is_repeated = entry.outcome in ("corrected", "passed_on_retry")
    return is_repeated and not entry.accepted.endswith(": vote")


async def summarize_rows(entries: AsyncIterable[Entry]) -> BatchReport:
    """Return the report on some rows."""
    outcomes = dict.fromkeys(ROW_OUTCOMES, 0)
    repaired, before, after, own, retried = (Counter[str]() for _ in range(5))
    selected = 0
    cost = NOTHING
    extra = NOTHING
    blocked = 0
    redrawn = 0
    steps = defaultdict[str, Counter[str]](Counter)
    stages = defaultdict[str, StageUse](StageUse)
    async for entry in entries:
        outcomes[entry.outcome] += 1
        if entry.outcome == "corrected":
            repaired[entry.accepted] += 1
        cost = cost + entry.cost
        extra = extra + entry.extra
        blocked = blocked + entry.blocked
        redrawn += entry.status == "succeeded" and entry.accepted == REDRAWN
        for name, how in entry.steps.items():
            steps[name].update([_COLUMNS.get(how, "retry")] if how else [])
        for name, use in (entry.answers or Answers()).stages.items():
            stages[name] += use
        if entry.has_ended and (answer := entry.right_answer()) is not None:
            grades = entry.grades or RowGrades()
            before[grades.first] += 1
            after[grades.result] += 1
            own[grades.own] += 1
            has_own_value = answer.is_exact or not answer.at
            selected += has_own_value and answer.source in ("review", "comparison")
            if _is_retried(entry):
                retried[grades.result] += 1
    return BatchReport(
        rows=sum(outcomes.values()),
        outcomes=outcomes,
        repaired=dict(sorted(repaired.items())),
        steps={name: StepCounts(**counts) for name, counts in steps.items()},
        stages={name: _stage_report(use) for name, use in stages.items()},
        redrawn=redrawn,
        blocked_actions=blocked,
        cost=cost.cost().view(),
        extra_cost=extra.cost().view(),
        cached_share=cost.cached_tokens / cost.input_tokens if cost.input_tokens else None,
        without_verification=AnswerCounts(**before) if before else None,
        with_verification=AnswerCounts(**after) if after else None,
        before_review=AnswerCounts(**own) if own else None,
        retried=AnswerCounts(**retried) if retried else None,
        selected_answers=selected,
    )
