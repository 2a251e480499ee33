"""`Guard`: the effects of an agent, and the rules that each of them must pass before it runs."""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, cast, overload

from agentraft_ray._providers.callers import suspend_metering
from agentraft_ray._util.blocking import in_thread, is_async, maybe_await
from agentraft_ray._util.declarations import checked_declaration, declaration_on, mark
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.key_lifetime import checked_key_lifetime
from agentraft_ray._util.outages import Outage, outage_of
from agentraft_ray._util.parameters import Parameters
from agentraft_ray._util.signatures import read_signature
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._util.verdicts import finding_for_model, plain_answer
from agentraft_ray._values.annotations import is_routine
from agentraft_ray.errors import ActionBlocked, InvalidConfig, OutputRejected
from agentraft_ray.guard._context import GuardTrace, ReadLog
from agentraft_ray.guard._effects import supplying_key, wrap_as_effect
from agentraft_ray.guard._entities import EntityNames, checked_entity, entity_keys
from agentraft_ray.guard._imports import check_imported_together, importing_module
from agentraft_ray.guard._tools import (
    ToolInfo,
    bind_arguments,
    describe_tool,
    functions_of,
    is_local,
    name_of,
    snapshot,
)
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Criticality, Step, Task
from agentraft_ray.taxonomy import FREE, Cost, FaultKind, VerdictKind, VerificationResult
from agentraft_ray.trace import TracedCall
from agentraft_ray.verifier._base import Verifier, VerifyInput
from agentraft_ray.verifier._calling import ask, flaw_of
from agentraft_ray.verifier._combined import verdict_timeout_s

RuleOutcome = Literal["pass", "block", "error", "abstain", "unavailable"]

_TRACE_PARAMETERS = frozenset({"trace", "_trace", "_"})
_NEEDS_OPERATOR = (FaultKind.AUTH, FaultKind.UNKNOWN_MODEL, FaultKind.BAD_REQUEST, FaultKind.QUOTA)
_DEFAULT_LIMITS = Limits()


@dataclass(frozen=True, slots=True)
class RuleVerdict:
    """The verdict of one rule on one proposed call.

    Attributes:
        rule: The name of the rule.
        outcome: "pass" or "block" if the rule decided. "error" if it raised or returned an invalid
            value, which also blocks the call. "abstain" if a human must decide, and "unavailable"
            if a service that the rule needs did not respond.
        hint: The reason why the call did not pass, or "".
        error: The exception of the rule, if it raised one.
        outage: The unavailable service, if that is the outcome.
        cost: The tokens and money that a verifier used.
        blame: The earlier step that a blocking rule names as the cause, or None.
    """

    rule: str
    outcome: RuleOutcome
    hint: str = ""
    error: Exception | None = None
    outage: Outage | None = None
    cost: Cost = FREE
    blame: str | None = None

    @property
    def passed(self) -> bool:
        """Whether the rule allows the call."""
        return self.outcome == "pass"

    @property
    def blocks(self) -> bool:
        """Whether the rule blocks the call, as opposed to allowing it or delaying the decision."""
        return self.outcome in ("block", "error")


class _Precondition:
    """A Python function as a rule."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._signature = Parameters.of(function, f"rule {name!r}", allows_kwargs=True)
        self.name = name
        self.parameters = [one for one in self._signature.names if one not in _TRACE_PARAMETERS]
        defaults = read_signature(function).parameters
        # A default such as False or 0 only makes an argument optional.
        self.constants = {
            one: defaults[one].default
            for one in self._signature.constants
            if one in self.parameters and defaults[one].default not in (0, (), [], {})
        }
        self._function = function
        self._is_async = is_async(function)
        self._trace_parameters = [one for one in self._signature.names if one in _TRACE_PARAMETERS]
        self.takes_trace = bool(self._trace_parameters)
        self._hint = " ".join((function.__doc__ or "").split()) if is_routine(function) else ""
        self._passed = RuleVerdict(name, "pass")

    async def check(self, trace: GuardTrace, *, use_threads: bool) -> RuleVerdict:
        reads = ReadLog(self._is_async)
        arguments = snapshot(trace.call.arguments)
        keywords = self._signature.select(arguments)
        if self.takes_trace:
            own = replace(trace, call=replace(trace.call, arguments=arguments), _reads=reads)
            keywords.update(dict.fromkeys(self._trace_parameters, own))
        try:
            is_threaded = use_threads and not self._is_async
            answer = (
                await in_thread(lambda: self._function(**keywords))
                if is_threaded
                else self._function(**keywords)
            )
            answer = await answer if answer is not True and inspect.isawaitable(answer) else answer
        except Exception as error:  # noqa: BLE001 - a user's rule may raise anything
            if isinstance(error, OutputRejected) and reads.outage is None:
                return replace(self._verdict(error.hint), blame=error.blame)
            return self._error_verdict(reads.outage or error)
        if reads.outage is not None:
            return self._error_verdict(reads.outage)
        # A read that was not awaited returns a coroutine, which is truthy, so the rule may have
        # passed by mistake.
        if reads.unfinished:
            return self._error_verdict(TypeError("trace.read() must be awaited in an async rule"))
        answer = plain_answer(answer)
        return self._passed if answer is True else self._verdict(answer)

    def _verdict(self, answer: object) -> RuleVerdict:
        if answer is False or isinstance(answer, str):
            return RuleVerdict(
                self.name,
                "block",
                f"{answer or ''} {self._hint}".strip()
                or f"The rule {self.name} does not allow it.",
            )
        if isinstance(answer, VerificationResult) and flaw_of(answer) is None:
            return _from_result(self.name, answer)
        return self._error_verdict(
            TypeError(
                "a rule must return a bool, a string or a valid VerificationResult, got "
                f"{type(answer).__name__}"
            )
        )

    def _error_verdict(self, error: Exception) -> RuleVerdict:
        outage = outage_of(error)
        hint = (
            f"{self._hint} The rule {self.name} could not be checked ({brief(error)})."
        ).lstrip()
        return RuleVerdict(
            self.name, "error" if outage is None else "unavailable", hint, error, outage
        )


@dataclass(frozen=True, slots=True)
class _VerifierRule:
    """A verifier as a rule. The output that it verifies is the arguments of the call."""

    verifier: Verifier
    name: str

    async def check(self, trace: GuardTrace, timeout_s: float) -> RuleVerdict:
        call = trace.call
        goal = (
            f"Call the tool {call.name} only if the task and the earlier calls justify it, and "
            "with the right arguments. The output is the arguments of the proposed call, which "
            "has not run yet."
        )
        step = Step(call.name, _proposed_call, goal, Criticality.HIGH, may_be_empty=True)
        request = VerifyInput(
            trace.task,
            step,
            snapshot(call.arguments),
            trace.history,
            deadline_s=verdict_timeout_s(timeout_s, self.verifier),
            calls=trace.calls,
        )
        with suspend_metering():
            return _from_result(self.name, await ask(self.verifier, request))


def _proposed_call(_: object) -> Any:
    raise AssertionError("This step is a placeholder for a proposed call and must not be run.")


def _from_result(rule: str, result: VerificationResult) -> RuleVerdict:
    if result.passed:
        return RuleVerdict(rule, "pass", cost=result.cost)
    hint = " ".join(filter(None, dict.fromkeys((finding_for_model(result), result.hint))))
    verdict = RuleVerdict(
        rule, "block", hint or f"The rule {rule} does not allow it.", cost=result.cost
    )
    failure = result.failure
    if result.kind is VerdictKind.REJECT:
        return replace(verdict, blame=result.blame)
    if failure is not None and (failure.is_outage or failure.kind in _NEEDS_OPERATOR):
        return replace(
            verdict,
            outcome="unavailable",
            outage=Outage(
                failure.kind,
                True,
                retry_after_s=failure.retry_after_s,
                has_answered=failure.has_answered,
            ),
        )
    # A fault with a `failure` means that a model responded without a verdict, so a human decides.
    is_error = result.kind is VerdictKind.FAULT and failure is None
    return replace(verdict, outcome="error" if is_error else "abstain", hint=hint)


class Guard:
    """The effects of a step, and the rules that each of them must pass before it runs.

    An effect is a call that changes something, such as a payment. Declare its function with
    `effect`, and each rule with `before`. Wherever a step or its agent calls the function, the call
    is checked first, runs once, and is listed in the run's result.

    An agent receives a block as the tool's error, with the hint, and uses none of the step's
    retries. Code receives `ActionBlocked`. If that error leaves the step, the attempt is rejected.
    A step fails after more than 10 calls that a rule has blocked or a human has refused.

    Changing a rule does not change the pipeline's fingerprint, and applies to the effects that have
    not started yet.

    Examples:
        >>> from agentraft_ray import Guard, Step, Task, wrap
        >>> guard = Guard()
        >>> @guard.effect
        ... def refund(order: str, amount: int) -> str:
        ...     return f"Refunded {amount} EUR for {order}."
        >>> @guard.before(refund)
        ... def is_small(amount: int) -> bool:
        ...     '''Refunds above 100 EUR need a manager.'''
        ...     return amount <= 100
        >>> step = Step("refund", lambda ctx: refund(**ctx.task.inputs), max_retries=0)
        >>> wrap(step).run_sync(Task("Refund it", {"order": "A-17", "amount": 80})).output
        'Refunded 80 EUR for A-17.'
        >>> result = wrap(step).run_sync(Task("Refund it", {"order": "A-18", "amount": 150}))
        >>> [call.rule for call in result.blocked]
        ['is_small']

    Args:
        effects: The names of the remote tools that change something, such as tools of an MCP
            server. Pass the guard to the agent's adapter as ``guard=`` to enforce their rules.
        entities: The `entity` of remote tools, by tool name. See `effect`.
        unguarded: The tools that need no rules. This is required only while the name of an effect,
            here or in an adapter, matches none of an agent's tools, as with a dynamic toolset. That
            name could be misspelled, so a call of a tool in neither list stops the run.
        shadow: Whether to only record the verdicts. No call is then blocked or delayed.

    Raises:
        InvalidConfig: `effects` or `unguarded` is not a collection of tools, or `effects`
            contains a Python function.
    """

    def __init__(
        self,
        effects: Iterable[str] = (),
        *,
        entities: Mapping[str, EntityNames] | None = None,
        unguarded: Iterable[object] = (),
        shadow: bool = False,
    ) -> None:
        for option, tools in (("effects", effects), ("unguarded", unguarded)):
            if isinstance(tools, str) or not isinstance(tools, Iterable):
                raise InvalidConfig(
                    f"{option} must be a collection of tools, got {tools!r:.100}. Write "
                    f"{option}=[...]."
                )
        self._unguarded = frozenset(describe_tool(tool).name for tool in unguarded)
        self._shadow = shadow
        self._tools: dict[str, ToolInfo] = {}
        for name in effects:
            if not isinstance(cast("object", name), str):
                raise InvalidConfig(
                    f"effects must be the names of remote tools, got {name!r:.100}. Decorate a "
                    "Python function with @guard.effect instead."
                )
            self._tools[name] = describe_tool(name)
        self._listed = frozenset(self._tools)
        self._entities: dict[str, tuple[str, ...]] = {}
        for name, entity in (entities or {}).items():
            if name not in self._listed:
                raise InvalidConfig(
                    f"entities must name tools in effects, got {name!r:.100}. For a Python "
                    "function, use guard.effect(entity=...)."
                )
            self._entities[name] = checked_entity(entity, self._tools[name])
        self._modules = dict.fromkeys(self._listed, importing_module())
        self._preconditions: dict[str, list[_Precondition]] = {}
        self._verifiers: dict[str, list[_VerifierRule]] = {}
        self._tracing: set[str] = set()  # The effects that have a function which takes `trace`.

    @property
    def shadow(self) -> bool:
        """Whether the guard only records its verdicts."""
        return self._shadow

    @property
    def effects(self) -> frozenset[str]:
        """The names of the guard's tools."""
        return frozenset(self._tools)

    @property
    def unguarded(self) -> frozenset[str]:
        """The names of the tools that were declared to need no rules."""
        return self._unguarded

    @property
    def remote_effects(self) -> frozenset[str]:
        """The names of the effects that have no decorated function."""
        return frozenset(name for name in self._listed if self._tools[name].function is None)

    def lists(self, name: str) -> bool:
        """Return True if a name was passed in `effects`."""
        return name in self._listed

    def rule_names(self, tool: object) -> tuple[str, ...]:
        """Return the names of a tool's rules, in the order in which they are checked."""
        name = tool if isinstance(tool, str) else describe_tool(tool).name
        rules = self._verifiers.get(name, []) + self._preconditions.get(name, [])
        return tuple([rule.name for rule in rules])

    def needs_trace(self, name: str) -> bool:
        """Return True if a rule of an effect can read more than the call's arguments."""
        return name in self._verifiers or name in self._tracing

    @overload
    def effect[F: Callable[..., Any]](
        self,
        function: F,
        /,
        *,
        name: str | None = None,
        entity: EntityNames = (),
        repeatable: bool = False,
        keyed: bool = False,
        key_lifetime_s: float | None = None,
        atomic: bool = False,
    ) -> F: ...
    @overload
    def effect[F: Callable[..., Any]](
        self,
        /,
        *,
        name: str | None = None,
        entity: EntityNames = (),
        repeatable: bool = False,
        keyed: bool = False,
        key_lifetime_s: float | None = None,
        atomic: bool = False,
    ) -> Callable[[F], F]: ...
    def effect(
        self,
        function: Any = ...,
        /,
        *,
        name: str | None = None,
        entity: EntityNames = (),
        repeatable: bool = False,
        keyed: bool = False,
        key_lifetime_s: float | None = None,
        atomic: bool = False,
    ) -> Any:
        """Declare a function as an effect. Without `function`, return a decorator.

        Wherever a step calls the wrapper, the rules run, their verdicts and the start are recorded,
        and then the function runs. A blocked call raises `ActionBlocked`. A call that cannot be
        checked and recorded does not run: it raises `NonRetryableError`, and ends the step even if
        that error is caught. Apply a framework's tool decorator on top of this one.

        Where `ctx.once` would raise `CallFailed`, the wrapper raises the function's own exception.
        To fall back during an outage instead of waiting, raise `EffectNotPerformed(...) from None`.

        Args:
            function: A sync or async function or method.
            name: The name that identifies the effect in logs and results. The default is the name
                of the function.
            entity: The parameters that identify the things that the function changes, such as
                ``"order_id"``, ``["source", "target"]`` or ``"order.id"``. Effects with an equal
                value run one at a time across all runs of the store, together with their rules.
                An effect with an unknown outcome holds its entities until it is resolved. Without
                `entity`, the effects whose rules take `trace` share one lease per guard.
            repeatable: Whether a further call with equal arguments is a further action. If not, it
                raises `EffectRepeated`, in this step and in all other steps of the run.
            keyed: Whether the function receives `idempotency_key=`, and sends it to a service that
                deduplicates requests. It is then repeated without a question. Callers, models and
                rules do not see that parameter, which must be the last one or keyword-only.
            key_lifetime_s: The time for which that service remembers a key. Defaults to 10 minutes.
            atomic: Whether the function changes nothing except through HTTP requests. It is then
                repeated without a question if its only write found no connection or received
                status 429.

        Returns:
            The wrapper, or the decorator.

        Raises:
            InvalidConfig: `function` is not a plain function or method, or is already declared, or
                another function of this guard has the same name, or `entity` names no parameter.

        Notes:
            An entity is identified only by its value, so order 17 and customer 17 share a lease,
            which can only delay an effect. Nested effects that lease entities in opposite orders
            fail after five minutes, so list all entities on the outer effect. Shadow guards take no
            leases.

            Runs that wait for a locked entity continue when a human answers the question about its
            effect or confirms an enclosing effect, when a keyed retry succeeds, or after
            `Coordinator.release`. `EffectNotPerformed` locks no entity. The guarded effects of a
            step run one at a time.

            A keyed effect that has started is checked again if another effect has leased its entity
            in the meantime. If a rule then blocks it, a human is asked. An effect without a key is
            checked again if a human says that it did not happen.
        """
        if function is ...:
            return partial(
                self.effect,
                name=name,
                entity=entity,
                repeatable=repeatable,
                keyed=keyed,
                key_lifetime_s=key_lifetime_s,
                atomic=atomic,
            )
        _check_declarable(function)
        original = function
        if lifetime_s := checked_key_lifetime(keyed, key_lifetime_s):
            function = supplying_key(function)
        info = describe_tool(function, name)
        earlier = self._tools.get(info.name, info).function or function
        # An agent's factory may declare a new closure in each execution.
        if earlier.__qualname__ != function.__qualname__:
            raise InvalidConfig(
                f"the effects of a guard must have distinct names, got {info.name!r} twice. Use "
                "guard.effect(name=...)."
            )
        for rule in self._preconditions.get(info.name, ()):
            _check_parameters(rule, info)
        if names := checked_entity(entity, info):
            self._entities[info.name] = names
        declaration = DeclaredEffect(
            self,
            info.name,
            function,
            info.defaults,
            repeatable,
            is_atomic=atomic,
            key_lifetime_s=lifetime_s,
        )
        wrapper = wrap_as_effect(function, declaration, info.name)
        mark(wrapper, original, declaration, info.name)
        # Only the wrapper is importable. The original would be pickled with a copy of its globals.
        self._tools[info.name] = replace(info, function=wrapper)
        self._modules[info.name] = importing_module()
        return wrapper

    @overload
    def before[F: Callable[..., Any]](
        self, tool: object, /, *, name: str | None = None
    ) -> Callable[[F], F]: ...
    @overload
    def before[V: Verifier](self, tool: object, rule: V, /, *, name: str | None = None) -> V: ...
    @overload
    def before[F: Callable[..., Any]](
        self, tool: object, rule: F, /, *, name: str | None = None
    ) -> F: ...
    def before(self, tool: object, rule: Any = ..., /, *, name: str | None = None) -> Any:
        """Add a rule that each call of a tool must pass. Without `rule`, return a decorator.

        A rule is a sync or async function, or a verifier. The parameters of a function receive the
        call's arguments of the same name, and a parameter named `trace` receives a `GuardTrace`. It
        returns True to allow the call, False or a string with the reason to block it, or a
        `VerificationResult`. Any other value, or an exception, blocks the call. Its docstring is
        the hint for the agent.

        A verifier receives the call's arguments as the output, the tool's name as the step's name,
        and the earlier calls.

        A rule that raises `OutputRejected(hint, blame=)` can name only the steps of its own run,
        and ends the attempt even if the step handles errors.

        Args:
            tool: A function that `effect` returned, a tool that holds such a function, or the name
                of an effect of this guard.
            rule: The function or verifier.
            name: The name of the rule in results and metrics. The default is the name of the
                function or verifier.

        Returns:
            The rule, or the decorator.

        Raises:
            InvalidConfig: `tool` is not an effect of this guard, the rule has a parameter that the
                tool lacks, or another process could import the effect without the rule.
        """
        info = self._tools.get(describe_tool(tool).name)
        declared = effect_of(tool)
        if info is None or not (isinstance(tool, str) or (declared and declared.guard is self)):
            raise InvalidConfig(
                f"tool must be one of the guard's effects {sorted(self._tools)}, got "
                f"{tool!r:.100}. Decorate a Python function with @guard.effect, or list the name "
                "of a remote tool in Guard(effects=[...])."
            )
        if rule is ...:
            return lambda function: self.before(tool, function, name=name)
        check_imported_together(info.name, self._modules[info.name])
        if isinstance(rule, Verifier):
            self._verifiers.setdefault(info.name, []).append(
                _VerifierRule(rule, self._choose_unused_name(info.name, name or rule.name))
            )
        elif callable(rule) and not inspect.isclass(rule):
            precondition = _Precondition(
                rule,
                self._choose_unused_name(info.name, name or name_of(rule) or type(rule).__name__),
            )
            _check_parameters(precondition, info)
            self._preconditions.setdefault(info.name, []).append(precondition)
            if precondition.takes_trace:
                self._tracing.add(info.name)
        else:
            raise InvalidConfig(
                f"a rule must be a function or a Verifier instance, got {rule!r:.100}."
            )
        return rule

    def check_remote(self, name: str, tool: object) -> None:
        """Raise InvalidConfig if a tool that the guard lists by name is a Python function.

        Args:
            name: The name under which the model calls the tool.
            tool: The framework's tool, or None if it is unknown.
        """
        if self.lists(name) and is_local(tool):
            raise InvalidConfig(
                f"Guard(effects=[...]) must name remote tools, got {name!r}, which is a Python "
                "function. Decorate it with @guard.effect."
            )

    def checked_defaults(self, name: str) -> dict[str, Any]:
        """Return the default values of the parameters that an effect's rules name."""
        defaults = self._tools[name].defaults
        rules = self._preconditions.get(name, ())
        return {key: defaults[key] for rule in rules for key in rule.parameters if key in defaults}

    def lease_keys(self, name: str, arguments: Mapping[str, Any]) -> tuple[tuple[bytes, ...], bool]:
        """Return the keys of the leases that a call needs, and whether they are named entities.

        Args:
            name: The name of the effect.
            arguments: The call's arguments, by parameter name.

        Raises:
            InvalidConfig: The effect's `entity` does not fit the arguments.
        """
        entity = self._entities.get(name, ())
        if entity and (
            keys := entity_keys(name, entity, {**self._tools[name].defaults, **arguments})
        ):
            return tuple(sorted(keys)), True
        if not entity and name not in self._tracing:
            return (), False
        # The first of its effects' names stands for the guard in every process. The effect's own
        # name still matches after the guard was edited.
        names = sorted({min(self._tools), name})
        return tuple(digest_of_parts(b"guard", ascii(key).encode()) for key in names), False

    def check_parameters(self, tool: ToolInfo) -> None:
        """Raise InvalidConfig if a rule or an `entity` names a parameter that a tool lacks."""
        checked_entity(self._entities.get(tool.name, ()), tool)
        for rule in self._preconditions.get(tool.name, ()):
            _check_parameters(rule, tool)

    async def check(
        self,
        trace: GuardTrace,
        *,
        use_threads: bool = False,
        verifier_timeout_s: float = _DEFAULT_LIMITS.verifier_timeout_s,
        only: str | None = None,
    ) -> list[RuleVerdict]:
        """Return the verdict of each rule on `trace.call`.

        This needs no run and records nothing, so tests and log replays can use it. Verifiers are
        checked first, so that the reads of the other rules are as fresh as possible.

        Args:
            trace: The proposed call, the earlier calls and the reader.
            use_threads: Whether to run sync rules in a thread, so that they cannot block the event
                loop.
            verifier_timeout_s: The time limit for each verifier, in seconds.
            only: The name of the one rule to check. By default all rules of the tool are checked.

        Returns:
            One verdict per rule. The list is empty for a tool without rules.
        """
        name = trace.call.name
        info = self._tools.get(name)
        if info is not None and not info.defaults.keys() <= trace.call.arguments.keys():
            trace = replace(
                trace, call=replace(trace.call, arguments={**info.defaults, **trace.call.arguments})
            )
        verdicts = []
        for rule in self._verifiers.get(name, []) + self._preconditions.get(name, []):
            if only not in (None, rule.name):
                continue
            if isinstance(rule, _VerifierRule):
                verdicts.append(await rule.check(trace, verifier_timeout_s))
            else:
                verdicts.append(await rule.check(trace, use_threads=use_threads))
        return verdicts

    def _choose_unused_name(self, tool: str, name: str) -> str:
        taken = self.rule_names(tool)
        return next(
            candidate
            for candidate in (name, *(f"{name} {number}" for number in range(2, len(taken) + 2)))
            if candidate not in taken
        )


@dataclass(frozen=True, slots=True, eq=False)
class DeclaredEffect:
    """The declaration that `Guard.effect` makes.

    Attributes:
        function: The undecorated function.
        is_atomic: Whether the function changes nothing except through HTTP requests.
        is_mcp: Whether the function only calls a tool of an MCP server.
        key_lifetime_s: The time for which the function's idempotency key is trusted, or 0.
    """

    guard: Guard
    name: str
    function: Callable[..., Any]
    defaults: Mapping[str, Any]
    is_repeatable: bool
    is_atomic: bool = False
    is_mcp: bool = False
    key_lifetime_s: float = 0.0

    async def run_unrecorded(self, call: partial[Any], task: Task) -> Any:
        """Check and perform a call of the wrapper, for a step that a test calls directly.

        Raises:
            ActionBlocked: A rule did not pass.
        """
        args = (call.func.__self__, *call.args) if inspect.ismethod(call.func) else call.args
        arguments = bind_arguments(call, (), {})
        verdicts = await self.guard.check(
            GuardTrace(TracedCall(kind="effect", name=self.name, arguments=arguments), task=task)
        )
        objections = [(verdict.rule, verdict.hint) for verdict in verdicts if not verdict.passed]
        if objections and not self.guard.shadow:
            raise blocked_error(self.name, objections)
        return await maybe_await(self.function(*args, **call.keywords))


def effect_of(tool: object) -> DeclaredEffect | None:
    """Return the declaration of a function or of a tool's function, or None.

    Raises:
        InvalidConfig: The tool holds the undecorated original of an effect.
    """
    found = [checked_declaration(function) for function in functions_of(tool)]
    return next((effect for effect in found if isinstance(effect, DeclaredEffect)), None)


def _check_declarable(function: Any) -> None:
    if not inspect.isfunction(function.__func__ if inspect.ismethod(function) else function):
        raise InvalidConfig(
            f"guard.effect expects a function, got {type(function).__name__}. Apply it below the "
            "tool decorator."
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidConfig(
            "guard.effect expects a function that returns its result, got the generator "
            f"{function.__name__!r}. Move the action to a function that the generator calls."
        )
    if declaration_on(function) is not None:
        raise InvalidConfig(
            f"an effect must be declared once, got {function.__name__!r} again. Add the rules to "
            "its first guard."
        )


def blocked_error(tool: str, objections: Sequence[tuple[str, str]]) -> ActionBlocked:
    """Return the `ActionBlocked` error, given the name and hint of each blocking rule."""
    hint = " ".join(dict.fromkeys(hint for _, hint in objections))
    message = f"The call of {tool} was blocked and did not run. {hint}"
    return ActionBlocked(
        message, call=tool, kind=ActionBlocked.__name__, rule=objections[0][0], hint=hint
    )


def _check_parameters(rule: _Precondition, tool: ToolInfo) -> None:
    if tool.parameters is not None and (
        unknown := [name for name in rule.parameters if name not in tool.parameters]
    ):
        raise InvalidConfig(
            f"the parameters of rule {rule.name!r} must be 'trace' or parameters of {tool.name!r} "
            f"({', '.join(sorted(tool.parameters))}), got {unknown}."
        )
    for name, value in rule.constants.items() if tool.parameters is not None else ():
        if name not in tool.defaults or tool.defaults[name] != value:
            raise InvalidConfig(
                f"the parameter {name!r} of rule {rule.name!r} has a default, which the caller of "
                f"{tool.name!r} would replace. To keep the default, move it into the rule's body. "
                "To receive the argument, remove the default."
            )
