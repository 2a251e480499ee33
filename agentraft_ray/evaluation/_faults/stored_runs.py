"""The stored runs and batches that an evaluation uses as its clean runs."""

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
)
from typing import Any

from agentraft_ray._batch_table.right_answers import RightAnswer
from agentraft_ray._batch_table.table import (
    BatchTable,
)
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import CheckRequested, SampleRecorded
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._batch import AsyncBatch
from agentraft_ray.checkpoint._encryption import NoCipher
from agentraft_ray.checkpoint._run_store import ERASED
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.client._client import Client
from agentraft_ray.coordinator._wrap import create_coordinator
from agentraft_ray.errors import (
    FingerprintMismatch,
    InvalidConfig,
    RunExpired,
    RunNotFound,
)
from agentraft_ray.evaluation._audit.audit import Audit
from agentraft_ray.evaluation._faults.recording import Recording, read_recording
from agentraft_ray.evaluation._faults.rows import (
    Case,
    TaskResult,
)
from agentraft_ray.verifier.calibration._cases import LabelledCase


class StoredRuns:
    """A reader that only copies runs.

    Args:
        call: Runs a coroutine on an event loop where the client's store is open.
    """

    def __init__(
        self, client: Client, call: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]]
    ) -> None:
        self.client = client
        self.call = call
        self.run_ids: list[str] = []
        self.tools: set[str] = set()

    def check_encryption(self, target: Client) -> None:
        """Raise InvalidConfig if copies of encrypted runs would be stored as plain text."""
        if (
            isinstance(target.logs.cipher, NoCipher)
            and not isinstance(self.client.logs.cipher, NoCipher)
            and not isinstance(target.store, InMemoryCheckpointStore)
        ):
            raise InvalidConfig(
                "The store of an evaluation must be encrypted if its source is, because it "
                "receives copies of the runs. Use an encrypted store, or store='memory'."
            )

    async def case(self, run_id: str, plan: Plan, answer: bytes | None = None) -> Case:
        """Return the case of a run. Raises RunNotFound or RunExpired."""
        run = await self.call(read_recording(self.client.logs, run_id, is_simulated=False))
        self.run_ids.append(run_id)
        status = "waiting" if run.state.finished is None else run.state.finished.outcome
        if status != "succeeded":
            stopped = TaskResult.unusable(run_id, "The stored run has not succeeded.", status)
            task = await self.call(self.client.logs.with_blob_data(run_id, run.state.task))
            return Case(run_id, task, assessed=stopped, answer=answer)
        try:
            recording = (await self._before_checks(run)).under(plan).encode()
        except FingerprintMismatch as error:
            return Case.unusable(run_id, f"The stored run cannot be used: {error}.", status)
        self.tools |= run.tools
        return Case(run_id, recording=recording, answer=answer)

    async def _before_checks(self, run: Recording) -> Recording:
        """Return the run that has produced the outputs, if this run has only checked them.

        A trial cuts the log at a step, which requires its commit to precede its dependents.
        """

        def outputs(recording: Recording) -> list[bytes]:
            state = recording.state
            return [*map(state.output_digest, filter(state.is_committed, range(state.plan.size)))]

        first = run
        while first.state.forked_from and any(
            isinstance(it, CheckRequested) for it in first.records
        ):
            origin = first.state.forked_from[0]
            first = await self.call(read_recording(self.client.logs, origin, is_simulated=False))
        if outputs(first) != outputs(run):
            message = "its outputs have changed after a new check"
            raise FingerprintMismatch(message, run_id=run.run_id, changed="outputs")
        return first

    async def rows(self, batch: str, plan: Plan) -> AsyncIterator[Case]:
        """Yield a case for each row of a batch."""

        async def list_rows() -> list[tuple[str, bytes | None]]:
            status = await AsyncBatch(self.client, batch).status()
            if status.state not in ("finished", "waiting"):
                raise InvalidConfig(
                    f"an evaluated batch must have finished, but {batch!r} is {status.state}. Run "
                    "it to its end, or pass its input."
                )
            table = BatchTable(self.client.logs, batch)
            return [
                (table.run_id(entry), (entry.right_answer() or RightAnswer()).value)
                async for entries in table.scan()
                for entry in entries
                if not entry.is_gone and not entry.is_erased
            ]

        for run_id, answer in await self.call(list_rows()):
            try:
                yield await self.case(run_id, plan, answer)
            except RunNotFound, RunExpired:
                yield Case.unusable(run_id, "The row is invalid, or its log has expired.")

    async def wrong_outputs(
        self, batch: str, compiled: CompiledPipeline
    ) -> AsyncIterator[LabelledCase]:
        """Yield the outputs that a batch's audit or known answers have labelled wrong.

        A replay replaces the first voter, so the outputs of other voters are left out.
        """
        # The audit needs the pipeline to grade the held rows. This coordinator never starts.
        grader = create_coordinator(compiled, self.client.store, self.client.logs.cipher)
        for case in await self.call(Audit(grader, batch).cases()):
            if case.is_right:
                continue
            request = case.request
            run = await self.call(
                read_recording(self.client.logs, request.task.id, is_simulated=False)
            )
            step = run.state.plan.index_of(request.step.name)
            samples = (it for it in run.records if isinstance(it, SampleRecorded))
            first = next((it for it in samples if (it.step, it.sample) == (step, 0)), None)
            if first is None or (
                first.output and decode_output(run.data(first.output)) == request.output
            ):
                yield case

    async def check_erased(self, evaluation: str) -> None:
        """Reject runs that were erased after being read. An erasure finds only stored rows."""
        metas = await self.call(self.client.store.metas(self.run_ids)) if self.run_ids else []
        for run_id, meta in zip(self.run_ids, metas, strict=True):
            if isinstance(meta, Exception):
                raise meta
            if meta is not None and meta.outcome == ERASED:
                raise RunExpired(
                    f"Run {run_id!r} was erased during the evaluation, which may have a copy. Run "
                    f"`agentraft erase --evaluation {evaluation}`.",
                    run_id=run_id,
                    outcome=ERASED,
                )
