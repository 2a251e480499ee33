"""The adapter that runs a CrewAI crew as a step, without recording its individual calls.

The adapter uses CrewAI's event bus and hooks. Both are global, so the handlers do nothing unless a
step of this adapter is running. One private member is read, if it exists: an LLM's `_client`, for a
base URL that came from the environment.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from functools import cache
from typing import Any

from crewai import Crew
from crewai.events import LLMCallCompletedEvent, crewai_event_bus
from crewai.hooks import HookAborted, register_before_llm_call_hook, register_before_tool_call_hook
from crewai.types.usage_metrics import UsageMetrics
from crewai.utilities.i18n import I18N_DEFAULT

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
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["crewai"]

# The message that CrewAI sends at an agent's iteration limit.
_FORCED_ANSWER = I18N_DEFAULT.errors("force_final_answer")
_FLUSH_TIMEOUT_S = 60.0
_attempt: ContextVar[AgentAttempt | None] = ContextVar("agentraft_crewai_attempt", default=None)


def crewai(
    crew: Crew, message: str = "task", prompt: Prompt = prompt_of, *, guard: None = None
) -> StepFunction:
    """Create a whole-agent step from a CrewAI crew.

    Use it as ``Step("research", crewai(crew))``.

    Model and tool calls are not recorded: after an interruption a new copy of the crew runs from
    the start. Tools can protect their effects with
    ``current_step().once``. ``current_step().ask`` fails the step with `NonRetryableError`.

    Every call of a CrewAI `LLM` is charged, including those of managers, planners and guardrails.
    The attempt fails if a response was cut off. An exhausted iteration limit fails the step without
    a retry.

    Args:
        crew: The crew. It is copied for each attempt.
        message: The placeholder in the tasks' descriptions that receives the prompt, by default
            ``{task}``.
        prompt: Builds the prompt from the step context. It can also return all inputs of the crew
            by name.
        guard: Not supported. Declare the tool's function with `Guard.effect`.

    Returns:
        A step function. Its output is that of the last task: an instance of its `output_pydantic`
        model, or else the text.

    Raises:
        NonRetryableError: A task has ``human_input=True``.
    """
    reject_guard(guard, "crewai")
    if any(task.human_input for task in crew.tasks):
        raise human_input_error("A CrewAI task with human_input=True")
    _install_handlers()

    def run(ctx: StepContext) -> Any:
        request, hint = prompt(ctx), correction(ctx)
        inputs = dict(request) if isinstance(request, Mapping) else {message: request}
        copied = crew.copy()
        copied.stream = False  # `kickoff` would return a stream instead of the result
        if hint is not None:
            inputs["agentraft_hint"] = hint
            for task in copied.tasks:
                task.description += "\n\n{agentraft_hint}"
        with attempt_of(ctx) as attempt:
            token = _attempt.set(attempt)
            try:
                result = copied.kickoff(inputs)
            finally:
                _attempt.reset(token)
                _wait_for_handlers(attempt)
        return result.raw if result.pydantic is None else result.pydantic

    return step_function(run, f"the crew {crew.name!r}", crew.tasks[-1].output_pydantic or str)


def _wait_for_handlers(attempt: AgentAttempt) -> None:
    """Wait until CrewAI's event handlers, which run in other threads, have charged all calls."""
    if not crewai_event_bus.flush(_FLUSH_TIMEOUT_S):
        attempt.fail(
            TimeoutError(
                f"CrewAI's event handlers did not finish within {_FLUSH_TIMEOUT_S:g} s, so costs "
                "may be missing."
            )
        )


def _charge(llm: Any, event: LLMCallCompletedEvent) -> None:
    attempt = _attempt.get()
    if attempt is None:
        return
    # CrewAI drops the response's service tier, so use the requested tier.
    tier = (getattr(llm, "additional_params", None) or {}).get("service_tier")
    call = ModelCall("" if llm.is_litellm else llm.provider, llm.model, _base_url(llm), tier)
    used = UsageMetrics.from_provider_dict(event.usage)
    if used is not None:
        call.count(
            used.prompt_tokens,
            used.completion_tokens,
            used.cached_prompt_tokens,
            used.cache_creation_tokens,
        )
    call.stop_reason = event.finish_reason
    call.finish(attempt)
    if isinstance(event.messages, list) and any(
        message.get("content") == _FORCED_ANSWER for message in event.messages
    ):
        attempt.fail(limit_error(f"The agent {event.agent_role or 'of the crew'!r}", "max_iter"))


def _base_url(llm: Any) -> object:
    client = getattr(llm, "_client", None)
    return llm.base_url or getattr(llm, "api_base", None) or getattr(client, "base_url", None)


def _stop_if_failed(_: object) -> None:
    attempt = _attempt.get()
    if attempt is not None:
        _wait_for_handlers(attempt)
        if attempt.failure is not None:
            raise HookAborted(str(attempt.failure))


@cache
def _install_handlers() -> None:
    crewai_event_bus.register_handler(LLMCallCompletedEvent, _charge)
    register_before_llm_call_hook(_stop_if_failed)
    register_before_tool_call_hook(_stop_if_failed)
