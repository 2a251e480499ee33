"""The verifier: judges outputs for coordinators, and asks the engines of served models. A verdict
or a fault comes back within its time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import msgspec

from agentraft_ray._protocol.messages import VerdictReturned
from agentraft_ray._protocol.records import Payload, TaskRecord
from agentraft_ray._providers.connections import ProviderConnections, Visit, visiting
from agentraft_ray._providers.endpoint import EndpointGuard
from agentraft_ray._runtime.compiled_pipeline import CompiledPipeline
from agentraft_ray._runtime.judging import RunningVerdict, verdict_about
from agentraft_ray._runtime.outputs import History, task_copy
from agentraft_ray._runtime.provider_guard import ProcessGuard
from agentraft_ray._runtime.sanitize import checked_verdict, described
from agentraft_ray._throttled_log import ThrottledWarning
from agentraft_ray.actors.breaker.provider_guard import ClusterGuard
from agentraft_ray.actors.fleet.member import FleetMember
from agentraft_ray.actors.fleet.messages import FleetCommand, FleetUpdate
from agentraft_ray.actors.hosting import (
    LoadDefinition,
    LoggedOutputs,
    OpenStore,
    Request,
    RequestActor,
)
from agentraft_ray.actors.rpc.messages import (
    Answered,
    Loaded,
    Reply,
    Returning,
    VerdictRequest,
    decode,
    encode,
)
from agentraft_ray.actors.rpc.peer import Peer
from agentraft_ray.actors.rpc.ray_calls import ray_peer
from agentraft_ray.actors.rpc.timings import BreakerTimings
from agentraft_ray.errors import StoreUnavailable
from agentraft_ray.taxonomy import FREE, VerdictKind, VerificationResult
from agentraft_ray.telemetry import semantics
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier.base import Spending, VerifyInput

__all__ = ["VerifierActor", "VerifierSettings"]

_SUSPECT = Payload(b"", 0, None)  # its commit says which output it is
_GRACE_S = 0.25  # a verifier that keeps its own deadline returns its own verdict, with its cost


class VerifierSettings(msgspec.Struct, frozen=True):
    """How a verifier is made; `slots` = verdicts at a time, without those that wait for a provider;
    the others as for a worker.

    `breaker` = the name of the breaker actor; without one, this process has its own breakers for
    providers. With `has_fleet`, models are served by engine actors; otherwise by child processes of
    this one.
    """

    store: bytes | None = None
    slots: int | None = 256
    encryption_key: bytes | None = None
    breaker: str = ""
    has_fleet: bool = False


class VerifierActor(RequestActor):
    """Judges outputs. `settings` = encoded `VerifierSettings`. `peer` makes a way to call an actor
    by its name.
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
        chosen: VerifierSettings = decode(settings, VerifierSettings)
        super().__init__(
            slots=chosen.slots,
            store=chosen.store,
            encryption_key=chosen.encryption_key,
            load=load,
            open_store=open_store,
            limiter=partial(peer or ray_peer, chosen.breaker) if chosen.breaker else None,
            observing=observing,
        )
        message = (
            "Verdicts are waiting because a verifier actor already works on %d of them. Raise the "
            "cluster setting verifiers."
        )
        self._jobs.on_full = partial(ThrottledWarning().log, message, chosen.slots)
        self._chosen = chosen
        self._peer = peer or ray_peer
        self._fleet = FleetMember(self._peer)
        self._pace = timings
        self._connections: ProviderConnections | None = None

    # --- one verdict ---

    def begin(self, request: Request) -> Awaitable[VerificationResult | None]:
        """Accept a request; the result gives its verdict."""
        return self._in_span(semantics.JUDGE, request, self._judge(request), _flaw)

    async def _judge(self, request: Request) -> VerificationResult | None:
        ask: VerdictRequest = request.ask
        compiled: CompiledPipeline = request.definition
        outputs = self._outputs(request)
        command, output = ask.command, ask.command.output or _SUSPECT
        running = request.running = RunningVerdict(command.call, command.allowance)
        task, near, data, previous = ask.task, dict(ask.parents), output.data, command.previous
        if task is None or data is None or None in near.values():
            task, near = await self._fetched(request, outputs)  # type: ignore[assignment]
            if data is None:
                data, passed_by = await self._read(
                    partial(outputs.judged_data, output, command.position)
                )
                # Only the commit itself says who has passed a suspect.
                previous = previous or passed_by
        assert data is not None
        if request.cached is not None and command.output is not None:
            # Once committed, it is a parent in the run's next request.
            request.cached.add(output.digest, data)
        calls = (
            await self._in_time(outputs.calls.trace(command.trace), len(command.trace))
            if command.trace
            else ()
        )
        make = partial(_input, ask, compiled, outputs, task, near, data, calls, running.spending)  # type: ignore[arg-type]
        checked, is_suspect = partial(_checked, compiled), command.position >= 0
        with visiting(Visit(self._to_providers(), self._jobs.leave_slot, self._jobs.take_slot)):
            limits = compiled.limit_scope(ask.run_id, self._permits)
            return await verdict_about(
                compiled,
                command.step,
                make,
                previous,
                checked,
                is_suspect=is_suspect,
                limits=limits,
            )

    def _to_providers(self) -> ProviderConnections:
        """The connections of this actor: it shares neither clients nor what it knows of providers
        with others in its process.
        """
        if self._connections is None:
            guard: EndpointGuard
            if self._chosen.breaker:
                guard = ClusterGuard(
                    self._peer(self._chosen.breaker),
                    f"verifier.{self.incarnation}",
                    timings=self._pace,
                )
            else:
                guard = ProcessGuard()
            self._connections = ProviderConnections(
                guard, self._fleet if self._chosen.has_fleet else None
            )
        return self._connections

    async def load(self, definition: bytes) -> bytes:
        """See `RequestActor.load`. Also records the models that the pipeline's verifiers need."""
        loaded = await super().load(definition)
        if compiled := self._definitions.get(decode(loaded, Loaded).identity):
            self._fleet.require(compiled.engines)
        return loaded

    async def exchange_fleet(self, update: bytes) -> bytes:
        """Answer the controller's `FleetUpdate` with a `FleetReport`."""
        self.at_work()
        return encode(self._fleet.exchange(decode(update, FleetUpdate)))

    async def forward_fleet_command(self, command: bytes) -> bytes:
        """Answer the `FleetCommand` of a program that joined the cluster with the controller's
        `CommandReply`.
        """
        self.at_work()
        return encode(await self._fleet.forward(decode(command, FleetCommand)))

    def waits(self, request: Request) -> None:
        """This limits the time of a verdict, whatever the verifier does; most rules return sooner."""
        left_s = request.ask.command.timeout_s + _GRACE_S - self._seconds(request)
        request.timer = asyncio.get_running_loop().call_later(left_s, self._overdue, request)

    def reply(self, request: Request, done: VerificationResult | None) -> Reply:
        """A verdict with its wall time."""
        seconds = self._seconds(request)
        counter = self._counters.get(request.ask.definition)
        if counter is not None:
            counter.took(request.ask.command.step, seconds)
        return Answered(
            request.ask.ticket, VerdictReturned(request.ask.command.call, done, seconds)
        )

    def failed(self, request: Request, error: BaseException) -> Reply:
        """A missing verdict: the output cannot be read, or the verifier ended its own task."""
        if isinstance(error, StoreUnavailable):
            return Returning(request.ask.ticket, str(error))
        return self._fault(request, described(error))

    def _called_off(self, request: Request) -> Reply:
        return self._fault(request, "it was cancelled")

    def _overdue(self, request: Request) -> None:
        self._end(
            request,
            self._fault(request, f"no verdict within {request.ask.command.timeout_s:.3g} s"),
        )

    def _fault(self, request: Request, why: str) -> Answered:
        name = request.definition.verifier_of(request.ask.command.step).name
        running: RunningVerdict | None = request.running
        cost = running.bill() if running is not None else FREE
        fault = VerificationResult.fault(why, verifier=name, cost=cost)
        return Answered(
            request.ask.ticket, VerdictReturned(request.ask.command.call, fault, cost.seconds)
        )

    def _seconds(self, request: Request) -> float:
        running: RunningVerdict | None = request.running
        return running.seconds if running is not None else 0.0


def _flaw(result: VerificationResult | None) -> str:
    return "verifier_fault" if result is not None and result.kind is VerdictKind.FAULT else ""


def _input(
    ask: VerdictRequest,
    compiled: CompiledPipeline,
    outputs: LoggedOutputs,
    task: TaskRecord,
    near: Mapping[int, bytes],
    data: bytes,
    calls: Sequence[TracedCall],
    spending: Spending,
) -> VerifyInput:
    step = ask.command.step
    return VerifyInput(
        task=task_copy(task),
        step=compiled.pipeline.steps[step],
        output=outputs.judged(step, data),
        history=History(outputs, step, near),
        attempt=ask.command.attempt,
        deadline_s=ask.command.timeout_s,
        spending=spending,
        calls=calls,
        output_bytes=len(data),
    )


def _checked(compiled: CompiledPipeline, result: object) -> VerificationResult:
    return checked_verdict(result, compiled.verifier.name)
