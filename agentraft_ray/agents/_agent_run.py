"""The part of an adapter that is the same for all frameworks.

`recorded` replays an agent's model calls. An adapter passes the tool calls and approvals from its
framework's hooks to an `AgentRun`.

Without recorded tool calls, an undeclared write would run again after each approval. Hooks,
guardrails and routers are step code and run again, because recording them would need private API.

These rules apply to the effects of an agent:

- An approval covers one execution. If the model repeats the call, the human is asked again, but the
  tool does not run again.
- In LangChain and Strands, a tool may return the status "error". That leaves an effect's outcome
  unknown, unless the tool is in `atomic=` and none of its writes may have been accepted.
- A sub-agent cannot be an effect, but its tools can.
- After a rollback, a fork or `retry(fresh=True)`, the agent starts again, and is told which effects
  have already happened. If an effect has updated a graph's state, that update is restored only if
  the model repeats the call.

The code that runs again in each replay includes `prompt=`, factories, tracing, handoff callbacks,
`is_enabled` and `needs_approval` functions, output functions, validators, and the handlers of
deferred calls and streams.
"""

import functools
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any, NoReturn

from pydantic import PydanticUserError, TypeAdapter
from pydantic_core import to_jsonable_python

from agentraft_ray._core.worker.effects.approval import REFUSAL_HINT
from agentraft_ray._core.worker.effects.arguments import spelled_like
from agentraft_ray._core.worker.journal.call import CallSpec
from agentraft_ray._core.worker.journal.failures import explicit_causes
from agentraft_ray._core.worker.journal.recording import ToolReport, TraceSpec
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import EffectToolCall, journal_of
from agentraft_ray._files.file import File
from agentraft_ray._prompts.inputs import with_loaded_files
from agentraft_ray._prompts.retries import describe_rejection, read_noted_output
from agentraft_ray._providers.hooks import ModelRequest
from agentraft_ray._util.blocking import maybe_await
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.running_step import assigned
from agentraft_ray._values.annotations import is_routine, parameter_types
from agentraft_ray._values.content import files_in, texts_in
from agentraft_ray._values.json_schema import Schema
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._arguments import by_name, normalize_arguments
from agentraft_ray.agents._confirmations import Confirmations, Risk
from agentraft_ray.agents._displays import Display
from agentraft_ray.agents._mcp import (
    McpTool,
    ToolRequests,
    declaration_error,
    find_invalid_argument,
)
from agentraft_ray.agents._mcp_sessions import McpSession, ReadOutcome, SessionCall
from agentraft_ray.agents._options import AgentOptions
from agentraft_ray.agents._recorded.calls import (
    fail,
    for_this_thread,
    invoke,
    label,
    reject,
    suspend_for,
)
from agentraft_ray.agents._recorded.hints import describe_effects, rejected_openings
from agentraft_ray.agents._recorded.prompts import RecordedPrompt, digest_of
from agentraft_ray.agents._recorded.recorder import current_agent
from agentraft_ray.agents._recorded.step import recorded
from agentraft_ray.agents._results import ResultCodec, shown_part
from agentraft_ray.errors import (
    ActionBlocked,
    EffectNotPerformed,
    EffectRepeated,
    InvalidConfig,
    NonRetryableError,
    OutputRejected,
)
from agentraft_ray.guard import Guard
from agentraft_ray.guard._rules import DeclaredEffect
from agentraft_ray.guard._tools import describe_schema, function_of
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.taxonomy import FaultKind

LOST_RESULT = "The action was carried out, but its result is not available."
"""The result of an effect that a human has confirmed after its result was lost."""

_FILE_TEXT = re.compile(r"""(?:^|["\[=]|[:,] )File\((?:'(?:/|\w+://)|<[\d,]+ bytes>)""")
_MAX_SHOWN_CHARS = 250  # A run's wait keeps only the start of a longer message.

Work = Callable[[], Awaitable[Any]]

# The agent that has the turn, and the scope in which it runs. Its tools inherit this value.
_turn: ContextVar[tuple[Scope | None, str]] = ContextVar("agentraft_turn", default=(None, ""))


class ToolFailed(ToolReport):
    """A failure of a tool that the model is told. The message is the text for the model."""


class ToolRefused(ToolFailed):
    """A failure with which a tool states that it has not acted. See `ModelRetry`."""

    is_refusal = True


class ToolPaused(ToolReport):
    """A tool has stopped to wait for a human. The message is the adapter's description."""

    def text(self) -> None:
        """Return None, because a pause is not in the trace."""


class _Unrecorded(Exception):
    """The carrier of a stateful tool's result or failure, which must not be recorded."""


@dataclass(frozen=True, slots=True)
class AgentToolCall:
    """A model's call of a tool.

    Attributes:
        name: The name under which the model calls the tool.
        arguments: The arguments as JSON data or JSON text.
        schema: The JSON Schema of the tool's parameters.
        tool: The framework's tool, or None if its function is unknown.
        view: Converts a result to the plain data that the model sees.
        validated: The arguments after the framework's validation, if they are known.
        is_approved: Whether a human has approved the call, which makes it an effect.
        is_agent: Whether the tool only runs an agent whose own tools pass through the adapter.
        is_for_model: False if the application's own code receives the result.
        mcp: The description of a tool of an MCP server, or None for another tool.
    """

    name: str
    arguments: Any
    schema: Schema
    tool: object
    view: Callable[[Any], Any]
    validated: Mapping[str, Any] | None = None
    is_approved: bool = False
    is_agent: bool = False
    is_for_model: bool = True
    mcp: McpTool | None = None

    @property
    def identity(self) -> tuple[bytes, ...]:
        """The identity of the call's scope."""
        return b"tool", self.name.encode(), digest_of(self.arguments)

    @property
    def normalized(self) -> dict[str, Any]:
        """The arguments by name, in the form that equal calls share, with their defaults."""
        return {**self.defaults, **by_name(normalize_arguments(self.arguments, self.schema))}

    def identifying(self) -> Mapping[str, Any]:
        """Return the arguments that identify the call as an effect."""
        given = self.normalized
        received = self.received_arguments()
        if given and len(received) == 1 and received.keys().isdisjoint(given):
            # PydanticAI offers the fields of a function's only parameter to the model.
            given = dict.fromkeys(received, normalize_arguments(self.arguments, self.schema))
        return by_name(spelled_like(given, received))

    def received_arguments(self) -> Mapping[str, Any]:
        """Return the arguments as the tool's function receives them, by which rules find a call."""
        if self.validated is not None:
            return self.validated
        arguments = self.normalized
        function = function_of(self.tool)
        if is_routine(function):
            for name, kind in _parameter_adapters(function).items():
                with suppress(Exception):  # The tool rejects invalid arguments itself.
                    arguments[name] = kind.validate_python(arguments[name])
        return arguments

    @property
    def defaults(self) -> Mapping[str, Any]:
        """The default values of the parameters."""
        return describe_schema(self.name, self.schema).defaults


@functools.lru_cache(maxsize=256)
def _parameter_adapters(function: Callable[..., Any]) -> dict[str, TypeAdapter[Any]]:
    types = {}
    for name, annotation in parameter_types(function).items():
        with suppress(PydanticUserError):  # A framework's context has no schema.
            types[name] = TypeAdapter(annotation)
    return types


def _has_file(shown: Any) -> bool:
    """Return whether a result has a `File`, which its framework may have converted to text."""
    return bool(files_in(shown, (File,))) or any(map(_FILE_TEXT.search, texts_in(shown)))


class AgentRun:
    """One execution of an agent as a step.

    Args:
        ctx: The context of the step.
        options: The declarations about the agent's tools.
    """

    def __init__(self, ctx: StepContext, options: AgentOptions) -> None:
        self.ctx = ctx
        self.options = options
        self.journal = journal_of(ctx)
        self.root = self.journal.scope
        self.codec = ResultCodec()
        self.display = Display(ctx)
        self.waits_for_outage = options.on_outage == "wait"
        # The Python tools that may appear later, unless a hook renames them.
        self.expected_tools: Collection[str] = ()
        self._unmatched = set(options.named_effects)
        self._listed: defaultdict[Scope, set[str]] = defaultdict(set)
        self._auxiliary: set[Scope] = set()
        self._replayed_whole: dict[Scope, str] = {}
        self._mcp_tools: dict[str, McpTool] = {}
        self._sessions: dict[int, McpSession] = {}  # By the `id` of their client.
        # An evaluation or experiment changes the results of reads, and performs no effect.
        self._is_experiment = self.journal.execution.interceptor is not None
        self._confirmations = Confirmations(self.journal)

    @functools.cached_property
    def _guard(self) -> Guard:
        # A new guard walks the stack, and most checked nodes call no tool.
        return self.options.guard or Guard()

    # --- model calls ---

    def admit(self, prompt: RecordedPrompt) -> ModelRequest:
        """Return the request to send. Fail if it offers an effect that would not be intercepted."""
        offered = self.options.named_effects.intersection(prompt.tools)
        if missed := sorted(offered - self._listed[self.journal.scope]):
            self.reject(
                f"The tools {missed} are declared as effects by name, but an agent that the "
                "adapter cannot reach offers them to its model. Declare that agent as a sub-agent, "
                "or decorate the functions with @guard.effect."
            )
        return prompt.request

    @property
    def is_main(self) -> bool:
        """Whether the calling code belongs to the agent itself, and not to a tool or guardrail."""
        return self._auxiliary.isdisjoint(self.journal.scope.with_ancestors())

    @property
    def records_tools(self) -> bool:
        """Whether the adapter wraps the tools of the agent in the current scope."""
        return bool(self._listed[self.journal.scope])

    def note_turn(self, agent: str) -> None:
        """Note the name of the agent that makes the next calls of the current task."""
        _turn.set((self.journal.scope, agent))

    def find_agent_name(self) -> str:
        """Return the name of the agent to which the calling code belongs, or ""."""
        scope, agent = _turn.get()
        return agent if scope is self.journal.scope else ""

    def auxiliary_scope(self, *identity: bytes) -> Scope:
        """Return a new scope for which `mark_auxiliary` was called."""
        scope = self.journal.scope.child(*identity)
        self.mark_auxiliary(scope)
        return scope

    def mark_auxiliary(self, scope: Scope) -> None:
        """Note that the model calls in a scope are not the agent's own, so they get no hints."""
        self._auxiliary.add(scope)

    async def prepare_prompt(self, prompt: Any) -> Any:
        """Return a prompt with the content of its files, and with any hint."""
        return await self._add_hint(await with_loaded_files(prompt, self.ctx))

    async def _add_hint(self, prompt: Any) -> Any:
        """Add the hint and the step's effects to a prompt, if the model's requests bypass HTTP.

        Such a model cannot be replayed, so its conversation starts again.
        """
        feedback = self.journal.feedback
        if feedback is None or await rejected_openings(self.journal):
            return prompt
        # Before a fork's first rejection, the kind of model is unknown. The note is added to its
        # requests instead, because guards would not count an extended prompt as the user's text.
        if feedback[0] < 0 and not (self.journal.replay.rejected_calls or self.ctx.task.parent):
            return prompt
        effects = await self.journal.host.run(self.journal.history.show_earlier(is_replayed=False))
        hint = describe_rejection(feedback[1], self.read_draft())
        hint = f"{describe_effects(effects)}\n\n{hint}" if effects else hint
        if isinstance(prompt, list) and prompt and isinstance(prompt[0], str):
            return [f"{prompt[0]}\n\n{hint}", *prompt[1:]]
        return f"{prompt}\n\n{hint}" if isinstance(prompt, str) else prompt

    def read_draft(self) -> str | None:
        """Return the output that a reviewer's note is about, if the run lacks the reply itself."""
        return read_noted_output(self.ctx)

    # --- tool calls ---

    def note_tools(self, names: Collection[str]) -> None:
        """Note the tools that an agent in the current scope has, and that the adapter wraps."""
        self._listed[self.journal.scope].update(names)
        self.note_names(names)

    def note_names(self, names: Collection[str]) -> None:
        """Note that the agent or a sub-agent has these tools, so they are not misspelled."""
        self._unmatched.difference_update(names)

    @property
    def has_unmatched_effects(self) -> bool:
        """Whether the name of an effect matches none of the tools so far."""
        return bool(self._unmatched.difference(self.expected_tools))

    async def check_declared(
        self, tools: Mapping[str, McpTool | None], approved: Collection[str] = ()
    ) -> None:
        """Stop the run if nothing says whether the MCP tools among `tools` change something.

        The tools in `approved` run only after an approval, which makes them effects.
        """
        found = {name: tool for name, tool in tools.items() if tool is not None}
        self._mcp_tools |= found
        options = self.options
        others = sorted(found.keys() - approved)
        if undeclared := [name for name in others if options.is_undeclared(name, found[name])]:
            effects = [*options.effects, *undeclared]
            lines = f"    effects={effects},\n    read_only={list(options.read_only)},"
            place = " (the log has them in full)" if len(lines) > _MAX_SHOWN_CHARS else ""
            await self._wait_for_new_code(
                f"MCP tools without annotations must be declared. Pass these lines{place} to the "
                "adapter, move each tool that changes nothing outside its session to read_only, "
                f"and resume the run:\n{lines}"
            )

    def has_session(self, name: str) -> bool:
        """Return True for a known MCP tool whose calls share the state of a session."""
        return name in self._mcp_tools and self._mcp_tools[name].client is not None

    async def _wait_for_new_code(self, problem: str) -> NoReturn:
        await fail(self.journal, declaration_error(problem))

    async def approve(self, name: str, arguments: Any) -> bool:
        """Ask a human whether a tool call may run. The answer covers one execution."""
        self._check_replayable(name)
        text = f"May the agent call {name} with {as_json(by_name(arguments))}?"
        call = TraceSpec("effect", label(name), lambda: by_name(arguments))
        answer = self.journal.question(self.journal.scope, text, ("yes", "no"), approves=call)
        return bool(await maybe_await(answer) == "yes")

    async def run_tool(
        self,
        call: AgentToolCall,
        work: Work,
        around: Callable[[Work], Awaitable[Any]] = lambda perform: perform(),
        passthrough: tuple[type[BaseException], ...] = (),
    ) -> Any:
        """Return the result of a tool call, from the journal or from `work`.

        Args:
            call: The call.
            work: Runs the framework's tool.
            around: Runs its argument, which performs the call, inside the recorded call.
            passthrough: The exceptions that are no outcome, and are therefore not recorded.

        Raises:
            ToolFailed: `work` has raised it, or the call was blocked or is a repeat.
            ToolPaused: `work` has raised it.
        """
        send = functools.partial(self._send, call, work)

        def record(perform: Work) -> Awaitable[Any]:
            return self._record(call, lambda: around(perform), passthrough)

        def send_alone() -> Awaitable[Any]:
            return send(ToolRequests(self.journal, call.mcp))

        if call.mcp is None or call.mcp.client is None:
            return await record(lambda: self._perform(call, send_alone, None))
        client = call.mcp.client
        session = self._sessions.setdefault(id(client), McpSession(client))
        sender = SessionCall(self.journal, session, call.name, call.mcp, send, call.view)
        return await self._run_in_session(call, sender, record)

    async def _run_in_session(
        self, call: AgentToolCall, sender: SessionCall, record: Callable[[Work], Awaitable[Any]]
    ) -> Any:
        """Run or replay an MCP tool. A replayed read is repeated before the session's next call."""
        is_effect = self._is_named_effect(call)
        session = sender.session

        async def restore_and_perform() -> Any:
            if not (is_effect and self._is_experiment):
                await session.restore()
            return await self._perform(call, sender.send, session)

        try:
            result = await record(restore_and_perform)
        except ToolFailed as failure:
            if not is_effect:
                session.note_read(sender, ReadOutcome(str(failure), has_failed=True))
            raise
        if not is_effect:
            session.note_read(sender, ReadOutcome(sender.show(result)))
        elif sender.outcome is None:
            is_stateful = call.name in (self.options.stateful or ())
            session.note_replayed_effect(call.name, is_stateful=is_stateful)
        return result

    async def _send(self, call: AgentToolCall, work: Work, requests: ToolRequests) -> Any:
        """Run a tool's own code, and give its failure the cause that the framework has hidden."""
        try:
            return await requests.run(work, ToolFailed)
        except Exception as error:
            last = requests.last_call
            is_atomic = call.mcp is not None and call.name in (self.options.atomic or ())
            if is_atomic and last is not None and last.has_own_error:
                last.mark_refused()
                error.__cause__ = ToolRefused(str(error))
            raise

    def report_error_status(self, name: str, text: str) -> ToolFailed:
        """Return the failure of a Python tool that has returned an error status.

        The tool may have caught any exception, so only the requests of an atomic tool can show
        that it has not acted.
        """
        return ToolRefused(text) if name in (self.options.atomic or ()) else ToolFailed(text)

    async def _perform(self, call: AgentToolCall, work: Work, session: McpSession | None) -> Any:
        """Run `work`, as an effect if the tool is known as one or the call was approved."""
        gate = self.journal.gate
        declared = self._declaration(call)
        # The framework may require approval only for some arguments, or no longer at all.
        refusal = None if call.is_approved else gate.refusal_of_tool(label(call.name))
        if refusal and refusal.action and refusal.action.is_tool:
            if not await self.approve(call.name, call.arguments):
                raise ToolFailed(REFUSAL_HINT)
            call = replace(call, is_approved=True)
        if call.is_approved:
            gate.approved_tools.add((self.journal.scope, (declared or call).name))
        if declared is not None:
            noted = EffectToolCall(call.identifying(), call.schema.get("properties"))
            self.journal.note_tool_call(declared, noted)
            result = await work()
            # A model that sees None would take the action for failed, and repeat it.
            return LOST_RESULT if noted.is_result_lost else result
        is_effect = self._is_named_effect(call)
        if is_effect and call.mcp is not None:
            self._check_arguments(call)
        risks = await self._find_risks(call, session, is_effect=is_effect)
        if not is_effect:
            await self._confirmations.ask(risks)
            return await work()
        self._confirmations.ask_before_effect(risks)
        return await self._perform_effect(call, work)

    async def _find_risks(
        self, call: AgentToolCall, session: McpSession | None, *, is_effect: bool
    ) -> list[Risk]:
        """Return the risks that a human must confirm before an MCP tool runs."""
        if self._is_experiment:
            return []
        risks = []
        if is_effect and call.mcp is not None:
            risks += await self._confirmations.find_earlier_read(label(call.name))
        if session is not None and (text := session.describe_risk(call.name, is_effect=is_effect)):
            risks.append(Risk(text, self.journal.scope.path, session.accept))
        return risks

    def _check_arguments(self, call: AgentToolCall) -> None:
        """Reject invalid arguments, because the server's error would leave the outcome unknown."""
        problem = find_invalid_argument(by_name(call.arguments), call.schema)
        if problem is not None and call.validated is not None:  # A hook may have repaired them.
            given = to_jsonable_python(call.validated, fallback=str)
            problem = find_invalid_argument(given, call.schema)
        if problem is not None:
            message = f"The tool did not run, because its arguments are invalid. {problem}"
            raise ToolFailed(message) from EffectNotPerformed()

    async def _perform_effect(self, call: AgentToolCall, work: Work) -> Any:
        results = []

        async def effect(**_: Any) -> Any:
            results.append(await work())
            return self.codec.pack(results[-1], call.view)

        guard = self._guard
        is_repeatable = call.name in self.options.repeatable
        if guard.lists(call.name):
            with self.checking():
                guard.check_parameters(describe_schema(call.name, call.schema))
        else:
            guard = Guard()
        function = for_this_thread(effect)
        declared = DeclaredEffect(
            guard,
            call.name,
            function,
            call.defaults,
            is_repeatable,
            is_atomic=call.name in (self.options.atomic or ()),
            is_mcp=call.mcp is not None,
        )
        self.journal.note_tool_call(declared, EffectToolCall(call.identifying(), view=shown_part))
        arguments = call.normalized
        if call.validated is not None:  # A hook may have changed the arguments.
            given = to_jsonable_python(call.validated, fallback=str)
            arguments = replace(call, arguments=given).normalized
        receipt = await maybe_await(self.journal.perform(declared, (), arguments))
        if results:
            return results[-1]
        return LOST_RESULT if receipt is None else self.codec.unpack(receipt, call.view)

    async def _record(
        self, call: AgentToolCall, work: Work, passthrough: tuple[type[BaseException], ...]
    ) -> Any:
        """Record the outcome of `work` as a tool call. `passthrough` exceptions are no outcome."""
        is_declared = self._declaration(call) is not None
        is_effect = is_declared or self._is_named_effect(call)
        await self.check_declared({call.name: call.mcp}, [call.name] if call.is_approved else ())
        if is_effect:
            self._check_replayable(call.name)
        # A tool that only its annotation makes an effect may be the one that a guard means.
        if not (is_declared or call.is_approved or call.name in self.options.named_effects):
            await self._check_effect_names(call)
        kind, *identity = call.identity
        scope = self.auxiliary_scope(kind, *identity)
        work = functools.partial(self._reporting, call, work)
        began = time.perf_counter()
        agent = label(self.find_agent_name())
        body = None
        if not is_effect and (call.is_agent or call.name in (self.options.stateful or ())):
            body = self.auxiliary_scope(b"tool body", *identity)
            work = await self._run_again(call, body, work, passthrough)
            scope.is_generated = body.is_generated

        async def run_and_pack() -> Any:
            result = self.codec.pack(await work(), call.view)
            if call.is_for_model and not is_effect and _has_file(shown_part(result)):
                self.reject(
                    f"The tool {call.name!r} must not return a File, because the model would see "
                    "only its name. Return text or the framework's own type for images, or make "
                    "the file an input of the step."
                )
            return result

        trace = TraceSpec(
            "tool",
            label(call.name),
            lambda: by_name(call.arguments),
            shown_part,
            call.received_arguments,
            agent=agent,
            body=b"" if body is None else body.path,
        )
        # An MCP tool is always declared, and each retry of `edits` starts with a fresh copy.
        may_act = not (is_effect or body or call.mcp or self.journal.execution.files)
        is_undeclared = may_act and call.name not in self.options.read_only
        # An effect adds itself to the trace.
        spec = CallSpec(
            name=trace.name,
            fn=run_and_pack,
            passthrough=passthrough,
            trace=None if is_effect else trace,
            began=began,
            key=digest_of_parts(*identity) if is_undeclared else b"",
        )
        return self.codec.unpack(await self.replay_whole(scope, spec), call.view)

    async def replay_whole(self, scope: Scope, spec: CallSpec, name: str = "") -> Any:
        """Run or replay a call. No code inside it runs again once it has finished.

        `name` is its name in ``stateful=``, if that differs from the call's name.
        """
        self._replayed_whole[scope] = name or spec.name
        try:
            return await invoke(self.journal, scope, spec)
        finally:
            del self._replayed_whole[scope]

    def check_runs_again(self, name: str) -> None:
        """Fail the step if a replay would skip the stateful tool or node that is starting."""
        for scope in self.journal.scope.with_ancestors():
            if outer := self._replayed_whole.get(scope):
                self.reject(
                    f"stateful must list {outer!r} too, because it runs {name!r}, which changes "
                    "the state."
                )

    async def _run_again(
        self,
        call: AgentToolCall,
        scope: Scope,
        work: Work,
        passthrough: tuple[type[BaseException], ...],
    ) -> Work:
        """Run a tool even in a replay, and return a function that repeats its outcome."""
        if not call.is_agent:
            self.check_runs_again(call.name)

        async def attempt() -> NoReturn:
            try:
                raise _Unrecorded(await work())
            except ToolFailed as failure:
                if self.journal.execution.failures.outage_in(failure) is not None:
                    raise
                raise _Unrecorded(failure) from None

        spec = CallSpec(
            name=label(call.name), fn=attempt, passthrough=(_Unrecorded, ToolPaused, *passthrough)
        )
        try:
            await invoke(self.journal, scope, spec)
        except _Unrecorded as unrecorded:
            [outcome] = unrecorded.args

        async def repeat() -> Any:
            if isinstance(outcome, ToolFailed):
                raise outcome
            return outcome

        return repeat

    async def _reporting(self, call: AgentToolCall, work: Work) -> Any:
        """Run `work`, and decide which of its errors the model is told."""
        try:
            return await work()
        except Exception as error:
            for cause in explicit_causes(error):
                if isinstance(cause, ActionBlocked | EffectRepeated):
                    raise ToolFailed(str(cause)) from cause
            await self.check_error(error)
            # The application's own code may handle an error, unless a framework has made it text.
            if call.is_for_model or isinstance(error, ToolFailed):
                await self._retry_after_outage(error)
            raise

    async def _retry_after_outage(self, error: Exception) -> None:
        """End the attempt if an outage has caused a tool's error, unless its call will wait."""
        outage = self.journal.execution.failures.outage_in(error)
        if outage is None or outage.is_harmless or isinstance(error, self.journal.pauses):
            return
        if outage.kind is FaultKind.TIMEOUT and not isinstance(error, TimeoutError):
            # Only this class makes the retry repeat the calls that the timeout has cancelled.
            timeout = TimeoutError(str(error))
            timeout.__cause__ = error
            error = timeout
        await suspend_for(self.journal, error)

    async def check_error(self, error: BaseException) -> None:
        """End the attempt if a framework must not turn `error` into a message for its model."""
        for cause in explicit_causes(error):
            if isinstance(cause, NonRetryableError | OutputRejected):
                await fail(self.journal, cause)
        # The step waits for a sub-agent's model, as it does for the agent's own.
        scope = self.journal.scope
        has_model = scope.is_generated and not self.is_main and not scope.is_in_effect
        if has_model and self.waits_for_outage and self.journal.execution.failures.outage_in(error):
            await fail(self.journal, error)

    def _declaration(self, call: AgentToolCall) -> DeclaredEffect | None:
        with self.checking():
            return self.options.declaration_of(call.name, call.tool)

    def _is_named_effect(self, call: AgentToolCall) -> bool:
        if call.is_agent and call.name in self.options.named_effects:
            self.reject(
                f"An effect must not be a sub-agent, got {call.name!r}. Declare the sub-agent's "
                "own tools as effects."
            )
        return (
            call.name in self.options.named_effects
            or self.options.is_annotated_effect(call.name, call.mcp)
            or (call.is_approved and not call.is_agent)
        )

    def _check_replayable(self, name: str) -> None:
        """Fail the step if an effect is stateful, unless its state is that of an MCP session."""
        if name not in self._mcp_tools:
            with self.checking():
                self.options.check_replayable(name)

    async def _check_effect_names(self, call: AgentToolCall) -> None:
        """Stop the run if a tool might be an effect whose name is misspelled."""
        tool = call.name
        unmatched = self._unmatched
        if tool in self.expected_tools or call.mcp is not None:
            unmatched = unmatched.difference(self.expected_tools)
        if unmatched and not call.is_agent and tool not in self._guard.unguarded:
            await self._wait_for_new_code(
                f"the effects {sorted(unmatched)} match no tool of the agent, so {tool!r} did not "
                "run. Use the names that the model sees, and resume the run. If those tools "
                f"appear only later, list the others in Guard(unguarded=[{tool!r}, ...])."
            )

    # --- the end of the attempt ---

    def reject(self, message: str) -> NoReturn:
        """Raise NonRetryableError, and fail the step even if the framework catches it."""
        reject(self.journal, message)

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Fail the step if the block raises InvalidConfig."""
        try:
            yield
        except InvalidConfig as error:
            self.reject(str(error))

    def discard_answer(self) -> None:
        """Make the next attempt continue from the last effect instead of replaying the answer."""
        self.journal.execution.failures.blame_results()


def running_agent(
    run: Callable[[Any], Awaitable[Any]],
    options: AgentOptions,
    *,
    pauses: Iterable[type[BaseException]] = (),
    kind: type[AgentRun] = AgentRun,
) -> StepFunction:
    """Return a recorded step function that calls `run` with a new `AgentRun`.

    Args:
        run: Runs the agent, and returns its output.
        options: The declarations about the agent's tools.
        pauses: The exceptions with which a tool of the framework stops to wait for a human.
        kind: The class of the run.
    """

    async def step(ctx: StepContext) -> Any:
        agent = kind(ctx, options)
        agent.journal.pauses = (ToolPaused, *pauses)
        with assigned(current_agent, agent):
            return await run(agent)

    return recorded(step, read_only=options.read_only)
