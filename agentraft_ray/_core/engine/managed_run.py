"""The runs that a `RunManager` holds, and the interface through which it reports on them."""

import asyncio
import contextvars
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import msgspec

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.scheduler import ActiveRun
from agentraft_ray._core.protocol.data.messages import Announce
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._result import Commits
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.telemetry._tracing import RunTrace

in_background = contextvars.ContextVar("agentraft_in_background", default=False)
"""Whether new runs have no caller that waits for them. Child runs inherit it from their parent."""


class PipelineFinder[P: HostedPipeline](Protocol):
    """A function that finds the pipeline for a run, given only its log."""

    def __call__(self, state: RunState, /) -> Awaitable[P]:
        """Return a pipeline that may continue the run, or raise FingerprintMismatch."""


class RunReport(NamedTuple):
    """The report that the callers waiting for a run receive when it has finished.

    Attributes:
        output: The encoded output of the last step, if the run succeeded.
        commits: The verdict of each committed step, if the manager collects them.
        run: The run as this manager executed it, or None if it was read from the log.
    """

    state: RunState
    output: bytes | None
    commits: Commits | None
    run: ManagedRun[Any] | None


class Follower(Protocol):
    """A caller that is notified about a run.

    The methods must not block or raise. `on_finished` or `on_failed` is the last call.
    """

    @property
    def is_cancelled(self) -> bool:
        """True while the task that waits for the run is being cancelled."""

    @property
    def allows_unloading(self) -> bool:
        """False if the follower keeps using the run that was passed to `waiting`."""

    @property
    def suspends_run(self) -> bool:
        """True if a run that this follower releases waits for `resume`, and is never adopted."""

    def on_attached(self, run_id: str, index: int, admitted: RunState | None) -> None:
        """Start receiving events from log position `index`. Earlier events are in the log.

        `admitted` is the run's state if it was just created.
        """

    def event(self, run_id: str, announce: Announce) -> None:
        """Receive an event."""

    def waiting(self, run: ManagedRun[Any]) -> bool:
        """Handle a run that has started a long wait, or that the manager has given up.

        Return True to keep receiving notifications about the run.
        """

    def on_finished(self, report: RunReport) -> None:
        """Handle a run whose end has been recorded."""

    def on_failed(self, run_id: str, error: Exception, run: ManagedRun[Any] | None) -> None:
        """Handle an error that stops the manager from continuing the run, which can be resumed."""


@dataclass(slots=True)
class RunRequest[P: HostedPipeline]:
    """A request to start or continue a run.

    Attributes:
        hosted: The pipeline. Required with a task; otherwise None lets the manager find it.
        task: The task of the run, or None if the run must already exist.
        listening: Whether the follower receives events.
        budget: The budget of a new run, instead of the pipeline's.
        trace: The context of the caller's span, or "".
        restart: Whether to claim the run again if it is waiting in this manager, so that its
            verifiers and services are tried again.
        passive: Whether to leave the run unclaimed while it waits for an operator or a decision,
            or for a service under another live owner.
        is_adoption: Whether a scan has found the run. A passive request then ends instead of
            watching a run that it cannot claim.
        is_awaited: Whether a program waits for the run in a persistent manager, and would notice
            that it has stopped probing a service.
    """

    run_id: str
    hosted: P | None
    task: TaskRecord | None = None
    follower: Follower | None = None
    listening: bool = False
    budget: BudgetSpec | None = None
    trace: str = ""
    restart: bool = False
    passive: bool = False
    is_adoption: bool = False
    is_awaited: bool = False

    def followers(self) -> dict[Follower, bool]:
        """Return ``{follower: listening}``, or an empty dict if the request has no follower."""
        return {} if self.follower is None else {self.follower: self.listening}


@dataclass(slots=True, eq=False)
class PendingRun[P: HostedPipeline]:
    """A run that a manager is restoring, or watching until it can take ownership.

    Attributes:
        rewound: A description of the records that the log has lost, or "".
        passive: See `RunRequest`, also for `is_adoption` and `is_awaited`.
        yields_until: The event loop time until which a run that waits for a timer is left to
            another live owner that has taken it over.
        is_released: Whether the last caller that followed the run has stopped following it.
        is_suspended: Whether the `Follower.suspends_run` of that caller is set.
        was_registered: Whether the run was active or unloaded in this manager until now.
        is_stale: Whether the run has changed during the current attempt to take ownership.
        watch: The wait for a change in the store, while the run cannot be claimed.
    """

    run_id: str
    followers: dict[Follower, bool]
    hosted: P | None = None
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    rewound: str = ""
    passive: bool = False
    yields_until: float = 0.0
    is_released: bool = False
    is_suspended: bool = False
    is_adoption: bool = False
    is_awaited: bool = False
    was_registered: bool = False
    is_stale: bool = False
    has_warned: bool = False
    watch: asyncio.Future[None] | None = None
    task: asyncio.Task[None] | None = None

    def wake(self) -> None:
        """Trigger another attempt to take ownership of the run."""
        self.is_stale = True
        if self.watch is not None and not self.watch.done():
            self.watch.set_result(None)


class ManagedRun[P: HostedPipeline](ActiveRun):
    """A run that a `RunManager` owns and executes.

    Attributes:
        followers: The callers to notify, and whether each has requested events.
        listeners: The followers that currently receive events.
        joining: The new followers that start receiving events once the run's pending events are
            sent, in order.
        is_reported: Whether all followers have been notified of the current wait.
        is_suspended: Whether the run is being released until `resume`.
        successor: The pipeline with which the run continues once it has been unloaded.
        context: The context variables of the submitter, which steps in the same process see.
        lapses: The value of `Owner.lapses` when the ownership of the run was last confirmed.
        rewound_at: The length of the log when a loss of records was detected, or 0.
        stopping: The tasks of cancelled steps and verifiers in this process, which may still be
            cleaning up.
    """

    __slots__ = (
        "context",
        "followers",
        "is_reported",
        "is_suspended",
        "joining",
        "lapses",
        "listeners",
        "rewound_at",
        "stopping",
        "successor",
    )
    hosted: P

    def __init__(
        self,
        hosted: P,
        state: RunState,
        store: RunStore,
        cipher: Cipher,
        trace: RunTrace | None = None,
        *,
        followers: dict[Follower, bool] | None = None,
        context: contextvars.Context | None = None,
        listening: bool = False,
    ) -> None:
        self.followers = {} if followers is None else followers
        self.listeners = [follower for follower, listens in self.followers.items() if listens]
        super().__init__(
            hosted, state, store, cipher, trace, listening=listening or bool(self.listeners)
        )
        self.context = contextvars.copy_context() if context is None else context
        self.lapses = self.rewound_at = 0
        self.is_reported = self.is_suspended = False
        self.joining: list[Follower] = []
        self.successor: P | None = None
        self.stopping: list[asyncio.Task[None]] = []

    @property
    def is_cancelled(self) -> bool:
        """Whether a caller that waits for the run is being cancelled, for example at shutdown."""
        return any(follower.is_cancelled for follower in self.followers)

    def remove(self, follower: Follower) -> None:
        """Stop notifying a follower."""
        self.followers.pop(follower, None)
        if follower in self.listeners:
            # The list is replaced, because the manager may be iterating over it.
            self.listeners = [other for other in self.listeners if other != follower]


class UnloadedRun[P: HostedPipeline](msgspec.Struct):
    """A waiting run that a manager owns, but whose state is only in its log.

    `epoch`, `index` and `head` describe the last acknowledged write. A single follower without
    events is stored directly in `notified`, because a dict would double the size.
    """

    hosted: P
    context: contextvars.Context
    notified: Follower | dict[Follower, bool]
    epoch: int
    index: int
    head: bytes
    admitted_at: float
    wake_at: float | None

    @classmethod
    def of(cls, run: ManagedRun[P]) -> UnloadedRun[P]:
        """Return the unloaded form of a run."""
        log = run.acknowledged
        is_single = list(run.followers.values()) == [False]
        notified = next(iter(run.followers)) if is_single else dict(run.followers)
        return cls(
            run.successor or run.hosted,
            run.context,
            notified,
            log.token.epoch,
            log.index,
            log.head,
            run.state.admitted_at,
            run.machine.wake_at,
        )

    @property
    def followers(self) -> dict[Follower, bool]:
        """The callers to notify, and whether each has requested events."""
        return self.notified if isinstance(self.notified, dict) else {self.notified: False}
