"""The cost of a finished row with live requests, and with the providers' jobs."""

from __future__ import annotations

from typing import NamedTuple

from agentraft_ray._protocol.records import CallRecorded, Record, SampleKept, TaskRecord
from agentraft_ray._protocol.state import RunState
from agentraft_ray._providers.jobs import cost_of
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._providers.tiers import JOB_PRICE_SHARE
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.content import files_in
from agentraft_ray._values.file import File
from agentraft_ray._worker.compiled_pipeline import CompiledPipeline
from agentraft_ray.batch._jobs.steps import FirstRequest, job_steps
from agentraft_ray.checkpoint._log.run_log import RunLogs
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound, StoreError
from agentraft_ray.taxonomy import Cost

__all__ = ["RowCost", "RowCosts", "input_size", "task_size"]


class RowCost(NamedTuple):
    """The cost of the work in a row's latest run, including the steps that it has kept.

    Attributes:
        size: The `input_size` of the row.
        usd: The dollars with live requests, of which only the known part counts.
        usd_with_jobs: The same with the providers' jobs.
    """

    size: int
    tokens: int
    usd: float
    usd_with_jobs: float
    is_priced: bool


def task_size(task: TaskRecord) -> int:
    """Return the bytes of a row's goal and inputs. A file with a location is not part of them."""
    return len(task.goal) + len(task.inputs)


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
        self._requests = {
            (request.step, request.sample): request
            for step in job_steps(compiled)
            for request in step.requests
        }

    @property
    def may_use_jobs(self) -> bool:
        """True if the pipeline has a request that a job accepts."""
        return bool(self._requests)

    async def read(self, run_id: str) -> RowCost | None:
        """Return a row's cost, or None if its log is gone or lacks the cost of reused work."""
        records: list[Record] = []
        try:
            state = await self._logs.fold(run_id, lambda _, record: records.append(record))
        except (RunExpired, RunNotFound, LogCorrupted, StoreError):
            return None  # An unavailable archive must not keep new rows from starting.
        if any(map(_is_reused, records)):
            return None
        cost = state.cost
        paid = cost.usd_at_least
        prepaid = 0.0 if cost.prepaid is None else cost.prepaid.usd_at_least
        return RowCost(
            input_size(state.task),
            cost.tokens,
            paid - prepaid + prepaid / JOB_PRICE_SHARE,
            paid - self._saving(state, records),
            cost.usd is not None,
        )

    def _saving(self, state: RunState, records: list[Record]) -> float:
        """Return the dollars that jobs would have saved on the live first requests of a run."""
        unseen = dict(self._requests)
        saving = 0.0
        for record in records:
            if isinstance(record, CallRecorded) and record.details and record.details.cost.tokens:
                key = state.plan.name(record.step), record.details.sample
                if request := unseen.pop(key, None):
                    saving += self._saving_on(request, record.details.cost)
        return saving

    def _saving_on(self, request: FirstRequest, paid: Cost) -> float:
        if paid.prepaid is not None:
            return 0.0
        # A job reads no cache, so a request whose cached price is lower stays live.
        usage = ModelUsage("", "", paid.input_tokens, paid.tokens - paid.input_tokens)
        in_job = cost_of(request.config, usage, self._prices).usd
        return 0.0 if in_job is None else max(0.0, paid.usd_at_least - in_job)


def _is_reused(record: Record) -> bool:
    if isinstance(record, CallRecorded):
        return record.is_inherited and (record.is_generated or record.kind == "run")
    return isinstance(record, SampleKept)
