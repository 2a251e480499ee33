"""Hands the new rows of a batch to further drivers, when one driver cannot keep a cluster busy.

The program still reads the input and gives the rows their positions, which fixes their order. The
other drivers start the rows and record their results, which is three quarters of a driver's work.
They are ordinary drivers, so a partition that is handed out twice runs each of its rows once.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from msgspec import msgpack

from agentraft_ray._core.engine.connection import RemoteDriver
from agentraft_ray.batch._rows.row_task import RowTask

DRIVERS = 4  # Together, they start about as many rows as one server can store.
_MIN_ENDED_ROWS = 1_024  # A small batch would end before the drivers have started.
_MIN_SLOTS = 32 * DRIVERS
_QUEUED_PARTITIONS = 2  # One partition is sent while the previous one takes its slots.
_POLL_S = 0.1

decode_partition = msgpack.Decoder(list[RowTask]).decode


def is_worth_splitting(coordinators: int, ended_rows: int, slots: int) -> bool:
    """Return True if a driver that has ended these rows may be the bottleneck of its cluster."""
    return coordinators >= DRIVERS and ended_rows >= _MIN_ENDED_ROWS and slots >= _MIN_SLOTS


class Partitions:
    """The other drivers of one pass over a batch, each with an equal share of its slots.

    Args:
        start_driver: Starts a driver in another process.
        free_share: Returns the share of the slots that the program's own rows no longer use.
    """

    def __init__(
        self, start_driver: Callable[[], RemoteDriver], free_share: Callable[[], float]
    ) -> None:
        self._start_driver = start_driver
        self._free_share = free_share
        self._drivers: list[RemoteDriver] = []
        self._ready = asyncio.Queue[RemoteDriver]()

    async def next_driver(self) -> RemoteDriver:
        """Wait for a driver that needs rows."""
        while True:
            # A slow row of the program delays only the last driver.
            while len(self._drivers) + 1 <= DRIVERS * self._free_share():
                self._drivers.append(driver := self._start_driver())
                for _ in range(_QUEUED_PARTITIONS):
                    self._ready.put_nowait(driver)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    return await self._ready.get()

    async def run(self, driver: RemoteDriver, rows: Sequence[RowTask]) -> dict[str, int]:
        """Run rows on a result of `next_driver`. See `RemoteDriver.run`."""
        return await driver.run(msgpack.encode(rows), lambda: self._ready.put_nowait(driver))

    async def close(self) -> None:
        """Stop the drivers, which suspends the rows that they are following."""
        await asyncio.gather(*(driver.stop() for driver in self._drivers))
