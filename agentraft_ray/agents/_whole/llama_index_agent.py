"""The adapter that runs a LlamaIndex workflow or agent as a step, without recording its calls.

The adapter uses LlamaIndex's instrumentation. The dispatcher is global, so the handlers do nothing
outside a step of this adapter.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from llama_index.core.agent.workflow import AgentOutput
from llama_index.core.instrumentation import get_dispatcher
from llama_index.core.instrumentation.event_handlers import BaseEventHandler
from llama_index.core.instrumentation.events.llm import (
    LLMChatEndEvent,
    LLMChatInProgressEvent,
    LLMCompletionEndEvent,
    LLMCompletionInProgressEvent,
)
from llama_index.core.instrumentation.span_handlers import NullSpanHandler
from llama_index.core.llms import LLM
from llama_index.core.llms.structured_llm import StructuredLLM
from llama_index.core.workflow import InputRequiredEvent, StopEvent, Workflow

from agentraft_ray.agents._prompts import Prompt, prompt_of
from agentraft_ray.agents._whole.whole_agent import (
    AgentAttempt,
    ModelCall,
    attempt_of,
    human_input_error,
    limit_error,
    reject_guard,
)
from agentraft_ray.agents.adapter import correction, step_function
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["llama_index"]

_PROVIDERS = {"azure_openai": "azure", "litellm": "", "openai_like": "custom"}


def llama_index(
    workflow: Workflow,
    message: str = "user_msg",
    prompt: Prompt = prompt_of,
    *,
    guard: None = None,
    **options: Any,
) -> StepFunction:
    """Create a whole-agent step from a LlamaIndex agent or workflow.

    Use it as ``Step("research", llama_index(agent))``.

    Model calls, tool calls and workflow steps are not recorded: after an interruption the whole
    workflow runs again. Tools can protect their effects with ``current_step().once``.
    ``current_step().ask`` and an `InputRequiredEvent` fail the step with `NonRetryableError`.

    Every call of a LlamaIndex `LLM` is charged, but embeddings are not. To get the usage of
    streamed responses, the adapter adds ``stream_options`` to the `additional_kwargs` of OpenAI
    models that have none. The attempt fails if a response was cut off. An exhausted iteration limit
    fails the step without a retry.

    Args:
        workflow: The agent or workflow.
        message: The field of the start event that receives the prompt and the hint of a rejection.
        prompt: Builds the prompt from the step context. It can also return all fields of the start
            event by name.
        guard: Not supported. Declare the tool's function with `Guard.effect`.
        **options: Further fields of the start event, such as ``max_iterations``.

    Returns:
        A step function. Its output is the workflow's result. For an agent it is an instance of
        `output_cls`, or else the text.

    Raises:
        InvalidConfig: The agent would guess an answer at its iteration limit, or `options` has
            state that all runs would share.
    """
    reject_guard(guard, "llama_index")
    if (
        options.get("early_stopping_method") or getattr(workflow, "early_stopping_method", None)
    ) == "generate":
        raise InvalidConfig(
            "early_stopping_method must be 'force', got 'generate'. With 'generate', an agent "
            "that reaches its iteration limit guesses an answer instead of failing the step."
        )
    if shared := sorted(options.keys() & {"ctx", "memory"}):
        raise InvalidConfig(
            f"{shared[0]}= would be shared by all runs and attempts. Create it in the prompt= "
            "function instead, which can return a dict of all fields of the start event."
        )
    stop_event = workflow.stop_event_class
    returns: Any = getattr(workflow, "output_cls", None) or (
        Any if stop_event is StopEvent else stop_event
    )
    _install_handlers()

    async def run(ctx: StepContext) -> Any:
        fields = _start_fields(ctx, message, prompt)
        with attempt_of(ctx) as attempt:
            token = _meter.set(_Meter(attempt))
            try:
                result = await _result(workflow.run(**fields, **options), attempt)
            finally:
                _meter.reset(token)
        if not isinstance(result, AgentOutput):
            return result
        return str(result) if returns is Any else returns.model_validate(result.structured_response)

    return step_function(run, f"the workflow {type(workflow).__name__}", returns)


def _start_fields(ctx: StepContext, message: str, prompt: Prompt) -> dict[str, Any]:
    request, hint = prompt(ctx), correction(ctx)
    fields = dict(request) if isinstance(request, Mapping) else {message: request}
    if hint is not None:
        if not isinstance(fields.get(message), str):
            raise NonRetryableError(
                f"The field {message!r} must be text, so that the hint from a rejected attempt "
                "can be added to it. Set message= to a text field."
            )
        fields[message] += f"\n\n{hint}"
    return fields


async def _result(handler: Any, attempt: AgentAttempt) -> Any:
    try:
        async for event in handler.stream_events():
            if isinstance(event, InputRequiredEvent):
                attempt.fail(human_input_error("An InputRequiredEvent"))
            attempt.check()
        return await handler
    finally:
        await handler.cancel_run()  # otherwise the workflow keeps running


@dataclass
class _Meter:
    """The model calls of one attempt."""

    attempt: AgentAttempt
    calls: dict[str, ModelCall] = field(default_factory=dict)  # Keyed by span id.
    last_raw: Any = None


_meter: ContextVar[_Meter | None] = ContextVar("agentraft_llama_index_meter", default=None)


@cache
def _install_handlers() -> None:
    get_dispatcher().add_span_handler(_Spans())
    get_dispatcher().add_event_handler(_Responses())


class _Spans(NullSpanHandler):  # type: ignore[misc]
    """A span handler that finds each call's model and detects exhausted iteration limits."""

    def span_enter(self, id_: str, bound_args: Any, instance: Any = None, **kwargs: Any) -> None:
        meter = _meter.get()
        # This model only wraps another model.
        if meter is None or not isinstance(instance, LLM) or isinstance(instance, StructuredLLM):
            return
        modules = [kind.__module__.split(".") for kind in type(instance).__mro__]
        packages = [parts[2] for parts in modules if parts[:2] == ["llama_index", "llms"]] or [
            "custom"
        ]
        if any(parts[2:] == ["openai", "base"] for parts in modules):
            instance.additional_kwargs.setdefault("stream_options", {"include_usage": True})
        base_url = (
            getattr(instance, "azure_endpoint", None)
            or getattr(instance, "api_base", None)
            or getattr(instance, "base_url", None)
        )
        model = getattr(instance, "model", None)
        name = model if isinstance(model, str) else instance.metadata.model_name
        meter.calls[id_] = ModelCall(_PROVIDERS.get(packages[0], packages[0]), name, base_url)

    def span_drop(
        self,
        id_: str,
        bound_args: Any,
        instance: Any = None,
        err: BaseException | None = None,
        **kwargs: Any,
    ) -> None:
        meter = _meter.get()
        if meter is not None and str(err).startswith("Max iterations of "):
            meter.attempt.fail(limit_error("The agent", "max_iterations"))


class _Responses(BaseEventHandler):  # type: ignore[misc]
    """An event handler that charges each model call when its response ends."""

    def handle(self, event: Any, **kwargs: Any) -> None:
        meter = _meter.get()
        is_end = isinstance(event, (LLMChatEndEvent, LLMCompletionEndEvent))
        if meter is None or not (
            is_end or isinstance(event, (LLMChatInProgressEvent, LLMCompletionInProgressEvent))
        ):
            return
        call, raw = meter.calls.get(event.span_id), getattr(event.response, "raw", None)
        if call is None:
            return
        call.observe(raw)
        if is_end:
            del meter.calls[event.span_id]
            # A model method that delegates to another reports the response twice.
            if raw is None or raw is not meter.last_raw:
                meter.last_raw = raw
                call.finish(meter.attempt)
