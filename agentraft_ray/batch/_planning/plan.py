"""The plan of a `run`, `retry` or `fork`, as the user sees it."""

from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass, field
from typing import Any, Literal, get_args

from agentraft_ray._util.display import format_count
from agentraft_ray.batch._planning.forecast import CostForecast
from agentraft_ray.batch._planning.store_forecast import LARGE_BYTES, size_text
from agentraft_ray.errors import InvalidConfig, PlanRejected

Risk = Literal[
    "changed_effects",
    "changed_input",
    "deleted_rows",
    "edited_code",
    "expired_name",
    "lost_decisions",
    "mixed_versions",
    "partial_input",
    "repeated_effects",
    "stored_input",
]
"""A risk that the user accepts by passing it as `allow`.

Without "changed_effects", each affected row asks a human. The other risks stop the plan.
"""

Allow = Risk | Collection[Risk]

RISKS: tuple[Risk, ...] = get_args(Risk)

_MAX_LISTED = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchPlan:
    """The changes that a command would make. Each row is in one of the first six counts.

    A retry or fork that has no input to compare counts only the rows that it selects.

    Attributes:
        new: The rows that have not started, or None if a first run streams its input.
        unchanged: The rows that belong to none of the other classes.
        changed: The rows whose input differs from the input that they ran with.
        stale: The rows whose result or unfinished run belongs to another version of the pipeline.
        gone: The rows that the input no longer contains.
        erased: The rows that were erased, and never run again.
        unsampled: The number of rows in `new` that do not start, because of `sample`.
        withdrawn: The number of unfinished rows that leave the input with this command.
        renamed: The number of documents that have a new path, and keep their row.
        renamed_ids: The new ids of the first ten such rows, by their old ids.
        gone_decided: The number of rows with decisions that may have returned under other ids.
        gone_decided_ids: The ids of the first ten such rows.
        again: The number of rows that will run again, without those in `checked`.
        checked: The number of rows whose stored outputs are only checked by new verifiers.
        unchecked: The number of rows that stay stale, and differ only in their checks.
        unchecked_open: The number of rows in `unchecked` that are checked when they continue.
        expired: The number of stale rows in `again` whose log has expired.
        held: The number of changed or gone rows that run again only if they are selected by id.
        held_ids: The ids of the first ten held rows.
        with_effects: The number of rows that will run again, and have effects. A row asks a human
            if it starts a new effect without requesting an earlier one again.
        with_effects_ids: The ids of the first ten such rows.
        effects: The number of such rows that have each effect, by its name.
        decided: The number of rows that will run again, and keep the decisions of reviewers.
        discarded_decisions: The number of rows that will run again without their decisions.
        discarded_samples: The number of rows whose votes will draw new samples on request.
        uncovered: The number of rows that will run again on the same input under an error bound.
        up_to_date: The number of selected rows that do not run, because they have succeeded with
            this input and version.
        ignored: The number of changes of the input that the command does not apply: the new rows
            in a retry or fork, and the new, edited and removed rows of a file that was not passed.
        dropped_columns: The columns that are no longer read, and that kept results may have used.
        skipped: The files of the input that were not read.
        jobs: With `provider_jobs`, sentences that say which requests go into jobs, and why the
            others do not. Further sentences say what happens to the jobs that are open.
        waves: The steps whose requests or verdicts are grouped into waves, which take less CPU.
        stops: The reasons why the plan is rejected, by the value of `allow` that accepts each.
        forecast: The expected cost of the new rows that start, or None if none starts. It excludes
            the rows in `again` and `checked`.
        store_bytes: The estimated peak of the store's memory for the rows in `new`, `again` and
            `checked`, also those outside a sample. It is None if there are no such rows, if their
            number is unknown, or if the store has no server.
        store_warning: A warning if the server has less free memory, if a Redis Cluster keeps a
            large batch in memory, or if rows are missing from the archive. Otherwise "".
        superseded_bytes: The size of the sealed pages that the command replaces. Their files stay
            in the archive for `backup_window_s`.
    """

    new: int | None = 0
    unchanged: int = 0
    changed: int = 0
    stale: int = 0
    gone: int = 0
    erased: int = 0
    unsampled: int = 0
    withdrawn: int = 0
    renamed: int = 0
    renamed_ids: dict[str, str] = field(default_factory=dict)
    gone_decided: int = 0
    gone_decided_ids: tuple[str, ...] = ()
    again: int = 0
    checked: int = 0
    unchecked: int = 0
    unchecked_open: int = 0
    expired: int = 0
    held: int = 0
    held_ids: tuple[str, ...] = ()
    with_effects: int = 0
    with_effects_ids: tuple[str, ...] = ()
    effects: dict[str, int] = field(default_factory=dict)
    decided: int = 0
    discarded_decisions: int = 0
    discarded_samples: int = 0
    uncovered: int = 0
    up_to_date: int = 0
    ignored: int = 0
    dropped_columns: tuple[str, ...] = ()
    skipped: tuple[str, ...] = ()
    jobs: tuple[str, ...] = ()
    stops: dict[Risk, str] = field(default_factory=dict)
    forecast: CostForecast | None = None
    store_bytes: int | None = None
    store_warning: str = ""
    superseded_bytes: int = 0
    waves: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as plain data for JSON."""
        return asdict(self)

    @property
    def summary(self) -> str:
        """One line with the counts and the first skipped files."""
        counts = "all rows are new"
        if self.new is not None:
            counts = (
                f"{self.new:,} new, {self.unchanged:,} unchanged, {self.changed:,} changed, "
                f"{self.stale:,} stale, {self.gone:,} gone; {self.again:,} to run again"
            )
        if self.new and self.unsampled:
            counts += f"; a sample of {format_count(self.new - self.unsampled, 'new row')} starts"
        if self.checked:
            counts += f"; {self.checked:,} only to check"
        if self.renamed:
            counts += f"; {self.renamed:,} renamed"
        names = ", ".join(self.skipped[:_MAX_LISTED])
        return f"Plan: {counts}." + (
            names and f" Skipped {format_count(len(self.skipped), 'file')}: {names}"
        )

    def warnings(self) -> Iterator[str]:
        """Yield a description of the rows that need attention, without any of their data."""
        if self.forecast is not None and self.forecast.shortfall:
            yield self.forecast.shortfall
        if self.store_warning:
            yield self.store_warning
        if self.erased:
            rows = format_count(self.erased, "erased row is", "erased rows are")
            yield f"{rows} skipped."
        if self.dropped_columns:
            yield describe_dropped_columns(self.dropped_columns)
        if self.unchecked:
            yield describe_unchecked_rows(self.unchecked)
        if self.expired:
            rows = format_count(
                self.expired,
                "row runs again from the start, because its log has",
                "rows run again from the start, because their logs have",
            )
            yield (
                f"{rows} expired. Such a row fails if it has effects, or if its input is not "
                "available."
            )
        if self.ignored:
            yield (
                f"The input has {self.ignored:,} new, edited or removed rows that this command "
                "ignores. To apply them, run the batch with its input."
            )
        if self.withdrawn:
            rows = format_count(self.withdrawn, "unfinished row has", "unfinished rows have")
            yield f"{rows} left the input. Such a row does not continue unless it returns."
        if self.gone_decided:
            rows = format_count(
                self.gone_decided,
                "row with decisions of reviewers is",
                "rows with decisions of reviewers are",
            )
            yield (
                f"{rows} gone, and other rows are new. The decisions do not apply to the new rows."
            )
        if self.held:
            rows = format_count(self.held, "row is held, and does", "rows are held, and do")
            yield (
                f"{rows} not run without a retry by id. Such a row has changed after an effect or "
                "a cancellation, is invalid, or is missing from the input. Look at it first."
            )
        yield from self._warnings_about_retries()

    def _warnings_about_retries(self) -> Iterator[str]:
        if self.with_effects:
            rows = format_count(
                self.with_effects, "row that runs again has", "rows that run again have"
            )
            yield (
                f"{rows} effects. Equal calls receive their receipts. A row that changes or omits "
                "an effect asks a human, who can answer that it is the same action. With "
                "allow='changed_effects' (--allow changed_effects), a changed effect runs in "
                "addition to the earlier one."
            )
        if self.decided:
            rows = format_count(self.decided, "row that runs again has", "rows that run again have")
            yield (
                f"{rows} decisions of reviewers. A new output waits for review unless it agrees "
                "with an accepted value."
            )
        if self.discarded_samples or self.discarded_decisions:
            yield (
                f"The samples of {format_count(self.discarded_samples, 'row')} and the decisions "
                f"of {format_count(self.discarded_decisions, 'row')} are discarded. An error bound "
                "does not cover these rows."
            )
        if self.uncovered:
            rows = format_count(self.uncovered, "row runs", "rows run")
            yield (
                f"{rows} again under an error bound. It does not cover the rows whose outputs are "
                "drawn again, which are marked as accepted='redrawn'."
            )
        if self.up_to_date:
            rows = format_count(self.up_to_date, "selected row does", "selected rows do")
            yield (
                f"{rows} not run again, because no change was found since the last success. Fork "
                "the batch at a step, or raise its version."
            )

    def __str__(self) -> str:
        rows = [f"Held: {', '.join(map(repr, self.held_ids))}"] if self.held_ids else []
        rows += [f"Renamed: {old!r} to {new!r}" for old, new in self.renamed_ids.items()]
        if self.gone_decided:
            rows += [f"Gone with decisions: {', '.join(map(repr, self.gone_decided_ids))}"]
        if self.with_effects:
            names = [f"{name!r} in {count:,}" for name, count in self.effects.items()]
            rows += [f"With effects: {', '.join(map(repr, self.with_effects_ids))}"]
            rows += [f"Effects: {', '.join(names[:_MAX_LISTED])}"]
        if self.waves:
            rows += [f"Steps that run in waves: {', '.join(self.waves)}"]
        lines = [self.summary, *self.jobs, *self._forecast_lines(), *self.warnings(), *rows]
        return "\n".join([*lines, *_stop_texts(self.stops)])

    def _forecast_lines(self) -> Iterator[str]:
        if self.forecast is not None:
            yield str(self.forecast)
        if self.again and self.forecast is not None and self.forecast.based_on:
            rows = format_count(self.again, "row that runs", "rows that run")
            yield f"The forecast excludes the {rows} again."
        if self.store_bytes is not None and self.store_bytes >= LARGE_BYTES:
            yield f"Memory of the store: about {size_text(self.store_bytes)} more."
        if self.superseded_bytes:
            yield (
                f"Archive: about {size_text(self.superseded_bytes)} of replaced pages stay for "
                "backups of the store (backup_window_s)."
            )

    def _repr_pretty_(self, printer: Any, _: bool) -> None:
        """Show the plan in a notebook as it is printed."""
        printer.text(str(self))


def describe_dropped_columns(columns: Collection[str]) -> str:
    """Return the warning about rows that keep their results without some of their columns."""
    return (
        f"These columns are no longer read: {', '.join(map(repr, columns)):.500}. Rows that are "
        "otherwise equal keep their results, which may have used them."
    )


def describe_unchecked_rows(rows: int) -> str:
    """Return the warning about rows whose checks have changed."""
    return (
        f"{format_count(rows, 'row has', 'rows have')} not run with the current checks. Check the "
        "stored outputs with retry(stale=True) (batch retry NAME --stale)."
    )


def _stop_texts(stops: dict[Risk, str]) -> list[str]:
    """Complete each reason, which ends in an alternative, or in a condition and a comma."""
    return [
        f"{text}{'' if text.endswith(',') else ', or'} pass allow={risk!r} (--allow {risk})."
        for risk, text in stops.items()
    ]


def reject(batch: str, stops: dict[Risk, str]) -> None:
    """Raise PlanRejected if there are any reasons to stop."""
    if stops:
        message = " ".join([f"Batch {batch!r} was not changed.", *_stop_texts(stops)])
        raise PlanRejected(message, batch=batch, risks=tuple(stops))


def parse_risks(allow: str | Collection[str]) -> frozenset[Risk]:
    """Return the values of an `allow` argument, or raise InvalidConfig."""
    given = {allow} if isinstance(allow, str) else set(allow)
    if not given <= set(RISKS):
        raise InvalidConfig(f"allow must be one or more of {', '.join(RISKS)}, got {allow!r}.")
    if {"deleted_rows", "partial_input"} <= given:
        raise InvalidConfig(
            "allow must have only one of deleted_rows and partial_input, got both. Missing rows "
            "leave the batch with the first, and stay with the second."
        )
    return frozenset(risk for risk in RISKS if risk in given)
