"""The answers of a real agent: recorded ones, or those of any OpenAI-compatible server, which are
banked with their truth before they are used: a run that was killed resumes where it was, and
another one with the same bank asks for nothing twice.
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
    "AgentGone",
    "Answer",
    "Answers",
    "Api",
    "Banked",
    "Recorded",
    "Served",
]

RECORDED = Path(__file__).resolve().parents[1] / "data" / "natural_errors.json"
RECORDED_BY = "smollm2-135m-instruct:4-shot:t0.7"
# Odd: over the trials every one of 8 recorded answers comes first as often as the others.
_STRIDE = 3

Api = Literal["completions", "chat"]
_CHAT = (
    "Go on with these examples in exactly their form. Answer with the last answer alone, on one "
    "line.\n\n"
)
_TIMEOUT_S = 600.0  # a small machine answers 64 at a time slowly
# Of the client: an agent that is not there ends the program, it is not an error of the agent's.
_RETRIES = 4
_SHOTS, _SHOTS_SEED = 4, 0
_BEGINNING = b'{"key": ['  # of every line of a bank


class AgentGone(AgentRaftError):
    """The agent did not answer; what it answered before is banked."""


class Answer(NamedTuple):
    """One answer to an item, and whether it is right."""

    output: str
    is_right: bool


class Answers(Protocol):
    """Attempt `sample` of trial `trial` at an item; the same one whenever it is asked for."""

    takes_hints: bool

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer: ...


class Recorded:
    """A file of recorded answers, ``{family: [[request, gold, [answer, ...], [right, ...]],
    ...]}``, replayed.

    Half of the requests of every family are for the fit, half for the trials. Attempt a of trial t
    gets answer 3t + a, counted round; hints change nothing. Trials share requests: the number of
    different answers is the size of the evidence.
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
        """The items of a part, drawn by the chance of `key`."""
        return RecordedSource(random.Random(key), self._items[part])

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer:
        """Raises KeyError for a request that nobody recorded an answer to."""
        outputs = self._outputs[family.name, item.request]
        output = outputs[(_STRIDE * trial + sample) % len(outputs)]
        return Answer(output, is_right(item, output))


class Served(NamedTuple):
    """An agent behind an OpenAI-compatible server, and the bank of its answers, which one process
    at a time may add to.
    """

    url: str
    model: str
    api: Api
    temperature: float
    bank: Path

    @property
    def generator(self) -> str:
        """Under which name its answers are banked: another prompt style or temperature is another
        generator.
        """
        return f"{self.model}:4-shot:t{self.temperature:g}{':chat' if self.api == 'chat' else ''}"


class Banked:
    """The answers of a served agent. The key is that of OPENAI_API_KEY, where the server wants one.
    `close` leaves the bank to others.

    The bank is a file with one answer a line. Raises VerifierUnavailable without the package
    openai, InvalidConfig for a bank that another process writes to or that is none.
    """

    takes_hints = True

    def __init__(self, served: Served) -> None:
        try:
            import openai  # noqa: PLC0415 - an extra
        except ImportError:
            raise VerifierUnavailable(
                "an agent behind a server needs the client: pip install 'agentraft-ray[openai]'"
            ) from None
        self._served = served
        key = os.environ.get("OPENAI_API_KEY") or "none"
        self._client: Any = openai.AsyncOpenAI(
            base_url=served.url, api_key=key, max_retries=_RETRIES, timeout=_TIMEOUT_S
        )
        self._bank = _opened(served.bank)  # until `close`, or as long as the process lives
        self._known = {
            tuple(one["key"]): str(one["output"]) for one in _lines(self._bank, served.bank)
        }
        self._open: dict[tuple[str, str, int], asyncio.Future[str]] = {}

    async def close(self) -> None:
        """Close the agent and the bank."""
        self._bank.close()
        await self._client.close()

    async def get(
        self, family: Family, item: Item, sample: int, hint: str | None = None, trial: int = 0
    ) -> Answer:
        """Raises AgentGone. A hint becomes a note before the request."""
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
        except Exception as problem:  # a foreign server may fail in any way
            raise AgentGone(
                f"the agent does not answer ({type(problem).__name__}: {problem}); repeat the "
                "command later to resume"
            ) from problem
        return str(text.split("\n", 1)[0].strip())


def _opened(path: Path) -> IO[bytes]:
    """The bank, open for this process alone."""
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("a+b")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        raise InvalidConfig(
            f"another process adds to {path} now; wait for it, or name another bank"
        ) from None
    return file


def _lines(bank: IO[bytes], path: Path) -> list[dict[str, Any]]:
    """What was banked. A last line that a killed process left half-written is cut off."""
    bank.seek(0)
    content = bank.read()
    whole = content.rfind(b"\n") + 1
    lines = content[:whole].splitlines()
    if not all(line.startswith(_BEGINNING) for line in lines) or not content[whole:].startswith(
        _BEGINNING[: len(content) - whole]
    ):
        bank.close()
        raise InvalidConfig(f"{path} is no bank of answers; name another file")
    bank.truncate(whole)
    return [json.loads(line) for line in lines]
