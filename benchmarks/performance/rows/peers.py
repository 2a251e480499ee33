"""The job in other systems, which drop a row that fails its check.

Each system imports its packages when it starts.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.performance.rows.job import PROMPT, Address, is_copied
from benchmarks.performance.rows.probe import System


@contextmanager
def sdk(in_flight: int) -> Iterator[System]:
    """Yield a plain loop on the OpenAI SDK's aiohttp client, which stores nothing until it ends."""
    import openai  # noqa: PLC0415

    schema = {"name": "Address", "schema": Address.model_json_schema()}

    async def run(source: str, target: str) -> None:
        async def extract(row: dict[str, Any]) -> dict[str, Any]:
            async with slots:
                reply = await client.chat.completions.create(
                    model="a",
                    messages=[{"role": "user", "content": PROMPT.format(**row)}],
                    response_format={"type": "json_schema", "json_schema": schema},
                )
            answer = Address.model_validate_json(reply.choices[0].message.content)
            return answer.model_dump() if is_copied(answer, row["text"]) else {}

        slots = asyncio.Semaphore(in_flight)
        async with openai.AsyncOpenAI(http_client=openai.DefaultAioHttpClient()) as client:
            rows = await asyncio.gather(*map(extract, pq.read_table(source).to_pylist()))
        pq.write_table(pa.Table.from_pylist(rows), target)

    yield System(lambda source, target: asyncio.run(run(source, target)))


@contextmanager
def curator(in_flight: int) -> Iterator[System]:
    """Yield Bespoke Labs' Curator, without telemetry or downloads."""
    os.environ.update(
        CURATOR_CACHE_DIR=str(Path("cache").resolve()),
        HF_HUB_OFFLINE="1",
        LITELLM_LOCAL_MODEL_COST_MAP="True",
        TELEMETRY_ENABLED="false",
    )
    import litellm  # noqa: PLC0415

    tokenizers = Path(litellm.__file__).parent / "litellm_core_utils" / "tokenizers"
    os.environ["TIKTOKEN_CACHE_DIR"] = str(tokenizers)
    from bespokelabs.curator import LLM  # noqa: PLC0415

    class Extract(LLM):  # type: ignore[misc]
        response_format = Address

        def prompt(self, row: dict[str, Any]) -> str:
            return PROMPT.format(**row)

        def parse(self, row: dict[str, Any], answer: Address) -> dict[str, Any]:
            return answer.model_dump() if is_copied(answer, row["text"]) else {}

    def run(source: str, target: str) -> None:
        extract(pq.read_table(source).to_pylist()).dataset.to_parquet(target)

    settings = {
        "base_url": os.environ["OPENAI_BASE_URL"],
        "max_concurrent_requests": in_flight,
        "max_requests_per_minute": 10**8,
        "max_tokens_per_minute": 10**11,
    }
    extract = Extract(model_name="gpt-4o-mini", backend="openai", backend_params=settings)
    yield System(run)
