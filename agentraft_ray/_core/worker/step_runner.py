"""Execution of step functions: async ones on the event loop, and sync ones in threads.

Both the local executor and cluster workers use this module.
"""

from agentraft_ray import _patches
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.outputs import AncestorOutputs, StoredOutputs
from agentraft_ray._core.log.tasks import restore_task, task_copy
from agentraft_ray._core.protocol.data.messages import RunStep
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.worker.running_step import RunningStep, StepHost
from agentraft_ray._core.worker.step_threads import StepThreads
from agentraft_ray._providers.permits import Permits
from agentraft_ray._providers.process_permits import process_permits
from agentraft_ray._util.open_files import raise_open_file_limit
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import FREE


class StepRunner:
    """A runner that executes steps on this event loop or in `threads`.

    An encoded output may have at most `max_bytes` bytes. With `is_worker`, the steps come from a
    cluster, so they may perform effects while this process also runs the trials of an evaluation.
    """

    def __init__(
        self,
        threads: StepThreads,
        max_bytes: int,
        permits: Permits = process_permits,
        *,
        is_worker: bool = False,
    ) -> None:
        # A step's threads and HTTP calls must be metered and recorded, and their libraries have no
        # hook for that. This is never undone.
        _patches.install()
        raise_open_file_limit()  # A batch starts more steps than the usual 1,024 files allow.
        self.is_worker = is_worker
        self.threads = threads
        self.permits = permits
        self.max_bytes = max_bytes

    def prepare(
        self,
        command: RunStep,
        compiled: CompiledPipeline,
        run_id: str,
        task: TaskRecord,
        outputs: StoredOutputs,
        parent_outputs: dict[int, bytes],
        host: StepHost,
    ) -> RunningStep:
        """Create an attempt that is ready to `run`. `parent_outputs` are encoded."""
        step = command.step
        plan = compiled.plan
        keeper = outputs.blobs.keeper()
        task_error = None
        try:
            own_task = restore_task(task, compiled, keeper)
        except NonRetryableError as error:
            own_task, task_error = task_copy(task, keeper), error
        context = StepContext(
            task=own_task,
            outputs=AncestorOutputs(outputs, step, parent_outputs),
            attempt=command.attempt,
            hint=command.hint,
            run_id=run_id,
            step_name=plan.name(step),
            lineage=command.lineage,
            sample=command.sample,
            cost=FREE,
            keys_of=command.keys_of,
            prices=dict(compiled.prices),
            voter=command.voter or None,
            voters=plan.step(step).voters,
        )
        return RunningStep(
            runner=self,
            call=command.call,
            compiled=compiled,
            step=step,
            ctx=context,
            timeout_s=command.timeout_s,
            host=host,
            replay=command.replay,
            outputs=outputs,
            keeper=keeper,
            task_error=task_error,
        )
