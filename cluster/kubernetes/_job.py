"""The process in a batch's Job: it runs `agentraft batch run --cluster` as a Ray job.

That Ray job is called the batch's driver.

This module uses the REST API of Ray Jobs, because the requests of Ray's Python client have no
timeout.
"""

import asyncio
import contextlib
import itertools
import logging
import os
import secrets
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.window import find_undecided_runs
from agentraft_ray._util.retries import retry
from agentraft_ray.batch import AsyncBatch, BatchStatus, list_batches
from agentraft_ray.batch._display import leftovers
from agentraft_ray.client import Client
from agentraft_ray.cluster.kubernetes._job_protocol import (
    FINAL_EXIT_CODE,
    JobReport,
    ScheduledBatch,
)
from agentraft_ray.errors import AgentRaftError, BatchNotFound

if TYPE_CHECKING:
    import aiohttp


_log = logging.getLogger("agentraft_ray")


_BATCH_KEY = "agentraft.io/batch"  # in the metadata of a Ray job
_ACTIVE = ("PENDING", "RUNNING")
_POLL_S = 1.0
_POLLS_PER_PROBE = 10
_REQUEST_TIMEOUT_S = 15.0
_HEAD_START_TIMEOUT_S = 600.0
_HEAD_LOSS_TIMEOUT_S = 30.0
_DRAIN_S = 25  # between Ray's SIGTERM and its SIGKILL
_STOP_TIMEOUT_S = 45.0
_DECISION_POLL_S = 5.0
_WAITING_RERUN_S = 600.0  # for rows that wait for a deadline or a repair
_LOG_TAIL_LINES = 50
_MAX_MESSAGE_CHARS = 1_000


class _RayUnavailable(AgentRaftError):
    """Ray's head node did not respond, or responded with a server error."""


class RayJobs:
    """A client for the Ray jobs (drivers) that run one batch."""

    def __init__(self, session: aiohttp.ClientSession, url: str, batch: str) -> None:
        self._session = session
        self._url = url.rstrip("/")
        self._batch = batch

    async def submit(self, arguments: Sequence[str]) -> str:
        """Start a driver, and return its submission id."""
        command = ["python", "-m", "agentraft_ray", "batch", "run", "--name", self._batch]
        command += ["--cluster", "--quiet", "--json", *arguments]
        submission_id = f"{self._batch}-{secrets.token_hex(4)}"
        # The deployment has no name, so it belongs to this Ray job and ends with it.
        variables = {"RAY_JOB_STOP_WAIT_TIME_S": str(_DRAIN_S)}
        job = {
            # The command exits with the same code if rows fail and if the export fails. It prints
            # a result only in the first case, so the job succeeds if there is any output.
            "entrypoint": f'test -n "$({shlex.join(command)})"',
            "submission_id": submission_id,
            "metadata": {_BATCH_KEY: self._batch},
            "runtime_env": {"env_vars": variables},
        }
        await self._request("POST", "", job)
        return submission_id

    async def wait(self, submission_id: str, is_alive: Callable[[], bool]) -> str:
        """Wait for a driver to end, and return its status in Ray.

        Ray may report a lost driver as running, which this method detects by requesting its log.
        That transfers the whole log, so it is done only while `is_alive` returns False.
        """
        polls = itertools.count(1)
        while True:
            probes = next(polls) % _POLLS_PER_PROBE == 0 and not is_alive()
            poll = partial(self._status, submission_id, probes=probes)
            if (status := await _retry(poll, _HEAD_LOSS_TIMEOUT_S)) not in _ACTIVE:
                return status
            await asyncio.sleep(_POLL_S)

    async def _status(self, submission_id: str, *, probes: bool) -> str:
        status: str = (await self._request("GET", submission_id))["status"]
        if probes and status == "RUNNING":
            # A restarted head reports a lost job as running until some job is submitted or
            # stopped. The log comes from the driver's node, so this request fails without it.
            await self._request("GET", f"{submission_id}/logs")
        return status

    async def log_tail(self, submission_id: str) -> list[str]:
        """Return the last lines of a driver's output, or [] if Ray no longer has them."""
        with contextlib.suppress(AgentRaftError):
            log: str = (await self._request("GET", f"{submission_id}/logs"))["logs"]
            return log.splitlines()[-_LOG_TAIL_LINES:]
        return []

    async def stop_all(self) -> None:
        """Stop every driver of the batch, and wait until they have ended."""
        try:
            async with asyncio.timeout(_STOP_TIMEOUT_S):
                while active := await self._active():
                    for submission_id in active:
                        await self._request("POST", f"{submission_id}/stop")
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            raise _RayUnavailable(
                f"A driver of batch {self._batch!r} did not stop within {_STOP_TIMEOUT_S:g} s."
            ) from None

    async def _active(self) -> list[str]:
        return [
            job["submission_id"]
            for job in await self._request("GET", "")
            if job["status"] in _ACTIVE and (job["metadata"] or {}).get(_BATCH_KEY) == self._batch
        ]

    async def _request(self, method: str, path: str, body: object = None) -> Any:
        import aiohttp  # noqa: PLC0415

        url = f"{self._url}/api/jobs/{path}"
        try:
            async with self._session.request(method, url, json=body) as response:
                if response.ok:
                    return await response.json()
                error = _RayUnavailable if response.status >= 500 else AgentRaftError
                text = (await response.text())[-_MAX_MESSAGE_CHARS:]
                raise error(f"Ray returned status {response.status} for {url}: {text}")
        except (aiohttp.ClientError, TimeoutError) as error:
            raise _RayUnavailable(f"The Ray head at {self._url} is unavailable: {error}") from None


@contextlib.asynccontextmanager
async def ray_jobs(url: str, batch: str) -> AsyncIterator[RayJobs]:
    """Open a session with the Ray head, authenticated by `RAY_AUTH_TOKEN`."""
    import aiohttp  # noqa: PLC0415

    token = os.environ.get("RAY_AUTH_TOKEN", "").strip()
    async with aiohttp.ClientSession(
        headers={"Authorization": f"Bearer {token}"} if token else {},
        timeout=aiohttp.ClientTimeout(total=_REQUEST_TIMEOUT_S),
    ) as session:
        yield RayJobs(session, url, batch)


async def _retry[T](call: Callable[[], Awaitable[T]], timeout_s: float) -> T:
    return await retry(call, retry_on=_RayUnavailable, delays_s=[_POLL_S], timeout_s=timeout_s)


class BatchJob:
    """The program in a Kubernetes Job, which runs a batch on Ray and reports its progress.

    Args:
        emit: Called with a progress report, as one line of JSON, whenever the report changes.
    """

    def __init__(
        self, client: Client, jobs: RayJobs, name: str, emit: Callable[[str], object]
    ) -> None:
        self._client = client
        self._jobs = jobs
        self._emit = emit
        self._batch = AsyncBatch(client, name)
        self._last: JobReport | None = None

    async def run(self, arguments: Sequence[str], *, wait_for_decisions: bool) -> int:
        """Run the batch, and return the exit code. If cancelled, stop the driver first.

        Returns:
            0 if the batch is complete, even with failed rows. `FINAL_EXIT_CODE` if it is paused.
            1 if the Job should start the command again.
        """
        try:
            status = await self._report()
            # A new driver resumes a paused batch, so start none after a user's pause or cancel.
            while status is None or status.pause_kind != "manual":
                status = await self._drive(arguments)
                if not wait_for_decisions or status.state != "waiting":
                    break
                await self._wait_for_decision()
                status = await self._report()
        except (asyncio.CancelledError, AgentRaftError) as error:
            await self._stop_drivers()
            await self._report(str(error))
            if isinstance(error, asyncio.CancelledError):
                raise
            return 1
        return {"finished": 0, "waiting": 0, "paused": FINAL_EXIT_CODE}.get(status.state, 1)

    async def would_repeat_effects(self, schedule: str) -> bool:
        """Report and return whether this is a new batch of a CronJob that has had effects.

        Each execution runs all rows of its input, and knows no effect of the earlier ones.
        """
        executions = ScheduledBatch(schedule, created_at=0)
        names = [status.name for status in await list_batches(self._client)]
        if self._batch.name in names:
            return False
        for name in filter(executions.has_started, names):
            if (await BatchTable(self._client.logs, name).head()).has_effects:
                await self._report(
                    f"The earlier execution {name!r} has had effects, and this one would repeat "
                    "them for each row that is still in the input. If every execution has new "
                    "rows, or must act again, set `allow: [repeated_effects]`."
                )
                return True
        return False

    async def cancel(self) -> None:
        """Stop the drivers and cancel the unfinished rows, even if Ray is unavailable."""
        await self._stop_drivers()
        with contextlib.suppress(BatchNotFound):
            await self._batch.cancel(by="kubernetes")
        await self._report()

    async def _drive(self, arguments: Sequence[str]) -> BatchStatus:
        async def start() -> str:
            # An earlier pod may have been killed, or the response to a submission lost.
            await self._jobs.stop_all()
            return await self._jobs.submit(arguments)

        submission_id = await _retry(start, _HEAD_START_TIMEOUT_S)
        _log.info("Submitted the Ray job %s.", submission_id)
        ended = asyncio.create_task(self._jobs.wait(submission_id, self._is_driven))
        try:
            while not (await asyncio.wait([ended], timeout=2 * _POLL_S))[0]:
                await self._report()
        finally:
            ended.cancel()
        outcome = ended.result()
        lines = await self._jobs.log_tail(submission_id)
        _log.info("The Ray job has ended as %s.\n%s", outcome, "\n".join(lines))
        self._last = None  # the operator reads only the end of the log
        if outcome != "SUCCEEDED" or (status := await self._report()) is None:
            errors = [line for line in lines if line.startswith(("agentraft: ", "Error: "))]
            raise AgentRaftError(
                " ".join([f"The Ray job {submission_id} has ended as {outcome}.", *errors[-1:]])
            )
        return status

    def _is_driven(self) -> bool:
        """Return whether the latest progress report shows that a Ray job is running the batch."""
        return self._last is not None and self._last.state == "running"

    async def _wait_for_decision(self) -> None:
        """Poll until a human decides on a waiting row, the batch stops waiting, or time runs out.

        No Ray job runs in the meantime, so the batch holds no CPUs.
        """
        for _ in range(int(_WAITING_RERUN_S / _DECISION_POLL_S)):
            await asyncio.sleep(_DECISION_POLL_S)
            run_ids = [row.run_id for row in await self._batch.rows(status="waiting") if row.run_id]
            status = await self._report()
            if status is None or status.state != "waiting":
                return
            if len(await find_undecided_runs(self._client.store, run_ids)) < len(run_ids):
                return

    async def _stop_drivers(self) -> None:
        try:
            await self._jobs.stop_all()
        except AgentRaftError as error:
            _log.warning("The drivers could not be stopped. %s", error)

    async def _report(self, message: str = "") -> BatchStatus | None:
        try:
            status = await self._batch.status(refresh=False)
        except BatchNotFound:
            status = None
        report = _report_of(self._batch.name, status, message[:_MAX_MESSAGE_CHARS])
        if report != self._last:
            self._emit(msgspec.json.encode(report).decode())
        self._last = report
        return status


async def unfinished_executions(client: Client, schedule: ScheduledBatch) -> list[str]:
    """Return the names of the unfinished batches that a CronJob has started."""
    return [
        status.name
        for status in await list_batches(client)
        if status.state != "finished" and schedule.has_started(status.name)
    ]


def _report_of(name: str, status: BatchStatus | None, message: str) -> JobReport:
    if status is None:
        return JobReport(name, "pending", message=message)
    return JobReport(
        name,
        status.state,
        total=status.total,
        running=status.running,
        waiting=status.waiting,
        succeeded=status.succeeded,
        failed=status.failed,
        cancelled=status.cancelled,
        tokens=status.cost.tokens,
        usd=status.cost.usd,
        # A failure may quote a row, which must not be copied to etcd.
        message=message or status.redacted_reason or " ".join(leftovers(status)),
    )
