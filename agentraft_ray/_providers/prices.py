"""Computes the cost of model calls.

The cost is the charge that the provider reports. Otherwise the price comes from the user's table or
from genai-prices (extra ``prices``), or is unknown.
"""

import contextlib
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from types import MappingProxyType
from typing import Any

from agentraft_ray._providers.base import MAY_BE_BILLED, Completion
from agentraft_ray._providers.models import model_keys
from agentraft_ray._providers.registry import OPENAI_DECISIONS, PROVIDERS, VLLM
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._providers.tiers import JOB_PRICE_SHARE, JOB_TIER
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import missing_modules
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Price
from agentraft_ray.taxonomy import FREE, Cost, VerifierFault

__all__ = [
    "OWN_CALL",
    "Billing",
    "ModelPricing",
    "ModelUsage",
    "Price",
    "PriceTable",
    "checked_prices",
    "load_catalogue",
    "own_price",
    "pipeline_prices",
    "usd_of",
    "warn_estimated",
    "warn_unpriced",
]

_STANDARD_TIERS = frozenset(
    {"", "auto", "default", "on_demand", "standard", "standard_only", "unspecified"}
)

# Google and AWS charge half the standard price for tokens on the flex tier. The catalogue lacks it.
_HALF_PRICE_SELLERS = ("google", "aws")

PriceTable = Mapping[str, Price]
"""Prices by model name, or by ``provider:model``."""

pipeline_prices: ContextVar[PriceTable] = ContextVar(
    "agentraft_pipeline_prices", default=MappingProxyType({})
)
"""The table of ``wrap(prices=)`` while a verifier of that pipeline runs."""


def checked_prices(prices: PriceTable | None) -> dict[str, Price]:
    """Return a copy of a user's price table. Raises InvalidConfig if the table is invalid."""
    example = "Write prices={'my-model': Price(input=0.15, output=0.60)}."
    if prices is not None and not isinstance(prices, Mapping):
        raise InvalidConfig(
            f"prices must be a mapping from model names to Price, got {type(prices).__name__}. "
            f"{example}"
        )
    for name, price in (prices or {}).items():
        if not isinstance(name, str) or not name or name != name.strip():
            raise InvalidConfig(
                f"A key of prices must be a model name or 'provider:model', got {name!r}. {example}"
            )
        if not isinstance(price, Price):
            raise InvalidConfig(
                f"prices[{name!r}] must be a Price, got {type(price).__name__}. {example}"
            )
    return dict(prices or {})


@dataclass(frozen=True, slots=True)
class ModelPricing:
    """The facts about a request that select its price.

    Attributes:
        model: The model's name in the request.
        base_url: The URL of the server, or None for the provider's own.
        tier: The requested service tier, which applies unless the reply reports another.
        tables: The user's prices. The first table that lists the model overrides its list price.
    """

    provider: str
    model: str
    base_url: str | None
    tier: str | None
    tables: tuple[PriceTable, ...]

    def price(self, usage: ModelUsage) -> Cost:
        """Return the cost of a reply. Steps, checks, judges, jobs and forecasts all call this."""
        # Bedrock's price depends on the requested id.
        served = "" if self.provider == "bedrock" else usage.model
        # OpenAI's replies in a job report the standard tier.
        reported_tier = None if self.tier == JOB_TIER else usage.service_tier
        named = replace(
            usage,
            provider=self.provider,
            model=served or self.model,
            requested_model=self.model,
            base_url=self.base_url,
            service_tier=reported_tier or self.tier,
        )
        return Cost(
            usage.input_tokens + usage.output_tokens,
            usd_of(named, *self.tables),
            input_tokens=usage.input_tokens,
            cached_tokens=usage.cache_read_tokens,
        )


def usd_of(usage: ModelUsage, *tables: PriceTable) -> float | None:
    """Return the cost of a call in US dollars, or None if it is unknown.

    A charge that the provider has reported takes precedence. Otherwise the price comes from the
    first of `tables` that lists the model, whatever the service tier, or is the list price. On
    `JOB_TIER`, a table's price is multiplied by `JOB_PRICE_SHARE`.
    """
    if usage.usd:  # A charge of zero does not override the user's price.
        return usage.usd
    if usage.parts:
        shares = [usd_of(_part_of(usage, part), *tables) for part in usage.parts]
        return None if None in shares else sum(filter(None, shares))
    models = [name for name in dict.fromkeys((usage.model, usage.requested_model)) if name]
    own = own_price(usage.provider, models, *tables)
    if not usage.input_tokens + usage.output_tokens:  # the response did not report its usage
        return 0.0 if own is not None and not own.input + own.output else None
    if own is not None:
        searches = usage.web_searches + usage.file_searches
        if searches and own.search is None:
            return None
        share = JOB_PRICE_SHARE if usage.service_tier == JOB_TIER else 1.0
        return searches * (own.search or 0) / 1000 + share * own.of(
            usage.input_tokens,
            usage.output_tokens,
            usage.cache_read_tokens,
            usage.cache_write_tokens,
        )
    if usage.usd is not None:
        return usage.usd
    return next((usd for model in models if (usd := _list_price(usage, model)) is not None), None)


def own_price(provider: str, models: list[str], *tables: PriceTable) -> Price | None:
    """Return the price of a model in the first table that lists one of its names, or None."""
    found = (
        table[key]
        for table in tables
        if table
        for key in model_keys(provider, models)
        if key in table
    )
    return next(found, None)


def warn_unpriced(model: str, *, has_tokens: bool, provider: str = "") -> None:
    """Warn once for each model that the cost of its calls is unknown."""
    if provider == VLLM:
        warn_once(
            "A self-hosted model's cost in dollars is unknown. To count it as free, pass "
            "wrap(prices={%r: Price(input=0, output=0)}), or use --price.",
            f"{VLLM}:{model}",
        )
    elif has_tokens:
        warn_once(
            "The price of model %r is unknown for this endpoint and service tier, so the run's "
            "cost in dollars is unknown. Set it with wrap(prices={%r: Price(input=..., "
            "output=...)}). The extra agentraft-ray[prices] has only the providers' list prices.",
            model,
            model,
        )
    else:
        warn_once(
            "Model %r reported no token usage, so the run's cost is unknown. Enable usage "
            "reporting in its client.",
            model,
        )


def warn_estimated(model: str) -> None:
    """Warn once for each model that its usage is estimated."""
    warn_once(
        "Model %r reported no token usage, so its cost is estimated. For a stream of chat "
        "completions, pass stream_options={'include_usage': True}.",
        model,
    )


def _part_of(whole: ModelUsage, part: ModelUsage) -> ModelUsage:
    """Return a part of a call's usage with the details of the request."""
    is_same_model = part.model in ("", whole.model)
    return replace(
        part,
        provider=whole.provider,
        model=part.model or whole.model,
        base_url=whole.base_url,
        service_tier=whole.service_tier,
        requested_model=whole.requested_model if is_same_model else None,
    )


def _list_price(usage: ModelUsage, model: str) -> float | None:
    if usage.provider == OWN_CALL and not usage.base_url:
        return None  # Loading the catalogue would take most of a second.
    catalogue = _catalogue()
    if catalogue is None or usage.cache_write_12h_tokens:  # The catalogue has no such unit.
        return None
    context = {
        name: value.lower()
        for name, value in (("service_tier", usage.service_tier), ("speed", usage.speed))
        if value and value.lower() not in _STANDARD_TIERS
    }
    if context.get("service_tier") == JOB_TIER:
        del context["service_tier"]
        context["processing"] = JOB_TIER
    extras = [
        (unit, price, count)
        for unit, price, count in (
            ("cache_write_1h_tokens", "cache_write_1h_mtok", usage.cache_write_1h_tokens),
            ("web_searches", "web_searches_kcount", usage.web_searches),
            ("storage_searches", "storage_searches_kcount", usage.file_searches),
        )
        if count
    ]
    model = model.removeprefix("models/")
    seller = _seller(usage)
    if not _is_listed(catalogue, model, **seller):
        return None
    try:
        used = catalogue.Usage(
            input_tokens=usage.input_tokens,
            output_tokens=usage.output_tokens,
            cache_read_tokens=usage.cache_read_tokens,
            cache_write_tokens=usage.cache_write_tokens,
            **{unit: count for unit, _, count in extras},
        )
        found = catalogue.calc_price(used, model, price_context=context or None, **seller)
    except LookupError, ValueError:
        return None
    share = 1.0
    if context and not _has_variant(found, context):
        is_flex = context == {"service_tier": "flex"} and found.provider.id in _HALF_PRICE_SELLERS
        # The catalogue lacks the price of a job for some older models.
        if not (is_flex or context == {"processing": JOB_TIER}) or extras:
            return None
        share = 0.5
    # The catalogue ignores the units for which a model has no price.
    if any(getattr(found.model_price, price, None) is None for _, price, _ in extras):
        return None
    # The catalogue returns 0 for a model without a price.
    return share * float(found.total_price) or None


@lru_cache(maxsize=1024)
def _is_listed(catalogue: Any, model: str, **seller: str) -> bool:
    """Return whether the catalogue knows a model. It caches only the lookups that succeed."""
    try:
        catalogue.calc_price(catalogue.Usage(input_tokens=1), model, **seller)
    except (LookupError, ValueError) as error:
        return not isinstance(error, LookupError)
    return True


def _seller(usage: ModelUsage) -> dict[str, str]:
    """Return the arguments of `calc_price` that select a provider."""
    is_openai = not usage.base_url or PROVIDERS["openai"].owns(usage.base_url)
    # Decisions have their own prices, although they share their URL and model with chats.
    if usage.base_url and not (usage.provider == OPENAI_DECISIONS and is_openai):
        return {"provider_api_url": usage.base_url}
    return {"provider_id": usage.provider}


def _has_variant(found: Any, context: Mapping[str, str]) -> bool:
    """Return whether the catalogue has a price for this service tier and speed.

    For other tiers, the catalogue silently returns the standard price.
    """
    # A reseller's fallback ignores the tier.
    is_own = any(found.model is model for model in found.provider.models)
    return is_own and any(variant.when == context for variant in found.model.price_variants or ())


async def load_catalogue() -> None:
    """Load the list prices in a thread, because that takes most of a second."""
    if not _catalogue.cache_info().currsize:
        await runtime_threads.run(_catalogue)


@cache
def _catalogue() -> Any:
    if missing_modules("prices"):
        return None
    import genai_prices  # noqa: PLC0415 - optional dependency

    with contextlib.suppress(LookupError):
        # The first lookup loads the price tables.
        genai_prices.calc_price(genai_prices.Usage(input_tokens=1), "any", provider_id="openai")
    return genai_prices


OWN_CALL = "custom"
"""The provider name of a user-supplied completion function, which has no list price."""

_CHARS_PER_TOKEN = 4  # an estimate for calls that do not report their token usage
# UTF-8 bytes, for estimates before a call: 4 to 5 in English, about 3 in Chinese.
MIN_BYTES_PER_TOKEN = 3


class Billing:
    """The costs of a verifier's requests to one model. Its own `prices` override the pipeline's."""

    def __init__(
        self,
        provider: str,
        model: str,
        prices: PriceTable | None,
        base_url: str | None = None,
        tier: str | None = None,
    ) -> None:
        self._pricing = ModelPricing(provider, model, base_url, tier, (checked_prices(prices),))

    async def max_cost(self, prompt: str, max_tokens: int = 0, file_tokens: int = 0) -> Cost:
        """Return the highest expected cost of a call with this prompt and output limit."""
        if self._pricing.provider != OWN_CALL:
            await load_catalogue()
        tokens_in = len(prompt.encode("utf-8", "replace")) // MIN_BYTES_PER_TOKEN + 1 + file_tokens
        cost = self._price(ModelUsage("", "", tokens_in, max_tokens))
        return Cost(cost.tokens, cost.usd)

    def cost(self, answer: object, prompt: str) -> Cost | None:
        """Return the cost of a call that returned `answer`, or None if it is unknown.

        `answer` is a `Completion`, a string or a `VerifierFault`.
        """
        if isinstance(answer, VerifierFault):
            return None if answer.kind in MAY_BE_BILLED else FREE
        if not isinstance(answer, Completion):
            answer = Completion(answer if isinstance(answer, str) else "")
        usage = answer.usage
        if usage.input_tokens + usage.output_tokens:
            return self._price(usage)
        tokens = (len(prompt) + len(answer.text)) // _CHARS_PER_TOKEN
        return Cost(tokens, usage.usd or None).as_estimate()

    def _price(self, usage: ModelUsage) -> Cost:
        tables = (*self._pricing.tables, pipeline_prices.get())
        return replace(self._pricing, tables=tables).price(usage)
