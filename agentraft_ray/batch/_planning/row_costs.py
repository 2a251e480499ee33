"""The cost of a finished row with live requests, and with the providers' jobs."""

from collections.abc import Sequence
from typing import NamedTuple

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import CallRecorded, Record, SampleKept
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._files.file import File
from agentraft_ray._providers.tiers import JOB_PRICE_SHARE
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import files_in
from agentraft_ray.batch._jobs.cache_trial import find_live_requests, is_cheaper_live, price_in_job
from agentraft_ray.batch._jobs.steps import FirstRequest, job_steps
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound, StoreError
from agentraft_ray.taxonomy import Cost


class RowCost(NamedTuple):
    """The cost of the work in a row's latest run, including the steps that it has kept.

    Attributes:
        size: The `input_size` of the row.
        usd: The dollars with live requests, of which only the known part counts.
        paid_usd: The dollars that the row has really cost.
        live_requests: The cost of each request that was sent live, although a job accepts it.
    """

    size: int
    tokens: int
    usd: float
    paid_usd: float
    live_requests: dict[FirstRequest, Cost]
    is_priced: bool


def task_size(task: TaskRecord) -> int:
    """Return the bytes of a row's goal and inputs. A file with a location is not part of them."""
    return task.size_bytes


def input_size(task: TaskRecord) -> int:
    """Return the bytes of a row's goal, inputs and files."""
    size = task_size(task)
    if task.locations:
        files = files_in(decode_output(task.inputs), (File,))
        size += sum(file.size_bytes for file in files if file.location)
    return size


class RowCosts:
    """A reader of the costs of rows that have run with the version of `compiled`."""

    def __init__(self, logs: RunLogs, compiled: CompiledPipeline) -> None:
        self._logs = logs
        self._prices = compiled.prices
        self._requests = [request for step in job_steps(compiled) for request in step.requests]

    @property
    def may_use_jobs(self) -> bool:
        """True if the pipeline has a request that a job accepts."""
        return bool(self._requests)

    async def read(self, run_id: str) -> RowCost | None:
        """Return a row's cost, or None if its log is gone or lacks the cost of reused work."""
        records: list[Record] = []
        try:
            state = await self._logs.fold(run_id, lambda _, record: records.append(record))
        except RunExpired, RunNotFound, LogCorrupted, StoreError:
            return None  # An unavailable archive must not keep new rows from starting.
        if any(map(_is_reused, records)):
            return None
        cost = state.cost
        paid = cost.usd_at_least
        prepaid = 0.0 if cost.prepaid is None else cost.prepaid.usd_at_least
        return RowCost(
            size=input_size(state.task),
            tokens=cost.tokens,
            usd=paid - prepaid + prepaid / JOB_PRICE_SHARE,
            paid_usd=paid,
            live_requests=find_live_requests(state, records, self._requests),
            is_priced=cost.usd is not None,
        )

    def price_with_jobs(self, rows: Sequence[RowCost]) -> list[float]:
        """Return the dollars of each row with jobs. The rows are in their order of starting."""
        in_jobs = set()
        for request in self._requests:
            paid = [row.live_requests[request] for row in rows if request in row.live_requests]
            if not is_cheaper_live(request, paid, self._prices):
                in_jobs.add(request)
        return [row.paid_usd - self._count_saving(row, in_jobs) for row in rows]

    def _count_saving(self, row: RowCost, in_jobs: set[FirstRequest]) -> float:
        saving = 0.0
        for request, paid in row.live_requests.items():
            in_job = price_in_job(request, paid, self._prices)
            if request in in_jobs and in_job is not None:
                saving += paid.usd_at_least - in_job
        return saving


def _is_reused(record: Record) -> bool:
    if isinstance(record, CallRecorded):
        return record.is_inherited and (record.is_generated or record.kind == "run")
    return isinstance(record, SampleKept)
