"""The service tiers of the providers."""

from collections.abc import Mapping
from typing import Any

FLEX_TIMEOUT_S = 900.0
"""The time limit of a request on the flex tier, which may queue for up to 15 minutes."""

JOB_TIER = "batch"
"""The tier of the requests in a provider's batch job."""

JOB_PRICE_SHARE = 0.5
"""The share of the standard price that OpenAI and Anthropic charge in a job."""


def requested_tier(request: Mapping[str, Any]) -> str | None:
    """Return the service tier in the body or the options of any provider's request, or None."""
    tier = request.get("service_tier") or request.get("serviceTier")
    tier = tier.get("type") if isinstance(tier, dict) else tier
    return tier.lower() if isinstance(tier, str) else None
