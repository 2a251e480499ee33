"""The implementation of `ctx.call`, `ctx.once`, `ctx.ask`, `ctx.run` and adapter calls."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from agentraft_ray._protocol.journal import CLARIFICATION
from agentraft_ray._protocol.messages import InnerCall, Replay
from agentraft_ray._protocol.records import (
    CallDetails,
    CallRecorded,
    GuardCheck,
    GuardVerdict,
    Question,
)
from agentraft_ray._providers.process_permits import check_limit_name
from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.declarations import checked_declaration, declaration_on
from agentraft_ray._util.identity import digest, digest_of_parts, idempotency_key
from agentraft_ray._util.import_paths import module_name
from agentraft_ray._util.in_evaluation import reject_in_evaluation
from agentraft_ray._util.running_step import has_event_loop, running_step
from agentraft_ray._values.annotations import is_routine
from agentraft_ray._values.codec import Codec, encode_output
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.result_type import ReceiptType, ResultType
from agentraft_ray._worker.child_runs import (
    ChildDefinitions,
    child_record_id,
    fingerprint_of_child,
)
from agentraft_ray._worker.effects.arguments import (
    action_arguments,
    call_as_checked,
    identifying,
    replaced,
)
from agentraft_ray._worker.effects.effects import (
    ChildCall,
    EffectCall,
    EffectHistory,
    EffectSpec,
    GuardedAction,
    request_answer,
)
from agentraft_ray._worker.effects.gate import Gate
from agentraft_ray._worker.effects.guarded_effects import REFUSAL_HINT, GuardedEffectCall
from agentraft_ray._worker.effects.identity import EffectKey
from agentraft_ray._worker.journal.answers import HumanAnswer
from agentraft_ray._worker.journal.bridges import AttemptOver, Bridge
from agentraft_ray._worker.journal.call import CallOutcome, CallSpec, StepCall
from agentraft_ray._worker.journal.execution import Execution
from agentraft_ray._worker.journal.interception import ChangedArguments
from agentraft_ray._worker.journal.questions import (
    AnswerForm,
    approval_text,
    as_json,
    checked_question,
)
from agentraft_ray._worker.journal.recording import (
    TraceSpec,
    bound_arguments,
    encode_arguments,
    is_lasting,
)
from agentraft_ray._worker.journal.scopes import Scope, current_scope
from agentraft_ray.checkpoint._log.outputs import output_types
from agentraft_ray.checkpoint._log.sanitize import plain_text
from agentraft_ray.errors import (
    ActionBlocked,
    AgentRaftError,
    CallFailed,
    InvalidPipeline,
    NonRetryableError,
    OutputNotEncodable,
)
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.guard._tools import bind_arguments, snapshot
from agentraft_ray.pipeline import CallOptions, Pipeline, StepContext, Task
from agentraft_ray.pipeline._operations import ChildPipeline
from agentraft_ray.trace import TraceKind
from agentraft_ray.verifier.base import Verifier

__all__ = ["MAX_NAME_CHARS", "StepJournal", "digest_of_arguments", "journal_of"]

MAX_NAME_CHARS = 200
_ARGUMENTS = Codec(sort_keys=True, on_secret=lambda secret: secret.get_secret_value())


class StepJournal:
    """The journal of one execution of a step.

    Methods that make a call return an awaitable if an event loop is running in the calling thread.
    Otherwise they block.

    Args:
        execution: The shared state of the calls.
        root: The scope of the step itself.
        replay: The history that the execution starts from.
        children: The pipelines that steps in this process have run.
        restriction: Why the step may not have effects or ask questions, or "" if it may.

    Attributes:
        feedback: The attempt number and hint of the step's latest rejection, or None.
        history: The effects that the step has requested before.
    """

    def __init__(
        self,
        execution: Execution,
        root: Scope,
        replay: Replay,
        children: ChildDefinitions,
        restriction: str = "",
    ) -> None:
        self.execution = execution
        self.replay = replay
        self.feedback = replay.feedback
        self._root = root
        self._children = children
        self._restriction = restriction
        self._ctx = execution.host.ctx
        self.history = EffectHistory(execution, replay)
        self._gate = Gate(execution, replay)
        self._finished: dict[Scope, dict[bytes, CallOutcome]] = {}
        self._effect_keys: dict[Scope, EffectKey | None] = {}
        self._count = 0
        self.pauses: tuple[type[BaseException], ...] = ()
        self._clarifications = dict(replay.clarifications)

    # --- the operations of `StepContext` ---

    def call(
        self,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        options: CallOptions,
    ) -> Any:
        """Run or replay a repeatable call. This implements `StepContext.call`."""
        name, verify, rate_limit = (
            options.get("name"),
            options.get("verify"),
            options.get("rate_limit"),
        )
        on_outage, kind = options.get("on_outage", "wait"), options.get("kind", "tool")
        if verify is not None and not isinstance(verify, Verifier):
            raise TypeError(
                f"verify must be a Verifier, got {type(verify).__name__}. To pass it to the "
                "function, use kwargs={'verify': ...}."
            )
        if on_outage not in ("wait", "raise"):
            raise TypeError(f"on_outage must be 'wait' or 'raise', got {on_outage!r}")
        if kind not in ("tool", "model"):
            raise TypeError(f"kind must be 'tool' or 'model', got {kind!r}")
        if rate_limit is not None:
            check_limit_name(rate_limit)
        declared = checked_declaration(fn)
        if isinstance(declared, DeclaredEffect):
            with contextlib.suppress(TypeError):
                name = name or _name_of(fn)
            name = name or declared.name
        short_name = name or str(getattr(fn, "__name__", ""))
        name = _checked_name(name or _name_of(fn))
        spec = CallSpec(
            name=name,
            fn=functools.partial(fn, *args, **kwargs),
            arguments=digest_of_arguments((args, dict(kwargs)), name),
            output_type=_type_of(fn, ResultType),
            verify=verify,
            timeout_s=options.get("timeout_s"),
            rate_limit=rate_limit,
            waits_for_outage=on_outage == "wait",
            # A declared effect adds itself to the trace.
            trace=None
            if declared and verify is None
            else _trace_of(
                kind,
                short_name[:MAX_NAME_CHARS],
                fn,
                args,
                kwargs,
            ),
        )
        return self.invoke(
            self.scope.child(
                b"call", name.encode(), spec.arguments, (options.get("key") or "").encode()
            ),
            spec,
        )

    def once(
        self,
        name: str,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        *,
        keyed: bool,
    ) -> Any:
        """Run an effect unless it has already happened. This implements `StepContext.once`."""
        name, ctx = _checked_name(name), self._ctx
        key = (
            {"idempotency_key": idempotency_key(ctx.keys_of or ctx.run_id, f"effect {name}", 0)}
            if keyed
            else {}
        )
        arguments, action = digest_of_arguments((args, dict(kwargs)), name), None
        if isinstance(declared := checked_declaration(fn), DeclaredEffect):
            # Copy the arguments, so that the caller cannot change them after the rules run.
            args, kwargs = copy.deepcopy((args, dict(kwargs)))
            received = action_arguments(fn, args, {**kwargs, **key})
            action = GuardedAction(declared.guard, declared.name, received, declared=declared)
        spec = CallSpec(
            name=name,
            fn=functools.partial(fn, *args, **kwargs, **key),
            arguments=arguments,
            output_type=_type_of(fn, ReceiptType),
            trace=_trace_of("effect", name if action is None else action.tool, fn, args, kwargs),
        )
        effect = EffectSpec(
            id=digest_of_parts(b"effect", name.encode())[:16], is_idempotent=keyed, action=action
        )
        return self.invoke(self.scope.child(b"effect", name.encode(), arguments), spec, effect)

    def perform(self, declared: object, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """Perform a call of a declared effect. The result is awaitable if its function is async.

        `once` and the adapters start the effect before they call its wrapper, to give it their own
        name or result format. Any other call starts the effect here.
        """
        assert isinstance(declared, DeclaredEffect)
        action = self._gate.actions.get(self.scope)
        if action is not None and action.declared is declared:
            if self._gate.started.pop(self.scope, None) is action:
                return call_as_checked(declared, action, args, kwargs)
            raise NonRetryableError(
                f"the effect {declared.name!r} was requested inside itself. Remove the retry or "
                "recursion around it."
            )
        if inspect.iscoroutinefunction(declared.function):
            return self._perform_new(declared, args, kwargs)
        if has_event_loop():
            raise NonRetryableError(
                f"the effect {declared.name!r} did not run, because its call would block the "
                "event loop. Make it an `async def` function, or call it with "
                "`await asyncio.to_thread(...)`."
            )
        return run_blocking(self._perform_new(declared, args, kwargs))

    async def _perform_new(
        self, declared: DeclaredEffect, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> Any:
        name, function = _checked_name(declared.name), declared.function
        # Copy the arguments, so that the caller cannot change them after the rules run.
        arguments = snapshot(action_arguments(function, args, kwargs), declared.defaults)
        args, kwargs = replaced(function, args, kwargs, arguments)
        key = self._key_of(declared, arguments)
        scope = self.scope.child(b"declared effect", name.encode(), key.arguments)
        spec = CallSpec(
            name=plain_text(f"{name} {as_json(arguments)}", MAX_NAME_CHARS),
            fn=functools.partial(function, *args, **kwargs),
            arguments=key.arguments,
            output_type=_type_of(function, ReceiptType),
            passthrough=self.pauses,
            trace=TraceSpec("effect", name, lambda: arguments, received=lambda: arguments),
        )
        action = GuardedAction(declared.guard, declared.name, arguments)
        effect = dataclasses.replace(self.identify(scope, key), action=action)
        try:
            result = self.invoke(scope, spec, effect)
            return await result if has_event_loop() else result
        except ActionBlocked:
            raise
        except CallFailed as failure:
            error = failure.__cause__ or failure
        # Raise outside the `except` block, so that the error's own cause and context stay intact.
        raise error

    def _key_of(self, declared: DeclaredEffect, arguments: Mapping[str, Any]) -> EffectKey:
        """Return the key of a direct call, which equals the key of a model's call of the tool."""
        name, keys = declared.name, self._effect_keys
        if declared.is_method:
            raise NonRetryableError(
                f"the effect {name!r} did not run, because equal calls on different instances "
                f"cannot be told apart. Name the call with ctx.once(NAME, instance.{name}, ...), "
                "or declare the bound method."
            )
        try:
            identity = digest_of_arguments(
                identifying(arguments, declared.defaults, declared.function), name
            )
        except OutputNotEncodable as error:
            raise NonRetryableError(
                f"the effect {name!r} did not run, because its arguments must be values that can "
                f"be stored ({error.field}). Keep clients and other resources in a closure."
            ) from None
        key = EffectKey(name, identity, declared.is_repeatable)
        outer = next((scope for scope in self.scope.lineage() if scope in keys), None)
        if outer is None:
            return key
        # A `ctx.once` name or a repeatable effect makes the calls inside it separate actions. An
        # approved tool can have the name and arguments of the function that it calls. Ordinals
        # count within the enclosing effect, because its receipt skips the calls inside it.
        enclosing = keys[outer]
        if (
            key.is_repeatable
            or enclosing is None
            or enclosing.is_repeatable
            or enclosing.name == name
        ):
            ids = (item for item, scope in list(self.history.started.items()) if scope is outer)
            return dataclasses.replace(key, arguments=digest_of_parts(identity, *ids))
        return key

    def run(self, pipeline: ChildPipeline, task: Task, returns: object) -> Any:
        """Run a pipeline as a child run. This implements `StepContext.run`."""
        if not isinstance(pipeline, Pipeline) or not isinstance(task, Task):
            raise TypeError(
                f"ctx.run expects a Pipeline and a Task, got {type(pipeline).__name__} and "
                f"{type(task).__name__}"
            )
        self._check_unrestricted(f"run pipeline {pipeline.name!r}")
        arguments = digest_of_arguments((task.goal, task.inputs), pipeline.name)
        scope = self.scope.child(b"run", fingerprint_of_child(pipeline), arguments)
        run_id = self.history.children.run_id_at(scope.path)
        self._children.check(run_id, pipeline)
        trace = TraceSpec(
            "child_run", pipeline.name, lambda: {"goal": task.goal, "inputs": task.inputs}
        )
        spec = CallSpec(
            name=run_id,
            fn=_no_function,
            arguments=arguments,
            output_type=output_types(pipeline)[-1],
            trace=trace,
        )
        effect = EffectSpec(id=child_record_id(run_id))
        expected = None if returns is Any else OutputType.of_annotation(returns)
        if expected is not None and expected.unkept:
            raise TypeError(
                f"returns must be a type that a step can return, got {returns!r:.100}: "
                f"{expected.unkept}"
            )
        self.history.children.note_request(effect.id)
        kind = functools.partial(
            ChildCall,
            pipeline=pipeline,
            task=task,
            expected=expected,
            effect=effect,
            history=self.history,
        )
        return self._start(kind, scope, spec)

    def ask(
        self,
        text: str,
        options: Sequence[str],
        schema: Any,
        default: str | None,
        timeout_s: float | None,
        key: str | None,
    ) -> Any:
        """Ask a human a question and return the answer. This implements `StepContext.ask`."""
        form = None if schema is None else AnswerForm(schema)
        question = checked_question(
            text, options, form, default, timeout_s, self.execution.limits.max_payload_bytes
        )
        return self.question(self.scope, question, form, (key or "").encode())

    # --- lower-level operations ---

    @property
    def scope(self) -> Scope:
        """The scope of the calling code: the enclosing call, or else the step."""
        scope = current_scope.get()
        # A child run inherits its parent's context variables, so the scope may belong to another
        # run.
        return scope if scope is not None and self._root in scope.lineage() else self._root

    def invoke(self, scope: Scope, spec: CallSpec, effect: EffectSpec | None = None) -> Any:
        """Run or replay the call that `scope` identifies. Raise CallFailed if it fails."""
        if effect is None:
            return self._start(StepCall, scope, spec)
        self._check_unrestricted(f"perform the effect {spec.public_name!r}")
        interceptor, checked = (
            self.execution.interceptor,
            {} if effect.action is None else effect.action.arguments,
        )
        if interceptor is None:
            reject_in_evaluation(f"perform the effect {spec.public_name!r}")
        elif (changed := interceptor.arguments(self._ctx, scope, checked)) is not None:
            spec, effect = _with_arguments(spec, effect, changed)
        self._effect_keys[scope] = effect.key
        kind = (
            EffectCall
            if effect.action is None
            else functools.partial(GuardedEffectCall, action=effect.action, gate=self._gate)
        )
        return self._start(
            functools.partial(kind, effect=effect, history=self.history), scope, spec
        )

    def question(
        self,
        parent: Scope,
        question: Question,
        form: AnswerForm | None,
        key: bytes,
        *,
        known: str | None = None,
        approves: TraceSpec | None = None,
    ) -> Any:
        """Return the answer to a question, parsed with `form`.

        If `known` is given, it is recorded as the answer and no human is asked. `approves`
        describes the call that the question is about. The answer "no" is then recorded as the
        refusal of that call.
        """
        self._check_unrestricted("ask a question")
        scope = parent.child(
            b"question", question.text.encode(), key, *map(str.encode, question.options)
        )
        text = question.text
        if approves is not None:
            text = approval_text(approves.name, approves.arguments())
            question = replace(question, cause="approval")
        trace = TraceSpec("question", "ask", lambda: {"question": text}) if known is None else None
        spec = CallSpec(name=question.text[:MAX_NAME_CHARS], fn=_no_function, trace=trace)
        question_id = digest_of_parts(self._ctx.step_name.encode(), scope.path)[:16]
        kind = (
            _QuestionCall
            if approves is None
            else functools.partial(_ApprovalCall, approves, self._gate)
        )
        return self._start(functools.partial(kind, question_id, question, form, known), scope, spec)

    def clarify(self, key: str, text: str) -> bool:
        """Return True if the unclear answer `key` means yes, or suspend the step to ask `text`."""
        self._check_unrestricted("test an unclear answer for truth")
        identity = digest_of_parts(self._ctx.step_name.encode(), plain_text(key).encode())
        question_id = (CLARIFICATION + identity)[:16]
        if question_id not in self._clarifications:
            question = Question(plain_text(text), ("yes", "no"))
            name = question.text[:MAX_NAME_CHARS]
            self.execution.interrupt(
                InnerCall(question_id, "question", "began", name, b"", question=question)
            )
        return self._clarifications[question_id] == "yes"

    def skip_to(self, path: bytes, within: Scope) -> Any:
        """Deliver the recorded outcome at `path` ahead of the earlier outcomes in `within`.

        Use this if an agent framework needs that outcome first, then restarts its own code
        and only then requests the earlier outcomes.
        """
        self.history.note_replay(within.path)
        return self.execution.host.enter(
            lambda bridge: bridge.on_host(self.execution.skip_to(path, within.path))
        )

    def identify(self, scope: Scope, key: EffectKey) -> EffectSpec:
        """Return the identity of the call of a declared effect at `scope`, for `invoke`.

        Equal calls have the same `id`. The call replaces it when it runs; see `EffectIds`.
        """
        return EffectSpec(id=key.id_in(self._ctx.step_name), key=key)

    def has_succeeded(self, key: EffectKey) -> bool:
        """Return True if a call will not run, because an equal call has been performed."""
        return not key.is_repeatable and self.history.ids.find(key, b"") in self.history.succeeded

    @property
    def has_earlier_effects(self) -> bool:
        """Whether the step has performed effects that are no longer in its journal.

        A rollback, a fork or a retry with ``fresh=True`` removes effects from the journal.
        """
        return bool(self.history.earlier)

    async def earlier_effects(self, bridge: Bridge) -> list[CallRecorded]:
        """Return the latest record of each effect that was removed from the step's journal."""
        if self._ctx.keys_of:  # A fork has copied only its origin's effects so far.
            await bridge.on_host(self.history.fence.enter(self.history.inherit))
        return [
            await bridge.on_host(self.execution.read(effect.position))
            for effect in self.history.earlier
        ]

    def note_shown(self, effects: Sequence[CallRecorded]) -> None:
        """Record that the step's model is told about these results of `earlier_effects`."""
        self.execution.host.loop.call_soon_threadsafe(self.history.note_shown, effects)

    async def check_output(self) -> None:
        """Require a human's decision if the step returns without requesting an earlier effect.

        This must run on the host's event loop. See `EffectHistory.check`.
        """
        with self.execution.opened(Bridge(self.execution.host), self._root):
            await self.history.check(self._root, may_wait=False)

    def _start(self, kind: Callable[..., StepCall], scope: Scope, spec: CallSpec) -> Any:
        execution = self.execution
        if execution.is_closed and not any(outer.is_effect for outer in scope.lineage()):
            raise AttemptOver
        caller = running_step.get()
        # A question asked through the parent's context would hang both runs.
        if isinstance(caller, StepContext) and caller.task.parent == self._ctx.run_id:
            raise NonRetryableError(
                f"step {caller.step_name!r} of a child run used the context of its parent. Use "
                "the context that is passed to that step."
            )
        self._count += 1
        if self._count > (limit := execution.limits.max_step_calls):
            message = (
                f"step {self._ctx.step_name!r} made more than {limit:,} calls. End its loop, "
                "split it, or raise Limits.max_step_calls."
            )
            raise NonRetryableError(message)
        execution.note_call()
        covers_effect = execution.is_recorded(scope.path) and self.history.note_replay(scope.path)

        def result(bridge: Bridge) -> Any:
            call = kind(execution, bridge, scope, spec, self._finished)
            call.covers_effect = covers_effect
            return call.result()

        return execution.host.enter(result)

    def _check_unrestricted(self, action: str) -> None:
        if self._restriction:
            raise InvalidPipeline(
                f"step {self._ctx.step_name!r} {self._restriction}, so it cannot {action}. Do "
                "that in another step."
            )
        if self.scope.is_in_guard:
            raise InvalidPipeline(
                f"a guard's rule must be read-only, so it cannot {action}. To ask a human, make "
                "the rule abstain."
            )


class _QuestionCall(StepCall):
    """A question to a human. The answer becomes an outcome only when step code receives it."""

    def __init__(
        self,
        question_id: bytes,
        question: Question,
        form: AnswerForm | None,
        known: str | None,
        *arguments: Any,
    ) -> None:
        super().__init__(*arguments)
        self._id = question_id
        self._question = question
        self._form = form
        self._known = known

    async def result(self) -> Any:
        answer = await super().result()
        if self._form is not None:
            return self._form.read(answer)
        return HumanAnswer.to(self._question.text, self._id.hex(), answer)

    async def produce(self) -> CallOutcome:
        answer, trace = self._known or await self._valid_answer(), self.spec.trace
        if trace is not None and self.details is not None and self._is_from_user(answer):
            arguments = encode_arguments(
                {**trace.arguments(), "origin": "human"}, self.execution.limits
            )
            self.details = replace(self.details, arguments=arguments)
        outcome = CallOutcome(encode_output(answer))
        await self.deliver(
            InnerCall(self._id, "question", "ended", self.spec.name, b"", outcome.data)
        )
        return outcome

    def cancellation(self) -> InnerCall:
        return replace(super().cancellation(), id=self._id, kind="question", name=self.spec.name)

    def _is_from_user(self, answer: str) -> bool:
        return answer != self._question.default

    async def _valid_answer(self) -> str:
        """Return the first valid answer, repeating the question after each invalid one."""
        question = self._question
        while True:
            answer = await self.bridge.on_host(
                request_answer(self.execution, self.scope, self._id, question)
            )
            try:
                if self._form is not None:
                    self._form.read(answer)
                return answer
            except ValueError as error:
                self._id = digest_of_parts(self._id, answer.encode())[:16]
                question = replace(
                    question,
                    text=self._question.text
                    + plain_text(f" ({answer!r:.100} is not valid: {error})"),
                )


class _ApprovalCall(_QuestionCall):
    """A request to approve a tool call. A refusal is traced and counted like a blocked call."""

    def __init__(self, call: TraceSpec, gate: Gate, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._call = call
        self._gate = gate

    def _is_from_user(self, answer: str) -> bool:
        return False  # The approval of one call must not count as consent to another.

    async def deliver(self, event: InnerCall) -> None:
        if event.data == encode_output("no"):
            call = self._call
            self.details = CallDetails(
                call.kind,
                call.name,
                encode_arguments(call.arguments(), self.execution.limits),
                error=REFUSAL_HINT,
            )
            event = replace(
                event,
                check=GuardCheck(call.name, (), (GuardVerdict("", "refused", b"", REFUSAL_HINT),)),
            )
            await self._gate.count_block(self, event)
        await super().deliver(event)


def journal_of(ctx: StepContext) -> StepJournal:
    """Return a running step's journal, or raise AgentRaftError if it has no coordinator."""
    journal = None if ctx.host is None else ctx.host.journal
    if not isinstance(journal, StepJournal):
        raise AgentRaftError(
            "an agent step must run under a coordinator. Use wrap(pipeline).run(task)."
        )
    return journal


def digest_of_arguments(arguments: Any, name: str) -> bytes:
    """Return a digest of arguments that is stable across processes, or raise OutputNotEncodable."""
    try:
        return digest(_ARGUMENTS.encode(arguments))
    except OutputNotEncodable as error:
        place = str(error).replace("output[0]", "args", 1).replace("output[1]", "kwargs", 1)
        message = (
            f"call {name!r}: {place}. Pass only the arguments that identify the call, and bind "
            "the others in a function with name=."
        )
        raise OutputNotEncodable(message, field=error.field) from None


def _with_arguments(
    spec: CallSpec, effect: EffectSpec, changed: ChangedArguments
) -> tuple[CallSpec, EffectSpec]:
    """Return a copy of an effect with changed arguments.

    The copy has no function, so only an interceptor can provide its result.
    """
    assert spec.trace is not None
    arguments, action = {**spec.trace.arguments(), **changed.given}, effect.action
    received = {**(spec.trace.received or dict)(), **changed.given, **changed.received}
    trace, identity = (
        dataclasses.replace(spec.trace, arguments=lambda: arguments, received=lambda: received),
        digest_of_arguments(dict(changed.given), spec.name),
    )
    action = action and dataclasses.replace(
        action, arguments={**action.arguments, **changed.received}
    )
    spec = dataclasses.replace(
        spec, name=trace.name, fn=_no_function, arguments=identity, trace=trace
    )
    return spec, dataclasses.replace(
        effect,
        id=digest_of_parts(effect.id, identity)[:16],
        action=action,
        key=effect.key
        and dataclasses.replace(
            effect.key, arguments=digest_of_parts(effect.key.arguments, identity)
        ),
    )


def _trace_of(
    kind: TraceKind,
    name: str,
    fn: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: Mapping[str, Any],
) -> TraceSpec:
    given = functools.partial(bound_arguments, fn, args, kwargs)
    received = None if kind == "model" else functools.partial(bind_arguments, fn, args, kwargs)
    function = ""
    if kind == "effect" and declaration_on(fn) is None:
        while isinstance(fn, functools.partial):
            fn = fn.func
        function = plain_text(str(getattr(fn, "__name__", type(fn).__name__)))
    return TraceSpec(kind, plain_text(name), given, received=received, function=function)


def _no_function() -> None:
    raise AssertionError("internal error: this kind of call has no function to run")


def _name_of(fn: Callable[..., Any]) -> str:
    plain = inspect.unwrap(fn)
    name = str(getattr(plain, "__qualname__", ""))
    if (
        not is_routine(plain)
        or inspect.ismethod(plain)
        or getattr(plain, "__closure__", None)
        or "<lambda>" in name
    ):
        shown = name or type(plain).__name__  # A repr can contain arguments that must be masked.
        raise TypeError(
            f"ctx.call cannot identify {shown!r:.100} after a restart, because it is not a plain "
            "named function. Pass name=, and pass everything it depends on as arguments."
        )
    module = (
        module_name(plain.__globals__)
        if inspect.isfunction(plain)
        else getattr(plain, "__objclass__", plain).__module__
    )
    return f"{module}.{name}"[-MAX_NAME_CHARS:]


def _checked_name(name: str) -> str:
    if (
        not isinstance(name, str)
        or not name
        or len(name) > MAX_NAME_CHARS
        or not name.isprintable()
    ):
        raise TypeError(
            f"the name of a call must be 1 to {MAX_NAME_CHARS} printable characters, got "
            f"{name!r:.300}"
        )
    return plain_text(name)


@functools.lru_cache(maxsize=1_024)
def _cached_type(fn: Callable[..., Any], kind: type[OutputType]) -> OutputType:
    return kind(fn)


def _type_of(fn: Callable[..., Any], kind: type[OutputType]) -> OutputType:
    """Return the declared result type of a function.

    Nested functions are not cached, because they can be numerous and large.
    """
    if inspect.isclass(fn):
        return kind.of_annotation(fn)
    return _cached_type(fn, kind) if is_lasting(fn) else kind(fn)  # type: ignore[arg-type]
