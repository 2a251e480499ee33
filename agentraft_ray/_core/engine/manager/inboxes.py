"""Delivery of approvals, answers and cancellations to active runs."""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.append_queue import AppendQueue
from agentraft_ray._core.engine.managed_run import ManagedRun
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.commands import command_event, wake_parent
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray.checkpoint._run_store import Command
from agentraft_ray.errors import StoreError


class InboxReader[P: HostedPipeline]:
    """The reader that passes the commands in a run's inbox to the scheduler."""

    def __init__(
        self,
        logs: RunLogs,
        scheduler: Scheduler[ManagedRun[P]],
        appends: AppendQueue[ManagedRun[P]],
        tasks: BackgroundTasks,
        reload: Callable[[str], None],
    ) -> None:
        self._reload = reload
        self._logs = logs
        self._scheduler = scheduler
        self._appends = appends
        self._tasks = tasks

    async def read(self, run_id: str) -> None:
        """Apply the commands in a run's inbox. May raise StoreError."""
        run = self._scheduler.runs.get(run_id)
        self.take(run, await self._logs.store.inbox(run_id))

    def take(self, run: ManagedRun[P] | None, commands: Sequence[Command]) -> None:
        """Pass commands to the scheduler, unless the run was released since they were read.

        The inbox is read again when the run is next claimed.
        """
        if not commands or run is None:
            return
        if run.is_gone:
            self._reload(run.run_id)  # It may have been unloaded during the read.
        else:
            self.wake_parent_soon(run, commands)
            self._appends.after(self._scheduler.take, run.run_id, commands)

    def wake_parent_soon(self, run: ManagedRun[P], commands: Sequence[Command]) -> None:
        """Wake the run's parent, in case a command's sender failed before doing so."""
        if parent := run.state.task.parent:
            for command in commands:
                if (
                    command.id not in (run.seen or ())
                    and not command_event(run.run_id, command, self._logs.cipher).is_from_parent
                ):
                    self._tasks.spawn_write(
                        partial(wake_parent, self._logs, parent, run.run_id, command.id)
                    )

    async def read_quietly(self, run_id: str) -> None:
        """Call `read`, and ignore store errors."""
        with contextlib.suppress(StoreError):  # After an error, the next sweep finds the commands.
            await self.read(run_id)
