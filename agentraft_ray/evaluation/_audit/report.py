"""The report of a certification, as text and as a plot."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray._util.display import format_count
from agentraft_ray._util.extras import importing_extra
from agentraft_ray._util.intervals import Proportion
from agentraft_ray._util.terminal import table_text
from agentraft_ray.evaluation._audit.estimate import ErrorBreakdown
from agentraft_ray.pipeline import ErrorBound


@dataclass(frozen=True)
class PolicyResult:
    """The measurement of one policy on a sample.

    Attributes:
        name: A name such as "cheapest model alone", or "".
        stages: The voters of each stage.
        threshold: The highest score that passes, or None for the verifier's own verdict.
        wrong: The wrong share of the shipped results.
        review: The share of rows that did not ship.
        cost: The mean cost of a row's samples and verdicts, in calls of the strongest model.
        passed_after: The number of labels after which the policy first passed its test, or None.
        is_certified: Whether it has passed, and all labels together are still within the limit.
    """

    name: str
    stages: tuple[tuple[str, ...], ...]
    threshold: float | None
    wrong: Proportion
    review: Proportion
    cost: float
    passed_after: int | None
    is_certified: bool

    def __str__(self) -> str:
        text = ", else ".join(" + ".join(stage) for stage in self.stages) or "the step"
        text += "" if self.threshold is None else f"; score at most {self.threshold:g}"
        return f"{text} ({self.name})" if self.name else text


@dataclass(frozen=True)
class BoundReport:
    """The result of `Audit.calibrate`. Print it for a table of all policies.

    Attributes:
        bound: The bound for `Vote(calibration=)`, or None if no policy is certified.
        selected: The certified policy with the lowest cost of models and reviews, or None.
        policies: All candidates.
        max_error_rate: The limit that was tested.
        tries: The number of this try.
        risk: The probability that this try certifies a policy for any limit that it exceeds.
        is_priced: False if a price is unknown, so that every call costs 1.
        more_labels: About how many more labels would certify a policy, or a cheaper policy than
            `selected`. None if that is not expected within 10,000 labels.
        errors: The errors of the selected policy by field and by class.
    """

    bound: ErrorBound | None
    selected: PolicyResult | None
    policies: tuple[PolicyResult, ...]
    max_error_rate: float
    tries: int
    risk: float
    is_priced: bool
    more_labels: int | None = None
    errors: ErrorBreakdown | None = None

    @property
    def missed_classes(self) -> dict[str, Proportion]:
        """The classes for which the selected policy ships a wrong value in most rows."""
        classes = self.errors.classes if self.errors else {}
        return {name: share for name, share in classes.items() if 2 * share.count > share.of}

    def _status(self, policy: PolicyResult) -> str:
        if policy is self.selected:
            return "selected"
        return "certified" if policy.is_certified else ""

    def __str__(self) -> str:
        rows = [
            (self._status(item), item.wrong, f"{item.review.rate:.1%}", f"{item.cost:.2f}", item)
            for item in self.policies
        ]
        lines = [table_text([("", "wrong of shipped", "review", "cost", "policy"), *rows])]
        if self.policies[0].stages:
            lines.append(
                "A call of the strongest model costs 1."
                if self.is_priced
                else "Every call costs 1, because prices are missing. Set them with wrap(prices=)."
            )
        return "\n".join([*lines, *(self.errors.lines() if self.errors else ()), *self._findings()])

    def _findings(self) -> Iterator[str]:
        limit = f"{100 * self.max_error_rate:g}%"
        more = f"About {format_count(self.more_labels or 0, 'more label')} would probably certify"
        yield f"Try {self.tries} on this batch has a risk of {100 * self.risk:.2g}%."
        if self.bound is None:
            yield f"No policy can be certified for an error rate of {limit}."
            yield (
                f"{more} one. Continue the audit, if necessary with a larger --size."
                if self.more_labels
                else "At these rates, more labels will not help. Allow more errors, or "
                "change the step."
            )
            return
        if self.more_labels:
            yield f"{more} a cheaper policy."
        yield (
            f"With {self.bound.confidence:.0%} confidence, at most {limit} of the results "
            f"that step {self.bound.step!r} ships automatically are wrong under: {self.selected}"
        )
        if self.bound.uncovered:
            yield f"Not compared, and not covered: {'; '.join(self.bound.uncovered)}."
        if self.errors:
            yield from self.errors.caveats()
        if missed := self.missed_classes.items():
            texts = (
                f"{name!r} in {share.count} of {format_count(share.of, 'row')}"
                for name, share in missed
            )
            yield f"Warning: this policy misses {', '.join(texts)}."

    def plot(self, path: Path | str) -> None:
        """Plot the error rate against the review share and the cost, as an SVG, PNG or PDF file.

        Raises:
            MissingExtra: The extra `report` is not installed.
        """
        with importing_extra("BoundReport.plot", "report"):
            from matplotlib.figure import Figure  # noqa: PLC0415

        figure = Figure(figsize=(10, 4.5), layout="constrained")
        left, right = figure.subplots(1, 2, sharey=True)

        def mark(label: str, items: list[PolicyResult], marker: str, color: str, size: int) -> None:
            errors = [100 * (item.wrong.rate or 0) for item in items]
            reviews = [100 * (item.review.rate or 0) for item in items]
            style = {"marker": marker, "edgecolors": color, "facecolors": "none", "s": size}
            left.scatter(reviews, errors, label=label, **style)
            right.scatter([item.cost for item in items], errors, **style)

        for status, color, size in (
            ("", "gray", 20),
            ("certified", "C0", 20),
            ("selected", "C2", 260),
        ):
            items = [item for item in self.policies if self._status(item) == status]
            mark(
                status or "not certified", [one for one in items if one.wrong.of], "o", color, size
            )
        for item, marker in zip((one for one in self.policies if one.name), "vs^", strict=False):
            mark(item.name, [item], marker, "black", 120)
        for axes, label in ((left, "limit"), (right, None)):
            axes.axhline(100 * self.max_error_rate, color="C3", linestyle="--", label=label)
        left.set(xlabel="rows in review (%)", ylabel="wrong results (% of shipped)")
        right.set(xlabel="cost (strongest model = 1)" if self.is_priced else "calls per row")
        figure.legend(loc="outside lower center", ncols=4, frameon=False)
        figure.savefig(path)
