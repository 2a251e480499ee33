"""Fault injection into a live cluster, and measurement of the time to recover.

Each fault picks a process and waits until that process has work in flight.
"""

import asyncio
import contextlib
import os
import random
import signal
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

import msgspec
import redis

from agentraft_ray._core.protocol.data.records import (
    OwnerClaimed,
    Record,
    RunFinished,
    StepCommitted,
    decode_record,
)
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.messages import Pong, decode
from agentraft_ray.actors.rpc.ray_calls import RayPeer
from agentraft_ray.checkpoint.embedded import EmbeddedServer
from agentraft_ray.checkpoint.redis._scripts import Keys
from agentraft_ray.errors import AgentRaftError
from benchmarks.chaos.deployment import COORDINATORS, WORKERS
from benchmarks.chaos.work import Tally

__all__ = [
    "STALL_S",
    "Fault",
    "Strike",
    "Striker",
    "Watch",
    "is_progress",
]

STALL_S = 6.0  # Longer than the client's 5 s timeout.

# How long to wait for in-flight work. An idle process is hit anyway, but the fault is not counted.
_FLIGHT_S = 3.0
_RECOVERY_S = 60.0  # A run that does not resume within this time counts as lost.
_RESTART_TIMEOUT_S = 60.0
_TAKEOVER_S = 15.0
_POLL_S = 0.004
_SETTLE_S = 0.02  # Time for a killed process's last writes to reach the server.


_TIMEOUT_S = 0.5  # The timeout for polling the server.
_LOG_POLL_S = 0.02


class Fault(NamedTuple):
    """A planned fault.

    Attributes:
        victim: A number in [0, 1) that selects one of several processes of the same kind.
        pause_s: The delay before the fault, in seconds.
        overlaps: Whether the next fault may start before the process has recovered.
    """

    kind: str
    victim: float
    pause_s: float
    overlaps: bool


class Strike(msgspec.Struct):
    """An injected fault and its measured effect.

    Attributes:
        affected: The number of runs whose in-flight work was hit. If 0, the fault is not counted.
        recovery_s: Seconds from the kill or the end of the stall to the next commit of an affected
            run, or None if no run committed in time.
    """

    kind: str
    victim: str
    at: float
    affected: int = 0
    recovery_s: float | None = None
    stalled_s: float = 0.0


class Striker:
    """The fault injector of a campaign. `live` returns the ids of the runs in flight."""

    def __init__(
        self,
        deployment: str,
        verifiers: int,
        server: EmbeddedServer,
        tally: Tally,
        watch: Watch,
        live: Callable[[], set[str]],
    ) -> None:
        self._deployment = deployment
        self._verifiers = verifiers
        self._server = server
        self._tally = tally
        self._watch = watch
        self._live = live

    async def strike(self, fault: Fault) -> Strike:
        """Inject a fault and wait until an affected run resumes.

        The result has `recovery_s=None` if no run resumes in time.
        """
        await asyncio.sleep(fault.pause_s)
        match fault.kind:
            case "worker" | "verifier":
                return await self._kill_busy(fault)
            case "coordinator":
                return await self._kill_coordinator(fault)
            case "store" | "breaker":
                return await self._kill_service(fault)
            case "server":
                return await self._kill_server(fault)
            case "stall":
                return await self._stall_server(fault)
            case "zombie":
                return await self._stop_coordinator(fault)
            case _:
                return await self._flush(fault)

    async def settle(self) -> None:
        """Wait until every actor responds and the server is running, or raise TimeoutError."""
        actor_names = [names.store(self._deployment), names.breaker(self._deployment)]
        actor_names += [names.coordinator(self._deployment, index) for index in range(COORDINATORS)]
        actor_names += [names.worker(self._deployment, "", index) for index in range(WORKERS)]
        actor_names += [names.verifier(self._deployment, index) for index in range(self._verifiers)]
        for name in actor_names:
            await self._pid(name)
        await self._server_pid()

    # --- One method per kind of fault ---

    async def _kill_busy(self, fault: Fault) -> Strike:
        """Kill a worker or verifier while it has work in flight."""
        count = WORKERS if fault.kind == "worker" else self._verifiers
        number = int(fault.victim * count)
        name = (
            names.worker(self._deployment, "", number)
            if fault.kind == "worker"
            else names.verifier(self._deployment, number)
        )
        pid = await self._pid(name)
        await self._until(lambda: bool(self._tally.open_at(pid)))
        strike = self._kill(fault.kind, name, pid)
        self._tally.poll()
        return await self._recovered(strike, self._tally.open_at(pid) & self._live())

    async def _kill_coordinator(self, fault: Fault) -> Strike:
        index = int(fault.victim * COORDINATORS)
        name = names.coordinator(self._deployment, index)
        pid = await self._pid(name)
        await self._until(lambda: bool(self._of_coordinator(index)))
        affected = self._of_coordinator(index)
        strike = self._kill(fault.kind, name, pid)
        return await self._recovered(strike, affected, claimed=True)

    async def _kill_service(self, fault: Fault) -> Strike:
        name = (
            names.store(self._deployment)
            if fault.kind == "store"
            else names.breaker(self._deployment)
        )
        pid = await self._pid(name)
        await self._until(lambda: bool(self._tally.open_now()))
        affected = self._tally.open_now() & self._live()
        return await self._recovered(self._kill(fault.kind, name, pid), affected)

    async def _kill_server(self, fault: Fault) -> Strike:
        pid, affected = await self._server_in_use()
        lengths = self._watch.unfinished(affected)
        strike = self._kill(fault.kind, "server", pid)
        return await self._recovered(strike, affected, lengths)

    async def _stall_server(self, fault: Fault) -> Strike:
        pid, affected = await self._server_in_use()
        strike = Strike(fault.kind, f"server (pid {pid})", time.time())
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(STALL_S)
        finally:
            os.kill(pid, signal.SIGCONT)
        strike.stalled_s = STALL_S
        ended = time.monotonic()
        return await self._recovered(
            strike, affected, await asyncio.to_thread(self._unfinished, affected), since=ended
        )

    async def _stop_coordinator(self, fault: Fault) -> Strike:
        """Pause a coordinator until another one takes over, then resume it as a stale owner."""
        index = int(fault.victim * COORDINATORS)
        name = names.coordinator(self._deployment, index)
        pid = await self._pid(name)
        await self._until(lambda: bool(self._of_coordinator(index)))
        affected = self._of_coordinator(index)
        strike, began = Strike(fault.kind, f"{name} (pid {pid})", time.time()), time.monotonic()
        os.kill(pid, signal.SIGSTOP)
        try:
            await asyncio.sleep(_SETTLE_S)
            lengths = self._watch.unfinished(affected)
            taken = await asyncio.to_thread(
                self._watch.wait_for, lengths, OwnerClaimed, _TAKEOVER_S
            )
            await asyncio.sleep(random.Random(fault.victim).random())
        finally:
            os.kill(pid, signal.SIGCONT)
        ended = time.monotonic()
        strike.stalled_s = ended - began
        if taken is None:
            return strike
        strike = await self._recovered(strike, affected & self._live(), since=ended)
        # The new owners finished all affected runs before the stale owner resumed.
        if not strike.affected:
            strike.affected, strike.recovery_s = len(lengths), 0.0
        return strike

    async def _flush(self, fault: Fault) -> Strike:
        await self._until(lambda: bool(self._tally.open_now()))
        affected = self._tally.open_now() & self._live()
        strike = Strike(fault.kind, "server", time.time())
        self._watch.flush_scripts()
        return await self._recovered(strike, affected, since=time.monotonic())

    # --- Shared helpers ---

    async def _server_in_use(self) -> tuple[int, set[str]]:
        await self._server_pid()
        await self._until(lambda: bool(self._tally.open_now()))
        return await self._server_pid(), self._tally.open_now() & self._live()

    async def _server_pid(self) -> int:
        """Wait for the server to run and return its process id, or raise TimeoutError."""
        async with asyncio.timeout(_RESTART_TIMEOUT_S):
            while True:
                if (pid := self._server.pid) is not None:
                    return pid
                await asyncio.sleep(_POLL_S)

    def _kill(self, kind: str, name: str, pid: int) -> Strike:
        # A step may have just terminated the process, in which case nothing was in flight.
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        return Strike(kind, f"{name} (pid {pid})", time.time())

    async def _recovered(
        self,
        strike: Strike,
        affected: set[str],
        lengths: dict[str, int] | None = None,
        *,
        since: float = 0.0,
        claimed: bool = False,
    ) -> Strike:
        since = since or time.monotonic()
        if lengths is None:
            await asyncio.sleep(_SETTLE_S)
            lengths = await asyncio.to_thread(self._unfinished, affected)
        strike.affected = len(lengths)
        if not lengths:
            return strike
        seen = await asyncio.to_thread(
            self._watch.wait_for, lengths, StepCommitted, _RECOVERY_S, claimed=claimed
        )
        strike.recovery_s = None if seen is None else seen - since
        return strike

    def _unfinished(self, runs: set[str]) -> dict[str, int]:
        """Return the log lengths of the unfinished runs, blocking until the server responds."""
        deadline = time.monotonic() + _RESTART_TIMEOUT_S
        while True:
            try:
                return self._watch.unfinished(runs)
            except redis.RedisError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_S)

    def _of_coordinator(self, index: int) -> set[str]:
        """Return the in-flight runs that a coordinator owns, including runs that it took over."""
        with contextlib.suppress(redis.RedisError):
            owners = self._watch.owners(self._tally.open_now() & self._live())
            return {run for run, owner in owners.items() if owner.split(".")[-2] == str(index)}
        return set()

    async def _until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + _FLIGHT_S
        while time.monotonic() < deadline:
            self._tally.poll()
            if condition():
                return
            await asyncio.sleep(_POLL_S)

    async def _pid(self, name: str) -> int:
        """Wait for the named actor to respond and return its process id, or raise TimeoutError."""
        async with asyncio.timeout(_RESTART_TIMEOUT_S):
            while True:
                try:
                    pong: Pong = decode(await RayPeer(name).call("ping"), Pong)
                    return pong.pid
                except AgentRaftError:
                    await asyncio.sleep(0.05)


class Watch:
    """A reader of run logs that uses a plain Redis client with a short timeout.

    All methods except `wait_for` raise `redis.RedisError` while the server is unavailable.
    """

    def __init__(self, socket: str, prefix: str = "agentraft") -> None:
        self._client = redis.Redis(unix_socket_path=socket, socket_timeout=_TIMEOUT_S, protocol=2)
        self._keys = Keys(prefix)

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def flush_scripts(self) -> None:
        """Remove all Lua scripts from the server's script cache."""
        self._client.script_flush()

    def _lengths(self, runs: Iterable[str]) -> dict[str, int]:
        """Return the number of records in each run's log."""
        wanted = sorted(runs)
        with self._client.pipeline(transaction=False) as batch:
            for run in wanted:
                batch.llen(self._keys.run(run).log)
            return dict(zip(wanted, batch.execute(), strict=True))

    def lasts(self, runs: Iterable[str]) -> dict[str, tuple[int, bytes]]:
        """Return the length and the last stored record of each non-empty log."""
        lengths = {run: count for run, count in self._lengths(runs).items() if count}
        with self._client.pipeline(transaction=False) as batch:
            for run, count in lengths.items():
                batch.lindex(self._keys.run(run).log, count - 1)
            return {
                run: (count, last)
                for (run, count), last in zip(lengths.items(), batch.execute(), strict=True)
            }

    def unfinished(self, runs: Iterable[str]) -> dict[str, int]:
        """Return the log length of each unfinished run.

        Finished runs are excluded because they can still have abandoned work in flight.
        """
        found = self.lasts(runs).items()
        return {
            run: count
            for run, (count, last) in found
            if not isinstance(decode_record(last), RunFinished)
        }

    def owners(self, runs: Iterable[str]) -> dict[str, str]:
        """Return the current owner of each run that has one."""
        wanted = sorted(runs)
        with self._client.pipeline(transaction=False) as batch:
            for run in wanted:
                batch.hget(self._keys.run(run).meta, "token")
            found = zip(wanted, batch.execute(), strict=True)
            return {
                run: owner
                for run, token in found
                if token and (owner := token.decode().partition(":")[2])
            }

    def after(self, lengths: dict[str, int]) -> dict[str, list[Record]]:
        """Return the records appended since the logs had the given lengths, by run."""
        with self._client.pipeline(transaction=False) as batch:
            for run, count in lengths.items():
                batch.lrange(self._keys.run(run).log, count, -1)
            found = zip(lengths, batch.execute(), strict=True)
            return {
                run: [decode_record(stored) for stored in records]
                for run, records in found
                if records
            }

    def wait_for(
        self, lengths: dict[str, int], kind: type[Record], wait_s: float, *, claimed: bool = False
    ) -> float | None:
        """Wait until one of the runs appends a record of type `kind` or finishes.

        With `claimed`, only records after a claim count. Server outages are tolerated.

        Returns:
            The monotonic time of the observation, or None after `wait_s` seconds.
        """
        deadline = time.monotonic() + wait_s
        while time.monotonic() < deadline:
            try:
                if any(
                    is_progress(records, kind, claimed=claimed)
                    for records in self.after(lengths).values()
                ):
                    return time.monotonic()
            except redis.RedisError:
                pass
            time.sleep(_LOG_POLL_S)
        return None


def is_progress(
    records: Iterable[Record], kind: type[Record] = StepCommitted, *, claimed: bool = False
) -> bool:
    """Return whether the records include one of type `kind` or the end of the run.

    The end of the run does not count if `kind` is a claim. With `claimed`, only records after a
    claim count.
    """
    wanted = OwnerClaimed if kind is OwnerClaimed else (kind, RunFinished)
    for record in records:
        if not claimed and isinstance(record, wanted):
            return True
        if isinstance(record, OwnerClaimed):
            claimed = False
    return False
