"""The body and the price of one request in a job, and the decision to leave it live."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from agentraft_ray._providers import ProviderConfig, learned_request
from agentraft_ray._providers.attachments import Content, attached_tokens, text_in
from agentraft_ray._providers.estimates import tokens_in
from agentraft_ray._providers.jobs import cost_of, job_api
from agentraft_ray._providers.options import thinking_budget
from agentraft_ray._providers.output_limits import OutputLimit
from agentraft_ray._providers.prices import MIN_BYTES_PER_TOKEN, PriceTable
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray.batch._jobs.shared_starts import SharedStart
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.checkpoint._batches.counters import NOTHING
from agentraft_ray.checkpoint._batches.table import Entry
from agentraft_ray.taxonomy import Cost

__all__ = ["JobQuote", "OutputSizes", "is_mostly_cached", "job_config", "quote_of"]

_MAX_CACHED_SHARE = 0.5  # At 30% of hits in a job, a larger share is cheaper live.
_MIN_LIMIT = 64


class OutputSizes(NamedTuple):
    """The output tokens of ended rows, with all their requests. They are 0 without such rows."""

    longest: int = 0
    median: int = 0

    @classmethod
    def of(cls, entries: Sequence[Entry]) -> OutputSizes:
        latest_runs = (it.cost - (it.earlier[0] if it.earlier else NOTHING) for it in entries)
        sizes = [cost.tokens - cost.input_tokens for cost in latest_runs if cost.tokens]
        return cls(max(sizes), int(statistics.median(sizes))) if sizes else cls()


class JobQuote(NamedTuple):
    """A request as JSON, with its highest expected cost in a job and live."""

    body: bytes
    in_job: Cost
    live: Cost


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


def quote_of(config: ProviderConfig, system: str, user: Content, prices: PriceTable) -> JobQuote:
    """Return a request and its cost, if its prompt is dense and its reply reaches the limit."""
    text = system + text_in(user) + config.reply.schema_json
    tokens = len(text.encode(errors="replace")) // MIN_BYTES_PER_TOKEN + attached_tokens(user)
    usage = ModelUsage("", "", tokens, config.max_tokens)
    body = json.dumps(job_api(config.provider).body(config, system, user)).encode()
    return JobQuote(
        body, cost_of(config, usage, prices), cost_of(config, usage, prices, in_job=False)
    )


def is_mostly_cached(
    config: ProviderConfig,
    system: str,
    user: Content,
    start: SharedStart,
    output_tokens: int,
    prices: PriceTable,
) -> bool:
    """Return whether a request's cached start is more than half of its uncached price."""
    if start == SharedStart():
        return False
    # OpenAI's earlier models cache without marks.
    if not learned_request(config, system, user)[0].accepts_marks and config.api != "openai_chat":
        return False
    text = system + text_in(user)
    files = attached_tokens(user)
    cached_tokens = tokens_in(text[: start.chars]) + int(start.file_share * files)
    cached = cost_of(config, ModelUsage("", "", cached_tokens, 0), prices)
    whole = cost_of(config, ModelUsage("", "", tokens_in(text) + files, output_tokens), prices)
    if cached.usd and whole.usd:
        return cached.usd > _MAX_CACHED_SHARE * whole.usd
    return cached.tokens > _MAX_CACHED_SHARE * whole.tokens
