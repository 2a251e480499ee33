"""The recorder that passes a step's SDK calls through its journal."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any, TypeVar

from agentraft_ray._providers.callers import current_adapter_call, is_incomplete_allowed
from agentraft_ray._providers.hooks import ModelRequest, Send, WireData
from agentraft_ray._providers.hooks.exchange import current_meter
from agentraft_ray._providers.responses import ModelResponse, ProviderTool, StreamReader, interpret
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.blocking import awaited, run_blocking
from agentraft_ray._util.running_step import blocked_submitter, has_event_loop
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray._worker.journal.call import CallSpec
from agentraft_ray._worker.journal.recording import TraceSpec
from agentraft_ray._worker.journal.scopes import Scope
from agentraft_ray.agents._recorded.conversations import Conversations, Position
from agentraft_ray.agents._recorded.matching import CONTINUING, OPENING, Matcher, StoredCall
from agentraft_ray.agents._recorded.prompts import Hint, Prompt, digest_of
from agentraft_ray.agents.adapter import describe_rejection
from agentraft_ray.agents.agent_run import AgentRun, label, unwrap_failure
from agentraft_ray.agents.transcript import Message, ModelView, Response
from agentraft_ray.errors import AgentRaftError, CallFailed, NonRetryableError, OutputRejected
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import Cost

T = TypeVar("T")

_log = logging.getLogger("agentraft_ray")
_UNOBSERVED = (
    "Call the model through httpx, aiohttp, requests or boto3 in this process, or report the usage "
    "with ctx.spend(tokens=, usd=). If the step used no model, call ctx.spend(tokens=0)."
)


class StepRecorder:
    """The `ModelRecorder` of one execution of a step.

    Its coroutines suspend only in a thread that has an event loop. Otherwise they block.
    """

    def __init__(self, ctx: StepContext, read_only: Collection[str]) -> None:
        self._run = AgentRun(ctx, "recorded", read_only=read_only)
        self._journal = self._run.journal
        if self._journal.history.preconditions:  # Each recorder would discard the other's calls.
            self._run.reject(
                "A step must have only one recorded function. Wrap the step's own function in "
                "recorded()."
            )
        self._root = self._journal.scope
        self._meter = current_meter.get()
        self._conversations = Conversations()
        self._matcher = Matcher(self._journal)
        self._takes_hint: bool | None = None
        self._has_warned = self._has_seen_model = False

    async def __call__(self, request: ModelRequest, send: Send, /) -> WireData | None:
        """Return the recorded or live response, or None if an enclosing call covers the request."""
        if not _in_caller(self.is_responsible):
            if _in_caller(current_meter.get) is None:
                self._has_seen_model = True
                self._warn_about_thread()
            return None
        self._run.check_hosted_tools(request.body)
        # An agent whose client is not observed may still use an SDK for embeddings or in an effect.
        self._has_seen_model |= request.wire is not None and not self._journal.scope.is_in_effect
        if problem := _problem_with(request):
            self._reject(problem)
            return None
        if request.wire is None:
            return await self._embed(request, send)
        prompt = Prompt(request)
        with self._conversations.entered(prompt, self._journal.scope.path) as position:
            return await self._converse(prompt, position, send)

    def is_responsible(self) -> bool:
        """Return False in a child run, a guard's rule or an adapter's model call."""
        return (
            current_meter.get() is self._meter
            and current_adapter_call.get() is None
            and not self._journal.scope.is_in_guard
        )

    async def finish(self) -> None:
        """End the recording of a function that has returned."""
        # The function may have caught a refusal, whose abort is still scheduled on the host's loop.
        await self._on_host(self._journal.execution.sleep(0))
        await self._on_host(self._matcher.finish())
        if self._is_cost_known():
            return
        self._mark_cost_unknown()
        if self._meter is not None and self._meter.is_budgeted:
            raise NonRetryableError(
                "A recorded step under a budget must make a model call that AgentRaft can observe, "
                f"got none, so its cost is unknown. {_UNOBSERVED}"
            )

    def fail(self, error: Exception) -> None:
        """End the recording of a function that has raised, possibly before its first model call."""
        # An unknown cost would exhaust a budget, and so prevent the retry or stop the whole batch.
        is_budgeted = self._meter is not None and self._meter.is_budgeted
        if not (is_budgeted or isinstance(error, AgentRaftError) or self._is_cost_known()):
            self._mark_cost_unknown()

    def _is_cost_known(self) -> bool:
        """Return True if a model call was observed or reported, or is inside a replayed call."""
        return (
            self._has_seen_model
            or (self._meter is not None and self._meter.has_reported)
            or (self._root.is_generated and bool(self._journal.replay.entries))
        )

    def _mark_cost_unknown(self) -> None:
        ctx = self._run.ctx
        ctx.add_cost(Cost(0, None), is_extra=True)
        _log.warning(
            "run %s: step %r made no model call that recorded() could observe, so its cost is "
            "unknown, and a replay repeats its model calls. %s",
            ctx.run_id,
            ctx.step_name,
            _UNOBSERVED,
            extra={"run_id": ctx.run_id},
        )

    def _warn_about_thread(self) -> None:
        """Warn once. The thread may be serving other code, so its call must not fail the step."""
        if self._has_warned:
            return
        self._has_warned, ctx = True, self._run.ctx
        _log.warning(
            "run %s: step %r does not record a model call in a plain threading.Thread, so a replay "
            "repeats the call. Use a ThreadPoolExecutor.",
            ctx.run_id,
            ctx.step_name,
            extra={"run_id": ctx.run_id},
        )

    def _reject(self, problem: str) -> None:
        if _in_caller(lambda: self._journal.scope) is self._root:
            self._run.reject(f"recorded() cannot record {problem}, or wrap the call in ctx.call().")

    async def _embed(self, request: ModelRequest, send: Send) -> WireData:
        identity, is_live = digest_of(request.model, request.body), False

        async def call() -> WireData:
            nonlocal is_live
            is_live = True
            return await send(request.body)

        data = await self._invoke(self._journal.scope.child(b"sdk", identity), request, call)
        if not is_live and self._meter is not None:
            self._meter.replayed(request, _interpreted(request, data))
        return data

    async def _converse(self, prompt: Prompt, position: Position, send: Send) -> WireData:
        request, execution = prompt.request, self._journal.execution
        identity = digest_of(request.operation, request.model, request.body)
        scope = await self._on_host(
            self._matcher.scope_for(self._journal.scope, identity, position)
        )
        position.path, is_live = scope.path, False
        hints = [] if execution.has_result(scope.path) else await self._new_hints(prompt, position)
        provider_tools: list[ProviderTool] = []

        async def call() -> StoredCall:
            nonlocal is_live
            is_live = True
            # A conversation that the provider stores already has the earlier hints.
            earlier = [] if prompt.previous_id else position.hints
            data = await send(prompt.with_hints([*earlier, *hints]))
            provider_tools[:] = _checked(request, data).provider_tools
            return StoredCall(
                response=_packed(data),
                previous=b"" if position.previous is None else position.previous.path,
                keys=list(position.keys),
                shared=sorted(position.shared),
                may_replace=position.may_replace,
                hint=(hints[0].attempt, hints[0].text) if hints else None,
            )

        def shown(stored: StoredCall) -> Response:
            response = _interpreted(request, _unpacked(stored))
            return response.text, response.tool_calls

        view = ModelView((), _new_messages(prompt, position, hints)[::-1], shown, provider_tools)
        trace = self._run.transcript.model_trace(_name_of(request), view)
        arguments = (OPENING if position.is_opening else CONTINUING) + identity
        stored = await self._invoke(scope, request, call, arguments, trace)
        data = _unpacked(stored)
        response = _interpreted(request, data)
        if stored["may_replace"] and not is_live:
            await self._on_host(self._matcher.note_unmatched(position))
        if stored["hint"] and (after := prompt.hint_position):
            position.hints.append(Hint(after, *stored["hint"]))
        if not is_live and self._meter is not None:
            self._meter.replayed(request, response)
        self._conversations.answered(position, data, response)
        execution.reply = encode_output(response.text)  # A parse error rejects this text.
        return data

    async def _new_hints(self, prompt: Prompt, position: Position) -> list[Hint]:
        feedback, after = self._journal.feedback, prompt.hint_position
        if feedback is None or after is None or not position.is_in_first:
            return []
        attempt, hint = feedback
        if any(known.attempt == attempt for known in position.hints) or any(
            hint in text for text in (*prompt.instructions, *prompt.texts("system", "user"))
        ):
            return []
        if self._takes_hint is None:
            self._takes_hint = await self._on_host(self._matcher.had_one_conversation())
        return [Hint(after, attempt, describe_rejection(hint))] if self._takes_hint else []

    async def _invoke(
        self,
        scope: Scope,
        request: ModelRequest,
        call: Callable[[], Coroutine[Any, Any, T]],
        arguments: bytes = b"",
        trace: TraceSpec | None = None,
    ) -> T:
        spec = CallSpec(
            name=_name_of(request),
            fn=call if request.is_async else lambda: run_blocking(call()),
            arguments=arguments,
            trace=trace,
        )
        try:
            result: T = await awaited(self._journal.invoke(scope, spec))
        except (CallFailed, NonRetryableError) as failure:
            error, is_final = unwrap_failure(failure)
        else:
            return result
        if is_final:
            await self._on_host(self._journal.execution.abort_with(error))
        # Raise outside the `except` block, so that the error's own cause and context stay intact.
        raise error

    async def _on_host(self, work: Coroutine[Any, Any, T]) -> T:
        host = self._journal.execution.host
        result: T = await awaited(host.enter(lambda bridge: bridge.on_host(work)))
        return result


def _in_caller(read: Callable[[], T]) -> T:
    submitter = blocked_submitter()
    return read() if submitter is None else submitter.run(read)


def _name_of(request: ModelRequest) -> str:
    return label(request.model or request.provider)


def _problem_with(request: ModelRequest) -> str | None:
    """Return a description of a request that cannot be recorded, with a remedy, or None."""
    body = request.body
    if blocked_submitter() is not None or (has_event_loop() and not request.is_async):
        return (
            "a call that may block the event loop. Use an async client or asyncio.to_thread(), "
            "define the step with `def`"
        )
    if request.wire is None and "embed" not in request.operation.lower():
        return f"the operation {request.operation}. Move it to another step"
    for option in ("background", "conversation"):
        if request.wire == "openai_responses" and body.get(option):
            return f"a request with {option}=, whose state is at the provider. Remove the option"
    if not body:
        return "a request whose body is a file or not JSON. Pass the bytes of a JSON object"
    return None


def _interpreted(request: ModelRequest, data: WireData) -> ModelResponse:
    wire = request.wire or "openai_chat"
    if not isinstance(data, list):
        return interpret(wire, data)
    stream = StreamReader(wire)
    for event in data:
        stream.feed(event)
    return stream.response()


def _checked(request: ModelRequest, data: WireData) -> ModelResponse:
    """Interpret a response, and reject tool arguments that a framework might try to repair."""
    response = _interpreted(request, data)
    if response.unreadable_call is not None and not is_incomplete_allowed.get():
        raise OutputRejected(
            str(response.problem(request.model)), hint=response.hint or "", output=response.text
        )
    return response


def _packed(data: WireData) -> Json | bytes:
    # Events repeat their text, so an evaluation must not find and change only one of the copies.
    return encode_output(list(map(_trimmed, data))) if isinstance(data, list) else _trimmed(data)


def _unpacked(stored: StoredCall) -> WireData:
    packed = stored["response"]
    return list(decode_output(packed)) if isinstance(packed, bytes) else packed


def _trimmed(data: Json) -> Json:
    """Remove the parts of a request that the Responses API repeats. Tools can contain headers."""
    if isinstance(data.get("response"), Mapping):
        return {**data, "response": _trimmed(data["response"])}
    return {**data, "instructions": None, "tools": []} if data.get("object") == "response" else data


def _new_messages(prompt: Prompt, position: Position, hints: list[Hint]) -> list[Message]:
    messages: list[Message] = []
    if position.previous is None or position.previous.system != position.system:
        messages += [("system", text) for text in (*prompt.instructions, *prompt.texts("system"))]
    for item in prompt.messages[position.start :]:
        messages += [message for message in item if message[0] in ("user", "tool")]
    return [*messages, *(("user", hint.text) for hint in hints)]
