"""LlamaIndex: a workflow as a step, also an agent. Answers of its models, uses of its tools and results of its steps are recorded."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import replace
from types import MethodType
from typing import Any

from llama_index.core.agent.workflow import AgentOutput
from llama_index.core.callbacks.token_counting import get_tokens_from_response
from llama_index.core.llms import LLM, ChatMessage, ChatResponse
from llama_index.core.tools import BaseTool, ToolOutput, adapt_to_async_tool
from llama_index.core.workflow import HumanResponseEvent, InputRequiredEvent, JsonSerializer, StopEvent, Workflow
from pydantic_core import to_jsonable_python

from agentraft_ray.agents.adapter import Prompt, book, correction, prompt_of, recorded, step_function
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.verifier.prompt import compact

__all__ = ["llama_index"]


def llama_index(workflow: Workflow, message: str = "user_msg", prompt: Prompt = prompt_of, **options: Any) -> StepFunction:
    """A step that runs `workflow`: ``Step("research", llama_index(agent))``. Its output is its result; of an agent, the text.

    `message` = the field of the start event that has the user's message. `prompt` makes that message of the step's context, or all fields
    of the event. `options` go to ``workflow.run``, such as ``max_iterations=``. An InputRequiredEvent waits for a person.

    Models and tools are recorded that the workflow has as attributes, and steps that do not take the workflow's context. A step or a tool
    that takes it runs again after a crash: let it work through `current_step`. The workflow's own time-out is off.
    """
    runs = _recorded_workflow(workflow)

    async def run(ctx: StepContext) -> Any:
        request, more = prompt(ctx), correction(ctx)
        fields = dict(request) if isinstance(request, Mapping) else {message: request}
        if more is not None and message in fields:
            fields[message] = f"{fields[message]}\n\n{more}"
        handler = runs.run(**fields, **options)
        try:
            async with asyncio.TaskGroup() as answers:
                async for event in handler.stream_events():
                    if isinstance(event, InputRequiredEvent):
                        answers.create_task(_answer(ctx, handler, event))
            return _output(await handler, returns)
        finally:
            await handler.cancel_run()  # or it would keep running

    returns = getattr(workflow, "output_cls", None) or (workflow.stop_event_class if workflow.stop_event_class is not StopEvent else Any)
    return step_function(run, f"the workflow {type(workflow).__name__}", returns)


async def _answer(ctx: StepContext, handler: Any, event: InputRequiredEvent) -> None:
    asked = dict(event)
    answer = await ctx.ask(str(asked.pop("prefix", None) or compact(asked)))
    await handler.send_event(HumanResponseEvent(**asked, response=answer))


def _output(result: Any, returns: Any) -> Any:
    if not isinstance(result, AgentOutput):
        return result
    return str(result) if result.structured_response is None else result.get_pydantic_model(returns)


def _recorded_workflow(workflow: Workflow) -> Workflow:
    """A copy of a workflow whose models, tools and steps are recorded. LlamaIndex retries none of them, and sets them no time."""
    made = copy.copy(workflow)
    for name, value in list(vars(made).items()):
        match value:
            case LLM():
                vars(made)[name] = _recorded_model(value)
            case [*tools] if tools and all(isinstance(one, BaseTool) for one in tools):
                vars(made)[name] = [_recorded_tool(one) for one in tools]
            case dict() if value and all(isinstance(one, Workflow) for one in value.values()):  # the agents of an AgentWorkflow
                vars(made)[name] = {key: _recorded_workflow(one) for key, one in value.items()}
    steps = {name: _recorded_step(name, step, made) for name, step in workflow._get_steps().items()}
    vars(made).update(steps, _get_steps=lambda: steps, _timeout=None, _broker_config=None)
    return made


def _recorded_step(name: str, step: Any, workflow: Workflow) -> Callable[..., Any]:
    """A step that is not retried. What it returns depends on its events alone if it does not take the context: then that is recorded."""
    config, events = step._step_config, JsonSerializer(allowed_types=workflow.events)
    resources = {resource.name for resource in config.resources}
    does = MethodType(step.__func__, workflow) if isinstance(step, MethodType) else step

    async def use(given: dict[str, Any]) -> Any:
        return await does(**given) if asyncio.iscoroutinefunction(does) else await asyncio.to_thread(does, **given)

    async def run(**given: Any) -> Any:
        if config.context_parameter:
            return await use(given)
        known_by = {name: events.serialize(one) for name, one in given.items() if name not in resources}

        async def work() -> Any:
            return events.serialize(await use(given))

        return events.deserialize(await recorded(name, known_by, work))

    vars(run)["_step_config"] = replace(config, retry_policy=None)
    return run


def _recorded_model(model: LLM) -> LLM:
    made = model.model_copy()
    if hasattr(made, "max_retries"):
        made.max_retries = 0  # the step is retried
    client = getattr(made, "_aclient", None)  # one that it was given, or has made before
    if client is not None and hasattr(client, "with_options"):
        made._aclient = client.with_options(max_retries=0)
    provider = type(model).__module__.removeprefix("llama_index.llms.").partition(".")[0]

    async def achat(messages: Any, **named: Any) -> ChatResponse:
        async def ask() -> Any:
            response = await type(made).achat(made, messages, **named)
            book(provider, made.metadata.model_name, *get_tokens_from_response(response))
            return response.message.model_dump(mode="json")

        known_by = [[one.model_dump(mode="json") for one in messages], to_jsonable_python(named, fallback=str)]
        return ChatResponse(message=ChatMessage.model_validate(await recorded(made.metadata.model_name, known_by, ask)))

    async def astream_chat(messages: Any, **named: Any) -> AsyncIterator[ChatResponse]:
        async def at_once() -> AsyncIterator[ChatResponse]:
            yield await achat(messages, **named)

        return at_once()

    vars(made).update(achat=achat, astream_chat=astream_chat)
    return made


def _recorded_tool(tool: BaseTool) -> BaseTool:
    made = copy.copy(adapt_to_async_tool(tool))
    if getattr(made, "requires_context", False):
        return made
    name, use = made.metadata.get_name(), made.acall

    async def acall(*given: Any, **named: Any) -> ToolOutput:
        async def call() -> Any:
            try:
                output = await use(*given, **named)
            except Exception as error:  # noqa: BLE001 - the agent tells its model, and after a crash it has to say the same
                output = ToolOutput(name, str(error), raw_input=named, raw_output=str(error), is_error=True)
            return to_jsonable_python(output, fallback=str)

        return ToolOutput(**await recorded(name, [given, named], call))

    vars(made)["acall"] = acall
    return made
