"""The shared state of a graph that runs as a step, and the context of each call within it.

LangChain has a sync and an async version of everything. Both use the same coroutines here: in a
thread without an event loop the journal blocks, so such a coroutine never suspends and
`run_blocking` completes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NoReturn

from agentraft_ray._protocol.records import CallRecorded
from agentraft_ray._util.blocking import awaited, run_blocking
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.running_step import assigned, has_event_loop
from agentraft_ray._worker.effects.effects import EffectSpec
from agentraft_ray._worker.journal.call import CallSpec
from agentraft_ray._worker.journal.recording import TraceSpec
from agentraft_ray._worker.journal.scopes import Scope, current_scope
from agentraft_ray.agents._langgraph.values import GraphCodec
from agentraft_ray.agents.adapter import running_step
from agentraft_ray.agents.agent_run import AgentRun, as_json, unwrap_failure
from agentraft_ray.agents.transcript import ModelView
from agentraft_ray.errors import CallFailed, NonRetryableError, OutputNotEncodable

__all__ = [
    "Frame",
    "GraphRun",
    "Original",
    "call_key",
    "current_frame",
    "has_event_loop",
    "note_started",
]


class GraphRun:
    """The state that a graph shares with the graphs, models and tools that it calls.

    Attributes:
        seed: The source of stable message ids.
        hints: The messages that tell the model about a rejection or about earlier effects, by a key
            that is stable across attempts.
        earlier_effects: The effects that the hint "effects" lists.
        is_serial: Whether nodes and tools run one at a time, because they may change the context.
    """

    def __init__(
        self,
        agent: AgentRun,
        hints: dict[str, str],
        earlier_effects: list[CallRecorded],
        effects: Collection[str],
        on_outage: Literal["wait", "raise"],
        *,
        is_serial: bool,
    ) -> None:
        self.agent = agent
        self.journal = agent.journal
        self.codec = GraphCodec()
        self.seed = digest_of_parts(
            agent.ctx.run_id.encode(), agent.ctx.step_name.encode(), self.journal.scope.path
        )
        self.hints = hints
        self.earlier_effects = earlier_effects
        self.effects = effects
        self.on_outage = on_outage
        self.is_serial = is_serial
        self._scope = self.journal.scope
        self._was_generated = self._scope.is_generated
        self._running: set[Scope] = set()  # the calls that may be changing the context

    async def call(self, scope: Scope, spec: CallSpec, effect: EffectSpec | None = None) -> Any:
        """Return the recorded or live result of the coroutine function `spec.fn`.

        Errors are raised with their original type.
        """
        if self.is_serial and spec.state is not None:
            spec = replace(spec, fn=self._watching_context(scope, spec.fn))
        if not has_event_loop():
            work = spec.fn
            spec = replace(spec, fn=lambda: run_blocking(work()))
        try:
            return await awaited(self.journal.invoke(scope, spec, effect))
        except (CallFailed, NonRetryableError) as failure:
            error, is_final = unwrap_failure(failure)
        if is_final:
            self.fail(error)
        # Raise outside the `except` block, so that the error's own cause and context stay intact.
        raise error

    def model_trace(self, name: str, view: ModelView) -> TraceSpec:
        """Return the trace description of a model call; see `ConversationRecorder.model_trace`.

        A replay skips finished nodes, so their journal records are used to find out whether the run
        has already called a model.
        """
        transcript = self.agent.transcript
        transcript.has_begun |= self._scope.is_generated and not self._was_generated
        return transcript.model_trace(name, view)

    def _watching_context(self, scope: Scope, work: Original) -> Original:
        """Wrap `work` to fail the step if the graph's context changes during concurrent calls."""

        def check(*, is_start: bool) -> None:
            running = set(self._running)
            overlaps = bool(running.difference(scope.lineage()))
            # Capture the state at the start, to separate the changes that the enclosing call has
            # made so far.
            state = self.agent.track_state() if overlaps or (is_start and running) else None
            if state is not None and state.capture() is not None and overlaps:
                self.reject(
                    "The context must not change while graphs or tools that a node started are "
                    "running concurrently, because a replay cannot tell their changes apart. "
                    "Await them one at a time, or make them nodes of the graph."
                )

        async def watched() -> Any:
            check(is_start=True)
            self._running.add(scope)
            try:
                result = await work()
            finally:
                self._running.discard(scope)
            check(is_start=False)
            return result

        return watched

    def encode(self, value: Any, source: str) -> bytes:
        """Encode a value for the journal, or fail the step if that is impossible."""
        try:
            return self.codec.encode(value)
        except OutputNotEncodable as error:
            self.reject(
                f"The result of {source} must be data that can be recorded: {error}. Pass clients "
                "and other resources in context=."
            )

    def reject(self, message: str) -> NoReturn:
        """Fail the step with a `NonRetryableError`."""
        self.fail(NonRetryableError(message))

    def fail(self, error: BaseException) -> NoReturn:
        """Raise `error` and end the attempt, even if the graph catches the error.

        Unlike `AgentRun.fail`, this never waits.
        """
        execution = self.journal.execution
        execution.host.loop.call_soon_threadsafe(execution.abort, error)
        raise error


@dataclass(frozen=True, slots=True)
class Frame:
    """The context in which a node, router, model call or tool of a graph is running.

    Attributes:
        approved: The `call_key` of each tool call that a human has approved in the innermost graph.
        tool_of: Returns a tool of the innermost graph and its JSON Schema, or None for both if
            its name is unknown.
        new_approvals: The keys that the running node has added. They are recorded with its output.
        is_approved: Whether the code is inside a tool call that a human has approved.
        is_graph_only: Whether the code is the step or a subgraph node, and so starts exactly one
            graph.
        is_agent_model: Whether the code is the model node of `create_agent`.
        receives_hints: Whether model calls are part of the main conversation, as opposed to a tool,
            a router or a middleware hook.
        tool_lock: Runs the tool calls of one node one at a time, if `GraphRun.is_serial` is set.
        inner_models: The models that the running model call has delegated to, or None outside a
            model call.
        requested: The model's unanswered tool calls in the input of the running node.
    """

    run: GraphRun
    approved: set[str] = field(default_factory=set)
    tool_of: Callable[[str], tuple[object, dict[str, Any] | None]] = lambda _: (None, None)
    new_approvals: list[str] = field(default_factory=list)
    is_approved: bool = False
    is_graph_only: bool = False
    is_agent_model: bool = False
    receives_hints: bool = True
    tool_lock: asyncio.Lock | None = None
    inner_models: list[str] | None = None
    requested: Sequence[Mapping[str, Any]] = ()

    def entered(self) -> AbstractContextManager[None]:
        """Return a context manager that makes this the current frame."""
        return assigned(_frame, self)

    def approve(self, tool: str, arguments: Any) -> None:
        """Record an approval, so that calls of a tool with these arguments count as effects."""
        self.approved.add(call_key(tool, arguments))
        self.new_approvals.append(call_key(tool, arguments))


_frame: ContextVar[Frame | None] = ContextVar("agentraft_graph_frame", default=None)


def current_frame() -> Frame | None:
    """Return the frame of the calling code, or None outside a graph that runs as a step."""
    frame = _frame.get()
    return frame if frame is not None and frame.run.agent.ctx is running_step() else None


def note_started() -> None:
    """Mark the current call and its enclosing calls as no longer waiting for a thread."""
    scope = current_scope.get()
    for outer in scope.lineage() if scope is not None else ():
        outer.is_queued = False


def call_key(tool: str, arguments: Any) -> str:
    """Return the identity of a tool call, as the model requested it."""
    return f"{tool} {as_json(arguments)}"


Original = Callable[..., Any]
"""A bound method of LangChain or LangGraph, without the adapter's hook."""
