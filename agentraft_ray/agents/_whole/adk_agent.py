"""The adapter that runs a Google ADK agent as a whole-agent step, using an ADK plugin.

One private member is read, if it exists: `LiteLlm._additional_args`, for the URL of a gateway.
"""

from __future__ import annotations

from typing import Any

from google.adk.agents import BaseAgent, RunConfig
from google.adk.agents.invocation_context import LlmCallsLimitExceededError
from google.adk.apps import App
from google.adk.plugins import BasePlugin
from google.adk.runners import InMemoryRunner
from google.adk.tools import AgentTool
from google.genai import types
from pydantic import BaseModel

from agentraft_ray.agents._prompts import File, Prompt, prompt_parts
from agentraft_ray.agents._whole.whole_agent import (
    AgentAttempt,
    ModelCall,
    attempt_of,
    human_input_error,
    limit_error,
    reject_guard,
)
from agentraft_ray.agents.adapter import correction, step_function
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["AgentFailed", "adk"]

_USER = "agentraft"
_CONFIG = RunConfig(max_llm_calls=50)
_PROVIDERS = {"AnthropicLlm": "anthropic", "Claude": "google", "Gemini": "google", "LiteLlm": ""}


class AgentFailed(Exception):
    """An error that a model reported in its response."""


def adk(
    agent: BaseAgent,
    prompt: Prompt = prompt_parts,
    config: RunConfig = _CONFIG,
    *,
    guard: None = None,
) -> StepFunction:
    """Create a whole-agent step from a Google ADK agent.

    Use it as ``Step("research", adk(agent))``.

    Model and tool calls are not recorded: after an interruption the whole agent runs again in a new
    session. Tools can protect their effects with ``current_step().once``. ``current_step().ask``,
    tool confirmations, credential requests and long-running tools fail the step with
    `NonRetryableError`.

    The model calls of the agent, its sub-agents and its `AgentTool`s are charged, but not those
    that a tool makes itself. The attempt fails if a response was cut off. An exhausted limit on
    model calls fails the step without a retry.

    Args:
        agent: The root agent.
        prompt: Builds the user's message from the step context: a string, or a list of strings,
            `File`s and ADK parts.
        config: ADK's run configuration. The default allows 50 model calls per attempt.
        guard: Not supported. Declare the tool's function with `Guard.effect`.

    Returns:
        A step function. Its output is the last response: an instance of the agent's `output_schema`
        model, or else the text.
    """
    reject_guard(guard, "adk")
    schema = getattr(agent, "output_schema", None)
    model = schema if isinstance(schema, type) and issubclass(schema, BaseModel) else None

    async def run(ctx: StepContext) -> Any:
        request = prompt(ctx)
        parts = [*(request if isinstance(request, list) else [request]), correction(ctx)]
        message = types.UserContent([_part(part) for part in parts if part is not None])
        with attempt_of(ctx) as attempt:
            app = App(name=_USER, root_agent=agent, plugins=[plugin := _StepPlugin(attempt)])
            try:
                text = await _last_response(InMemoryRunner(app=app), message, config)
            finally:
                plugin.finish_calls()
        return text if model is None else model.model_validate_json(text)

    return step_function(run, f"the agent {agent.name!r}", model or str)


def _part(part: Any) -> Any:
    return (
        types.Part.from_bytes(data=part.data, mime_type=part.media_type)
        if isinstance(part, File)
        else part
    )


async def _last_response(runner: InMemoryRunner, message: types.Content, config: RunConfig) -> str:
    session = await runner.session_service.create_session(app_name=_USER, user_id=_USER)
    text, error = "", ""
    async for event in runner.run_async(
        user_id=_USER, session_id=session.id, new_message=message, run_config=config
    ):
        # Keep reading: if an exception caused the event, the runner raises it next.
        if event.error_code:
            error = f"{event.error_code}: {event.error_message}"
        elif event.is_final_response() and event.content is not None:
            text = (
                "".join(
                    part.text
                    for part in event.content.parts or ()
                    if part.text and not part.thought
                )
                or text
            )
    if error:
        raise AgentFailed(error)
    return text


class _StepPlugin(BasePlugin):  # type: ignore[misc]
    """An ADK plugin that charges model calls, and stops the agents once the attempt has failed."""

    def __init__(self, attempt: AgentAttempt) -> None:
        super().__init__(name="agentraft")
        self._attempt = attempt
        # The model calls that have no response yet, and therefore no cost.
        self._requests: dict[tuple[str, ...], ModelCall] = {}
        # The model calls whose response may still be incomplete.
        self._calls: dict[tuple[str, ...], ModelCall] = {}

    def finish_calls(self) -> None:
        """Charge the model calls whose final response never arrived."""
        while self._calls:
            self._calls.popitem()[1].finish(self._attempt)

    async def before_model_callback(self, *, callback_context: Any, llm_request: Any) -> None:
        self._finish(callback_context)
        model = callback_context.get_invocation_context().agent.canonical_model
        provider = next(
            (
                _PROVIDERS[kind.__name__]
                for kind in type(model).__mro__
                if kind.__name__ in _PROVIDERS
            ),
            "",
        )
        tier = llm_request.service_tier or getattr(llm_request.config, "service_tier", None)
        call = ModelCall(
            provider,
            llm_request.model or model.model,
            _base_url(model),
            getattr(tier, "value", tier),
        )
        self._requests[_key(callback_context)] = call

    async def after_model_callback(self, *, callback_context: Any, llm_response: Any) -> None:
        key = _key(callback_context)
        if key in self._requests:
            self._calls[key] = self._requests.pop(key)
        call = self._calls.get(key)
        if call is not None:
            call.observe(llm_response)
            if not llm_response.partial and call.has_usage and call.stop_reason:
                self._finish(callback_context)

    async def before_tool_callback(self, *, tool: Any, tool_args: Any, tool_context: Any) -> None:
        if isinstance(tool, AgentTool) and not tool.include_plugins:
            message = (
                f"The AgentTool {tool.name!r} must have include_plugins=True, got False. Its "
                "model calls could not be charged."
            )
            self._attempt.fail(NonRetryableError(message))
        self._attempt.check()

    async def on_event_callback(self, *, invocation_context: Any, event: Any) -> None:
        if event.long_running_tool_ids or event.actions.requested_tool_confirmations:
            raise self._attempt.fail(
                human_input_error(
                    "A tool that needs confirmation or credentials, or that is long-running,"
                )
            )

    async def on_agent_error_callback(
        self, *, agent: BaseAgent, callback_context: Any, error: Exception
    ) -> None:
        if isinstance(error, LlmCallsLimitExceededError):
            self._attempt.fail(limit_error(f"The agent {agent.name!r}", "max_llm_calls"))

    def _finish(self, callback_context: Any) -> None:
        call = self._calls.pop(_key(callback_context), None)
        if call is not None:
            call.finish(self._attempt)
        self._attempt.check()


def _key(callback_context: Any) -> tuple[str, ...]:
    """Return the identity of a running agent, which makes one model call at a time."""
    return (
        callback_context.invocation_id,
        callback_context.branch or "",
        callback_context.agent_name,
    )


def _base_url(model: Any) -> str | None:
    arguments = getattr(model, "_additional_args", None) or {}
    return (
        getattr(model, "base_url", None) or arguments.get("api_base") or arguments.get("base_url")
    )
