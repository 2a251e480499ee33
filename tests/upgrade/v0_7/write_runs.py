"""The script with which release 0.7.0 wrote `runs.txt`: `python -m tests.upgrade.v0_7.write_runs`.

Never run it with a later release.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from agentraft_ray import RedisCheckpointStore, Task, __version__
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps
from tests.upgrade.v0_7 import letters


async def work(url: str, client: Any) -> str:
    """Leave a run in each open state, and return the dump of the store."""
    store = RedisCheckpointStore(url)
    letters.slow_runs |= {"drained", "killed"}
    async with letters.service(store) as stopped:
        await stopped.run(Task("Write", id="waiting"))
        await stopped.run(Task("Write", {"has_annex": True}, id="parent"))
        await stopped.run(Task("Write", id="decided"))
        await stopped.accept("decided", "write")
        await stopped.submit(Task("Write", id="drained"))
        await asyncio.sleep(1)
    async with letters.service(store) as killed:
        await killed.submit(Task("Write", id="killed"))
        await asyncio.sleep(1)
        for key in (*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*")):
            client.delete(key)  # Heartbeats and notifications would expire.
        text = dumps.dump(client)
    await store.close()
    return text


def main() -> None:
    assert __version__ == "0.7.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        Path(__file__).with_name("runs.txt").write_text(asyncio.run(work(server.url, client)))


if __name__ == "__main__":
    main()
