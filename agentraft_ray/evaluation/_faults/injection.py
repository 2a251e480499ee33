"""The interceptor that injects one fault and keeps effects and unconfirmed tools from running."""

import dataclasses
import errno
import inspect
import json
import os
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

from agentraft_ray._core.log.outputs import PastType
from agentraft_ray._core.log.traces import traced_call
from agentraft_ray._core.protocol.data.calls import GuardCheck
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.child_runs import family_of
from agentraft_ray._core.worker.journal.call import CallOutcome
from agentraft_ray._core.worker.journal.interception import (
    BUILT_IN_READS,
    ChangedArguments,
    InjectedError,
    InterceptedCall,
    Substitute,
    default_stub,
)
from agentraft_ray._core.worker.journal.recording import encode_view
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.blocking import in_thread, is_async
from agentraft_ray._util.in_evaluation import note_unseen_effect, reject_in_evaluation
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._values.instances import json_value
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.errors import (
    AgentRaftError,
    NonRetryableError,
    OutputMismatch,
    OutputNotEncodable,
)
from agentraft_ray.evaluation._faults.fault import NOT_APPLICABLE, Disruption
from agentraft_ray.evaluation._faults.recording import Recording, Site, is_same_effect
from agentraft_ray.evaluation._faults.replies import with_reply
from agentraft_ray.evaluation._faults.simulation import SimulatedCall
from agentraft_ray.guard import RuleVerdict
from agentraft_ray.guard._tools import snapshot
from agentraft_ray.pipeline import Pipeline, Step, StepContext, Vote
from agentraft_ray.pipeline._prompt import may_abstain
from agentraft_ray.taxonomy import FREE, Cost

# How often a call fails in an injected outage. A whole step fails only once, because the run then
# waits for a second or more.
_OUTAGE_TRIES = 3

# All trials share the copy of a child's pipeline, so that a checked node is compiled only once.
_unverified: WeakKeyDictionary[Pipeline, Pipeline] = WeakKeyDictionary()


@dataclass(frozen=True)
class Safety:
    """The calls that may run during an evaluation.

    Attributes:
        allowed: The tools that were declared read-only or confirmed, or None for all tools.
        stubs: The results of effects by name, or functions of their arguments (simulators).
        world: Builds the state of the simulators before each run, or None if the steps do.
    """

    allowed: frozenset[str] | None = frozenset()
    stubs: Mapping[str, Any] = field(default_factory=dict)
    world: Callable[[], object] | None = None


@dataclass(frozen=True, slots=True)
class Injection:
    """A fault to inject at one place (site) in a recorded run.

    Attributes:
        step: The name of the site's step.
        disruption: The failure to cause, or None for a changed value.
        before: The recorded value.
        after: The changed value.
        data: For a step's output, the encoded form of `after`.
        change: Applies the same fault to the value as instances of its declared classes, instead of
            as plain data.
    """

    site: Site
    step: str
    disruption: Disruption | None = None
    before: Any = None
    after: Any = None
    data: bytes = b""
    change: Callable[[Any], Any] | None = None


class InjectedTimeoutError(InjectedError, TimeoutError):
    """A tool did not respond in time."""


class InjectedRateLimitError(Exception):
    """A service responded with HTTP 429."""

    status_code = 429


class TrialInterceptor:
    """The `Interceptor` that injects one fault into a run and replaces effects with stubs.

    Args:
        clean: The fault-free run, whose recorded results are returned for effects, or None.
        injection: The fault, or None.
        stops_at_guard: Whether to end the run when a guard has checked the changed effect, or
            before any other call runs.

    Attributes:
        is_injected: Whether the run has reached the fault.
        is_applicable: False if the fault turned out not to change the value.
        is_quiet: Whether the run's failures are expected, and are not logged.
        undeclared: The tools that the run needed but was not allowed to call. The run has then
            failed.
        tools: The tools that have run.
        stubs: The effects and stubbed tools that were called.
        verdicts: With `stops_at_guard`, the verdicts that can block the effect.
        config_error: Why a stub or a child run could not be used, or "". The run has then failed.
        replayed: The recorded cost of the work that was replaced.
        skipped_cost: The recorded cost of the step whose output is replaced.
        pid: The process in which the run is in progress, or None once it has ended.
        run_id: The id of the run, once it has started.
        simulated: The calls of simulators in this run, including its replayed part.
        first_outputs: The first output of each step that has run, or of its first voter.
        rejoined_at: The step at which the run was ended because it equals the clean run, or "".
    """

    supplies_samples = True

    def __init__(
        self,
        safety: Safety,
        clean: Recording | None = None,
        injection: Injection | None = None,
        *,
        verifies: bool = True,
        stops_at_guard: bool = False,
    ) -> None:
        self.verifies = verifies
        self.clean = clean
        self.injection = injection
        # A crash is injected by truncating the log, which has already happened.
        self.is_injected = injection is not None and injection.disruption == "killed_worker"
        self.is_applicable = True
        self.is_quiet = injection is not None
        self.undeclared: set[str] = set()
        self.tools: set[str] = set()
        self.stubs: set[str] = set()
        self.verdicts: list[RuleVerdict] | None = None
        self.config_error = ""
        self.replayed = FREE
        self.skipped_cost = FREE
        self.pid: int | None = os.getpid()
        self.run_id = ""
        self.rejoined_at = ""
        self._started: set[str] = set()
        self._effects = Counter[tuple[str, bytes]]()
        self.simulated: list[SimulatedCall] = []
        self.first_outputs: dict[str, bytes] = {}
        self._parents: dict[str, tuple[str, ...]] = {}
        # A trial starts the child that has its site again, together with the child's siblings.
        is_in_child = injection is not None and injection.site.child is not None
        self._child_calls = dict(clean.child_calls) if clean and is_in_child else {}
        self._data = b""
        self._typed: dict[str, tuple[Any, Any]] = {}  # Changed arguments, as data and as instances.
        self.safety = safety
        self._stops_at_guard = stops_at_guard
        self._is_stopped = False
        # The attempt whose output is replaced.
        self._attempt: tuple[int, int] | None = None
        self._refusals = 0

    def simulates(self, name: str) -> bool:
        """Return True if a simulator performs an effect. Stored runs keep their receipts."""
        return callable(self.safety.stubs.get(name)) and (not self.clean or self.clean.is_simulated)

    async def prepare_world(self, cut: int) -> None:
        """Build the run's world, and apply the effects in the first `cut` records to it.

        Without `Safety.world`, the step builds its own world, and `note_replay` fills it.
        """
        world = self.safety.world
        clean = self.clean
        if world is not None and inspect.isawaitable(built := world()):
            await built
        if clean is None or not clean.simulated:
            return
        self.simulated = clean.simulated_before(cut)
        site = self.injection.site if self.injection else None
        is_skipped = site is not None and site.call is None and site.child is None
        for done in self.simulated:
            is_open = self.injection and (done.step == self.injection.step or done.runs[1:])
            if world is None and is_open and not is_skipped:
                continue
            try:
                effect = done.bind_arguments()
                await (effect() if is_async(done.function) else in_thread(effect))
            except Exception:
                # The world that an earlier step has built for itself may not exist in this run.
                if world and done.has_returned:
                    raise

    async def note_replay(self, call: InterceptedCall, record: CallRecorded) -> None:
        """Repeat the simulated effects of a recorded call in a world that the step has built."""
        ctx = call.ctx
        if self.safety.world:
            return
        for done in tuple(self.simulated):
            if done.seen_by is ctx or not done.is_part_of(ctx.run_id, ctx.step_name, record):
                continue
            done.seen_by = ctx
            try:
                await call.bridge.call(done.bind_arguments(), None)
            except Exception as error:  # noqa: BLE001 - a simulator may raise anything
                if done.has_returned:
                    await self._reject_stub(call, f"a stub raised {brief(error)} only in a replay.")

    def output(self, ctx: StepContext) -> bytes | None:
        """Return a replacement for an attempt's encoded output, or None to run the step."""
        injection = self.injection
        self._parents[ctx.run_id] = (ctx.run_id, *self._parents.get(ctx.task.parent, ()))
        if ctx.run_id == self.run_id and ctx.step_name not in self._started:
            self._started.add(ctx.step_name)
            if self._has_rejoined(ctx):
                self.rejoined_at = ctx.step_name
                self._is_stopped = True
        if self._is_stopped or (self._stops_at_guard and not self._is_at_step(ctx)):
            raise NonRetryableError("the evaluation has ended this run")
        if injection is None or injection.site.call is not None or not self._is_at_step(ctx):
            return None
        is_other_voter = ctx.sample and injection.site.kind == "step_output"
        if is_other_voter or (injection.site.child and not injection.disruption):
            return None
        if not self.is_injected:
            self.is_injected = True
            if injection.disruption is not None:
                raise _error_of(injection.disruption, ctx.step_name)
            self._attempt = (ctx.lineage, ctx.attempt)
            self.replayed = self.skipped_cost
            ctx.add_cost(self.skipped_cost, is_extra=True)
        return injection.data if self._attempt == (ctx.lineage, ctx.attempt) else None

    def intercept_output(self, ctx: StepContext, data: bytes, output_type: OutputType) -> bytes:
        """Return a step's output. In a child run, the fault changes it after the step's effects."""
        if ctx.run_id == self.run_id and not ctx.sample:
            self.first_outputs.setdefault(ctx.step_name, data)
        injection = self.injection
        if (
            not injection
            or not injection.change
            or injection.site.call
            or not self._is_at_step(ctx)
        ):
            return data
        if ctx.sample and injection.site.kind == "step_output":
            return data
        if not self.is_injected:
            self.is_injected = True
            self._attempt = (ctx.lineage, ctx.attempt)
            self._data = data
            with suppress(OutputMismatch, OutputNotEncodable):
                if (changed := injection.change(output_type.decode(data))) is not NOT_APPLICABLE:
                    self._data = output_type.encode(changed, "typed")
            if self._data == data:
                self.is_applicable = False
                self._is_stopped = True
        return self._data if self._attempt == (ctx.lineage, ctx.attempt) else data

    def _has_rejoined(self, ctx: StepContext) -> bool:
        """Return True if a step starts after the fault with the clean outputs and effects."""
        clean = self.clean
        injection = self.injection
        if clean is None or injection is None or not self.is_injected:
            return False
        if any(map(self.simulates, self.safety.stubs)):
            return False
        site = injection.site
        position = clean.resume_points.get(ctx.step_name, 0)
        if position <= site.step or any(
            encode_output(ctx.outputs[clean.state.plan.name(step)]) != clean.output(step)
            for step in (site.step, *range(position))
        ):
            return False
        end = clean.cut_before(ctx.step_name)
        if injection.change and any(at >= end for at, _ in clean.effects):
            return False  # A later guard may read the changed result in the trace.
        return self._effects == Counter(
            (record.details.name, record.arguments)
            for at, record in clean.effects
            if site.cut <= at < end and record.details
        )

    def arguments(
        self, ctx: StepContext, scope: Scope, checked: Mapping[str, Any]
    ) -> ChangedArguments | None:
        """Return faulty arguments for a requested effect, or None to leave them unchanged."""
        if self.pid != os.getpid():
            # A forked pool or a background task keeps its context, and may later serve real runs.
            reject_in_evaluation("stub an effect outside its trial")
        if family_of(ctx.run_id) != family_of(self.run_id):
            note_unseen_effect()
        injection = self._due(ctx, scope)
        if injection is not None and injection.disruption == "omission":
            return ChangedArguments({}, {}, "omit")
        if injection is None or injection.disruption is not None:
            return None
        changed = {
            name: value
            for name, value in injection.after.items()
            if value != injection.before[name]
        }
        try:
            received = {name: _like(checked.get(name), value) for name, value in changed.items()}
        except OutputMismatch:
            # The framework would have rejected these arguments before the guard saw them.
            self.is_applicable = False
            self._is_stopped = True
            return None
        self.is_injected = True
        self._typed = {name: (value, received[name]) for name, value in changed.items()}
        return ChangedArguments(
            changed, received, "add" if injection.site.kind == "effect" else "replace"
        )

    async def check(
        self,
        call: InterceptedCall,
        guard: GuardCheck,
        run_rules: Callable[[], Awaitable[list[RuleVerdict]]],
    ) -> list[RuleVerdict]:
        """Return the verdicts of a guard's rules on an effect."""
        if not self.verifies or self._precedes_guard(call):
            return [RuleVerdict(rule, "pass") for rule in guard.rules]
        verdicts = await run_rules()
        if self._stops_at_guard and self.is_injected:
            self.verdicts = [] if guard.is_shadow else verdicts
            await self._stop(call)
        return verdicts

    async def result(self, call: InterceptedCall) -> Substitute | None:
        """Return a substitute result for a call, or None to run its function."""
        trace = call.spec.trace
        is_effect = call.is_effect
        if self._is_stopped or (
            self._stops_at_guard
            and trace is not None
            and not call.scope.is_in_guard
            and not self._precedes_guard(call)
        ):
            # The effect has no guard rules, so there are no verdicts.
            if is_effect and self.is_injected and not self._is_stopped:
                self.verdicts = []
            await self._stop(call)
        injection = self._due(call.ctx, call.scope)
        if injection is not None and injection.disruption == "omission":
            self.is_injected = True
            assert injection.site.call is not None
            return Substitute(CallOutcome.of(injection.site.call).data)
        if injection is not None and injection.disruption is not None:
            self._refusals += 1
            self.is_injected = injection.disruption != "outage" or self._refusals >= _OUTAGE_TRIES
            raise _error_of(injection.disruption, injection.site.name)
        if injection is not None and injection.site.is_update:
            return await self._changed_update(call, injection)
        if injection is not None and not is_effect:
            return await self._changed_result(call, injection)
        if is_effect:
            self._effects[trace.name if trace else "", call.spec.arguments] += 1
        if is_effect or (trace is not None and trace.name in self.safety.stubs):
            self.stubs.add(trace.name if trace else "")
            receipt = None if trace and self.simulates(trace.name) else self._receipt(call)
            return receipt or await self._stub(call)
        if recorded := self._child_result(call):
            return recorded
        if trace is not None and trace.kind == "tool" and trace.name not in BUILT_IN_READS:
            if self.safety.allowed is not None and trace.name not in self.safety.allowed:
                self.undeclared.add(trace.name)
                await self._stop(call)
            self.tools.add(trace.name)
        return None

    def _precedes_guard(self, call: InterceptedCall) -> bool:
        """Return True for the right effect before an extra one at whose guard the run stops."""
        site = self.injection.site if self.injection and self._stops_at_guard else None
        return bool(
            site and site.kind == "effect" and site.call and site.call.path == call.scope.path
        )

    def _child_result(self, call: InterceptedCall) -> Substitute | None:
        """Return the clean result of a child's call that the fault cannot have influenced."""
        ctx = call.ctx
        child = self.injection.site.child if self.injection else None
        key = ctx.run_id, ctx.step_name, call.scope.path, call.spec.arguments
        record = self._child_calls.pop(key, None)
        if child is None or record is None or record.details is None or call.scope.is_in_guard:
            return None
        is_sibling = ctx.run_id not in self._parents.get(child[0].run_id, ())
        if self.has_had_effect and not (is_sibling and record.details.kind == "model"):
            return None
        self._charge(call, record)
        return Substitute(CallOutcome.of(record).data, record.details.view, record)

    def child(self, pipeline: Pipeline) -> Pipeline:
        """Return the pipeline to use for a child run in this trial."""
        if problem := describe_acting_nodes(pipeline):
            self.config_error = problem
            self._is_stopped = True  # `output` then ends the child before its first step.
        if self.verifies:
            return pipeline
        if pipeline not in _unverified:
            _unverified[pipeline] = without_verifiers(pipeline)
        return _unverified[pipeline]

    @property
    def has_had_effect(self) -> bool:
        """Whether the fault has affected the run, even if only as an outage that ended early."""
        return self.is_injected or self._refusals > 0

    def _is_at_step(self, ctx: StepContext) -> bool:
        clean = self.clean
        injection = self.injection
        if clean is None or injection is None:
            return False
        run = clean if injection.site.child is None else injection.site.child[0]
        return (ctx.run_id, ctx.step_name) == (
            run.run_id,
            injection.site.child_step or injection.step,
        )

    def _due(self, ctx: StepContext, scope: Scope) -> Injection | None:
        call = None if self.injection is None or self.is_injected else self.injection.site.call
        return (
            self.injection
            if call is not None and call.path == scope.path and self._is_at_step(ctx)
            else None
        )

    async def _stop(self, call: InterceptedCall) -> NoReturn:
        """Fail the run without raising in step code, so that the step cannot catch the error."""
        self._is_stopped = True
        await call.abort(NonRetryableError("the evaluation has ended this run"))

    async def _changed_update(self, call: InterceptedCall, injection: Injection) -> Substitute:
        """Return the recorded result of a node that has no run of its own, with the fault."""
        record = injection.site.call
        assert record is not None
        assert call.spec.change_update is not None

        def change(update: Any) -> Any:
            assert injection.change is not None
            changed = injection.change(update)
            self.is_applicable = changed is not NOT_APPLICABLE
            return changed if self.is_applicable else update

        result = call.spec.change_update(decode_output(CallOutcome.of(record).data), change)
        if not self.is_applicable:
            await self._stop(call)
        self.is_injected = True
        if record.is_generated:
            call.scope.mark_generated()
        return Substitute(call.encode(result))

    async def _changed_result(self, call: InterceptedCall, injection: Injection) -> Substitute:
        record = injection.site.call
        output_type = call.spec.output_type
        assert record is not None
        assert record.details is not None
        assert injection.change is not None
        data = CallOutcome.of(record).data
        # The result is an adapter's record, so replace the value inside that record.
        if record.details.view is not None:
            stored, shown = (
                replace_in_record(injection.site, value, injection.before, injection.after)
                for value in (decode_output(data), traced_call(record, 0, is_repeat=False).result)
            )
            changed = encode_output(stored)
            view = encode_view(shown, changed)
        else:
            value = decode_output(data, PastType(output_type))
            value = injection.after if value == injection.before else injection.change(value)
            if value is NOT_APPLICABLE:
                self.is_applicable = False
                await self._stop(call)
            changed = call.encode(
                value if output_type is not None else _as_recorded(value, injection.before)
            )
            view = None
        self.is_injected = True
        self._charge(call, record)
        return Substitute(changed, view, record)

    def _charge(self, call: InterceptedCall, record: CallRecorded) -> None:
        assert record.details is not None
        cost = record.details.cost
        self.replayed += Cost(cost.tokens, cost.usd, record.seconds, cost.known_usd)
        call.charge(cost, call.scope)
        if record.is_generated:
            call.scope.mark_generated()

    def _receipt(self, call: InterceptedCall) -> Substitute | None:
        """Return the fault-free run's result of an effect with the same arguments, or None."""
        if self.clean is None or call.details is None:
            return None
        for _, record in self.clean.effects:
            if record.output is not None and is_same_effect(
                record, call.details.name, call.spec.arguments
            ):
                outcome = CallOutcome.of(record)
                self._charge(call, record)
                if outcome.cause is not None:
                    raise outcome.cause
                return Substitute(outcome.data, source=record)
        return None

    async def _stub(self, call: InterceptedCall) -> Substitute:
        trace = call.spec.trace
        output_type = call.spec.output_type
        if trace is None or trace.name not in self.safety.stubs:
            return Substitute(call.encode(default_stub(output_type)))
        value = self.safety.stubs[trace.name]
        if callable(value):
            arguments = dict(trace.arguments())
            arguments |= {
                name: typed
                for name, (plain, typed) in self._typed.items()
                if arguments.get(name, ...) is plain
            }
            if not _accepts(value, arguments):
                await self._reject_stub(
                    call,
                    f"the stub of {trace.name!r} must accept the arguments {', '.join(arguments)} "
                    "as keywords.",
                )
            ctx = call.ctx
            done = SimulatedCall(
                function=value,
                arguments=snapshot(arguments, {}),
                runs=self._parents[ctx.run_id],
                step=ctx.step_name,
                path=call.scope.path,
                effect_id=call.id,
                seen_by=ctx,
            )
            self.simulated += [done] if self.simulates(trace.name) else []
            value = await call.bridge.call(done.bind_arguments(), None)
            done.has_returned = True
        try:
            return Substitute(
                call.encode(value if output_type is not None else _as_recorded(value, ""))
            )
        except AgentRaftError, TypeError, ValueError:
            message = (
                f"the stub of {trace.name!r} must be, or return, a value that the effect can "
                f"return, got {value!r:.100}."
            )
            await self._reject_stub(call, message)

    async def _reject_stub(self, call: InterceptedCall, message: str) -> NoReturn:
        """Record that a stub is invalid and stop the run, which fails its task.

        If the error were raised in the step instead, it would count as a detected fault.
        """
        self.config_error = message
        await self._stop(call)


def _accepts(function: Callable[..., Any], arguments: Mapping[str, Any]) -> bool:
    try:
        read_signature(function).bind(**arguments)
    except TypeError:
        return False
    except ValueError:  # a built-in without a signature
        pass
    return True


def _as_recorded(value: Any, like: Any) -> Any:
    """Return `value` as JSON text if the recorded result `like` is a string, else unchanged.

    A string is never converted, because every framework adapter accepts it as a recorded result.
    """
    return (
        json.dumps(json_value(value), ensure_ascii=False)
        if isinstance(like, str) and not isinstance(value, str)
        else value
    )


def _like(received: Any, value: Any) -> Any:
    """Convert a changed argument to the type of the original, or raise OutputMismatch."""
    return (
        value
        if received is None or type(received) is type(value)
        else OutputType.of_annotation(type(received)).validate(value, "")
    )


def _error_of(disruption: Disruption, name: str) -> Exception:
    match disruption:
        case "rate_limit":
            return InjectedRateLimitError("429 Too Many Requests")
        case "outage":
            return ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        case "tool_timeout":
            return InjectedTimeoutError(f"{name} timed out")
        case _:
            return InjectedError(f"{name} failed with an internal error")


def replace_in_record(site: Site, record: Any, before: Any, after: Any) -> Any:
    """Replace a site's value in an adapter's record, or in its view, in place.

    Return the result, or `NOT_APPLICABLE` if `before` does not occur.
    """
    if site.kind == "model_response" and isinstance(before, str) and isinstance(record, dict):
        return with_reply(record, before, after)
    root = [record]
    containers: deque[Any] = deque([root])
    while containers:
        container = containers.popleft()
        entries = container.items() if isinstance(container, dict) else enumerate(container)
        for key, item in entries:
            if type(item) is type(before) and item == before:
                container[key] = _as_recorded(after, before)
                return root[0]
            if isinstance(item, (dict, list)):
                containers.append(item)
    return NOT_APPLICABLE


def describe_acting_nodes(pipeline: Pipeline) -> str:
    """Return the error for a pipeline whose nodes would really act in each trial, or ""."""
    nodes = ", ".join(node for step in pipeline.block for node in step._acting_nodes)
    return nodes and (
        f"An evaluation must have no Node(acts=True), got {nodes}. Its actions would happen in "
        'every trial. Make them effects, and write acts="declared".'
    )


def without_verifiers(pipeline: Pipeline) -> Pipeline:
    """Return a pipeline whose steps have no verifiers of their own, and only their first voter."""
    return with_steps(
        pipeline,
        (
            dataclasses.replace(
                step, verifier=None, calibration=None, vote=step.vote and _alone(step.vote)
            )
            for step in pipeline.block
        ),
    )


def _alone(vote: Vote) -> Vote:
    """Return a vote that the first voter's first usable sample wins, unless it may abstain.

    The stages keep their sizes, on which the identities of recorded calls depend.
    """
    first = [stage for stage in vote.stages if may_abstain(stage[0])]
    others = vote.stages[len(first) :]
    voters = [*first, *([others[0][0]] * len(stage) for stage in others)]
    alone = Vote(voters, margin=None if voters else 1, max_samples=vote.max_samples)
    object.__setattr__(alone, "margin", 1)  # `Vote` rejects this, because it defeats the vote.
    return alone


def with_steps(pipeline: Pipeline, steps: Iterable[Step]) -> Pipeline:
    """Return a copy of a pipeline with other steps."""
    changed = Pipeline(list(steps), pipeline.name, on_undecided=pipeline.on_undecided)
    changed.repeats = pipeline.repeats
    return changed
