"""The cost of a model's calls: at most before a call, and as far as known after it."""

from __future__ import annotations

from collections.abc import Mapping

from agentraft_ray.providers.base import MAY_BE_BILLED, Completion
from agentraft_ray.taxonomy import FREE, Cost, VerifierFault
from agentraft_ray.verifier.prices import Price, PriceTable, load_catalogue, usd_of

__all__ = ["OWN_CALL", "Billing"]

OWN_CALL = "custom"
"""The provider of a call that is the user's own; it has no list price."""

_CHARS_PER_TOKEN = 4  # an estimate, where the call does not say how many tokens it took
_BYTES_PER_TOKEN_MIN = 3  # of UTF-8, before a call: English has 4 to 5, Chinese about 3


class Billing:
    """The price list for one model, with the user's own prices first. `max_tokens` bounds its answers, thinking included."""

    def __init__(self, provider: str, model: str, max_tokens: int, prices: PriceTable | None, base_url: str | None = None) -> None:
        self._provider = provider
        self._model = model
        self._max_tokens = max_tokens
        self._prices: Mapping[str, Price] = dict(prices or {})
        self._base_url = base_url

    async def most(self, prompt: str) -> Cost:
        """What a call costs at the most, going by the length of its prompt."""
        if self._provider != OWN_CALL:
            await load_catalogue()
        tokens_in = len(prompt.encode("utf-8", "replace")) // _BYTES_PER_TOKEN_MIN + 1
        return Cost(tokens_in + self._max_tokens, self._usd(self._model, tokens_in, self._max_tokens, 0))

    def cost(self, answer: object, prompt: str) -> Cost | None:
        """The cost of a call that ended with `answer` (a completion, a text, a fault); None if unknown."""
        if isinstance(answer, VerifierFault):
            return None if answer.kind in MAY_BE_BILLED else FREE
        if not isinstance(answer, Completion) or not answer.tokens_in + answer.tokens_out:
            said = answer.text if isinstance(answer, Completion) else answer if isinstance(answer, str) else ""
            return Cost((len(prompt) + len(said)) // _CHARS_PER_TOKEN, None)
        tokens = (answer.tokens_in, answer.tokens_out, answer.tokens_cached)
        names = [answer.model or self._model, self._model]  # a dated version may have answered for the one that was asked
        prices = (self._usd(name, *tokens) for name in sorted(names, key=self._has_list_price_only))
        return Cost(answer.tokens_in + answer.tokens_out, next((usd for usd in prices if usd is not None), None))

    def _has_list_price_only(self, model: str) -> bool:
        return self._prices.keys().isdisjoint((model, f"{self._provider}:{model}"))

    def _usd(self, model: str, tokens_in: int, tokens_out: int, tokens_cached: int) -> float | None:
        if self._provider == OWN_CALL and not self._prices:
            return None
        return usd_of(self._prices, self._provider, model, tokens_in, tokens_out, tokens_cached, base_url=self._base_url)
