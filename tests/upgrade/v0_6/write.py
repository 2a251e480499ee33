"""The script with which release 0.6.0 wrote this folder: `python -m tests.upgrade.v0_6.write`.

Never run it with a later release. Copy the folder for that release instead.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from agentraft_ray import __version__
from tests.checkpoint.servers import binaries, running
from tests.upgrade import contract, dumps
from tests.upgrade.v0_6 import payables

HERE = Path(__file__).parent


async def work(url: str) -> None:
    """Pay four invoices wrongly. Leave an undone payment, a kept one and both kinds of question."""
    async with payables.coordinator(url) as coordinator:
        options = {"id_column": "invoice", "columns": ["ordered"]}
        batch = coordinator.batch(payables.rows("Monday"), name="invoices", **options).aio
        await batch.run()
        undone, kept, asked, _ = [row.run_id for row in await batch.rows()]
        for run_id, answer in ((undone, "undone"), (kept, "yes"), (asked, "yes")):
            await coordinator.answer(run_id, answer, by="rita")
        await batch.run()
        await coordinator.answer(kept, "continue", by="rita")
        assert (await batch.run()).succeeded == 2


def main() -> None:
    assert __version__ == "0.6.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(work(server.url))
        for key in (*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*")):
            client.delete(key)  # Heartbeats and notifications would expire.
        (HERE / "store.txt").write_text(dumps.dump(client))
    contract.save(HERE)


if __name__ == "__main__":
    main()
