"""The error rate of a batch's results, in total, by field and by class."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from agentraft_ray._util.display import format_count
from agentraft_ray._util.intervals import Estimate, Proportion
from agentraft_ray._util.terminal import table_text
from agentraft_ray.evaluation._audit.sample import Grades
from agentraft_ray.evaluation._measurement.report import VerifierReport

_MAX_LINES = 10


@dataclass(frozen=True)
class ErrorBreakdown:
    """The errors among the rows whose correct value is known, worst first.

    Attributes:
        fields: The share of the shipped rows in which a field is wrong, for each field with errors.
        classes: The share of an expected class that shipped with another value. A class is a value
            of the output or of a field, such as ``kind = fraud``, whose values repeat.
        omitted: The number of wrong results whose correct value is not known.
    """

    fields: dict[str, Proportion]
    classes: dict[str, Proportion]
    omitted: int

    def caveats(self) -> Iterator[str]:
        """Yield a sentence if the tables are incomplete."""
        if self.omitted and (self.fields or self.classes):
            yield (
                f"Fields and classes omit {format_count(self.omitted, 'error')} without a correct "
                "value."
            )

    def lines(self) -> Iterator[str]:
        """Yield a table of the worst fields, and a table of the worst classes."""
        for title, shares in (("field", self.fields), ("expected class", self.classes)):
            if rows := [(name, share) for name, share in shares.items() if share.count]:
                yield table_text([(title, "wrong"), *rows[:_MAX_LINES]])


def count_errors(rows: Sequence[tuple[Grades, bytes | None]]) -> ErrorBreakdown:
    """Count the errors, given each row's grades and the digest of its shipped output or None."""
    fields = Counter[str]()
    sizes = Counter[tuple[str, str]]()
    misses = Counter[tuple[str, str]]()
    for grades, output in rows:
        wrong = grades.wrong.get(output or b"", [])
        fields.update(filter(None, wrong))
        sizes.update(grades.classes.items())
        # An error that is not attributed to a field counts for all fields.
        misses.update(item for item in grades.classes.items() if item[0] in wrong or wrong == [""])
    shipped = sum(grades.has_value and output is not None for grades, output in rows)
    distinct = Counter(name for name, _ in sizes)
    filled = Counter(name for name, _ in sizes.elements())
    classes = {
        f"{name} = {value}" if name else value: Proportion(misses[name, value], size)
        for (name, value), size in sizes.items()
        if 2 * distinct[name] <= filled[name]
    }
    shares = {name: Proportion(count, shipped) for name, count in fields.items()}
    omitted = sum(output in grades.wrong for grades, output in rows if not grades.has_value)
    return ErrorBreakdown(_worst_first(shares), _worst_first(classes), omitted)


def _worst_first(shares: Mapping[str, Proportion]) -> dict[str, Proportion]:
    """Sort by the lower confidence bound, so that 9 errors of 10 precede 1 of 1."""
    return dict(sorted(shares.items(), key=lambda item: (item[1].count and -item[1].low, item[0])))


@dataclass(frozen=True, kw_only=True)
class AuditEstimate:
    """The errors of a batch's results when they were drawn. Print it for a report.

    Attributes:
        rate: The wrong share of the results, with its 95 % interval.
        size: The number of sampled rows.
        labels: The number of labelled results that count.
        wrong: The number of these results that are wrong.
        unlabelled: The number of sampled rows that need a label.
        waiting: The number of labels that do not count yet, because an earlier row has no label.
        errors: The errors by field and by class.
        uncompared: The number of unlabelled rows whose known answer could not be compared.
        can_grow: Whether the batch has further rows to sample.
        is_outdated: Whether rows have been added or have run since the sample was drawn.
        collection: See `BatchStatus.collection`.
        shadow: The measurement of the verifier that was passed to `Audit.estimate`.
    """

    rate: Estimate
    size: int
    labels: int
    wrong: int
    unlabelled: int
    waiting: int
    errors: ErrorBreakdown
    uncompared: int
    can_grow: bool
    is_outdated: bool
    collection: str = ""
    shadow: VerifierReport | None = None

    def summary(self) -> Iterator[str]:
        """Yield the sentences of the report, without its tables."""
        if self.labels:
            labels = format_count(self.labels, "label")
            yield f"{self.rate} of the results {'were' if self.is_outdated else 'are'} wrong."
            yield f"This 95 % interval is based on {labels} ({self.wrong:,} wrong)."
        else:
            yield "No estimate yet: the first result of the sample has no label."
        if self.labels and (self.unlabelled or self.can_grow):
            more = format_count((3 if self.wrong else 1) * self.labels, "more label")
            yield f"About {more} would halve it."
        if self.collection:
            yield self.collection
        yield f"Rows left to label: {self.unlabelled:,} of {self.size:,}."
        if self.waiting:
            labels = format_count(
                self.waiting,
                "label does not count until the rows before it",
                "labels do not count until the rows before them",
            )
            yield f"{labels} are labelled."
        yield from self.errors.caveats()
        if self.uncompared:
            answers = format_count(self.uncompared, "known answer was", "known answers were")
            yield (
                f"{answers} not compared. They must be whole outputs, and need the pipeline "
                "(--pipeline) and any earlier --compare function."
            )
        if self.is_outdated:
            yield "Rows have changed since the sample was drawn. Draw it again to measure them."

    def __str__(self) -> str:
        shadow = [str(self.shadow)] if self.shadow else []
        return "\n".join([*self.summary(), *self.errors.lines(), *shadow])
