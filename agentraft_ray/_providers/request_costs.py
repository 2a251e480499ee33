"""The cost of a request that the hook has observed: its bound, its estimate and its charge."""

from dataclasses import replace
from functools import cached_property

from agentraft_ray._providers.estimates import (
    estimate_tokens,
    lost_output_tokens,
    output_tokens_of,
    samples_of,
)
from agentraft_ray._providers.hooks.exchange import ModelRequest
from agentraft_ray._providers.prices import ModelPricing, PriceTable, warn_estimated, warn_unpriced
from agentraft_ray._providers.responses import ModelResponse, ModelUsage
from agentraft_ray._util.outages import outage_of
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.taxonomy import Cost


class RequestCosts:
    """The costs of one request. The user's `prices` override list prices."""

    def __init__(self, request: ModelRequest, prices: PriceTable) -> None:
        self._request = request
        self._body = request.body
        self.pricing = ModelPricing(
            request.provider, request.model, request.base_url, request.service_tier, (prices,)
        )

    @property
    def least(self) -> Cost:
        """The cost of the prompt."""
        return self.pricing.price(self._estimate(0))

    @cached_property
    def most(self) -> Cost:
        """The cost of the prompt and of the longest response."""
        return self.pricing.price(self._estimate(output_tokens_of(self._body)))

    @cached_property
    def if_lost(self) -> Cost:
        """The estimate that is charged if the response is lost."""
        return self.pricing.price(self._estimate(self._output_tokens(None)))

    def charge(self, response: ModelResponse | None) -> tuple[Cost, ModelUsage] | None:
        """Return the cost and usage of a response, which may be lost, or None if it is free."""
        if not self._request.is_readable:
            warn_once(
                "AgentRaft cannot read the usage of the operation %s of model %r, so the run's "
                "cost is unknown.",
                self._request.operation,
                self._request.model,
            )
            return Cost(0, None), ModelUsage("", "", 0, 0)
        usage = None if response is None else response.usage
        if usage is not None and usage.input_tokens + usage.output_tokens:
            cost = self.pricing.price(usage)
        else:
            if response is not None and _is_refused(response):
                return None
            estimate = self._estimate(self._output_tokens(response))
            usage = replace(estimate, usd=None if usage is None else usage.usd)
            if response is not None and response.is_complete:
                warn_estimated(self._request.model)
            cost = self.pricing.price(usage).as_estimate()
        if cost.usd is None:
            model = usage.model or self._request.model
            warn_unpriced(model, has_tokens=cost.tokens > 0, provider=self._request.provider)
        return cost, usage

    def _output_tokens(self, response: ModelResponse | None) -> int:
        seen = 0 if response is None else estimate_tokens((response.text, response.tool_calls))
        seen *= samples_of(self._body)  # The response has the text of only the first reply.
        if response is not None and response.is_complete:
            return seen
        return max(seen, lost_output_tokens(self._body))

    @cached_property
    def _input_tokens(self) -> int:
        return estimate_tokens(self._body)

    def _estimate(self, output_tokens: int) -> ModelUsage:
        request = self._request
        if request.is_conversation:
            return ModelUsage("", "", self._input_tokens, output_tokens)
        has_tokens = request.wire is not None or "embed" in request.operation.lower()
        return ModelUsage("", "", self._input_tokens if has_tokens else 0, 0)


def _is_refused(response: ModelResponse) -> bool:
    """Return True if a stream reported a rate limit or an overload before any output."""
    outage = response.error and outage_of(response.error)
    return bool(outage and outage.is_harmless and not response.text and not response.tool_calls)
