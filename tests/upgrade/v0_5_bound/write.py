"""The script with which the last commit of 0.5 (38dccbd9) wrote this folder.

Never run it with a later release.
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

from agentraft_ray import __version__
from agentraft_ray.evaluation import Audit
from agentraft_ray.testing.model_server import ModelServer
from tests.checkpoint.servers import binaries, running
from tests.upgrade import dumps, models
from tests.upgrade.v0_5_bound import insurer

HERE = Path(__file__).parent


async def certify() -> None:
    claims = [f"{kind}-{number}" for number in range(50) for kind in ("plain", "disputed")]
    rows = [{"claim": claim, "amount": 10} for claim in claims]
    async with insurer.coordinator("memory", pays=False) as coordinator:
        await coordinator.batch(rows, name="sample", answer_column="amount").aio.run()
        audit = Audit(coordinator, "sample")
        await audit.draw(coordinator)
        (await audit.calibrate(max_error_rate=0.2)).bound.save(HERE / "bound.json")


async def work(url: str) -> None:
    """Leave a paid row, and a decided and an open dispute in both a step and a child run."""
    async with ModelServer(models.reply) as server:
        os.environ.update(OPENAI_BASE_URL=server.base_url("openai"), OPENAI_API_KEY="test")
        await certify()
        async with insurer.coordinator(url, HERE / "bound.json") as coordinator:
            batch = coordinator.batch(insurer.ROWS, name="claims", id_column="claim").aio
            await batch.run()
            rows = await batch.rows()
            for row, step, value in ((rows[1], "read", 70), (rows[3], "fee", 3)):
                [wait] = await coordinator.client.waits(row.run_id)
                await coordinator.client.accept(wait.run_id, step, value, by="rita")
            assert (await batch.run()).succeeded == 3


def main() -> None:
    assert __version__ == "0.5.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        asyncio.run(work(server.url))
        for key in (*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*")):
            client.delete(key)  # Heartbeats and notifications would expire.
        (HERE / "store.txt").write_text(dumps.dump(client))


if __name__ == "__main__":
    main()
