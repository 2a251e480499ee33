"""The verifier actor, which verifies outputs for coordinators.

Every request receives a verdict or a fault within its timeout. Requests for served models are
forwarded to Ray Serve.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.judging import RunningVerdict, verify_output
from agentraft_ray._core.engine.provider_guard import ProcessGuard
from agentraft_ray._core.log.outputs import History
from agentraft_ray._core.log.sanitize import checked_verdict, describe_for_log
from agentraft_ray._core.log.tasks import restore_task
from agentraft_ray._core.protocol.data.messages import VerdictReturned
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._providers.connections import ProviderConnections, VerdictScope, in_verdict_scope
from agentraft_ray._providers.endpoint import EndpointGuard
from agentraft_ray._util.throttled_log import ThrottledWarning
from agentraft_ray.actors.breaker.provider_guard import ClusterGuard
from agentraft_ray.actors.hosting import (
    LoadDefinition,
    LoggedOutputs,
    OpenStore,
    Request,
    RequestActor,
    RequestSettings,
)
from agentraft_ray.actors.rpc.messages import (
    Answered,
    Reply,
    Returning,
    VerdictRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.errors import StoreUnavailable
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult
from agentraft_ray.telemetry import _semantics as semantics
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import VerifyInput
from agentraft_ray.verifier._spending import Spending

_GRACE_S = 0.25  # Lets a verifier that enforces its own deadline return its verdict and cost.


class VerifierSettings(RequestSettings, frozen=True):
    """The startup settings of a verifier actor.

    Attributes:
        slots: The maximum number of concurrent verifications, not counting those that are waiting
            for a provider.
    """

    slots: int | None = 256


class VerifierActor(RequestActor):
    """The actor that verifies step outputs.

    `settings` is an encoded `VerifierSettings`, and `peer` returns a client for the actor with a
    given name.
    """

    message_class = VerdictRequest

    def __init__(
        self,
        settings: bytes,
        *,
        load: LoadDefinition | None = None,
        open_store: OpenStore | None = None,
        peer: Callable[[str], Peer] | None = None,
        timings: BreakerTimings | None = None,
        observing: bytes | None = None,
    ) -> None:
        config: VerifierSettings = decode(settings, VerifierSettings)
        super().__init__(config, load, open_store, peer, observing)
        message = (
            "Verifications are waiting because a verifier actor is already running %d of them. "
            "Raise the cluster setting verifiers."
        )
        self._jobs.on_full = partial(ThrottledWarning().log, message, config.slots)
        self._breaker_timings = timings
        self._connections: ProviderConnections | None = None

    # --- Processing one request ---

    def begin(self, request: Request) -> Awaitable[VerificationResult | None]:
        """Start a verification and return an awaitable for its verdict."""
        return self._in_span(semantics.JUDGE, request, self._verify(request), _span_error)

    async def _verify(self, request: Request) -> VerificationResult | None:
        message: VerdictRequest = request.message
        compiled: CompiledPipeline = request.definition
        outputs = self._outputs(request)
        command = message.command
        output = message.command.output
        permit = partial(self._permit, request) if self._settings.breaker else None
        running = request.running = RunningVerdict(command.call, command.allowance, permit)
        task = message.task
        parent_outputs = dict(message.parents)
        data = output.data
        if task is None or data is None or None in parent_outputs.values():
            task, parent_outputs = await self._fetch_inputs(request, outputs)  # type: ignore[assignment]
            if data is None:
                data = await self._read(partial(outputs.stored_output, output, -1))
        assert data is not None
        request.task = task
        if request.cached is not None:
            # Once committed, this output is a parent in the run's next request.
            request.cached.add(output.digest, data)
        calls: tuple[TracedCall, ...] = ()
        if command.trace:
            reading = outputs.calls(message.calls).trace(command.trace)
            calls = await self._with_timeout(reading, len(command.trace))
        make = partial(
            _input,
            message,
            compiled,
            outputs,
            task,
            parent_outputs,  # type: ignore[arg-type]
            data,
            calls,
            running.spending,
        )
        checked = partial(checked_verdict, verifier=compiled.verifier.name)
        with in_verdict_scope(
            VerdictScope(self._provider_connections(), self._jobs.leave_slot, self._jobs.take_slot)
        ):
            limits = compiled.limit_scope(self._permits, is_batch=command.is_batch)
            return await verify_output(
                compiled,
                command.step,
                make,
                command.previous,
                checked,
                limits=limits,
                only=command.only,
                standing=command.standing if command.is_stored else None,
            )

    async def _permit(
        self, request: Request, number: int, cost: Cost, total: Cost
    ) -> tuple[str, float] | None:
        """Request a permit from the run's coordinator. See `RequestPermit`."""
        message: VerdictRequest = request.message
        peer = self._coordinator(request.client_queue.client)
        quote = encode((message.command.call, number, cost, total))
        exhausted: tuple[str, float] | None = decode(
            await peer.call("permit_verdict", message.run_id, quote), tuple[str, float] | None
        )
        return exhausted

    def _provider_connections(self) -> ProviderConnections:
        """Return this actor's own provider clients and breakers, creating them on first use."""
        if self._connections is None:
            guard: EndpointGuard
            if self._settings.breaker:
                guard = ClusterGuard(
                    self._peer(self._settings.breaker),
                    f"verifier.{self.incarnation}",
                    timings=self._breaker_timings,
                )
            else:
                guard = ProcessGuard()
            self._connections = ProviderConnections(guard)
        return self._connections

    def waits(self, request: Request) -> None:
        """Start the timeout of a verification that did not finish immediately."""
        left_s = request.message.command.timeout_s + _GRACE_S - self._seconds(request)
        request.timer = asyncio.get_running_loop().call_later(left_s, self._on_timeout, request)

    def reply(self, request: Request, done: VerificationResult | None) -> Reply:
        """Build the reply that contains a verdict and its wall-clock duration."""
        seconds = self._seconds(request)
        counter = self._find_counter(request)
        if counter is not None:
            counter.took(request.message.command.step, seconds)
        return Answered(
            request.message.ticket, VerdictReturned(request.message.command.call, done, seconds)
        )

    def convert_error(self, request: Request, error: BaseException) -> Reply:
        """Build the reply for a verification that raised an exception.

        If the store is unavailable, the request is declined. Any other error is a verifier fault.
        """
        if isinstance(error, StoreUnavailable):
            return Returning(request.message.ticket, str(error))
        return self._fault(request, describe_for_log(error))

    def _cancelled_reply(self, request: Request) -> Reply:
        return self._fault(request, "it was cancelled")

    def _on_timeout(self, request: Request) -> None:
        self._end(
            request,
            self._fault(request, f"no verdict within {request.message.command.timeout_s:.3g} s"),
        )

    def _fault(self, request: Request, why: str) -> Answered:
        name = request.definition.verifier_of(request.message.command.step).name
        running: RunningVerdict | None = request.running
        cost = running.bill() if running is not None else FREE
        fault = VerificationResult.fault(why, verifier=name, cost=cost)
        return Answered(
            request.message.ticket,
            VerdictReturned(request.message.command.call, fault, cost.seconds),
        )

    def _seconds(self, request: Request) -> float:
        running: RunningVerdict | None = request.running
        return running.seconds if running is not None else 0.0


def _span_error(result: VerificationResult | None) -> str:
    return "verifier_fault" if result is not None and result.kind is VerdictKind.FAULT else ""


def _input(
    message: VerdictRequest,
    compiled: CompiledPipeline,
    outputs: LoggedOutputs,
    task: TaskRecord,
    parent_outputs: Mapping[int, bytes],
    data: bytes,
    calls: Sequence[TracedCall],
    spending: Spending,
) -> VerifyInput:
    step = message.command.step
    return VerifyInput(
        task=restore_task(task, compiled, outputs.blobs.keeper()),
        step=compiled.pipeline.steps[step],
        output=outputs.decode_for_verifier(step, data),
        history=History(outputs, step, parent_outputs),
        attempt=message.command.attempt,
        deadline_s=message.command.timeout_s,
        spending=spending,
        calls=calls,
        output_bytes=len(data),
    )
