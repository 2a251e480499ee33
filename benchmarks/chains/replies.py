"""A caching proxy between the pipelines and the models, so that all policies see the same draws."""

import asyncio
import functools
import hashlib
import json
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import tenacity

from agentraft_ray._prompts.engines import SelfHostedModels
from agentraft_ray._prompts.output import OutputFormat
from agentraft_ray._providers import Completion, ProviderConfig, ProviderLimits, generate
from agentraft_ray._providers.samples import SampledReply
from agentraft_ray._util.outages import KnownOutage
from agentraft_ray.taxonomy import REJECTION_NOTICE
from agentraft_ray.testing.model_server import ProviderRequest, Reply
from benchmarks.chains.statements import ENGINE, TIMEOUT_S
from benchmarks.harness.results import check_writable
from examples.local_model import serving

_MAX_SELF_HOSTED_TOKENS = 256
_START_TIMEOUT_S = 900


def _is_starting(error: BaseException) -> bool:
    """Return True for the error of a self-hosted model whose server is not ready yet."""
    return isinstance(error, KnownOutage) and not error.outage.needs_operator


class Replies:
    """The script of a `ModelServer` with the models "small", "resampled", "large" and "tuned".

    "resampled" is the small model at temperature 1, without the hint. A local model starts when a
    reply is not in the cache, and ends with `servers`.

    Attributes:
        errors: The errors of the models, which invalidate the measurement.
    """

    def __init__(
        self,
        small: str,
        large: str,
        outputs: Sequence[type],
        cache: Path,
        servers: ExitStack,
        tuned: str | None = None,
    ) -> None:
        self.errors: list[Exception] = []
        self._formats = [*map(OutputFormat, outputs)]
        self._models = {"small": small, "resampled": small, "large": large, "tuned": tuned or small}
        self._engines = SelfHostedModels(ENGINE)
        self._cache = cache
        lines = cache.read_text().splitlines() if cache.exists() else []
        self._known: dict[str, Any] = dict(map(json.loads, lines))
        self._draws = Counter[tuple[str, str]]()
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._address = functools.cache(lambda model: servers.enter_context(serving(model)))

    async def __call__(self, request: ProviderRequest) -> Reply:
        system, prompt = (message["content"] for message in request.body["messages"])
        model, temperature = self._models[request.body["model"]], 0
        if request.body["model"] == "resampled":
            prompt, temperature = prompt.partition(f"\n\n{REJECTION_NOTICE}")[0], 1
        identity = [model, system, prompt, temperature]
        if (samples := request.body.get("n", 1)) > 1:  # Each retry draws new samples.
            temperature = request.body["temperature"]
            self._draws[system, prompt] += 1
            identity += [temperature, samples, self._draws[system, prompt]]
        key = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
        async with self._locks[key]:
            if key not in self._known and not self.errors:
                try:
                    reply = await self._generate(model, system, prompt, temperature, samples)
                    self._known[key] = [*map(_choice_of, reply.samples)] or reply.answer_text
                    with self._cache.open("a") as file:
                        print(json.dumps([key, self._known[key]]), file=file)
                except Exception as error:  # noqa: BLE001 - raised after the runs have ended
                    self.errors.append(error)
        known = self._known.get(key, "unavailable")
        return Reply(text=known) if isinstance(known, str) else Reply(fields={"choices": known})

    @tenacity.retry(
        retry=tenacity.retry_if_exception(_is_starting),
        stop=tenacity.stop_after_delay(_START_TIMEOUT_S),
        wait=tenacity.wait_fixed(1),
        reraise=True,
    )
    async def _generate(
        self, model: str, system: str, prompt: str, temperature: float, samples: int
    ) -> Completion:
        voter, _, url = self._address(model).partition("@http")
        provider, _, name = voter.partition(":")
        config = ProviderConfig(
            provider,
            name,
            api_key=os.environ.get("SERVER_API_KEY", "none") if url else None,
            base_url=f"http{url}" if url else None,
            temperature=temperature,
            max_tokens=4096,
            limits=ProviderLimits(call_timeout_s=TIMEOUT_S),
            reply=next(it.request for it in self._formats if system.endswith(it.instructions)),
            samples=samples,
        )
        if provider == "vllm":
            config = self._engines.route_requests(config, _MAX_SELF_HOSTED_TOKENS)
        return await generate(config, system, prompt)


def _choice_of(sample: SampledReply) -> dict[str, Any]:
    tokens = [] if sample.logprob is None else [{"token": sample.text, "logprob": sample.logprob}]
    return {
        "message": {"content": sample.text},
        "finish_reason": "stop" if sample.is_complete else "length",
        "logprobs": {"content": tokens},
    }


@contextmanager
def cached_replies(
    small: str, large: str, outputs: Sequence[type], cache: Path, tuned: str | None = None
) -> Iterator[Replies]:
    """Yield the replies to prompts with these output types. Raises RuntimeError on a failure."""
    check_writable(cache)
    with ExitStack() as stack:
        # Rejected outputs are expected, and the tables count them.
        logger, handler = logging.getLogger("agentraft_ray"), logging.NullHandler()
        logger.addHandler(handler)
        stack.callback(logger.removeHandler, handler)
        yield (replies := Replies(small, large, outputs, cache, stack, tuned))
    if replies.errors:
        raise RuntimeError(f"a model failed: {replies.errors[0]}") from replies.errors[0]
