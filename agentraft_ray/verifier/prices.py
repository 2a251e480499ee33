"""The cost of a model's calls. A price comes from the user's table, else from genai-prices (extra ``prices``), or it is unknown."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

from agentraft_ray.blocking import in_thread
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.providers.base import MAY_BE_BILLED, Completion
from agentraft_ray.taxonomy import FREE, Cost, VerifierFault

__all__ = ["OWN_CALL", "Billing", "Price", "PriceTable", "usd_of"]

_PER = 1_000_000
_CATALOGUE_NAMES = {"bedrock": "aws", "gemini": "google"}  # providers that genai-prices knows under another name


@dataclass(frozen=True, slots=True)
class Price:
    """US dollars per million tokens. `cached_input` is for tokens that the provider had in its own cache; None: as for all others.

    >>> Price(input=1.0, output=5.0).of(1_000_000, 100_000)
    1.5
    """

    input: float
    output: float
    cached_input: float | None = None

    def __post_init__(self) -> None:
        if not all(0 <= one < float("inf") for one in (self.input, self.output, self.cached_input or 0.0)):
            raise InvalidConfig(f"prices are numbers from 0 up, in US dollars per million tokens, not {self!r}")

    def of(self, tokens_in: int, tokens_out: int, tokens_cached: int = 0) -> float:
        """US dollars for one call; `tokens_cached` are among `tokens_in`."""
        cached = self.input if self.cached_input is None else self.cached_input
        return ((tokens_in - tokens_cached) * self.input + tokens_cached * cached + tokens_out * self.output) / _PER


PriceTable = Mapping[str, Price]
"""Prices by model, or by ``provider:model``."""


def usd_of(
    table: PriceTable,
    provider: str,
    model: str,
    tokens_in: int,
    tokens_out: int,
    tokens_cached: int = 0,
    *,
    base_url: str | None = None,
) -> float | None:
    """The price of a call in US dollars; None if unknown, never 0 for that reason.

    `base_url` = where the call goes, if not to the provider itself: a server of one's own has no list price.
    """
    own = table.get(f"{provider}:{model}") or table.get(model)
    if own is not None:
        return own.of(tokens_in, tokens_out, tokens_cached)
    catalogue = _catalogue()
    if catalogue is None:
        return None
    where = {"provider_api_url": base_url} if base_url else {"provider_id": _CATALOGUE_NAMES.get(provider, provider)}
    try:
        usage = catalogue.Usage(input_tokens=tokens_in, output_tokens=tokens_out, cache_read_tokens=tokens_cached)
        return float(catalogue.calc_price(usage, model, **where).total_price) or None  # a model without a price comes out at 0
    except (LookupError, ValueError):
        return None


async def load_catalogue() -> None:
    """Load the list prices, if their package is there, in a thread: it takes a good part of a second."""
    if not _catalogue.cache_info().currsize:
        await in_thread(_catalogue)


@cache
def _catalogue() -> Any:
    if importlib.util.find_spec("genai_prices") is None:
        return None
    import genai_prices  # noqa: PLC0415 - an extra

    with contextlib.suppress(LookupError):
        genai_prices.calc_price(genai_prices.Usage(input_tokens=1), "any", provider_id="openai")  # which reads the tables
    return genai_prices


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
