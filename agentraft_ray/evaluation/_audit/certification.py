"""Selection of the cheapest policy whose error rate passes an anytime-valid test.

Each policy has a test by betting (Waudby-Smith and Ramdas 2024, JRSS B 86, 1-27), and an equal
share of the risk. The wealth of a test grows with the limit. A false certificate for any limit, at
any number of labels, therefore implies that the wealth at the policy's true rate has reached
1 / share. By Ville's inequality, the probability of that is at most the share.

Users look at a result and then label more rows, which would invalidate a binomial test. Users also
choose the limit after seeing the error rate, so the risk is not passed along a fixed sequence of
policies. Together, these choices need up to twice the labels. Whole policies are tested, as in
Learn-then-Test (Angelopoulos et al. 2021, arXiv:2110.01052), because each retry is another chance
to pass by mistake.
"""

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

from agentraft_ray._util.intervals import Proportion
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._audit.policies import Policy
from agentraft_ray.evaluation._audit.report import BoundReport, PolicyResult
from agentraft_ray.pipeline import ErrorBound

REVIEW_COST = 10.0
_RISK = 0.1
_FIRST_RISK = 0.08
_BETS = (0.1, 0.3, 0.5, 0.7)  # The error rates that the test bets on, as fractions of the limit.
_MAX_RESULTS = 10**9
_MAX_FORECAST = 10_000


def risk_of(tries: int) -> float:
    """Return the risk of a try. The risks of all tries add up to 10 %."""
    return _FIRST_RISK if tries == 1 else (_RISK - _FIRST_RISK) / (tries * (tries - 1))


@lru_cache(maxsize=4096)
def required_results(wrong: int, limit: float, risk: float) -> int:
    """Return the least number of results that certifies a limit if `wrong` of them are wrong.

    >>> required_results(0, 0.05, 0.1)
    66
    """

    def is_enough(right: int) -> bool:
        logs = [
            wrong * math.log(bet) + right * math.log((1 - bet * limit) / (1 - limit))
            for bet in _BETS
        ]
        top = max(logs)
        return top + math.log(risk * sum(math.exp(log - top) for log in logs) / len(logs)) >= 0

    return wrong + bisect.bisect_left(range(_MAX_RESULTS), True, key=is_enough)


class LabelledResult(NamedTuple):
    """The labelled result of a policy on one row."""

    is_shipped: bool
    is_wrong: bool
    cost: float


@dataclass(frozen=True, kw_only=True)
class PolicyOutcomes:
    """The labelled results of all candidate policies on an audit's sample.

    Attributes:
        step: The name of the step.
        digests: See `ErrorBound.digests`.
        names: The policies that every report includes.
        outcomes: The result of each policy on each row, in the drawn order. A call of the strongest
            model costs 1.
        is_priced: False if a price is unknown, so that every call costs 1.
        uncovered: See `ErrorBound.uncovered`.
        fleet: See `ErrorBound.fleet`.
    """

    step: str
    digests: dict[str, str]
    names: dict[str, Policy]
    outcomes: dict[Policy, list[LabelledResult]]
    is_priced: bool
    uncovered: tuple[str, ...] = ()
    fleet: tuple[str, ...] = ()

    def take(self, rows: Sequence[int]) -> PolicyOutcomes:
        """Return the outcomes on the rows with these indexes, to simulate another sample."""
        taken = {policy: [found[row] for row in rows] for policy, found in self.outcomes.items()}
        return replace(self, outcomes=taken)

    def certify(
        self, max_error_rate: float, *, review_cost: float = REVIEW_COST, tries: int = 1
    ) -> BoundReport:
        """Test the policies. Outside simulations, use `Audit.calibrate`, which counts tries.

        Args:
            max_error_rate: The bound on the wrong share of shipped results.
            review_cost: The cost of one review, in calls of the strongest model.
            tries: The number of this try. All tries share a risk of 10 %.

        Raises:
            InvalidConfig: An argument is out of range.
        """
        if not 0 < max_error_rate < 1:
            raise InvalidConfig(
                f"max_error_rate must be above 0 and below 1, got {max_error_rate}. Pass 0.05 for "
                "5%."
            )
        if not 0 <= review_cost < math.inf:
            raise InvalidConfig(f"review_cost must be finite and at least 0, got {review_cost}.")
        if tries < 1:
            raise InvalidConfig(f"tries must be at least 1, got {tries}.")
        limit = float(max_error_rate)
        share = risk_of(tries) / len(self.outcomes)
        results = tuple(self._result(policy, limit, share) for policy in self.outcomes)

        def total(result: PolicyResult) -> float:
            return result.cost + review_cost * (result.review.rate or 0)

        best = min((result for result in results if result.is_certified), key=total, default=None)
        better = (result for result in results if best is None or total(result) < total(best))
        forecasts = (_more_labels(result, limit, share) for result in better)
        return BoundReport(
            None if best is None else self._build_error_bound(best, limit),
            best,
            results,
            limit,
            tries,
            risk_of(tries),
            self.is_priced,
            min(filter(None, forecasts), default=None),
        )

    def _result(self, policy: Policy, limit: float, risk: float) -> PolicyResult:
        size = len(rows := self.outcomes[policy])
        shipped, wrong, cost = map(sum, zip(*rows, strict=True))
        passed_after = _passed_after(rows, limit, risk)
        return PolicyResult(
            ", ".join(name for name, named in self.names.items() if named == policy),
            tuple(tuple(planned.voter for planned in stage) for stage in policy.stages),
            policy.threshold,
            Proportion(wrong, shipped),
            Proportion(size - shipped, size),
            cost / size,
            passed_after,
            passed_after is not None and wrong <= limit * shipped,
        )

    def _build_error_bound(self, result: PolicyResult, limit: float) -> ErrorBound:
        return ErrorBound(
            step=self.step,
            max_error_rate=limit,
            confidence=1 - _RISK,
            stages=result.stages,
            threshold=result.threshold,
            wrong=result.wrong,
            review=result.review,
            digests=self.digests,
            uncovered=self.uncovered,
            fleet=self.fleet,
        )


def _passed_after(rows: Sequence[LabelledResult], limit: float, risk: float) -> int | None:
    """Return the number of rows after which the test first passes, or None."""
    shipped = 0
    wrong = 0
    required = required_results(0, limit, risk)
    for count, (is_shipped, is_wrong, _) in enumerate(rows, 1):
        shipped += is_shipped
        if is_wrong:
            wrong += 1
            required = required_results(wrong, limit, risk)
        elif shipped >= required:
            return count
    return None


def _more_labels(result: PolicyResult, limit: float, risk: float) -> int | None:
    """Return about how many more labels would certify a policy at its present rates, or None."""
    size = result.review.of
    wrong = result.wrong.count
    shipped = result.wrong.of
    if wrong < limit * shipped:
        for more in range(10, _MAX_FORECAST - size, 10):
            factor = 1 + more / size
            if shipped * factor >= required_results(round(wrong * factor), limit, risk):
                return more
    return None
