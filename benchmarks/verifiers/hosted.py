"""The overhead of `LLMVerifier` over a provider's SDK, measured against a local fake server."""

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from agentraft_ray import LLMVerifier, Step, Task, VerifyInput
from agentraft_ray._providers import ProviderLimits
from agentraft_ray.verifier import DEFAULT_MODELS
from agentraft_ray.verifier._prompt import SYSTEM, JudgeSources, user_prompt

__all__ = ["Verdict", "model_server", "package_alone", "verifier_of"]

Verdict = Callable[[], Awaitable[object]]
_TIMEOUT_S = 60.0
_KEY = "key-of-the-benchmark"
_OUTPUT = "Q3 board memo. Revenue: 4.2M, up from 3.9M in Q2. " * 20
_REQUEST = VerifyInput(
    Task("Write the Q3 board memo"), Step("draft", str, goal="Write an on-topic memo"), _OUTPUT
)


@contextmanager
def model_server() -> Iterator[str]:
    """Start a fake model server in a subprocess and yield its address."""
    command = [sys.executable, "-m", "agentraft_ray.testing.model_server", "--delay", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as started:  # noqa: S603 - our own arguments, no shell
        assert started.stdout is not None
        try:
            yield started.stdout.readline().strip()
        finally:
            started.terminate()


@asynccontextmanager
async def package_alone(address: str) -> AsyncIterator[Verdict]:
    """Yield a function that sends the verifier's request directly with the OpenAI SDK."""
    import openai  # noqa: PLC0415 - an extra

    user = user_prompt(JudgeSources(_REQUEST).context(), _OUTPUT, 1, 1)
    messages: Any = [{"role": "system", "content": SYSTEM}, {"role": "user", "content": user}]
    async with openai.AsyncOpenAI(
        api_key=_KEY, base_url=f"{address}/v1", max_retries=0, timeout=_TIMEOUT_S
    ) as client:

        async def verdict() -> None:
            answer = await client.chat.completions.create(
                model=DEFAULT_MODELS["openai"], messages=messages, max_completion_tokens=400
            )
            assert answer.choices[0].finish_reason == "stop"

        yield verdict


def verifier_of(provider: str, address: str) -> Verdict:
    """Return a function that gets one verdict from `LLMVerifier` through the fake server."""
    # The first wave of requests opens all connections concurrently.
    limits = ProviderLimits(max_connections=256, connect_timeout_s=_TIMEOUT_S)
    key = None if provider == "bedrock" else _KEY
    if provider == "bedrock":  # Bedrock sends API keys only over HTTPS, so use credentials.
        os.environ |= {"AWS_ACCESS_KEY_ID": "AKIABENCHMARK", "AWS_SECRET_ACCESS_KEY": _KEY}
    base_url = address + ("/v1" if provider == "openai" else "")
    llm_verifier = LLMVerifier(
        provider=provider,
        model=DEFAULT_MODELS[provider],
        api_key=key,
        base_url=base_url,
        limits=limits,
    )

    async def verdict() -> None:
        found = await llm_verifier.verify(_REQUEST)
        if not found.passed:
            raise RuntimeError(f"{provider}: {found.reasoning}")

    return verdict
