"""The script with which release 0.5.0 wrote this folder: `python -m tests.upgrade.v0_5.write`.

Never run it with a later release. Copy the folder for that release instead.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from agentraft_ray import __version__
from agentraft_ray.testing.model_server import ModelServer
from tests.checkpoint.servers import binaries, running
from tests.upgrade import contract, dumps, models
from tests.upgrade.v0_5 import bank

HERE = Path(__file__).parent


async def work(url: str) -> None:
    """Leave a repaired row, a blamed output, a waiting child and a refused action."""
    async with ModelServer(models.reply) as server:
        os.environ.update(OPENAI_BASE_URL=server.base_url("openai"), OPENAI_API_KEY="test")
        async with bank.coordinator(url) as coordinator:
            batch = coordinator.batch(bank.ROWS, name="statements", id_column="account").aio
            await batch.run()
            await coordinator.answer((await batch.rows())[3].run_id, "no", by="rita")
            await batch.run()


def main() -> None:
    assert __version__ == "0.5.0"
    # A failed step stores the path of its code, which must not name this machine's folders.
    bank.pay.__code__ = bank.pay.__code__.replace(co_filename="bank.py")
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(work(server.url))
        for key in (*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*")):
            client.delete(key)  # Heartbeats and notifications would expire.
        (HERE / "store.txt").write_text(dumps.dump(client))
    contract.save(HERE)


if __name__ == "__main__":
    main()
