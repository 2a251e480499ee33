"""Recognition of the `ctx.spend` calls that report usage which the meter has already charged."""

import math
from collections import deque

from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray.taxonomy import FREE, Cost

_MAX_CALLS = 10_000


class Unreported:
    """The metered calls of one execution that step code has not reported.

    A report must match one call, or the sum of the latest calls. Anything else is further usage.
    """

    def __init__(self) -> None:
        self._calls: deque[tuple[Cost, ModelUsage]] = deque(maxlen=_MAX_CALLS)
        self._rest: Cost | None = None  # The other half of a report of only input or only output.

    def add(self, cost: Cost, usage: ModelUsage) -> None:
        """Remember a metered call."""
        self._calls.append((cost, usage))

    def claim(self, report: Cost) -> list[Cost]:
        """Remove the calls that a report describes, and return their costs."""
        if self._rest is not None and report.tokens == self._rest.tokens:
            rest = self._rest
            self._rest = None
            return [rest]
        total = FREE
        cached = 0
        for count, (cost, usage) in enumerate(reversed(self._calls), 1):
            own_cached = usage.cache_read_tokens + usage.cache_write_tokens
            total = total + cost
            cached = cached + own_cached
            if _describes(report, total, cached):
                return [self._calls.pop()[0] for _ in range(count)]
            is_whole = _describes(report, cost, own_cached)
            if is_whole or 0 < report.tokens in (usage.input_tokens, usage.output_tokens):
                del self._calls[-count]
                if not is_whole:
                    usd = max(0.0, cost.usd_at_least - report.usd_at_least)
                    self._rest = Cost(cost.tokens - report.tokens, usd)
                return [cost]
        return []


def _describes(report: Cost, metered: Cost, cached_tokens: int) -> bool:
    if report.tokens:  # The counts of Anthropic and Bedrock exclude the cache.
        return report.tokens in (metered.tokens, metered.tokens - cached_tokens)
    if not report.usd:
        return False
    if metered.usd is None:  # A call without tokens, such as an image, can only be given a price.
        return not metered.tokens
    return math.isclose(report.usd, metered.usd, rel_tol=1e-3)
