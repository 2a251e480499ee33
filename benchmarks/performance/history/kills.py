"""A campaign that kills archivers and the server while archived runs are being retried."""

import asyncio
import contextlib
import logging
import multiprocessing
import os
import random
import signal
import tempfile
import time
from collections import Counter
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from agentraft_ray import (
    Coordinator,
    Limits,
    Pipeline,
    RedisCheckpointStore,
    Step,
    StepContext,
    Task,
    wrap,
)
from agentraft_ray.archive import open_dataset
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis import _archiver
from agentraft_ray.client import Client, RunFilter
from agentraft_ray.errors import AgentRaftError

__all__ = ["kill_campaign"]

_RUNS_PER_ROUND = 20
_RUNS_PER_FILE = 4
_VICTIMS = ("archiver", "server", "both")
# The archivers' lock expires quickly, so they also race with each other.
_LIMITS = Limits(lease_ttl_s=0.02)


def _archive(url: str, location: Path, ready: Connection) -> None:
    async def work() -> None:
        store = RedisCheckpointStore(url, archive=location, limits=_LIMITS)
        await store.open()
        archiving = asyncio.create_task(store.archive_finished())
        while not archiving.done() and not any(
            file.is_pending for file in (await store._archived.catalog.survey()).files
        ):
            await asyncio.wait([archiving], timeout=0.002)
        ready.send(None)  # nothing has changed before this point
        await archiving

    _archiver._MAX_FILE_RUNS = _RUNS_PER_FILE
    asyncio.run(work())


class _Campaign:
    def __init__(self, directory: Path, seed: int) -> None:
        self.server = EmbeddedServer(directory)
        self.location = directory / "runs"
        self.store = RedisCheckpointStore.embedded(directory, archive="off")
        self.client = Client(self.store)
        self.statuses: dict[str, str] = {}
        self.retried: set[str] = set()
        self.seen: Counter[str] = Counter()
        self._random = random.Random(seed)
        self._processes = multiprocessing.get_context("forkserver")
        self._processes.set_forkserver_preload(
            [__name__, "pyarrow.parquet", "pyarrow.pandas_compat", "pandas"]
        )
        self._window_s = 0.1

    async def _write(self, ctx: StepContext) -> str:
        if ctx.task.inputs["fails"] and ctx.task.id not in self.retried:
            raise ValueError("a planned failure")
        return f"The report of {ctx.task.id}. " * int(ctx.task.inputs["sentences"])

    def coordinator(self) -> Coordinator:
        return wrap(
            Pipeline([Step("write", self._write, max_retries=0)]),
            store=self.store,
            failure_threshold=10**6,
        )

    async def round(self, coordinator: Coordinator) -> None:
        """Finish some runs, start two archivers, retry some runs, and kill a process."""
        first, draw = len(self.statuses), self._random
        inputs = [
            {"fails": draw.random() < 0.2, "sentences": draw.choice((1, 100, 4_000))}
            for _ in range(_RUNS_PER_ROUND)
        ]
        for result in await asyncio.gather(
            *(
                coordinator.run(Task("Write.", item, id=f"r{n}"))
                for n, item in enumerate(inputs, first)
            )
        ):
            self.statuses[result.task_id] = result.status
        reader, writer = self._processes.Pipe(duplex=False)
        archivers = [
            self._processes.Process(target=_archive, args=(self.server.url, self.location, writer))
            for _ in range(2)
        ]
        for archiver in archivers:
            archiver.start()
        await asyncio.to_thread(reader.recv)
        failed = [run_id for run_id, status in self.statuses.items() if status == "failed"]
        retries = asyncio.gather(
            *(
                self._retry(coordinator, run_id)
                for run_id in draw.sample(failed, min(3, len(failed)))
            )
        )
        await self._kill(archivers)
        await retries

    async def _kill(self, archivers: list[Any]) -> None:
        await asyncio.sleep(self._random.uniform(0, self._window_s))
        victim, pid = self._random.choice(_VICTIMS), self.server.pid
        is_busy = any(archiver.is_alive() for archiver in archivers)
        # Adapt the delay so that kills fall within the archivers' work on any machine.
        self._window_s *= 1.05 if is_busy else 0.8
        if victim != "archiver" and pid is not None:
            os.kill(pid, signal.SIGKILL)
        if victim != "server":
            for archiver in archivers:
                archiver.kill()
        self.seen.update({f"kills: {victim}": 1, "kills while an archiver was at work": is_busy})
        # This call also restarts the server.
        files = (await self.store._archived.catalog.survey()).files
        self.seen["kills that left a pending file"] += any(file.is_pending for file in files)
        await asyncio.to_thread(lambda: [archiver.join() for archiver in archivers])

    async def _retry(self, coordinator: Coordinator, run_id: str) -> None:
        self.retried.add(run_id)
        await asyncio.sleep(self._random.uniform(0, self._window_s))
        self.statuses[run_id] = (await coordinator.retry(run_id)).status

    async def miscounted(self) -> int:
        """Return the difference between the store's totals and the runs that were executed."""
        counts, failed = (
            await self.store.count_finished(),
            sum(status == "failed" for status in self.statuses.values()),
        )
        return abs(counts["finished"] - len(self.statuses)) + abs(counts["failed"] - failed)

    async def errors(self) -> int:
        """Count the runs that are missing, duplicated or misreported in lists, or fail an audit."""
        listed: list[tuple[str, str]] = []
        after = None
        while True:
            page = await self.client.page(RunFilter(text="write"), limit=200, after=after)
            listed += [(run.run_id, run.status) for run in page.runs]
            if (after := page.next) is None:
                break
        wrong = len(listed) - len(set(listed)) + len(set(listed) ^ set(self.statuses.items()))
        for run_id in self.statuses:
            wrong += 1
            with contextlib.suppress(AgentRaftError):
                wrong -= (await self.client.audit(run_id)).is_sound
        return wrong

    async def check_files(self) -> int:
        """Archive all runs, and count those whose newest row is missing or has the wrong status."""
        store = RedisCheckpointStore(self.server.url, archive=self.location)
        for _ in range(2):  # the first call may only complete a restoration
            await store.archive_finished()
        await store.close()
        rows = (
            open_dataset(self.location)
            .to_table(["run_id", "record_count", "status"])
            .sort_by("record_count")
            .to_pylist()
        )
        self.seen["repeated rows, from racing archivers"] = len(rows) - len(
            {(row["run_id"], row["record_count"]) for row in rows}
        )
        current = {row["run_id"]: row["status"] for row in rows}
        return sum(current.get(run_id) != status for run_id, status in self.statuses.items())


async def kill_campaign(kills: int, seed: int) -> dict[str, Any]:
    """Run the campaign and return the results by name."""
    # Hide warnings about the planned failures.
    logging.getLogger("agentraft_ray").setLevel(logging.ERROR)
    started, errors = time.monotonic(), Counter[str]()
    with tempfile.TemporaryDirectory(prefix="history-") as directory:
        campaign = _Campaign(Path(directory), seed)
        try:
            async with campaign.coordinator() as coordinator:
                for _ in range(kills):
                    await campaign.round(coordinator)
                    errors["errors in totals"] += await campaign.miscounted()
            errors["errors in lists and audits"] += await campaign.errors()
            errors["errors in files"] += await campaign.check_files()
            errors["errors in lists and audits"] += await campaign.errors()
            errors["errors in totals"] += await campaign.miscounted()
        finally:
            await campaign.store.close()
    totals = {
        "runs": len(campaign.statuses),
        "retried runs": len(campaign.retried),
        "seconds": round(time.monotonic() - started),
    }
    return {"errors": errors.total(), **errors, **totals, **dict(sorted(campaign.seen.items()))}
