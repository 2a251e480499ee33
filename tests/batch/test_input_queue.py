"""Tests of the stored input of a batch. tests/ray/test_drivers.py covers it on a deployment."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from agentraft_ray import Pipeline, Step, wrap
from agentraft_ray.batch._input import InputRow
from agentraft_ray.batch._input_queue import InputQueue
from agentraft_ray.batch._table import BatchTable
from agentraft_ray.errors import InvalidConfig

ECHO = Pipeline([Step("echo", lambda ctx: ctx.task.goal)])
ROWS = [InputRow("confidential", "key", b"", None)]


@pytest.mark.parametrize("is_complete", [True, False])
async def test_rows_are_encrypted_and_only_a_closed_queue_is_read(is_complete: bool) -> None:
    async def chunks() -> AsyncIterator[list[InputRow]]:
        yield ROWS
        if not is_complete:
            raise LookupError

    async with wrap(ECHO, store="memory", encryption_key=bytes(32)) as coordinator:
        logs = coordinator.client.logs
        table, queue = BatchTable(logs, "rows"), InputQueue(logs, "writer")
        await table.create()
        await table.change_head(lambda head: setattr(head, "unread", ("whole",)))
        await queue.create(input_id="whole")
        with suppress(LookupError):
            await queue.fill(chunks())
        _, [stored] = await logs.store.read_table("input.writer", ["0"])
        assert b"confidential" not in stored
        assert [rows async for rows in queue.chunks(table, 0.0, trims=True)] == [ROWS]
        assert (await table.head()).is_read == is_complete


async def test_detach_requires_a_named_deployment() -> None:
    async with wrap(ECHO, store="memory") as coordinator:
        with pytest.raises(InvalidConfig, match="detach requires a named deployment"):
            await coordinator.batch(["echo"], name="rows").aio.run(detach=True)


async def test_pause_ends_the_wait_for_more_input() -> None:
    async with wrap(ECHO, store="memory") as coordinator, asyncio.timeout(20):
        logs = coordinator.client.logs
        table, queue = BatchTable(logs, "rows"), InputQueue(logs, "writer")
        await table.create()
        await queue.create(input_id="whole")
        await coordinator.batch(name="rows").aio.pause()
        assert [rows async for rows in queue.chunks(table, 600, trims=True)] == []
