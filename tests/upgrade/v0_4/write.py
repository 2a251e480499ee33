"""The script with which release 0.4.0 wrote this folder: `python -m tests.upgrade.v0_4.write`.

Never run it with a later release. Copy the folder for that release instead.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

from agentraft_ray import Budget, __version__
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.client import Client
from agentraft_ray.evaluation import Audit
from agentraft_ray.testing.model_server import ModelServer
from tests.checkpoint.servers import binaries, running
from tests.upgrade import contract, dumps, models
from tests.upgrade.v0_4 import shop

HERE = Path(__file__).parent


async def certify() -> None:
    """Certify the first stage alone, because the large model is wrong about disputed claims."""
    claims = [f"{kind}-{number}" for number in range(50) for kind in ("plain", "disputed")]
    rows = [{"claim": claim, "amount": 10} for claim in claims]
    async with shop.coordinator("memory", pays=False) as coordinator:
        await coordinator.batch(rows, name="sample", answer_column="amount").aio.run()
        audit = Audit(coordinator, "sample")
        await audit.draw(coordinator)
        (await audit.calibrate(max_error_rate=0.2)).bound.save(HERE / "bound.json")


def crash_during_refund(effect: str) -> None:
    if effect == "refund 10 to eve":
        os.kill(os.getpid(), signal.SIGKILL)


async def work_until_killed(url: str) -> None:
    shop.listeners.append(crash_during_refund)
    options = {"id_column": "claim", "budget": Budget(tokens=16_000), "max_concurrency": 1}
    async with ModelServer(models.reply) as server:
        os.environ.update(OPENAI_BASE_URL=server.base_url("openai"), OPENAI_API_KEY="test")
        await certify()
        async with shop.coordinator(url, HERE / "bound.json") as coordinator:
            batch = coordinator.batch(shop.ROWS[:4], name="claims", **options).aio
            await batch.run()
            await coordinator.accept((await batch.rows())[1].run_id, "read", 77, by="rita")
            await batch.run()
            await batch.fork("pay", ids=["paid"])
            await coordinator.batch(shop.ROWS, name="claims", **options).aio.run()


async def queue_decision(url: str) -> None:
    client = Client(url)
    rows = await AsyncBatch(client, "claims").rows(refresh=False)
    await client.accept(rows[2].run_id, "read", 88, by="sam")
    await client.close()


def main() -> None:
    assert __version__ == "0.4.0"
    with running(binaries()["bundled"]) as server, server.client() as client:
        worker = subprocess.run([sys.executable, "-m", __spec__.name, server.url], check=False)
        assert worker.returncode == -signal.SIGKILL
        asyncio.run(queue_decision(server.url))
        # The heartbeats and notifications of the killed process would expire.
        client.delete(*client.keys("agentraft:lease:*"), *client.keys("agentraft:queue:*"))
        (HERE / "store.txt").write_text(dumps.dump(client))
    contract.save(HERE)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        asyncio.run(work_until_killed(sys.argv[1]))
    else:
        main()
