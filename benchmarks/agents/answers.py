"""Answers of a real agent, either recorded or requested from an OpenAI-compatible server.

Each answer from a server is saved with the correct answer in a cache file (the "bank") before it is
used. An interrupted benchmark therefore resumes without repeating any request.
"""

from __future__ import annotations

import asyncio
import fcntl
import hashlib
import json
import os
import random
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple, Protocol

from agentraft_ray.errors import AgentRaftError, InvalidConfig, VerifierUnavailable
from benchmarks.agents.scenarios import (
    FAMILIES,
    SHOTS,
    Family,
    Item,
    RecordedSource,
    Source,
    is_right,
)

__all__ = [
    "RECORDED",
    "RECORDED_BY",
    "AgentUnavailable",
    "Answer",
    "Answers",
    "Api",
    "CachedAnswers",
    "Recorded",
    "Served",
]

RECORDED = Path(__file__).resolve().parents[1] / "data" / "natural_errors.json"
RECORDED_BY = "smollm2-135m-instruct:4-shot:t0.7"
# The stride is odd so that each of the 8 recorded answers comes first equally often.
_STRIDE = 3

Api = Literal["completions", "chat"]
_CHAT = (
    "Go on with these examples in exactly their form. Answer with the last answer alone, on one "
    "line.\n\n"
)
_TIMEOUT_S = 600.0  # A small machine is slow with 64 concurrent requests.
# Retries by the HTTP client. An unreachable agent stops the benchmark instead of counting as a
# wrong answer.
_RETRIES = 4
_SHOTS, _SHOTS_SEED = 4, 0
_LINE_PREFIX = b'{"key": ['  # Every line of a bank starts with this.


class AgentUnavailable(AgentRaftError):
    """The agent's server did not respond. Earlier answers are saved in the bank."""


class Answer(NamedTuple):
    """An agent's answer to a request, and whether it is correct."""

    output: str
    is_right: bool


class Answers(Protocol):
    """A source of agent answers that returns the same answer for the same trial and attempt."""

    takes_hints: bool

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer: ...


class Recorded:
    """Agent answers replayed from a file.

    The format is `{family: [[request, gold, [answer, ...], [right, ...]], ...]}`. Half of each
    family's requests are used for calibration and half for the trials. Attempt `a` of trial `t`
    gets answer `3t + a`, modulo the number of answers, and hints have no effect. Trials share
    requests, so the effective sample size is the number of distinct answers.
    """

    takes_hints = False

    def __init__(self, file: Path) -> None:
        rows = json.loads(file.read_text(encoding="utf-8"))
        self._outputs = {
            (family, request): outputs
            for family, asked in rows.items()
            for request, _, outputs, _ in asked
        }
        self._items = {
            part: {
                name: [
                    Item(request, gold, FAMILIES[name].form) for request, gold, *_ in asked[at::2]
                ]
                for name, asked in rows.items()
            }
            for at, part in enumerate(("fit", "trial"))
        }

    def source(self, key: str, part: str) -> Source:
        """Return a source that draws the items of one data split, seeded by `key`."""
        return RecordedSource(random.Random(key), self._items[part])

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer:
        """Return a recorded answer, or raise KeyError if the request was not recorded."""
        outputs = self._outputs[family.name, item.request]
        output = outputs[(_STRIDE * trial + sample) % len(outputs)]
        return Answer(output, is_right(item, output))


class Served(NamedTuple):
    """The settings of an agent on an OpenAI-compatible server, and the path of its answer cache.

    Only one process at a time may write to the cache.
    """

    url: str
    model: str
    api: Api
    temperature: float
    bank: Path

    @property
    def generator(self) -> str:
        """The cache key of the agent, which includes its model, prompt style and temperature."""
        return f"{self.model}:4-shot:t{self.temperature:g}{':chat' if self.api == 'chat' else ''}"


class CachedAnswers:
    """Agent answers requested from a server and cached in a JSONL file (the "bank").

    The API key, if the server needs one, is read from OPENAI_API_KEY. The file is locked until
    `close` is called.

    Raises:
        VerifierUnavailable: The `openai` package is not installed.
        InvalidConfig: The file is locked by another process or is not a bank.
    """

    takes_hints = True

    def __init__(self, served: Served) -> None:
        try:
            import openai  # noqa: PLC0415 - an extra
        except ImportError:
            raise VerifierUnavailable(
                "--url requires the OpenAI client. Run: pip install 'agentraft-ray[openai]'"
            ) from None
        self._served = served
        key = os.environ.get("OPENAI_API_KEY") or "none"
        self._client: Any = openai.AsyncOpenAI(
            base_url=served.url, api_key=key, max_retries=_RETRIES, timeout=_TIMEOUT_S
        )
        self._bank = _open_locked(served.bank)  # Locked until `close` or process exit.
        self._known = {
            tuple(entry["key"]): str(entry["output"])
            for entry in _read_cache(self._bank, served.bank)
        }
        self._open: dict[tuple[str, str, int], asyncio.Future[str]] = {}

    async def close(self) -> None:
        """Close the HTTP client and the cache file."""
        self._bank.close()
        await self._client.close()

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer:
        """Return the agent's answer, from the cache if possible.

        A hint is added as a note before the request.

        Raises:
            AgentUnavailable: The server did not respond.
        """
        hinted = (
            item
            if hint is None
            else Item(f"Note: {' '.join(hint.split())}\n{item.request}", item.gold)
        )
        prompt = family.prompt(hinted, family.items(_SHOTS_SEED, SHOTS, _SHOTS))
        key = (self._served.generator, hashlib.sha256(prompt.encode()).hexdigest()[:24], sample)
        if key not in self._known:
            if key not in self._open:
                self._open[key] = asyncio.ensure_future(self._ask(prompt, family.max_tokens))
            output = await self._open[key]
            if key not in self._known:
                self._known[key] = output
                line = {
                    "key": key,
                    "family": family.name,
                    "request": hinted.request,
                    "gold": hinted.gold,
                    "output": output,
                }
                self._bank.write(json.dumps(line, ensure_ascii=False).encode() + b"\n")
                self._bank.flush()
        return Answer(self._known[key], is_right(item, self._known[key]))

    async def _ask(self, prompt: str, max_tokens: int) -> str:
        shared: dict[str, Any] = {
            "model": self._served.model,
            "max_tokens": max_tokens,
            "temperature": self._served.temperature,
        }
        try:
            if self._served.api == "completions":
                found = await self._client.completions.create(prompt=prompt, stop=["\n"], **shared)
                text = found.choices[0].text
            else:
                found = await self._client.chat.completions.create(
                    messages=[{"role": "user", "content": _CHAT + prompt}], **shared
                )
                text = (found.choices[0].message.content or "").strip()
        except Exception as problem:  # A third-party server can fail in any way.
            raise AgentUnavailable(
                f"the agent did not respond ({type(problem).__name__}: {problem}). Run the "
                "command again to resume."
            ) from problem
        return str(text.split("\n", 1)[0].strip())


def _open_locked(path: Path) -> IO[bytes]:
    """Open the cache file with an exclusive lock."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("a+b")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise InvalidConfig(
            f"{path} is locked by another process. Wait for it to finish, or pass another --bank."
        ) from None
    return file


def _read_cache(bank: IO[bytes], path: Path) -> list[dict[str, Any]]:
    """Return the cached answers, and truncate a last line that a crash left incomplete."""
    bank.seek(0)
    content = bank.read()
    whole = content.rfind(b"\n") + 1
    lines = content[:whole].splitlines()
    if not all(line.startswith(_LINE_PREFIX) for line in lines) or not content[whole:].startswith(
        _LINE_PREFIX[: len(content) - whole]
    ):
        bank.close()
        raise InvalidConfig(f"{path} is not a file of cached answers. Pass another --bank.")
    bank.truncate(whole)
    return [json.loads(line) for line in lines]
