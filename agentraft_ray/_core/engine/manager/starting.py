"""The handover of new and restored runs to the scheduler."""

import logging
from collections.abc import Callable, Sequence
from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.append_queue import AppendQueue
from agentraft_ray._core.engine.managed_run import (
    ManagedRun,
    PendingRun,
    RunRequest,
    in_background,
)
from agentraft_ray._core.engine.manager.inboxes import InboxReader
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.engine.recovery import rewound_record
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.commands import cancel_if_abandoned
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import PendingSubmission, RunLogs
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._result import Commits
from agentraft_ray.checkpoint._run_store import Command
from agentraft_ray.telemetry._tracing import RunTrace

_log = logging.getLogger("agentraft_ray")


class RunStarter[P: HostedPipeline]:
    """The factory of active runs.

    Args:
        on_start: Called before each run starts.
        persistent: See `RunManager`.
        listening: Whether runs announce events even if no follower listens.
        collects_commits: See `RunManager`.
    """

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        scheduler: Scheduler[ManagedRun[P]],
        appends: AppendQueue[ManagedRun[P]],
        tasks: BackgroundTasks,
        inboxes: InboxReader[P],
        on_start: Callable[[], None],
        *,
        persistent: bool,
        listening: bool,
        collects_commits: bool,
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._scheduler = scheduler
        self._appends = appends
        self._tasks = tasks
        self._inboxes = inboxes
        self._on_start = on_start
        self._persistent = persistent
        self._listening = listening
        self._collects_commits = collects_commits

    def start_new(
        self, request: RunRequest[P], admission: PendingSubmission, *, is_missed: bool
    ) -> None:
        """Start a run that was just created. `is_missed` means that it may have commands."""
        assert request.hosted is not None
        state = admission.state
        commits = self.new_commits()
        if commits is not None:
            commits.expect(state.plan.size)
        run = self._new_run(
            PendingRun(request.run_id, request.followers(), is_awaited=request.is_awaited),
            request.hosted,
            state,
            admission.trace,
            commits,
        )
        for follower in run.listeners:
            follower.on_attached(run.run_id, state.index, state)
        self._appends.after(self._scheduler.adopt, run)
        if is_missed:
            self._tasks.spawn(self._inboxes.read_quietly(run.run_id))

    def start_restored(
        self,
        pending: PendingRun[P],
        hosted: P,
        state: RunState,
        commands: Sequence[Command],
        trace: RunTrace | None,
        commits: Commits | None,
    ) -> None:
        """Continue a restored run, unless its log has lost records or it was released."""
        run_id = pending.run_id
        run = self._new_run(pending, hosted, state, trace, commits)
        for follower in run.listeners:
            follower.on_attached(run_id, state.index, None)
        if rewound := pending.rewound:
            message = (
                "run %s: the store has lost acknowledged records (%s). The run waits until it is "
                "resumed"
            )
            _log.warning(message, run_id, rewound, extra={"run_id": run_id})
            run.rewound_at = state.index
            self._appends.after(self._scheduler.park, run, rewound_record(rewound))
        elif pending.is_released:
            self._scheduler.runs[run_id] = run
            run.is_suspended = pending.is_suspended
            self._appends.after(partial(self._scheduler.release, suspends=run.is_suspended), run)
        else:
            self._inboxes.wake_parent_soon(run, commands)
            self._appends.after(self._scheduler.adopt, run, commands)
            if pending.is_stale:
                self._tasks.spawn(self._inboxes.read_quietly(run_id))

    def _new_run(
        self,
        pending: PendingRun[P],
        hosted: P,
        state: RunState,
        trace: RunTrace | None,
        commits: Commits | None,
    ) -> ManagedRun[P]:
        run = ManagedRun(
            hosted,
            state,
            self._logs.store,
            self._logs.cipher,
            trace,
            followers=pending.followers,
            context=pending.context,
            listening=self._listening,
        )
        run.commits = commits
        if self._persistent:
            run.machine.is_unattended = not pending.is_awaited and not run.batch
        else:
            run.machine.is_unattended = run.context.get(in_background, False) and not run.batch
        run.lapses = self._owner.lapses
        self._on_start()
        # A user may retry a child after its parent has ended.
        if (parent := state.task.parent) and not state.was_reopened:
            self._tasks.spawn_write(
                partial(cancel_if_abandoned, self._logs, run.run_id, parent, state.keys_of)
            )
        return run

    def new_commits(self) -> Commits | None:
        """Return a collector of commits, or None if reports do not include them."""
        return Commits() if self._collects_commits else None
