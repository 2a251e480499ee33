"""The cluster executor, which sends steps to workers and outputs to verifiers.

Their replies are converted to protocol events.
"""

from collections.abc import Callable, Iterable
from typing import Protocol

from agentraft_ray._core.engine.managed_run import ManagedRun
from agentraft_ray._core.protocol.data.messages import (
    AnyEvent,
    RunStep,
    VerdictReturned,
    Verify,
    WorkerLost,
)
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray.actors.pipelines import LoadedPipeline
from agentraft_ray.actors.rpc.messages import Answered, Caching, Reply, StepRequest, VerdictRequest
from agentraft_ray.taxonomy import FREE, Cost, VerificationResult

_MAX_VERIFIER_LOSSES = 3
_MAX_SENT_BYTES = 256 * 1024  # The receiver reads a larger task or output from the store.
# If the task and the parent outputs together are smaller than this, resending is cheaper than
# caching.
_MIN_CACHED_BYTES = 1024
_UNKNOWN = Cost(0, None, 0.0)

LiveRun = ManagedRun[LoadedPipeline]


class Requests(Protocol):
    """The interface of a pool of workers or verifiers.

    `cancel` returns True if the request was never sent. Otherwise its reply still arrives.
    """

    def send(self, request: StepRequest | VerdictRequest, *, alone: bool = False) -> None: ...

    def cancel(self, ticket: int) -> bool: ...

    def release(self, run_id: str) -> None: ...


class RemoteExecutor:
    """An executor that runs steps on worker pools and verifications on the verifier pool.

    Set `on_answer` before the first run starts. Each request is numbered with a *ticket*, and a
    retried verification gets a new ticket.
    """

    on_answer: Callable[[LiveRun, AnyEvent, int], None]

    def __init__(self, pool_of: Callable[[str], Requests], verifiers: Requests) -> None:
        self._pool_of = pool_of
        self._verifiers = verifiers
        # Maps each ticket to its run, its command, and the number of times it was lost.
        self._open: dict[int, tuple[LiveRun, RunStep | Verify, int]] = {}
        self._last_ticket = 0
        self._caching_pools: set[Requests] = set()

    # --- Executor interface ---

    def run_step(self, run: LiveRun, command: RunStep) -> None:
        """Send a step to the worker pool of its group."""
        hosted = run.hosted
        trace = "" if run.trace is None else run.trace.start_attempt_span(command)
        position = command.step % hosted.width
        pool = self._pool_of(hosted.groups[position])
        is_isolated = hosted.isolated[position]
        # An isolated step sees no other run's data.
        task, parents, caching = self._inputs(run, command.step, None if is_isolated else pool)
        request = StepRequest(
            self._ticket(run, command, 0),
            hosted.identity,
            run.run_id,
            command,
            task,
            parents,
            trace,
            caching,
        )
        pool.send(request, alone=command.fresh_worker)

    def verify(self, run: LiveRun, command: Verify) -> None:
        """Send an output to the verifier pool."""
        self._request_verdict(run, command, 0)

    def cancel(self, run: LiveRun, number: int) -> None:
        """Cancel a call. A request that was already sent still gets a reply with its cost."""
        ticket = run.calls.pop(number, None)
        found = None if ticket is None else self._open.get(ticket)
        if found is not None and self._pool(run, found[1]).cancel(ticket):
            del self._open[ticket]

    def collect_open_cost(self, run: LiveRun) -> Cost:
        """Return the estimate for the model calls in flight at the workers' last reports."""
        return sum(run.machine.in_flight.values(), FREE)

    # --- Replies ---

    def on_replies(self, replies: Iterable[Reply]) -> None:
        """Convert replies from workers and verifiers to events and deliver them to their runs."""
        for reply in replies:
            found = self._open.pop(reply.ticket, None)
            if found is not None:
                run, command, _ = found
                run.calls.pop(command.call.number, None)
                event = (
                    reply.event
                    if type(reply) is Answered and _is_answer_to(command, reply)
                    else WorkerLost(command.call)
                )
                self.on_answer(run, event, command.step)

    def on_requests_lost(self, requests: Iterable[StepRequest | VerdictRequest]) -> None:
        """Handle requests whose process was lost. They may or may not have been executed."""
        for request in requests:
            found = self._open.pop(request.ticket, None)
            if found is not None:
                run, command, losses = found
                run.calls.pop(command.call.number, None)
                if not run.is_gone:
                    self._handle_lost_request(run, command, losses)

    def _handle_lost_request(self, run: LiveRun, command: RunStep | Verify, losses: int) -> None:
        if run.trace is not None:
            run.trace.note_worker_lost(command.step)
        if isinstance(command, RunStep):
            self.on_answer(run, WorkerLost(command.call), command.step)
            return
        compiled = run.hosted.compiled
        if compiled.verifier_of(command.step).uses_model(
            compiled.pipeline.step_at(command.step).criticality
        ):
            # The verifier may already have called its model.
            run.machine.late = run.machine.late + _UNKNOWN
        if not run.machine.waits_for(command.call):  # The call was cancelled in the meantime.
            return
        if losses < _MAX_VERIFIER_LOSSES:
            self._request_verdict(run, command, losses + 1)
        else:
            fault = VerificationResult.fault(
                f"{losses + 1} verifiers were lost while verifying this output", verifier="cluster"
            )
            self.on_answer(run, VerdictReturned(command.call, fault), command.step)

    def _request_verdict(self, run: LiveRun, command: Verify, losses: int) -> None:
        ticket = self._ticket(run, command, losses)
        trace = "" if run.trace is None else run.trace.start_verdict_span(command)
        task, parents, caching = self._inputs(run, command.step, self._verifiers)
        self._verifiers.send(
            VerdictRequest(
                ticket=ticket,
                definition=run.hosted.identity,
                run_id=run.run_id,
                command=command,
                task=task,
                parents=parents,
                trace=trace,
                caching=caching,
                calls=run.outputs.cached_calls(command.trace),
            )
        )

    def _ticket(self, run: LiveRun, command: RunStep | Verify, losses: int) -> int:
        ticket = self._last_ticket = self._last_ticket + 1
        self._open[ticket] = (run, command, losses)
        run.calls[command.call.number] = ticket
        return ticket

    def _pool(self, run: LiveRun, command: RunStep | Verify) -> Requests:
        hosted = run.hosted
        return (
            self._pool_of(hosted.groups[command.step % hosted.width])
            if isinstance(command, RunStep)
            else self._verifiers
        )

    def _inputs(
        self, run: LiveRun, step: int, caching_pool: Requests | None
    ) -> tuple[TaskRecord | None, tuple[tuple[int, bytes | None], ...], Caching | None]:
        """Return the task, parent outputs and caching instruction to send with a request."""
        state = run.state
        parents = []
        size = task_bytes = len(state.task.inputs) + len(state.task.goal)
        for parent in run.hosted.plan.parents(step):
            data = run.outputs.get_cached(parent)
            size += _MIN_CACHED_BYTES if data is None else len(data)
            parents.append(
                (parent, data if data is not None and len(data) <= _MAX_SENT_BYTES else None)
            )
        caching = None
        if size >= _MIN_CACHED_BYTES and caching_pool is not None:
            self._caching_pools.add(caching_pool)
            run.on_leave = self._release
            version = (state.admitted_at, state.token.epoch, state.rollbacks)
            caching = Caching(
                version,
                task_bytes,
                tuple([state.output_digest(parent_step) for parent_step, _ in parents]),
            )
        is_sent = task_bytes <= _MAX_SENT_BYTES or state.task.inputs_blob  # The log omits those.
        return state.task if is_sent else None, tuple(parents), caching

    def _release(self, run_id: str) -> None:
        for pool in self._caching_pools:
            pool.release(run_id)


def _is_answer_to(command: RunStep | Verify, reply: Answered) -> bool:
    """Return True if a reply has the call id of its request and is of the expected type.

    The check prevents step code from forging a verdict through its worker.
    """
    return reply.event.call == command.call and (type(reply.event) is VerdictReturned) == (
        type(command) is Verify
    )
