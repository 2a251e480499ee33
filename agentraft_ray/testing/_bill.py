"""The bill of the fake model server, by the providers' published rules for prompt caches.

This module performs no I/O. The rules are those of November 2026:

- https://platform.claude.com/docs/en/build-with-claude/prompt-caching
- https://docs.aws.amazon.com/bedrock/latest/userguide/prompt-caching.html
- https://developers.openai.com/api/docs/guides/prompt-caching
"""

import hashlib
import json
import random
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from agentraft_ray.limits import Price
from agentraft_ray.testing._wire_formats import ProviderRequest, Reply

_CHARS_PER_TOKEN = 4
# The shortest start that the newest models cache. Gemini's automatic cache is not imitated.
_MIN_TOKENS = {"anthropic": 512, "bedrock": 512, "openai": 1_024}
_FORMAT_FIELDS = ("tools", "toolConfig", "response_format", "output_config", "outputConfig")
_MARK_FIELDS = ("cache_control", "prompt_cache_breakpoint")


class Charge(NamedTuple):
    """The tokens of one request. `input_tokens` includes the cache's reads and writes."""

    model: str
    input_tokens: int
    output_tokens: int
    cache_read_tokens: int
    cache_write_tokens: int
    is_in_job: bool = False


class _Start(NamedTuple):
    """A prompt up to the end of one of its blocks."""

    digest: bytes
    tokens: int
    is_marked: bool


@dataclass
class Bill:
    """The usage that a provider would report and charge. Pass it as `ModelServer(bill=)`.

    A token is four characters. Every OpenAI model follows the rules of the newest ones. Entries
    of the cache never expire. A request in a batch job costs half.

    Attributes:
        hit_rate: The probability that a request finds the entries that the cache has for it.
        charges: The usage of each successful request.
    """

    hit_rate: float = 1.0
    charges: list[Charge] = field(default_factory=list)
    _cache: set[bytes] = field(default_factory=set, repr=False)
    _random: random.Random = field(default_factory=lambda: random.Random(0), repr=False)

    def charge(self, request: ProviderRequest, reply: Reply) -> Reply:
        """Charge a request when it arrives, and return `reply` with the usage of its input."""
        starts = _starts(request)
        marks = _marks(request, starts)
        readable = marks
        if marks and request.provider != "openai":  # Claude also looks at the earlier blocks.
            readable = [start for start in starts if start.tokens <= marks[-1].tokens]
        if self._random.random() >= self.hit_rate:
            readable = []
        read = max((start.tokens for start in readable if start.digest in self._cache), default=0)
        written = marks[-1].tokens - read if marks else 0
        tokens = (starts[-1].tokens, reply.tokens[1])
        self.charges.append(Charge(request.model, *tokens, read, written, bool(request.job)))
        return replace(reply, tokens=tokens, tokens_cached=read, tokens_cache_write=written)

    def store(self, request: ProviderRequest) -> None:
        """Add a request's marked starts to the cache. Providers do so when the reply begins."""
        self._cache.update(start.digest for start in _marks(request, _starts(request)))

    def usd(self, prices: Mapping[str, Price]) -> float:
        """Return the total in US dollars, at the prices of the models by their bare names."""
        return sum(_usd(charge, prices[charge.model]) for charge in self.charges)


def _usd(charge: Charge, price: Price) -> float:
    cache = charge.cache_read_tokens, charge.cache_write_tokens
    usd = price.of(charge.input_tokens, charge.output_tokens, *cache)
    return usd / 2 if charge.is_in_job else usd


def _marks(request: ProviderRequest, starts: list[_Start]) -> list[_Start]:
    """Return the starts that a request writes to the cache, unless they are already there."""
    if request.provider not in _MIN_TOKENS:
        return []
    if request.provider == "openai":
        marks_end = request.body.get("prompt_cache_options", {}).get("mode") != "explicit"
    else:
        marks_end = bool(request.body.get("cache_control"))
    return [
        start
        for start in starts
        if start.is_marked or (marks_end and start is starts[-1])
        if start.tokens >= _MIN_TOKENS[request.provider]
    ]


def _starts(request: ProviderRequest) -> list[_Start]:
    digest = hashlib.sha256(request.model.encode())
    chars = 0
    starts: list[_Start] = []
    for block in _blocks(request.body):
        if "cachePoint" in block:
            starts[-1] = starts[-1]._replace(is_marked=True)
            continue
        content = {name: value for name, value in block.items() if name not in _MARK_FIELDS}
        text = content.get("text") or json.dumps(content)
        digest.update(text.encode(errors="replace"))
        chars += len(text)
        starts.append(_Start(digest.digest(), chars // _CHARS_PER_TOKEN, content != block))
    return starts


def _blocks(body: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the blocks of a prompt in the provider's order, which begins with the output format."""
    yield {name: body[name] for name in _FORMAT_FIELDS if name in body}
    messages = [
        body.get("systemInstruction") or {},
        *body.get("messages", body.get("contents", ())),
    ]
    if "questions" in body:  # A request to a decision model has no messages.
        yield {name: value for name, value in body.items() if name != "model"}
    contents = [body.get("system"), *(it.get("content") or it.get("parts") for it in messages)]
    for content in filter(None, contents):
        yield from [{"text": content}] if isinstance(content, str) else content
