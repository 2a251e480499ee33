"""The requests of a prompt without `max_tokens`, whose limit follows the length of its replies."""

from __future__ import annotations

import math
from collections.abc import Hashable
from dataclasses import replace

from agentraft_ray._providers import Completion, ProviderConfig, StopReason, generate
from agentraft_ray._providers.attachments import Content
from agentraft_ray._providers.connections import loop_connections
from agentraft_ray._providers.options import thinking_budget
from agentraft_ray._providers.output_limits import OutputLimit
from agentraft_ray._util.outages import model_fault
from agentraft_ray.taxonomy import FaultKind

__all__ = ["whole_reply"]

_TOKENS_PER_TIMEOUT = 16_384


async def whole_reply(
    config: ProviderConfig, system: str, prompt: Content, purpose: Hashable
) -> Completion:
    """Repeat a request with higher output limits while its reply is cut off.

    The first limit is the one that the model's recent replies for this `purpose` have needed.
    """
    recent = loop_connections().output_limits
    key = (config.traits_key, purpose)
    default = config.max_tokens + thinking_budget(config.options)
    limit = OutputLimit(recent.first(key, default))
    reply = None
    while True:
        try:
            reply = await generate(_with_limit(config, limit.tokens), system, prompt)
        except Exception as error:
            if model_fault(error) not in (FaultKind.BAD_REQUEST, FaultKind.TOO_LONG):
                raise
            if reply is None and limit.tokens > default:
                # Beside a longer prompt, the remembered limit may not fit the context.
                limit = OutputLimit(default)
            elif not limit.shrink(str(error)):
                if reply is None:
                    raise
                return reply
            continue
        if reply.stop is StopReason.COMPLETE:
            # The usage may omit hidden reasoning, so a cut-off is the better evidence.
            used = 0 if limit.cut_off_at else reply.tokens_out // config.samples
            recent.note(key, default, limit.tokens, used)
        if (
            reply.stop is not StopReason.TRUNCATED
            or reply.is_looping
            or not limit.grow(reply.tokens_in)
        ):
            return reply


def _with_limit(config: ProviderConfig, tokens: int) -> ProviderConfig:
    if tokens == config.max_tokens:
        return config
    timeout_s = config.limits.call_timeout_s * math.ceil(tokens / _TOKENS_PER_TIMEOUT)
    limits = replace(config.limits, call_timeout_s=timeout_s)
    return replace(config, max_tokens=tokens, limits=limits)
