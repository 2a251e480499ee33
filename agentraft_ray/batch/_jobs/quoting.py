"""The body and the price of one request in a job."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from agentraft_ray._batch_table.counters import NOTHING
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._providers import ProviderConfig
from agentraft_ray._providers.attachments import Content, attached_tokens, text_in
from agentraft_ray._providers.jobs import job_api, select_pricing
from agentraft_ray._providers.options import thinking_budget
from agentraft_ray._providers.output_limits import OutputLimit
from agentraft_ray._providers.prices import MIN_BYTES_PER_TOKEN, PriceTable
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.taxonomy import Cost

_MIN_LIMIT = 64


class JobQuote(NamedTuple):
    """A request as JSON, with its highest expected cost in a job and live."""

    body: bytes
    in_job: Cost
    live: Cost


def count_longest_output(entries: Sequence[Entry]) -> int:
    """Return the most output tokens of any of these rows, with all its requests, or 0."""
    latest_runs = (
        entry.cost - (entry.earlier[0] if entry.earlier else NOTHING) for entry in entries
    )
    return max((cost.tokens - cost.input_tokens for cost in latest_runs), default=0)


def job_config(request: FirstRequest, longest: int, *, has_budget: bool) -> ProviderConfig:
    """Return the settings with the limit that a live request would reach for this many tokens.

    With a budget, the limit is at most twice as many, because every request reserves it.
    """
    config = request.config
    thinking = thinking_budget(config.options)
    limit = OutputLimit(config.max_tokens)
    if not request.maker.has_max_tokens:
        limit.tokens += thinking
        while limit.tokens < longest and limit.grow(0):
            pass
    if has_budget and longest:
        limit.tokens = min(limit.tokens, max(_MIN_LIMIT, 2 * longest) + thinking)
    return replace(config, max_tokens=limit.tokens)


def quote_request(
    config: ProviderConfig, system: str, user: Content, prices: PriceTable
) -> JobQuote:
    """Return a request and its cost, if its prompt is dense and its reply reaches the limit."""
    text = system + text_in(user) + config.reply.schema_json
    tokens = len(text.encode(errors="replace")) // MIN_BYTES_PER_TOKEN + attached_tokens(user)
    usage = ModelUsage("", "", tokens, config.max_tokens)
    body = json.dumps(job_api(config.provider).body(config, system, user)).encode()
    in_job = select_pricing(config, prices, in_job=True).price(usage)
    live = select_pricing(config, prices, in_job=False).price(usage)
    return JobQuote(body, in_job, live)
