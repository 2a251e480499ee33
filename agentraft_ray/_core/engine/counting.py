"""Execution of the commands `CountFields` and `ComputeKeys`, outside the owner's event loop."""

import asyncio
import contextlib

from agentraft_ray._core.engine.scheduler import ActiveRun
from agentraft_ray._core.protocol.data.messages import (
    ComputeKeys,
    CountFields,
    CountReturned,
    FieldCount,
    KeysReturned,
    OutputKey,
)
from agentraft_ray._core.protocol.data.records import SampleRecorded
from agentraft_ray._core.worker.field_votes import Ballots, count_fields
from agentraft_ray._core.worker.output_keys import stored_key
from agentraft_ray._util.blocking import user_threads
from agentraft_ray.errors import NonRetryableError

_MAX_THREADS = 2  # Each busy thread competes with the event loop for the interpreter lock.
_TIMEOUT_S = 300.0


class FieldCounter:
    """The counter of one owner's votes by field."""

    def __init__(self) -> None:
        self._threads = asyncio.Semaphore(_MAX_THREADS)

    async def count(self, run: ActiveRun, command: CountFields) -> CountReturned:
        """Read the samples and count their fields. May raise StoreError and LogCorrupted."""
        compiled = run.hosted.compiled
        async with self._threads:
            samples = [(sample.name, await _output(run, sample)) for sample in command.samples]
            try:
                task = run.outputs.task(compiled)
            except NonRetryableError as error:
                return CountReturned(command.call, FieldCount(problem=str(error)))
            work = asyncio.get_running_loop().run_in_executor(
                user_threads,
                count_fields,
                Ballots(command.stage, samples),
                compiled.functions[command.step % run.hosted.width],
                task,
                compiled.limits.max_payload_bytes,
            )
            try:
                count = await asyncio.wait_for(work, _TIMEOUT_S)
            except TimeoutError:
                count = FieldCount(problem=f"the fields were not compared within {_TIMEOUT_S:g} s")
        return CountReturned(command.call, count)

    async def keys(self, run: ActiveRun, command: ComputeKeys) -> KeysReturned:
        """Read outputs and compute their keys. May raise StoreError and LogCorrupted."""
        step = run.hosted.compiled.functions[command.step % run.hosted.width]
        keys = {output.digest: OutputKey() for output in command.outputs}
        async with self._threads:
            for output in dict.fromkeys(command.outputs):
                data = await run.outputs.fetch_payload(output)
                with contextlib.suppress(TimeoutError, NonRetryableError):
                    task = run.outputs.task(run.hosted.compiled)
                    async with asyncio.timeout(_TIMEOUT_S):
                        keys[output.digest] = await stored_key(data, step, task)
        return KeysReturned(command.call, keys)


async def _output(run: ActiveRun, sample: SampleRecorded) -> bytes | None:
    if sample.output is None or sample.key is None:
        return None
    return await run.outputs.fetch_payload(sample.output)
