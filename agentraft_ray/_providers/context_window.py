"""Detects that a self-hosted server ran out of context although it responded with status 200.

Ollama silently drops the start of a prompt that exceeds its context. The only sign is the prompt's
token count, which then depends on the size of the context instead of the prompt. Tokenizers differ
too much to judge a count by itself, so a suspicious count is tested with probes: the same prompt
with filler words appended. A prompt is truncated if its count does not grow.

Simpler tests fail. Whole prompts also have counts that equal a common context size, small models
cannot repeat a tag from the first line, and gateways do not forward Ollama's native API. A
remembered context size would change when the server restarts.
"""

import re
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

from agentraft_ray._providers.attachments import Content, join_contents, text_in
from agentraft_ray._providers.base import Completion, ProviderConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault

Probe = Callable[[str, Content], Awaitable[Completion | VerifierFault]]
"""A function that sends a system prompt and a user prompt with a minimal output limit."""

_MIN_CONTEXT_TOKENS = 512  # A verifier's instructions alone take about this many tokens.
_OLLAMA_FINGERPRINT = "fp_ollama"
_OLLAMA_PORT = 11434
# Common context sizes, and their halves, are multiples of these numbers.
_CONTEXT_STEPS = (256, 500)
# Ollama may cut a prompt to half the context, plus half of its num_keep tokens.
_MAX_KEPT_TOKENS = 16
_MAX_CHARS_PER_TOKEN = 6  # English text has 4 to 5 characters per token.
_TEMPLATE_TOKENS = 32
_SHORT_TOKEN = re.compile(r"[A-Za-z]{1,4}|[^ ]")
FILLER = " example"  # This is a single token in common vocabularies.
_MAX_FILLER_TOKENS = 4


def filled_context(config: ProviderConfig, reply: Completion, output_limit: int) -> bool:
    """Return whether a truncated reply hit the context limit instead of `output_limit`.

    llama.cpp reports both cases in the same way.
    """
    # Servers differ in whether they count the last token.
    is_short = 0 < reply.tokens_out < output_limit - 1
    return (
        config.is_third_party
        and is_short
        and reply.tokens_in + reply.tokens_out >= _MIN_CONTEXT_TOKENS
    )


async def detect_truncation(
    config: ProviderConfig, system: str, user: Content, reply: Completion, probe: Probe
) -> VerifierFault | None:
    """Return a TOO_LONG fault if the server silently truncated the prompt, or else None.

    If a probe request fails, its fault is returned instead.
    """
    if not _is_suspicious(config, system, user, reply):
        return None
    try:
        if not await is_capped(
            reply.tokens_in,
            reply.tokens_out,
            lambda filler: _count(probe, system, join_contents(user, filler)),
            lambda: _count(probe, FILLER, FILLER),
        ):
            return None
    except _ProbeFailedError as failure:
        # A server that rejects the longer prompt does not truncate silently.
        return None if failure.fault.kind is FaultKind.TOO_LONG else failure.fault
    message = (
        f"the server truncated the prompt to fit its context (it reported {reply.tokens_in} "
        "prompt tokens). Increase the context (OLLAMA_CONTEXT_LENGTH for Ollama), or shorten the "
        "prompt (for a verifier: context_chars and window_chars)."
    )
    return VerifierFault(FaultKind.TOO_LONG, message, config.endpoint)


def is_ollama(base_url: str | None, fingerprint: object) -> bool:
    """Return whether a server's port, or the ``system_fingerprint`` of its reply, is Ollama's."""
    return fingerprint == _OLLAMA_FINGERPRINT or urlsplit(base_url or "").port == _OLLAMA_PORT


def _is_suspicious(config: ProviderConfig, system: str, user: Content, reply: Completion) -> bool:
    """Return whether the reply's prompt token count should be checked with a probe.

    Probes cost tokens, so few replies qualify unless the server is clearly Ollama.
    """
    count = reply.tokens_in
    if not config.is_third_party or not count:
        return False
    if is_ollama(config.base_url, reply.fingerprint):
        return True
    if count < _MIN_CONTEXT_TOKENS:
        return False
    prompt = system + text_in(user)
    if len(prompt) > _MAX_CHARS_PER_TOKEN * count:
        return True
    is_round = any((count + 1) % step <= _MAX_KEPT_TOKENS for step in _CONTEXT_STEPS)
    # The tokens of an image depend on the model, so they have no upper bound.
    return is_round and (not isinstance(user, str) or count <= generous_token_count(prompt))


def generous_token_count(prompt: str) -> int:
    """Return a number of tokens that the text does not exceed with common tokenizers."""
    # A tokenizer may fall back to one token per byte.
    extra_bytes = len(prompt.encode("utf-8", "replace")) - len(prompt)
    return len(_SHORT_TOKEN.findall(prompt)) + extra_bytes + _TEMPLATE_TOKENS


async def is_capped(
    tokens_in: int,
    tokens_out: int,
    count_with: Callable[[str], Awaitable[int]],
    count_short_prompt: Callable[[], Awaitable[int]],
) -> bool:
    """Return whether the token count stops growing when the prompt is extended.

    The prompt is extended by the length of the reply, because Ollama also discards part of the
    prompt when the context fills up during generation.

    Args:
        tokens_in: The reported size of the prompt.
        tokens_out: The size of the reply.
        count_with: Returns the reported size of the prompt with this filler.
        count_short_prompt: Returns the reported size of another, very short prompt.
    """
    words = max(1, tokens_out)
    longer = await count_with(FILLER * words)
    if words <= longer - tokens_in <= _MAX_FILLER_TOKENS * words:
        return False
    # Unexpected growth proves nothing, because a server may omit cached tokens from its count. Only
    # equal counts prove truncation.
    if longer != tokens_in and await count_with(FILLER * (3 * words + _TEMPLATE_TOKENS)) != longer:
        return False
    # Some proxies report the same count for every prompt.
    return await count_short_prompt() != longer


class _ProbeFailedError(Exception):
    def __init__(self, fault: VerifierFault) -> None:
        self.fault = fault


async def _count(probe: Probe, system: str, user: Content) -> int:
    reply = await probe(system, user)
    if isinstance(reply, VerifierFault):
        raise _ProbeFailedError(reply)
    if not reply.tokens_in:
        raise _ProbeFailedError(
            VerifierFault(
                FaultKind.MALFORMED, "the server reported no token count for a probe", reply.model
            )
        )
    return reply.tokens_in
