"""The interface through which coordinators and batches reach a `RunManager`."""

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from typing import Any, NamedTuple, Protocol

from agentraft_ray._core.engine.observers import EventHook
from agentraft_ray._core.engine.window import OnWaiting
from agentraft_ray._core.log.notices import Notices
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._result import RunResult
from agentraft_ray.events import Event
from agentraft_ray.limits import Budget

NO_OWNER = (
    "The decision is stored, but run %s has no owner that applies it. Call resume for this run, or "
    "call resume_all when your service starts."
)
"""The warning of `ManagerConnection.wake`, with a placeholder for the run id."""

SUSPEND_S = 10.0
"""The time for an interrupted caller to suspend its run, including the effects in flight."""


class MapDataset(Protocol):
    """A function that runs the rows of a Ray Dataset as a batch."""

    def __call__(
        self,
        dataset: object,
        name: str,
        settings: Mapping[str, Any],
        bookkeeping: bool,
        actors: int,
        max_concurrency: int,
        known: int,
        allow: frozenset[str],
    ) -> Any:
        """Return a lazy Ray Dataset with the result of running the pipeline on each row."""


type RunPartition = Callable[[bytes, Callable[[], object]], Coroutine[Any, Any, dict[str, int]]]
"""A function like `RemoteDriver.run`, in the driver's own process."""


class RemoteDriver(Protocol):
    """A driver of a batch in another process."""

    async def run(self, rows: bytes, on_started: Callable[[], object]) -> dict[str, int]:
        """Run encoded rows, and return the positions of those that wait for a human, by run id.

        `on_started` is called once no row waits for a slot any longer.
        """

    async def stop(self) -> None:
        """Suspend the running rows, and end the process."""


class Submitted(NamedTuple):
    """A submitted run: whether it was newly created, and a function that awaits its result."""

    created: bool
    result: Callable[[], Awaitable[RunResult]]


class ManagerConnection(Protocol):
    """A coordinator's connection to the manager that executes its pipeline."""

    notices: Notices

    @property
    def map_dataset(self) -> MapDataset | None:
        """The function behind `Batch.map_dataset`, or None without a cluster."""

    @property
    def seal_page(self) -> Callable[[str, int], Awaitable[bool]] | None:
        """The function that seals a page of a batch on the cluster, or None without a cluster."""

    @property
    def coordinators(self) -> int:
        """The number of processes that own runs."""

    @property
    def start_driver(self) -> Callable[[Callable[[Any], RunPartition]], RemoteDriver] | None:
        """The function that starts a driver on the cluster, or None without a cluster.

        Its picklable argument is called in the driver's process, with a coordinator.
        """

    async def start(
        self,
        run_id: str,
        task: TaskRecord,
        budget: Budget | None,
        hook: EventHook | None,
        on_waiting: OnWaiting | None = None,
    ) -> RunResult:
        """Run a task, and return its result when it finishes or has to wait.

        A run that has this id and this task continues instead. If `on_waiting` is given, it is
        called when the run has to wait, and this call does not return at that point. Cancelling the
        call suspends the run and its child runs.
        """

    async def resume(
        self, run_id: str, hook: EventHook | None, on_waiting: OnWaiting | None = None
    ) -> RunResult:
        """Continue a run that must already exist, and otherwise behave like `start`."""

    async def submit(
        self, run_id: str, task: TaskRecord, budget: Budget | None, hook: EventHook | None
    ) -> Submitted:
        """Run a task in the background."""

    async def attach(self, run_id: str, hook: EventHook | None) -> Submitted:
        """Follow a run that must already exist, in the background."""

    async def resume_all(self, hook: EventHook | None) -> None:
        """Continue the pipeline's single runs that have work and no owner, until `close`."""

    async def wake(self, run_id: str) -> None:
        """Continue a single run that has received a decision, or warn if nothing will."""

    def follow(self, run_id: str, after: str | None) -> AsyncIterator[Event]:
        """Return the events of `Client.follow`, to be read inside `call`."""

    async def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await a call to the coordinator's client on an event loop where its store is open."""

    async def check_code(self) -> None:
        """Raise InvalidConfig if steps would run with other code than this process has."""

    async def shortage(self) -> str:
        """Return the resource for which a step or model is waiting, or "" if none is known."""

    def follows(self, run_id: str) -> bool:
        """Return True if a caller of this connection is waiting for the run."""

    async def notify_changed(self, run_id: str, *, created: bool = False) -> None:
        """Notify a manager in this process that the client has changed or created a run."""

    def block_on[T](self, work: Coroutine[Any, Any, T], *, may_block_loop: bool = False) -> T:
        """Run a coroutine to completion from synchronous code.

        `may_block_loop` allows this even if an event loop is running in the calling thread.
        Ctrl-C, SIGTERM and SIGHUP cancel the coroutine.
        """

    async def close(self) -> None:
        """Suspend the runs that execute in this process, or stop waiting for runs on a cluster."""
