"""The report of an evaluation."""

# `inspect.signature` would fail on the names that only type checkers import.
from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from agentraft_ray._files.private_files import open_private
from agentraft_ray._util.intervals import Estimate, percent
from agentraft_ray._util.ray_jobs import require_permanent
from agentraft_ray._util.text_files import MAX_SAVED_BYTES, read_text_file
from agentraft_ray.batch._columns.schema import concat_tables, data_frame
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._faults.report_html import render_html
from agentraft_ray.evaluation._faults.report_text import (
    gaps_of,
    render_text,
    silent_word,
    skipped_tasks,
)
from agentraft_ray.evaluation._faults.summary import compare, summarize
from agentraft_ray.evaluation._faults.table import tables_of, write_parquet
from agentraft_ray.evaluation._faults.trials import Evaluation

if TYPE_CHECKING:
    import pandas as pd


class _Saved(msgspec.Struct):
    evaluation: Evaluation


class EvaluationReport:
    """The results of an evaluation. ``print(report)`` shows them in a terminal.

    The report gives the share of real errors that the checks stop, separately for first outputs
    that known answers reject, for the labels of a finished batch, and for `errors`.

    To test a labelled error, the evaluation replays it as the step's output, or as the first
    voter's output in a vote. The verifiers, other voters and later steps then run as usual.

    - The error counts as stopped if it did not ship. The output that replaces it is not graded.
    - An error that is caught only after an effect is inconclusive.
    - The first group above is graded more strictly: a wrong first output counts as missed if its
      task ships any wrong answer.

    Do not compare the rates of different groups. For example, the errors that an audit finds have
    already passed your verifiers once, so they are harder to stop than others. The CI limit ignores
    these rates.

    Intervals are clustered by task, because the faults of one task are not independent. More tasks
    narrow them; more repeats hardly do. Without a silent fault, the upper bound is 26 % for 12
    tasks, and 3.6 % for 100. Rates have generalized Clopper-Pearson intervals, which are
    conservative. A comparison uses an approximate cluster-robust t interval on the paired
    differences.

    The silent rate depends on the mix of faults, so compare only evaluations with the same faults.

    Args:
        evaluation: The records of the evaluation.
        baseline: The records of an earlier evaluation to compare with.

    Attributes:
        evaluation: The records, including every trial.
        summary: The statistics.
        comparison: The pairwise comparison with the baseline, or None.
    """

    def __init__(self, evaluation: Evaluation, baseline: Evaluation | None = None) -> None:
        self.evaluation = evaluation
        self.summary = summarize(evaluation)
        self.comparison = None if baseline is None else compare(baseline, evaluation)

    @property
    def silent_rate(self) -> Estimate:
        """The highest of the rates in `summary.silent_rates`."""
        rates = self.summary.silent_rates.values()
        return max(rates, key=lambda rate: (rate.value is not None, rate.value, rate.high))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> EvaluationReport:
        """Read a report that was saved as JSON.

        Raises:
            InvalidConfig: The file cannot be read or is not a report.
        """
        try:
            return cls(
                msgspec.json.decode(read_text_file(path, MAX_SAVED_BYTES), type=_Saved).evaluation
            )
        except (OSError, msgspec.DecodeError) as error:
            raise InvalidConfig(
                f"cannot load {path} as the JSON report of an evaluation: {error}."
            ) from None

    def compare(self, baseline: EvaluationReport) -> EvaluationReport:
        """Return this report with a pairwise comparison to an earlier one.

        Raises:
            InvalidConfig: The reports have no trials in common, or differ in their mode or in the
                use of a scorer.
        """
        return EvaluationReport(self.evaluation, baseline.evaluation)

    def violation(self, max_silent_rate: float) -> str | None:
        """Return why the rate of undetected faults fails `max_silent_rate`, or None if it passes.

        The limit applies to each of `summary.places`, so easy faults cannot hide a blind spot.
        Each node of a graph has its own places.

        Inconclusive trials and unusable tasks count as undetected. An evaluation also fails if it
        ended early, or if a selected step, effect, argument or category has no trial.

        Raises:
            InvalidConfig: The limit is not between 0 and 1.
        """
        if not 0 <= max_silent_rate <= 1:
            raise InvalidConfig(
                f"max_silent_rate must be between 0 and 1, got {max_silent_rate}. Write 5 % as "
                "0.05."
            )
        # A graph's output follows from its nodes, so a node is the better place for a check.
        for place in sorted(
            self.summary.places, key=lambda at: at.category != "actions" and not at.node
        ):
            if place.worst_case > max_silent_rate:
                doubt = f", and {place.inconclusive:,} inconclusive" if place.inconclusive else ""
                return (
                    f"{place.description}: {place.silent:,} of "
                    f"{place.trials + place.inconclusive:,} faults "
                    f"were {silent_word(self.evaluation)}{doubt}. The rate counts as "
                    f"{percent(place.worst_case)} %, above the limit of "
                    f"{percent(max_silent_rate)} %. {skipped_tasks(self.evaluation)}"
                ).strip()
        return next(gaps_of(self.evaluation), None)

    def check(self, *, max_silent_rate: float) -> None:
        """Assert that the rate of undetected faults is at most `max_silent_rate`.

        Use this in tests. The `AssertionError` contains the whole report. See `violation` for the
        exact conditions.
        """
        if (reason := self.violation(max_silent_rate)) is not None:
            raise AssertionError(f"{reason}\n\n{self}")

    def to_json(self) -> str:
        """Return a JSON object with the keys "summary", "comparison" and "evaluation"."""
        return b"".join(self._json_parts()).decode()

    def _json_parts(self) -> Iterator[bytes]:
        encode = msgspec.json.encode
        rest = {field.name: getattr(self.evaluation, field.name) for field in fields(Evaluation)}
        lists = {name: rest.pop(name) for name in ("clean_runs", "trials", "real_errors")}
        head = encode({"summary": self.summary, "comparison": self.comparison, "evaluation": rest})
        yield head.removesuffix(b"}}")
        for name, items in lists.items():
            yield f',"{name}":['.encode()
            yield from ((b"," if at else b"") + encode(item) for at, item in enumerate(items))
            yield b"]"
        yield b"}}"

    def to_pandas(self) -> pd.DataFrame:
        """Return a data frame with one row for each trial.

        Raises:
            MissingExtra: The `batch` extra is not installed.
        """
        return data_frame(concat_tables(list(tables_of(self.evaluation.trials))))

    def to_html(self) -> str:
        """Return one HTML page that needs no network and runs no script.

        Raises:
            MissingExtra: The `report` extra is not installed.
        """
        return render_html(self.evaluation, self.summary, self.comparison)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the report as ``.json`` or ``.html``, or the table of trials as ``.parquet``.

        A new file is readable only by its owner, because the report quotes outputs.

        Raises:
            InvalidConfig: The file has another suffix.
            MissingExtra: HTML needs the `report` extra, and Parquet the `batch` extra.
        """
        if (suffix := Path(path).suffix.lower()) not in (".json", ".html", ".parquet"):
            raise InvalidConfig(
                "the name of a report must end in .json, .html or .parquet, got "
                f"{os.fspath(path)!r}."
            )
        require_permanent("The report", path)
        if suffix == ".parquet":
            write_parquet(self.evaluation.trials, Path(path))
            return
        parts = self._json_parts() if suffix == ".json" else [self.to_html().encode()]
        with open_private(Path(path), "wb") as file:
            file.writelines(parts)

    def __str__(self) -> str:
        return render_text(self.evaluation, self.summary, self.comparison)

    def __repr__(self) -> str:
        return (
            f"<EvaluationReport of {self.evaluation.pipeline!r}: {self.silent_rate} "
            f"{silent_word(self.evaluation)}>"
        )
