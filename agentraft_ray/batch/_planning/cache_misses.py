"""The warning that a random sample may cost more per row than its whole batch."""

from agentraft_ray._batch_table.counters import Amount

MISSED_CACHE = (
    "The sampled rows have read little from the prompt cache. If consecutive rows share a "
    "document, the whole batch may cost much less per row."
)

_MIN_INPUT_TOKENS = 500  # With less input in a row, a cache changes little.
_MAX_CACHED_SHARE = 0.5


def has_missed_cache(cost: Amount, rows: int) -> bool:
    """Return True if rows with this total cost have long prompts, and have mostly paid for them.

    A random sample rarely has several rows of one document, so it cannot show that saving.
    """
    is_long = rows > 0 and cost.input_tokens >= _MIN_INPUT_TOKENS * rows
    is_mostly_paid = cost.cached_tokens < _MAX_CACHED_SHARE * cost.input_tokens
    return is_long and is_mostly_paid and cost.nano_usd > 0
