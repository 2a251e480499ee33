"""The result of comparing two versions on the same rows: `BatchComparison`."""

# `inspect.signature` would fail on the names that only type checkers import.
from __future__ import annotations

import html
import itertools
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from agentraft_ray._batch_table.entry import Grade
from agentraft_ray._files.tables.delimited import csv_line, mark_as_utf8
from agentraft_ray._util.display import format_count, html_table
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.intervals import Estimate
from agentraft_ray._util.terminal import table_text
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray.batch._columns.schema import with_locations
from agentraft_ray.batch._planning.cache_misses import MISSED_CACHE
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import CostView

if TYPE_CHECKING:
    import pandas as pd


Basis = Literal["all", "draw", "audit"]

EFFECTS = "(effects)"
"""The entry of `BatchComparison.fields` for the rows whose effects differ."""
RISK = 0.05
_MAX_LISTED = 10
_SOURCES = {  # The singular and the plural.
    "all": ("answer, for the only row that differs", "answers, for all rows that differ"),
    "draw": ("label of a random row that differs", "labels of random rows that differ"),
    "audit": (
        "label of a row that differs, from a random audit",
        "labels of rows that differ, from a random audit",
    ),
}
_GRADE_TEXTS = {"right": "right", "wrong": "wrong", "no_result": "not shipped"}
_COLUMNS = [
    "id",
    "change",
    "inputs",
    "old_output",
    "new_output",
    "right_answer",
    "old_grade",
    "new_grade",
    "fields",
    "old_effects",
    "new_effects",
    "step",
]


class StoredDifference(msgspec.Struct, frozen=True, array_like=True):
    """A row that differs. Values are encoded, and pairs have the old side first."""

    id: str
    inputs: bytes | None
    old: bytes | None
    new: bytes | None
    grades: tuple[Grade, Grade]
    answer: bytes | None
    fields: list[str]
    effects: tuple[list[str], list[str]]
    step: str

    @property
    def change(self) -> str:
        """The kind of change: "repaired", "broken", "neutral" or "unlabelled"."""
        old, new = self.grades
        if old not in _GRADE_TEXTS or new not in _GRADE_TEXTS:
            return "unlabelled"
        if (old == "right") == (new == "right"):
            return "neutral"
        return "repaired" if new == "right" else "broken"

    def record(self) -> dict[str, Any]:
        """Return the row of the table of differences."""
        return {
            "id": self.id,
            "change": self.change,
            "inputs": with_locations(_decode_optional(self.inputs)),
            "old_output": _decode_optional(self.old),
            "new_output": _decode_optional(self.new),
            "right_answer": _decode_optional(self.answer),
            "old_grade": _GRADE_TEXTS.get(self.grades[0]),
            "new_grade": _GRADE_TEXTS.get(self.grades[1]),
            "fields": [name for name in self.fields if name],
            "old_effects": self.effects[0],
            "new_effects": self.effects[1],
            "step": self.step or None,
        }


def _decode_optional(data: bytes | None) -> Any:
    return None if data is None else decode_output(data)


_UNKNOWN_ROWS = "row may be a gain or a loss, and widens", "rows may be gains or losses, and widen"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparedBatch:
    """One side of a `BatchComparison`. The counts cover the compared rows.

    Attributes:
        name: The name of the batch or experiment.
        versions: The versions of the pipeline that ran its rows, most frequent first.
        shipped: The rows whose output has passed, even if it waits for a routine approval or to
            protect a human's value.
        in_review: The rows that have needed a human's judgment.
        failed: The rows without an output.
        cost_per_row: The mean cost of a row's latest run, with the steps that it has kept.
        uses_jobs: Whether the batch buys replies at the lower price of providers' jobs.
    """

    name: str
    versions: tuple[str, ...]
    shipped: int
    in_review: int
    failed: int
    cost_per_row: CostView
    uses_jobs: bool


@dataclass(frozen=True, kw_only=True)
class BatchComparison:
    """The difference between two versions on the same rows. Print it for the verdict.

    It uses the outputs from before any human's decision. The statistics use only a random draw of
    rows, up to its first row that needs a label.

    Some rows may be gains or losses, so the intervals widen on both sides by their share, and by
    the sampling error of that share. A verdict needs an interval that still excludes zero. These
    `unknown` rows are:

    - rows that were run again selectively, on either side;
    - rows that a reviewer has changed in a child run, or at a step that the other version lacks or
      has given another type;
    - rows in which a human has answered a step's question, or has refused a call or the start of a
      step;
    - rows that differ although a guard has asked about a call on both sides, if a human has
      answered;
    - rows that fail on one side, and go to review on the other;
    - rows in which an interrupted step has requested other effects, or a human has approved a call
      after refusing it;
    - rows with an equal output that a reviewer has reworded, if the result without that edit is
      missing or wrong;
    - skipped rows that only one side has cancelled, has lost, or has stopped before its last step;
    - rows whose input has changed, and the runs that had not finished when a batch was collected;
    - with an audit's sample, differing rows that first ran after it was drawn. The audit of a
      random `run(sample=)` does hold for the rest of the same input.

    Attributes:
        old: The batch that is the baseline.
        new: The other batch, or the experiment.
        rows: The number of compared rows.
        differing: The rows whose outputs or effects differ, or that only one side has shipped.
        fields: The number of rows in which each field differs, most frequent first. The key
            "(effects)" counts the rows whose effects differ.
        repaired: The ids of all rows that are known to be right only on the new side.
        broken: The ids of all rows that are known to be right only on the old side.
        skipped: The number of rows that were not compared, by reason.
        unknown: The number of rows that no label can stand for, so that each widens the intervals:
            the `rerun` rows, skipped rows that may have been a version's errors, the unfinished
            runs of a collection, and, with the basis "audit", rows that differ and were not there
            when the audit was drawn.
        unknown_share: The amount, from 0 to 1, by which these rows widen each side of the
            intervals, without their sampling error.
        rerun: The number of rows that either batch has run again selectively, such as its wrong or
            failed rows. If most rows have run again, it is the number of the other rows.
        edited: The number of rows that are compared at an earlier step, because a reviewer has
            edited or rejected its output.
        reused_tools: The tools and guards' rules that have returned the batch's recorded results in
            an experiment. An edited tool or rule runs instead.
        untried_effects: The effects whose code was edited, which an experiment never runs.
        without_receipts: In the confirmation of a diagnosis, the number of compared rows whose new
            output may lack the result of a changed effect. Only a label can judge them as wrong.
        live_rows: In an experiment on rows with effects, or on collected rows, the number of rows
            in which a tool or rule has run without a recorded result. It may have seen a world
            that has changed since.
        unfinished: The number of common rows that have not ended. They prevent a verdict.
        pause: The reason why the new batch has paused before these rows, or "".
        has_missed_cache: Whether an experiment's long prompts have read little from the prompt
            cache, so that its cost per row may be too high.
        collections: The `BatchStatus.collection` of each collected side, without its versions.
        basis: The random draw: "all" rows that differ, if a table answers all of them, a "draw" of
            `ComparisonAudit`, the sample of an "audit", or None.
        labels: The number of its differing rows that count.
        unlabelled: The number of its rows that need a label. They prevent a verdict.
        draws: The number of draws that `ComparisonAudit` has made for these versions.
        right_change: The change in the share of all rows that ship a right output, from -1 to 1,
            with its 95 % interval. Without labels, only the interval is known.
        wrong_change: The same for the rows that ship a wrong output.
        p_value: The two-sided p-value of `right_change`, by McNemar's exact test.
        ships_fewer: Whether the new side ships significantly fewer rows.
        optimism: The reason why the verdict may favour the new side, or "".

    Notes:
        A verdict is marked as optimistic if its labels have graded an earlier experiment or trained
        a classifier. Corrections by reviewers count only once a random draw reaches their rows,
        because they exist only where the old version erred. Effects are compared too, so a new step
        with an effect makes every older row differ. If selective retries leave the verdict
        undecided, run both versions under new names, and compare these batches.
    """

    old: ComparedBatch
    new: ComparedBatch
    rows: int
    differing: int
    fields: dict[str, int]
    repaired: tuple[str, ...] = field(repr=False)
    broken: tuple[str, ...] = field(repr=False)
    skipped: dict[str, int]
    unknown: int
    unknown_share: float
    rerun: int
    edited: int
    reused_tools: tuple[str, ...]
    untried_effects: tuple[str, ...]
    without_receipts: int = 0
    live_rows: int
    has_missed_cache: bool
    collections: tuple[str, ...]
    unfinished: int
    pause: str
    basis: Basis | None
    labels: int
    unlabelled: int
    draws: int
    right_change: Estimate
    wrong_change: Estimate
    p_value: float
    ships_fewer: bool
    optimism: str
    _differences: Sequence[StoredDifference] = field(repr=False, compare=False)
    _unknown_reasons: dict[str, int] = field(repr=False, compare=False)

    @property
    def verdict(self) -> Literal["better", "worse", "undecided"]:
        """The result of the test for a change in the share of right outputs.

        The new version is never "better" if it ships significantly fewer rows or more wrong
        outputs, and never "worse" if it ships significantly fewer wrong outputs.
        """
        if self.unfinished or self.unlabelled or self.p_value >= RISK:
            return "undecided"
        if self.unknown and self.right_change.low <= 0 <= self.right_change.high:
            return "undecided"
        if (self.right_change.value or 0) > 0:
            return "undecided" if self.ships_fewer or self.wrong_change.low > 0 else "better"
        return "undecided" if self.wrong_change.high < 0 else "worse"

    def excludes_loss(self, points: float) -> bool:
        """Return True if the intervals exclude a loss of this many percentage points.

        A loss is a lower share of right outputs, or a higher share of wrong outputs. The result is
        False while rows have not ended or drawn rows need a label, and if an effect was edited.

        If few rows differ, this needs no draw of labels.

        Raises:
            InvalidConfig: `points` is not from 0 to 100.
        """
        if not 0 <= points <= 100:
            raise InvalidConfig(f"The loss must be from 0 to 100 points, got {points!r}.")
        is_open = self.unfinished or self.unlabelled or self.untried_effects
        return not is_open and self._largest_loss < points

    @property
    def _largest_loss(self) -> float:
        return 100 * max(-self.right_change.low, self.wrong_change.high)

    def differences(self) -> Iterator[dict[str, Any]]:
        """Yield the rows that differ, as plain data.

        The keys are `id`, `change` ("repaired", "broken", "neutral" or "unlabelled"), `inputs`,
        `old_output`, `new_output`, `right_answer`, `old_grade`, `new_grade` ("right", "wrong", "not
        shipped" or None), `fields`, `old_effects`, `new_effects` and `step`. The last is None,
        unless the outputs are those of an earlier step that a reviewer has changed.
        """
        return (difference.record() for difference in self._differences)

    def to_pandas(self) -> pd.DataFrame:
        """Return the `differences` as a data frame."""
        with importing_extra("BatchComparison.to_pandas", "batch"):
            import pandas as pd  # noqa: PLC0415
        return pd.DataFrame(list(self.differences()), columns=_COLUMNS)

    def export(self, path: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        """Write the `differences` to a local `.csv` or `.jsonl` file.

        Raises:
            InvalidConfig: The path has another suffix, or exists and `overwrite` is not set.
            OSError: The file cannot be written.
        """
        check_table_path(path, overwrite=overwrite)
        records = map(json_value, self.differences())
        is_json = Path(path).suffix == ".jsonl"
        with Path(path).open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            if is_json:
                file.writelines(json.dumps(record, ensure_ascii=False) + "\n" for record in records)
            else:
                file.write(csv_line(_COLUMNS))
                file.writelines(csv_line(record.values()) for record in records)
        if not is_json:
            mark_as_utf8(Path(path))

    def to_dict(self) -> dict[str, Any]:
        """Return the comparison as plain data for JSON, with its verdict but without its table."""
        plain = {
            attribute.name: getattr(self, attribute.name)
            for attribute in fields(self)
            if attribute.name[0] != "_"
        }
        parts = ("old", "new", "right_change", "wrong_change")
        return {"verdict": self.verdict} | plain | {name: asdict(plain[name]) for name in parts}

    def summary(self) -> Iterator[str]:
        """Yield the sentences of the verdict, without the table of the two sides."""
        optimistic = " (optimistic)" if self.optimism else ""
        yield f"Verdict: {self.verdict}{optimistic}."
        rows = format_count(self.rows, "row differs", "rows differ")
        yield f"{self.differing:,} of {rows}{self._fields_text()}."
        if count := self.fields.get(EFFECTS):
            rows = format_count(count, "row")
            yield f"In {rows}, the versions call different effects, or pass different arguments."
        if self.repaired or self.broken:
            yield f"Known so far: {len(self.repaired):,} repaired, {len(self.broken):,} broken."
        if self.basis is not None and self.labels:
            source = format_count(self.labels, *_SOURCES[self.basis])
            yield f"Right outputs: {_points(self.right_change)}, {_p_text(self.p_value)}."
            if self.old.shipped != self.rows or self.new.shipped != self.rows:
                yield f"Wrong outputs: {_points(self.wrong_change)}."
            yield f"These 95 % intervals are based on {source}."
        elif self.differing:
            yield "No random row that differs has a label yet."
        yield from self._caveats()
        yield from self._notes_on_rows()

    def _fields_text(self) -> str:
        names = [name for name in self.fields if name != EFFECTS]
        text = ", ".join(f"{name}: {self.fields[name]:,}" for name in names[:_MAX_LISTED])
        return f" ({text})" if text else ""

    def _caveats(self) -> Iterator[str]:
        if self.ships_fewer:
            yield "The new version ships significantly fewer rows, so it cannot be better."
        if self.unlabelled:
            rows = format_count(self.unlabelled, "drawn row needs", "drawn rows need")
            yield f"{rows} a label before there can be a verdict."
        if self.draws > 1:
            yield f"This is draw {self.draws}. Each draw adds to the risk of a false verdict."
        if self.optimism:
            yield f"The verdict is optimistic, because {self.optimism}."
        if self.unfinished:
            rows = format_count(self.unfinished, "row has", "rows have")
            yield f"{rows} not ended. {self.pause}".rstrip()
        for reason, count in self.skipped.items():
            yield f"Skipped the rows {reason}: {count:,}."
        if self.rerun:
            rows = format_count(self.rerun, *_UNKNOWN_ROWS)
            yield (
                f"{rows} the intervals, because a batch has run only some rows again. For a fair "
                "comparison, run both versions on the input under new names."
            )
        if self.unknown > self.rerun:
            rows = format_count(self.unknown - self.rerun, *_UNKNOWN_ROWS)
            reasons = "; ".join(
                f"the rows {reason} ({count:,})" for reason, count in self._unknown_reasons.items()
            )
            yield f"{rows} the intervals: {reasons}."
        for side in (self.old, self.new):
            # A run that has continued under a later release has both versions.
            versions = {version for joined in side.versions for version in joined.split("+")}
            if len(versions) > 1:
                yield f"The compared rows of {side.name} are from {len(versions)} versions."

    def _notes_on_rows(self) -> Iterator[str]:
        yield from self.collections
        if self.has_missed_cache:
            yield MISSED_CACHE
        if self.edited:
            rows = format_count(self.edited, "row is", "rows are")
            yield (
                f"{rows} compared at an earlier step, whose output a reviewer has changed. Their "
                "results count too, where they differ."
            )
        if self.reused_tools:
            names = ", ".join(self.reused_tools)
            yield f"These unedited tools or rules returned recorded results: {names}."
        if self.untried_effects:
            yield (
                "The code of these effects may have changed, and an experiment cannot try it: "
                f"{', '.join(self.untried_effects)}."
            )
        if self.without_receipts:
            yield (
                f"In {format_count(self.without_receipts, 'row')}, a changed effect has not run, "
                "and the output may lack its result. Label such a row by its effects' arguments."
            )
        if self.live_rows:
            yield (
                f"In {format_count(self.live_rows, 'row')}, a tool or a guard's rule ran live. It "
                "may have seen changes since the batch ran, such as the batch's own effects."
            )

    def _sides(self) -> list[tuple[str, ...]]:
        header = ("", "batch", "shipped", "in review", "failed", "cost per row")
        return [header, _side_cells("old", self.old), _side_cells("new", self.new)]

    def __str__(self) -> str:
        return "\n".join([*self.summary(), table_text(self._sides())])

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        printer.text(str(self))

    def _repr_html_(self) -> str:
        """Return the verdict and the first rows that differ as HTML, for a notebook."""
        verdict, *rest = map(html.escape, self.summary())
        header, *sides = self._sides()
        names = ("id", "change", "inputs", "old_output", "new_output", "right_answer")
        shown = itertools.islice(self.differences(), _MAX_LISTED)
        rows = [[record[name] for name in names] for record in shown]
        return (
            f'<p class="tex2jax_ignore mathjax_ignore"><b>{verdict}</b><br>{"<br>".join(rest)}</p>'
            + html_table(header, sides)
            + html_table(names, rows, "First rows that differ; to_pandas() returns all")
        )


def check_table_path(path: str | os.PathLike[str], *, overwrite: bool) -> None:
    """Raise InvalidConfig if `BatchComparison.export` would reject a path."""
    if Path(path).suffix not in (".csv", ".jsonl") or "://" in os.fspath(path):
        raise InvalidConfig(f"The table must be a local .csv or .jsonl file, got {str(path)!r}.")
    if Path(path).exists() and not overwrite:
        raise InvalidConfig(f"{path} exists. Pass overwrite=True (--overwrite) to replace it.")


def _points(change: Estimate) -> str:
    value = 100 * (change.value or 0)
    return f"{value:+.1f} points ({100 * change.low:+.1f} to {100 * change.high:+.1f})"


def _p_text(p_value: float) -> str:
    return "p < 0.001" if p_value < 0.001 else f"p = {p_value:.3f}"


def _side_cells(title: str, side: ComparedBatch) -> tuple[str, ...]:
    cost = side.cost_per_row
    # Most rows cost less than the last digit of other prices.
    price = "unknown price" if cost.usd is None else f"${cost.usd:.6f}"
    tokens = f", {cost.tokens:,} tokens" if cost.tokens else ""
    counts = (f"{count:,}" for count in (side.shipped, side.in_review, side.failed))
    jobs = " (with providers' jobs)" if side.uses_jobs else ""
    return (title, side.name, *counts, price + tokens + jobs)
