"""The script with which release 0.9.0 wrote this folder. Never run it with a later release."""

import asyncio
import re
from pathlib import Path
from typing import Any

from agentraft_ray import RedisCheckpointStore, Task, __version__
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps
from tests.upgrade.v0_9_graphs import support


async def work(url: str, client: Any) -> None:
    store = RedisCheckpointStore(url, limits=support.FOR_A_CENTURY)
    async with support.service(store) as service:
        status = await service.batch(support.ROWS, name="memos").aio.run()
        assert (status.succeeded, status.waiting) == (1, 1), await service.batch(
            support.ROWS, name="memos"
        ).aio.rows()
        assert (await service.run(Task("reviewed", id="open"))).waits
        [wait] = (await service.run(Task("reviewed", id="origin"))).waits
        await service.accept(*wait.children[-1], by="reviewer")
        assert (await service.resume("origin")).success
        await service.fork("origin", step="write", new_id="fork")
        assert (await service.resume("fork")).waits
    await store.close()
    text = dumps.dump_for_release(client)
    assert not re.search(r"/tmp|/home|/work", text)
    Path(__file__).with_name("store.txt").write_text(text)


if __name__ == "__main__":
    assert __version__ == "0.9.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(work(server.url, client))
