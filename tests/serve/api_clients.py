"""Clients that behave badly: some vanish before the answer comes and send again, and all follow
what they sent through cut streams.

The pipeline that they submit notes every execution in a file, outside of everything that could be
wrong.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import httpx

from agentraft_ray import Pipeline, Step, StepContext

__all__ = [
    "PIPELINE",
    "STEPS",
    "TALLY",
    "Followed",
    "Plan",
    "Sent",
    "follow",
    "send_all",
    "tally_of",
]

PIPELINE = "tests.serve.api_clients:pipeline"
TALLY = "AGENTRAFT_LOAD_TALLY"
STEPS = ("read", "think", "write", "check")


def work(ctx: StepContext) -> str:
    """Note the execution, then do next to nothing."""
    file = os.open(os.environ[TALLY], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        # One write of a short line: lines of others don't mix with it.
        os.write(file, f"{ctx.run_id} {ctx.step_name}\n".encode())
    finally:
        os.close(file)
    return f"{ctx.step_name}: {ctx.task.goal}"


def tally_of(file: Path) -> list[tuple[str, str]]:
    """(run, step) of every execution that was noted."""
    return [(run, step) for run, step in (line.split() for line in file.read_text().splitlines())]


pipeline = Pipeline([Step(name, work) for name in STEPS], name="load")


@dataclass(frozen=True)
class Plan:
    """How many runs, and how the clients behave: which share of the keys is sent twice, which share
    of the clients vanishes, and how many events a stream lives at the most.
    """

    runs: int = 1_000
    twice_share: float = 0.05
    vanish_share: float = 0.1
    max_concurrency: int = 32
    events_max: int = 3
    seed: int = 1


@dataclass
class Sent:
    """What came of the submissions. `runs` = key -> every run id that was answered for it."""

    runs: dict[str, set[str]] = field(default_factory=dict)
    created: int = 0
    replayed: int = 0
    vanished: int = 0


@dataclass
class Followed:
    """The events of one run as its client got them, over all its connections."""

    run_id: str
    events: list[dict[str, object]] = field(default_factory=list)
    connections: int = 0


async def send_all(
    url: str, client: httpx.AsyncClient, plan: Plan, accepted: Callable[[str], None]
) -> Sent:
    """Send everything; returns when every client has its answer. `accepted` is told of every run
    that an answer names for the first time, so that it is followed while it runs.
    """
    rng = random.Random(plan.seed)
    keys = [f"key-{number}" for number in range(plan.runs)]
    again = rng.sample(keys, int(plan.runs * plan.twice_share))
    todo = [(key, rng.random() < plan.vanish_share) for key in (*keys, *again)]
    rng.shuffle(todo)
    sent, room = Sent(), asyncio.Semaphore(plan.max_concurrency)
    told = set[str]()

    async def one(key: str, vanishes: bool) -> None:
        async with room:
            if vanishes:
                await _vanish(url, key, client.headers["authorization"])
                sent.vanished += 1
            run_id = await _send(client, key, sent)
        if run_id not in told:
            told.add(run_id)
            accepted(run_id)

    await asyncio.gather(*(one(key, vanishes) for key, vanishes in todo))
    return sent


async def _send(client: httpx.AsyncClient, key: str, sent: Sent) -> str:
    while True:
        try:
            answer = await client.post(
                "/v1/runs", json=_body(key), headers={"Idempotency-Key": key}
            )
        except httpx.TransportError:
            # Whether it was accepted nobody knows; under the same key that does not matter.
            continue
        if answer.status_code in {429, 503}:
            await asyncio.sleep(float(answer.headers["retry-after"]))
            continue
        answer.raise_for_status()
        accepted = answer.json()
        sent.runs.setdefault(key, set()).add(accepted["run_id"])
        sent.created += accepted["created"]
        sent.replayed += not accepted["created"]
        return str(accepted["run_id"])


async def _vanish(url: str, key: str, token: str) -> None:
    """Send a request and go away without waiting for its answer."""
    address = urlsplit(url)
    body = json.dumps(_body(key)).encode()
    head = f"POST /v1/runs HTTP/1.1\r\nHost: {address.netloc}\r\nAuthorization: {token}\r\n"
    head += f"Content-Type: application/json\r\nIdempotency-Key: {key}\r\n"
    _, writer = await asyncio.open_connection(address.hostname, address.port)
    writer.write(head.encode() + f"Content-Length: {len(body)}\r\n\r\n".encode() + body)
    await writer.drain()
    writer.transport.abort()  # a reset, not a farewell


def _body(key: str) -> dict[str, object]:
    return {"pipeline": PIPELINE, "goal": f"the run of {key}", "inputs": {"key": key}}


async def follow(client: httpx.AsyncClient, run_id: str, plan: Plan) -> Followed:
    """Follow a run to its end through streams that are cut again and again."""
    rng = random.Random(f"{plan.seed} {run_id}")
    followed = Followed(run_id)
    while True:
        left = rng.randint(1, plan.events_max)
        last = str(followed.events[-1]["id"]) if followed.events else None
        headers = {"Last-Event-ID": last} if last else {}
        followed.connections += 1
        # Cut from outside: it continues behind the last event like all others.
        with contextlib.suppress(httpx.TransportError):
            if await _read(client, followed, headers, left):
                return followed


async def _read(
    client: httpx.AsyncClient, followed: Followed, headers: dict[str, str], left: int
) -> bool:
    """Read up to `left` events; whether the run has ended."""
    async with client.stream(
        "GET", f"/v1/runs/{followed.run_id}/events", headers=headers
    ) as answer:
        if answer.status_code == 204:
            return True
        answer.raise_for_status()
        async for kind, data in _frames(answer):
            if kind == "end":
                return True
            followed.events.append(data)
            left -= 1
            if not left:
                return False
    return False


async def _frames(answer: httpx.Response) -> AsyncIterator[tuple[str, dict[str, object]]]:
    kind = ""
    async for line in answer.aiter_lines():
        name, _, text = line.partition(": ")
        if name == "event":
            kind = text
        elif name == "data":
            yield kind, json.loads(text)
