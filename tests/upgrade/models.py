"""The replies of the models that the stored application calls."""

from __future__ import annotations

from agentraft_ray.testing.model_server import ProviderRequest, Reply

TOKENS_PER_CALL = 1_000


def reply(request: ProviderRequest) -> Reply:
    """Return 10, or another amount for each model if the claim is disputed."""
    amount = {"small": 11, "medium": 12, "large": 13}[request.model]
    text = f'{{"value": {amount if "disputed" in request.user else 10}}}'
    return Reply(text=text, tokens=(10, TOKENS_PER_CALL - 10))
