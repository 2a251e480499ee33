"""Parking of runs that the store assigns to an owner that will not execute them."""

from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import HostedPipeline
from agentraft_ray._core.engine.managed_run import ManagedRun
from agentraft_ray._core.engine.manager.run_registry import RunRegistry
from agentraft_ray._core.engine.manager.tasks import BackgroundTasks
from agentraft_ray._core.engine.scheduler import Scheduler
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.log.run_log import RunLogs, append_entry
from agentraft_ray._core.protocol.data.records import RunParked
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.data.waits import Wait
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray.checkpoint._run_store import AnswerKind


class RunParker[P: HostedPipeline]:
    """The writer that marks such runs as waiting, so that other owners can claim them."""

    def __init__(
        self,
        logs: RunLogs,
        owner: Owner,
        scheduler: Scheduler[ManagedRun[P]],
        tasks: BackgroundTasks,
        registry: RunRegistry[P],
    ) -> None:
        self._logs = logs
        self._owner = owner
        self._scheduler = scheduler
        self._tasks = tasks
        self._registry = registry

    async def park_unconfirmed(
        self, admitted: RunState, task: TaskRecord, *, suspends: bool
    ) -> None:
        """Mark a run as waiting for an owner after the call that submitted it was cancelled.

        The store may still create the run under this manager's lease, which would keep other owners
        from resuming it.
        """
        logs = self._logs
        run_id = admitted.run_id
        # The store processes this after the first submission.
        await logs.admit(run_id, task, admitted.plan)
        state = await logs.fold(run_id)
        if (
            state.token.owner == self._owner.id
            and run_id not in self._registry.active
            and run_id not in self._registry.pending
            and run_id not in self._registry.unloaded
        ):
            machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
            machine.drain(self._scheduler.clock(), suspends=suspends)
            if (ready := machine.take_ready()) is not None:
                await self._logs.store.append(append_entry(run_id, ready, logs.cipher))

    def park_soon(self, run_id: str, error: Exception) -> None:
        """Mark a run that this manager cannot continue as waiting for an operator.

        Otherwise it would look active under this manager's lease, and nobody could claim or cancel
        it.
        """
        if self._registry.persistent and not self._scheduler.is_draining:
            wait = Wait("poisoned", message=f"its coordinator failed with {type(error).__name__}")
            self._tasks.spawn_write(partial(self._park_given_up, run_id, wait))

    async def _park_given_up(self, run_id: str, wait: Wait) -> None:
        while (
            meta := await self._logs.meta(run_id)
        ).status == "open" and meta.token.owner == self._owner.id:
            state = await self._logs.fold(run_id)
            if (
                self._registry.holds(run_id)
                or state.token != meta.token
                or state.finished is not None
            ):
                return
            machine = RunMachine(state, encrypt=self._logs.cipher.encrypt, listening=False)
            machine.persist(RunParked((wait,), self._scheduler.clock()))
            ready = machine.take_ready()
            assert ready is not None
            if (
                await self._logs.store.append(append_entry(run_id, ready, self._logs.cipher))
            ).kind is not AnswerKind.MOVED:
                return
