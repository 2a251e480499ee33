"""The handover of a batch from a program to the drivers of a named deployment (decision 0092).

The store has at most one `Handover` for each batch. Its drivers stop when it changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Literal

from msgspec.structs import replace

from agentraft_ray._engine.connection import DriverPool
from agentraft_ray._util.periodic import repeat
from agentraft_ray.batch._coordinator_port import CoordinatorPort
from agentraft_ray.batch._driver import BatchDriver
from agentraft_ray.batch._handover_record import Handover, HandoverRecord
from agentraft_ray.batch._input import InputRow
from agentraft_ray.batch._input_queue import ABANDONED_S, InputQueue
from agentraft_ray.batch._planner import Planner, corrections
from agentraft_ray.batch._table import BatchTable, Head
from agentraft_ray.batch._versions import PipelineVersion
from agentraft_ray.checkpoint._log.lease import Owner
from agentraft_ray.errors import (
    AgentRaftError,
    BatchNotFound,
    FingerprintMismatch,
    InvalidConfig,
    StoreError,
)

__all__ = ["Handover", "InputKind", "StoredHandover"]

_log = logging.getLogger("agentraft_ray")

_POLL_S = 0.5
_TRIM_S = 2.0
_ANNOUNCE_S = 5.0
_ACCEPTED = "accepted"  # The attachment with the id of the handover that a driver last accepted.

InputKind = Literal["none", "part", "whole"]
"""The input of a command. Only the whole input of a run may replace stored rows."""


class StoredHandover(HandoverRecord):
    """The handover of one batch, as its submitter, the controller and its driver use it."""

    async def is_divisible(self) -> bool:
        """Return True if the batch has no ceiling that several drivers together would exceed."""
        head = await BatchTable(self._logs, self._batch).head()
        return head.settings.max_concurrency is None and not head.has_effects

    async def error(self) -> str:
        """Return why the deployment stopped running the batch early, or ""."""
        found = await self._value.read()
        return "" if found is None else found.error

    async def assign(self, seen: Handover, driver: str) -> Handover | None:
        """Choose the driver, or return None if the handover has changed."""
        return await self._value.change(
            lambda now: replace(seen, driver=driver) if now == seen else None
        )

    async def end(self, seen: Handover, error: str = "") -> None:
        """End the handover and delete its rows, unless it has changed."""
        ended = replace(seen, has_ended=True, error=error)
        if await self._value.change(
            lambda now: ended if now in (seen, ended) else None, ttl_s=ABANDONED_S
        ):
            await InputQueue(self._logs, seen.queue).delete()

    # --- The submitter ---

    async def make_way(
        self,
        table: BatchTable,
        pool: DriverPool | None,
        version: str,
        given: InputKind,
        planner: Planner,
    ) -> None:
        """Prepare for a command. The planner cannot see stored rows, so they are kept or replaced.

        Raises:
            InvalidConfig: The command would lose those rows, or run them in an unplanned way.
        """
        lease = "" if pool is None else pool.lease
        while (found := await self._value.read()) and (found.error or not found.has_ended):
            is_live = found.lease == lease or await self._logs.store.lease_alive(found.lease)
            if is_live and not found.has_ended and not (await table.head()).pause:
                self._check_command(found, lease, version, given)
                break
            await self.end(found)
        if found and given == "whole":
            with contextlib.suppress(BatchNotFound):  # A handover may outlive its batch.
                await planner.replace_queue(found.queue)
            await InputQueue(self._logs, found.queue).delete()

    def _check_command(self, found: Handover, lease: str, version: str, given: InputKind) -> None:
        joins = given == "none" and found.version == version
        if found.lease != lease or not (joins or given == "whole"):
            raise InvalidConfig(
                f"Batch {self._batch!r} is running on deployment {found.deployment!r}. Until it "
                "ends, it accepts only commands on that deployment: a run of its whole input, or "
                "a command with the same pipeline and no input. Wait for it, or pause it first."
            )

    async def submit(
        self,
        runner: CoordinatorPort,
        pool: DriverPool,
        version: str,
        rows: AsyncIterator[list[InputRow]] | None,
        *,
        given: InputKind,
        input_id: str,
        on_head: Callable[[Head], None],
        detach: bool,
    ) -> None:
        """Hand the batch over, and wait for its end.

        With `detach`, wait only until `rows` are stored and a driver has accepted the pipeline.
        """
        async with Owner(self._logs.store, runner.client.lease_ttl_s, "batch-") as owner:
            new = Handover(owner.id, pool.name, pool.lease, version, pool.definition, owner.id)
            queue, announce = (
                InputQueue(self._logs, owner.id),
                partial(pool.announce, self._batch, new.id),
            )
            is_stored = rows is None

            async def write() -> None:
                nonlocal is_stored
                if rows is not None:
                    # An earlier driver may have added rows that the plan has not seen.
                    table = BatchTable(self._logs, self._batch)
                    await queue.fill(corrections(self._logs, table, queue.until_deleted(rows)))
                is_stored = True
                if not detach:
                    await asyncio.Future()
                while not await self._is_accepted():  # noqa: ASYNC110 - the state is in the store
                    await asyncio.sleep(_POLL_S)

            if rows is not None:
                await queue.create(input_id=input_id)
            earlier = await self._replace(new, given)
            if earlier is not None and rows is not None:
                await InputQueue(self._logs, earlier.queue).delete()
            try:
                await announce()
                # A restarted controller may need the pipeline, and a lost one ends the wait.
                again = repeat(announce, every_s=_ANNOUNCE_S, name="announce", wait_first=True)
                await _until_first(write(), self._follow(on_head), again)
            except asyncio.CancelledError:
                _log.warning(
                    "Batch %s continues on deployment %s%s. To stop it: agentraft batch pause %s",
                    self._batch,
                    pool.name,
                    "" if is_stored else ", but only with the rows that were read so far",
                    self._batch,
                )
                raise
            except Exception:
                if not is_stored:  # As in one process, an unreadable input stops the batch.
                    await self._withdraw(new.id)
                raise

    async def _is_accepted(self) -> bool:
        found = await self.open()
        return found is not None and await self._value.attachment(_ACCEPTED) == found.id.encode()

    async def _withdraw(self, writer: str) -> None:
        with contextlib.suppress(StoreError):
            await InputQueue(self._logs, writer).delete()  # This works even in a full store.
            while (found := await self.open()) and found.id == writer:
                await self.end(found)

    async def _replace(self, new: Handover, given: InputKind) -> Handover | None:
        """Store a handover, and return the one that it replaces."""
        earlier = None

        def change(now: Handover | None) -> Handover | None:
            nonlocal earlier
            if now is None or now.id == new.id:
                return None if now else new
            earlier = now
            if now.has_ended:
                return new
            # Another program may have submitted its rows since `make_way`.
            self._check_command(now, new.lease, new.version, given)
            return replace(new, queue=now.queue) if given == "none" else new

        await self._value.change(change)
        return earlier

    async def _follow(self, on_head: Callable[[Head], None]) -> None:
        table = BatchTable(self._logs, self._batch)
        while await self.open():
            on_head(await table.head())
            await asyncio.sleep(_POLL_S)
        if error := await self.error():
            raise AgentRaftError(f"Batch {self._batch!r} has stopped. {error}", batch=self._batch)

    # --- The driver ---

    async def accept(self, handover: Handover, runner: CoordinatorPort) -> PipelineVersion:
        """Record that the driver has the planned version, or raise FingerprintMismatch."""
        version = PipelineVersion.of(runner.compiled)
        if version.id != handover.version:
            raise FingerprintMismatch(
                "The deployment imports a pipeline with other steps, prompts or models than the "
                "submitting program. Give both the same source files and environment."
            )
        await self._value.change(
            lambda now: now if now == handover else None, {_ACCEPTED: handover.id.encode()}
        )
        return version

    async def drive(self, handover: Handover, runner: CoordinatorPort, *, is_extra: bool) -> None:
        """Run the batch until it ends or pauses, or until the handover changes.

        An extra driver leases blocks of the same queue, for as long as the batch `is_divisible`.
        """
        version, table = await self.accept(handover, runner), BatchTable(self._logs, self._batch)

        async def is_wanted() -> bool:
            return await self.open() == handover and (not is_extra or await self.is_divisible())

        async def while_wanted() -> None:
            while await is_wanted():  # noqa: ASYNC110 - the state is in the store
                await asyncio.sleep(_POLL_S)

        if not await is_wanted():
            return
        head, ttl_s = await table.head(), runner.client.lease_ttl_s
        queue, owner = (
            InputQueue(self._logs, handover.queue),
            Owner(self._logs.store, ttl_s, "batch-"),
        )
        if not is_extra:
            # A successor inherits the rows in progress, so that they count towards its ceiling.
            owner.id = f"batch-{head.uid[:16]}"
        async with owner:
            driver = BatchDriver(runner, table, replace(head, drivers=(owner.id,)), version)
            chunks = queue.chunks(table, ttl_s, trims=not is_extra)
            await _until_first(
                driver.run(chunks, queue=handover.queue),
                repeat(partial(queue.trim, table), every_s=_TRIM_S, name="trim the input"),
                while_wanted(),
            )


async def _until_first(*works: Awaitable[None]) -> None:
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
