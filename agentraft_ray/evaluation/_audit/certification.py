"""Selection of the cheapest policy whose error rate passes an exact binomial test.

The method is Learn-then-Test (Angelopoulos et al. 2021, arXiv:2110.01052). Each sequence of
policies is tested with the fallback procedure (Wiens 2003, Pharmaceutical Statistics 2, 211-215):
a certified policy passes its share of the risk on to the next policy.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from agentraft_ray._util.intervals import Proportion, binomial_cdf
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._audit.policies import Policy
from agentraft_ray.evaluation._audit.report import BoundReport, PolicyResult
from agentraft_ray.pipeline import ErrorBound

__all__ = ["REVIEW_COST", "LabelledResult", "PolicyOutcomes"]

REVIEW_COST = 10.0
_RISK = 0.1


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
        sequences: The order of the tests, with each policy's share of the risk.
        names: The policies that every report includes.
        outcomes: The result of each policy on each row. A call of the strongest model costs 1.
        is_priced: False if a price is unknown, so that every call costs 1.
        uncovered: See `ErrorBound.uncovered`.
    """

    step: str
    digests: dict[str, str]
    sequences: list[list[tuple[Policy, float]]]
    names: dict[str, Policy]
    outcomes: dict[Policy, list[LabelledResult]]
    is_priced: bool
    uncovered: tuple[str, ...] = ()

    def take(self, rows: Sequence[int]) -> PolicyOutcomes:
        """Return the outcomes on the rows with these indexes, to simulate another sample."""
        taken = {policy: [found[row] for row in rows] for policy, found in self.outcomes.items()}
        return replace(self, outcomes=taken)

    def certify(
        self, max_error_rate: float, *, review_cost: float = REVIEW_COST, tries: int = 1
    ) -> BoundReport:
        """Test the policies. Outside simulations, use `VoteAudit.calibrate`, which counts tries.

        Args:
            max_error_rate: The bound on the wrong share of shipped results.
            review_cost: The cost of one review, in calls of the strongest model.
            tries: The number of this try. Each try uses half of the remaining risk of 10 %.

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
        results, risk = {policy: self._result(policy) for policy in self.outcomes}, _RISK / 2**tries
        for sequence in self.sequences:
            level = 0.0
            for policy, share in sequence:
                level, wrong = level + share * risk, results[policy].wrong
                if binomial_cdf(wrong.count, wrong.of, max_error_rate) < level:
                    results[policy] = replace(results[policy], is_certified=True)
                else:
                    level = 0.0
        best = min(
            (result for result in results.values() if result.is_certified),
            key=lambda result: result.cost + review_cost * (result.review.rate or 0),
            default=None,
        )
        bound = (
            None
            if best is None
            else ErrorBound(
                step=self.step,
                max_error_rate=float(max_error_rate),
                confidence=1 - _RISK,
                stages=best.stages,
                threshold=best.threshold,
                wrong=best.wrong,
                review=best.review,
                digests=self.digests,
                uncovered=self.uncovered,
            )
        )
        return BoundReport(
            bound, best, tuple(results.values()), max_error_rate, tries, risk, self.is_priced
        )

    def _result(self, policy: Policy) -> PolicyResult:
        size = len(rows := self.outcomes[policy])
        shipped, wrong, cost = map(sum, zip(*rows, strict=True))
        return PolicyResult(
            ", ".join(name for name, named in self.names.items() if named == policy),
            tuple(tuple(seat.voter for seat in stage) for stage in policy.stages),
            policy.threshold,
            Proportion(wrong, shipped),
            Proportion(size - shipped, size),
            cost / size,
        )
