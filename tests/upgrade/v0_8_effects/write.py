"""The script with which release 0.8.0 wrote `store.txt`. Never run it with a later release."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

from agentraft_ray import RedisCheckpointStore, Task, __version__
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps
from tests.upgrade.v0_8_effects import support

RUNS = {
    "lost": ("Fall back", 503),
    "answered": ("Fall back", 503),
    "caught": ("Ask", 500),
    "failed": ("Fail", 500),
}


async def work(url: str, client: Any) -> None:
    store = RedisCheckpointStore(url, limits=support.FOR_A_CENTURY)
    async with support.service(store) as service:
        for name, (goal, status) in RUNS.items():
            support.faults[name] = status
            assert not (await service.run(Task(goal, id=name))).success
        await service.answer("answered", "yes")
    await store.close()
    text = dumps.dump_for_release(client)
    assert not re.search(r"/tmp|/home", text)
    Path(__file__).with_name("store.txt").write_text(text)


if __name__ == "__main__":
    assert __version__ == "0.8.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(work(server.url, client))
