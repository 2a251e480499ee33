"""The bookkeeping of a run manager: its runs, its capacity and its recent runs."""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Sequence

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.managed_run import (
    ManagedRun,
    PendingRun,
    RunRequest,
    UnloadedRun,
)
from agentraft_ray._core.log.run_log import MAX_REMEMBERED_RUNS
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.errors import AgentRaftError, RunWaiting, StoreUnavailable

CHUNK_RUNS = 500  # The number of runs in one store call.


class RunRegistry[P: HostedPipeline]:
    """The runs of one manager, by stage. See `RunManager` for the settings.

    Attributes:
        active: The scheduler's runs.
        pending: The runs that are being restored or watched.
        unloaded: The waiting runs whose state is not in memory.
    """

    def __init__(
        self,
        active: dict[str, ManagedRun[P]],
        *,
        persistent: bool,
        max_runs: int | None,
        capacity_wait_s: float,
    ) -> None:
        self.active = active
        self.persistent = persistent
        self.max_runs = max_runs
        self._capacity_wait_s = capacity_wait_s
        self._at_capacity = ThrottledWarning()
        self.max_remembered = max(max_runs or 0, MAX_REMEMBERED_RUNS)
        self.pending: dict[str, PendingRun[P]] = {}
        self.unloaded: dict[str, UnloadedRun[P]] = {}
        self.admitting: dict[str, int] = {}  # the number of submissions in flight, by run id
        # The reason why a run's pipeline is unavailable, by run id.
        self.stuck: OrderedDict[str, str] = OrderedDict()
        # The identities of the pipelines whose adoption of a run has failed, by run id.
        self.refusals: dict[str, set[bytes]] = {}
        # The identity of the pipeline that `RunUnloader.hand_over` has given a run, by run id.
        self.successors: dict[str, bytes] = {}
        # Runs that ended recently. See `OrphanFinder.resume_lost`.
        self.ended: OrderedDict[str, None] = OrderedDict()
        # Runs whose creation may have been written. Kept separately, so that the many ended runs do
        # not evict them.
        self.unconfirmed: OrderedDict[str, None] = OrderedDict()
        # Runs that were left to another owner or had already finished.
        self.yielded: OrderedDict[str, None] = OrderedDict()
        # Runs that appeared in the queue while they were being created.
        self.missed: set[str] = set()
        # Runs that have waited for a human. Most of them are still waiting.
        self._waiting_for_human: set[ManagedRun[P]] = set()
        self._has_left = asyncio.Event()

    @property
    def count(self) -> int:
        """The number of runs that are active, being restored or watched, or being created."""
        return len(self.active) + len(self.pending) + len(self.admitting)

    def holds(self, run_id: str) -> bool:
        """Return True if the run is active, unloaded, pending or being created."""
        return (
            run_id in self.active
            or run_id in self.unloaded
            or run_id in self.pending
            or run_id in self.admitting
        )

    async def wait_for_capacity(self, new: Sequence[RunRequest[P]], *, may_wait: bool) -> int:
        """Return how many submissions fit within `max_runs`, waiting briefly if none does."""
        assert self.max_runs is not None
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._capacity_wait_s
        while self.count + len(new) > self.max_runs:
            self._waiting_for_human = {
                run
                for run in self._waiting_for_human
                if not run.is_gone and run.state.parked is not None
            }
            free = self.max_runs - self.count + len(self._waiting_for_human)
            count = 0
            for request in new:
                free -= request.run_id not in self.pending and request.run_id not in self.unloaded
                if free < 0:
                    break
                count += 1
            if count < len(new):
                self._at_capacity.log(
                    "Submissions are waiting because %d runs are in progress. Raise the setting "
                    "max_runs.",
                    self.max_runs,
                )
            if count or not new or not may_wait or loop.time() >= deadline:
                return count
            self._has_left.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self._has_left.wait()
        return len(new)

    def note_human_wait(self, run: ManagedRun[P]) -> None:
        """Stop counting a run toward `max_runs` while it waits for a human."""
        if self.max_runs is not None:
            self._waiting_for_human.add(run)
            self._has_left.set()

    def on_run_left(self, run: ManagedRun[P]) -> None:
        """Offer the capacity of a run that has left the scheduler to waiting submissions."""
        self._waiting_for_human.discard(run)
        self._has_left.set()

    def remove_pending(self, run_id: str) -> None:
        """Remove a pending run, and offer its capacity to waiting submissions."""
        del self.pending[run_id]
        self._has_left.set()

    def note[V](self, runs: OrderedDict[str, V], run_id: str, value: V) -> None:
        """Add a run to `stuck`, `ended`, `unconfirmed` or `yielded`, evicting the oldest entry."""
        if self.persistent:
            runs[run_id] = value
            if len(runs) > self.max_remembered:
                runs.popitem(last=False)

    def closed_error(self, run_id: str) -> AgentRaftError:
        """Return the error for a run that the manager no longer accepts or continues."""
        if self.persistent:
            return StoreUnavailable(
                "this cluster was shut down. Submit the run to another cluster with the same "
                "store, or call resume_all there."
            )
        return RunWaiting(
            f"run {run_id}: this coordinator was closed, or another coordinator owns the run",
            run_id=run_id,
        )
