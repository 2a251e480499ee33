"""The script with which 0.7.0 wrote this folder: `python -m tests.upgrade.v0_7_agents.write`.

Never run it with a later release.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from agentraft_ray import Limits, RedisCheckpointStore, __version__
from agentraft_ray.limits import MAX_RETENTION_S
from agentraft_ray.testing.model_server import ModelServer
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps
from tests.upgrade.v0_7_agents import desk


async def write_reports(url: str) -> None:
    """Approve one judged report, and leave the others waiting for an approval or an answer."""
    store = RedisCheckpointStore(url, limits=Limits(retention_s=MAX_RETENTION_S))
    async with ModelServer(desk.reply) as provider:
        os.environ["OPENAI_BASE_URL"] = provider.base_url("openai")
        os.environ["OPENAI_API_KEY"] = "test"
        async with desk.writer(store) as coordinator:
            batch = coordinator.batch(desk.topics(), name="reports", id_column="topic").aio
            await batch.run()
            await coordinator.accept((await batch.rows())[0].run_id, "write", by="rita")
            status = await batch.run()
            assert (status.succeeded, status.waiting) == (1, 3)
    await store.close()


def main() -> None:
    assert __version__ == "0.7.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(write_reports(server.url))
        for key in (*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*")):
            client.delete(key)  # Heartbeats and notifications would expire.
        Path(__file__).with_name("store.txt").write_text(dumps.dump(client))


if __name__ == "__main__":
    main()
