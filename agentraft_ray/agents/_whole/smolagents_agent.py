"""The adapter that runs a smolagents agent as a step, without recording its individual calls.

smolagents has no hooks for model calls, so the adapter runs shallow copies of the agents with these
members replaced: the model's `generate`, `generate_stream` and `retryer` (the only place where the
raw chunks of a stream are visible), the agent's `provide_final_answer` and `execute_tool_call`, and
the local executor's `send_tools` and `additional_functions`.
"""

from __future__ import annotations

import contextvars
import copy
import io
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NoReturn

from smolagents import AgentImage, AgentText, LocalPythonExecutor, MultiStepAgent

from agentraft_ray.agents._prompts import Prompt, prompt_of
from agentraft_ray.agents._whole.whole_agent import (
    AgentAttempt,
    ModelCall,
    attempt_of,
    limit_error,
    reject_guard,
)
from agentraft_ray.agents.adapter import correction, step_function
from agentraft_ray.pipeline import StepContext, StepFunction

__all__ = ["smolagents"]

_PROVIDERS = {
    "AmazonBedrockModel": "bedrock",
    "AzureOpenAIModel": "azure",
    "LiteLLMModel": "",
    "OpenAIModel": "openai",
}


def smolagents(
    make: Callable[[], MultiStepAgent],
    prompt: Prompt = prompt_of,
    *,
    max_steps: int | None = None,
    additional_args: dict[str, Any] | None = None,
    images: list[Any] | None = None,
    guard: None = None,
) -> StepFunction:
    """Create a whole-agent step from a smolagents agent.

    Use it as ``Step("research", smolagents(make_agent))``.

    Model and tool calls are not recorded: after an interruption the whole agent runs again. Tools
    can protect their effects with
    ``current_step().once``. ``current_step().ask`` fails the step with `NonRetryableError`.

    The model calls of the agent and its managed agents are charged, but not those that a tool makes
    itself. The attempt fails if the model of any of these agents is unavailable or returns a
    response that was cut off. A step limit and a tool's `NonRetryableError` fail the step without a
    retry.

    Args:
        make: Creates the agent for each attempt. An agent holds its conversation, so runs cannot
            share one.
        prompt: Builds the agent's task from the step context.
        max_steps: Passed to ``agent.run``.
        additional_args: Passed to ``agent.run``.
        images: Passed to ``agent.run``.
        guard: Not supported. Declare the tool's function with `Guard.effect`.

    Returns:
        A step function. Its output is the final answer as a plain value; an image is returned as
        PNG bytes.
    """
    reject_guard(guard, "smolagents")

    def run(ctx: StepContext) -> Any:
        task = "\n\n".join(text for text in (prompt(ctx), correction(ctx)) if text is not None)
        with attempt_of(ctx) as attempt:
            agent = _instrumented(make(), attempt)
            output = agent.run(
                task,
                max_steps=max_steps,
                additional_args=additional_args,
                images=images,
                return_full_result=False,
            )
        return _plain(output)

    return step_function(run, "an agent of smolagents")


def _instrumented(original: MultiStepAgent, attempt: AgentAttempt) -> MultiStepAgent:
    def out_of_steps(*_: Any, **__: Any) -> NoReturn:
        raise attempt.fail(
            limit_error(f"The agent {original.name or type(original).__name__!r}", "max_steps")
        )

    agent = copy.copy(original)
    agent.model = _metered(original.model, attempt)
    agent.managed_agents = {
        name: _instrumented(managed, attempt) for name, managed in original.managed_agents.items()
    }
    agent.provide_final_answer = out_of_steps
    if hasattr(agent, "execute_tool_call"):
        agent.execute_tool_call = attempt.watching_tool()(
            partial(type(original).execute_tool_call, agent)
        )
    if isinstance(getattr(agent, "python_executor", None), LocalPythonExecutor):
        agent.python_executor = _with_context(agent.python_executor, attempt)
    return agent


def _with_context(original: LocalPythonExecutor, attempt: AgentAttempt) -> LocalPythonExecutor:
    """Return an executor whose tools can access the current step.

    The original runs code in a thread that does not inherit context variables.
    """
    context, executor = contextvars.copy_context(), copy.copy(original)

    def call(tool: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with attempt.watching_tool():
            return context.copy().run(tool, *args, **kwargs)

    def bound(tools: dict[str, Any]) -> dict[str, Any]:
        return {
            name: partial(call, tool) if callable(tool) and not isinstance(tool, type) else tool
            for name, tool in tools.items()
        }

    executor.additional_functions = bound(original.additional_functions)
    executor.send_tools = lambda tools: type(original).send_tools(executor, bound(tools))
    return executor


def _metered(model: Any, attempt: AgentAttempt) -> Any:
    def generate(*args: Any, **kwargs: Any) -> Any:
        attempt.check()
        call = _call_of(model)
        with attempt.watching_model():
            message = model.generate(*args, **kwargs)
        call.observe(message.raw)
        if message.token_usage is not None:
            call.count(message.token_usage.input_tokens, message.token_usage.output_tokens)
        call.finish(attempt)
        attempt.check()
        return message

    def generate_stream(*args: Any, **kwargs: Any) -> Iterator[Any]:
        attempt.check()
        call, used = _call_of(model), []
        with attempt.watching_model():
            for delta in _observed(model, call).generate_stream(*args, **kwargs):
                used += [delta.token_usage] if delta.token_usage is not None else []
                yield delta
        call.count(
            sum(usage.input_tokens for usage in used), sum(usage.output_tokens for usage in used)
        )
        call.finish(attempt)
        attempt.check()

    metered = copy.copy(model)
    metered.generate = generate
    if hasattr(model, "generate_stream"):
        metered.generate_stream = generate_stream
    return metered


def _observed(model: Any, call: ModelCall) -> Any:
    """Return a model that passes the raw chunks of its stream to `call`.

    smolagents' own deltas lack the finish reason and the cache counts.
    """
    if not hasattr(model, "retryer"):
        return model

    def retryer(*args: Any, **kwargs: Any) -> Iterator[Any]:
        for chunk in model.retryer(*args, **kwargs):
            call.observe(chunk)
            yield chunk

    observed = copy.copy(model)
    observed.retryer = retryer
    return observed


def _call_of(model: Any) -> ModelCall:
    provider = next(
        (_PROVIDERS[kind.__name__] for kind in type(model).__mro__ if kind.__name__ in _PROVIDERS),
        "custom",
    )
    base_url = getattr(model, "api_base", None) or getattr(
        getattr(model, "client", None), "base_url", None
    )
    return ModelCall(provider, str(model.model_id), base_url)


def _plain(value: Any) -> Any:
    if isinstance(value, AgentText):
        return str.__str__(value.to_raw())
    if isinstance(value, AgentImage):
        data = io.BytesIO()
        value.to_raw().save(data, format="PNG")
        return data.getvalue()
    if type(value) is dict:
        return {_plain(key): _plain(item) for key, item in value.items()}
    return type(value)(map(_plain, value)) if type(value) in {list, tuple, set} else value
