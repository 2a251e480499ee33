"""LangGraph and LangChain: a compiled graph as a step, also one that `create_agent` made. What each of its nodes returns is recorded.

In an agent of `create_agent` a node makes one call of the model, or one of a tool.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Iterable, Mapping
from dataclasses import fields, is_dataclass
from types import CellType, FunctionType
from typing import Any

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import BaseMessage
from langchain_core.outputs import LLMResult
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import var_child_runnable_config
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.errors import GraphBubbleUp
from langgraph.graph.state import CompiledStateGraph
from langgraph.pregel import Pregel
from langgraph.types import Command
from pydantic import BaseModel

from agentraft_ray.agents.adapter import Prompt, book, correction, may_call, prompt_of, recorded, step_function
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.values.annotations import classes_within
from agentraft_ray.verifier.prompt import compact

__all__ = ["langgraph"]

_FRAMEWORK = ("langchain_core.", "langgraph.")


def langgraph(
    graph: CompiledStateGraph[Any, Any, Any, Any],
    messages: str = "messages",
    prompt: Prompt = prompt_of,
    *,
    steps_max: int = 50,
    returns: Any = Any,
    classes: Iterable[type] = (),
    context: Any = None,
) -> StepFunction:
    """A step that runs `graph`: ``Step("research", langgraph(graph, "messages"))``.

    Its output is the structured response of the agent, else the text of the last message, else the state.

    `messages` = where the state has its conversation; "" if it has none. `prompt` makes the user's message of the step's context, or the
    whole state that the graph begins with. After `steps_max` steps of the graph the attempt has failed. `returns` = the type of the output,
    such as the `response_format` of an agent. `classes` = those of further objects in the state that its schema does not name. An interrupt
    waits for a person. The step is retried, so models should not retry: `create_agent` with a ChatOpenAI needs nothing for that,
    other models need ``max_retries=0``.
    """
    if not isinstance(graph, CompiledStateGraph):
        raise InvalidConfig(f"langgraph() takes a compiled graph, not {type(graph).__name__}; of a StateGraph compile() makes one")
    records = _Records([*classes, *(one for schema in (returns, *graph.builder.schemas) for one in classes_within(schema, {})[0])])
    runs = _recorded_graph(graph, records)

    async def run(ctx: StepContext) -> Any:
        config: Any = {"configurable": {"thread_id": ctx.attempt_key}, "recursion_limit": steps_max, "callbacks": [_Bill()]}
        conversation = runs.copy({"checkpointer": InMemorySaver(serde=records.serde)})  # an interrupted graph resumes from there
        asked: Any = _begin(prompt(ctx), messages, correction(ctx))
        outside = var_child_runnable_config.set(None)  # or a graph around this run would take its interrupts
        try:
            state = await conversation.ainvoke(asked, config, context=context, durability="exit")
            while pending := state.get("__interrupt__"):
                answers = await asyncio.gather(*(_answer(ctx, one.value) for one in pending))
                resume = Command(resume={one.id: answer for one, answer in zip(pending, answers, strict=True)})
                state = await conversation.ainvoke(resume, config, context=context, durability="exit")
        finally:
            var_child_runnable_config.reset(outside)
        if state.get("structured_response") is not None:
            return state["structured_response"]
        return str(state[messages][-1].text) if state.get(messages) else records.known_by(state)

    return step_function(run, f"the graph {graph.get_name()!r}", returns)


def _begin(request: Any, messages: str, more: str | None) -> dict[str, Any]:
    """The state that a graph begins with."""
    state = dict(request) if isinstance(request, Mapping) else {messages: [("user", request)]}
    if more is not None and messages:
        state[messages] = [*state.get(messages, ()), ("user", more)]
    return state


async def _answer(ctx: StepContext, interrupt: Any) -> Any:
    """What a person says to an interrupt: as its author wants it, or as the approvals of `create_agent` do."""
    match interrupt:
        case {"action_requests": [*actions], "review_configs": _}:
            return {"decisions": list(await asyncio.gather(*(_decide(ctx, action) for action in actions)))}
        case {"type": "tool_approval"}:
            return await _decide(ctx, interrupt)
        case _:
            return await ctx.ask(compact(interrupt))


async def _decide(ctx: StepContext, action: Mapping[str, Any]) -> dict[str, str]:
    return {"type": "approve" if await may_call(ctx, action["name"], action["args"]) else "reject"}


class _Bill(BaseCallbackHandler):  # type: ignore[misc]
    """Books each answer of a model as it comes."""

    run_inline = True

    def on_llm_end(self, response: LLMResult, **_: Any) -> None:
        for generation in (one for several in response.generations for one in several):
            message = getattr(generation, "message", None)
            used = getattr(message, "usage_metadata", None)
            if message is not None and used:
                said = message.response_metadata
                cached = used.get("input_token_details", {}).get("cache_read", 0)
                provider, model = str(said.get("model_provider", "")), str(said.get("model_name", ""))
                book(provider, model, used["input_tokens"], used["output_tokens"], cached)


class _Records:
    """How states and outputs are written and read again: with the classes of the frameworks, and with those that are named."""

    def __init__(self, classes: Iterable[type]) -> None:
        self._names = {(one.__module__, one.__name__) for one in classes}
        self.serde = JsonPlusSerializer(allowed_msgpack_modules=self._names)

    def known_by(self, value: Any) -> Any:
        """`value` as plain data, without the ids that messages get anew each time."""
        match value:
            case Mapping():
                return {str(name): self.known_by(one) for name, one in value.items()}
            case list() | tuple():
                return [self.known_by(one) for one in value]
            case BaseModel():
                self._check(type(value))
                return {name: self.known_by(one) for name, one in value if not (name == "id" and isinstance(value, BaseMessage))}
            case _ if is_dataclass(value) and not isinstance(value, type):
                self._check(type(value))
                return {field.name: self.known_by(getattr(value, field.name)) for field in fields(value)}
            case _:
                return value

    def _check(self, kind: type) -> None:
        if not f"{kind.__module__}.".startswith(_FRAMEWORK) and (kind.__module__, kind.__name__) not in self._names:
            raise InvalidConfig(
                f"the state of the graph holds a {kind.__name__}: name its class, langgraph(..., classes=[{kind.__name__}])"
            )


class _RecordedNode(Runnable[Any, Any]):  # type: ignore[misc]
    """A node whose work is done through the step that runs."""

    def __init__(self, name: str, node: Runnable[Any, Any], records: _Records) -> None:
        self.name = name
        self._node = node
        self._records = records

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002 - LangChain's name
        return self._node.invoke(input, config, **kwargs)

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:  # noqa: A002
        async def work() -> list[Any]:
            output = await self._node.ainvoke(input, config, **kwargs)
            self._records.known_by(output)
            return list(self._records.serde.dumps_typed(output))

        kind, data = await recorded(str(self.name), self._records.known_by(input), work, (GraphBubbleUp,))
        return self._records.serde.loads_typed((kind, data))


def _without_retries(node: Any) -> Any:
    """A copy of the node of `create_agent` that asks an OpenAI client, which then makes one request for each call; else the node.

    LangChain has no setting for that in a call, and the node has its model only in a closure.
    """
    fn = getattr(node, "afunc", None)
    if not isinstance(fn, FunctionType) or fn.__module__ != "langchain.agents.factory":
        return node
    cells = dict(zip(fn.__code__.co_freevars, fn.__closure__ or (), strict=True))
    model: Any = cells["model"].cell_contents if "model" in cells else None
    if getattr(model, "root_async_client", None) is None:
        return node
    client = model.root_async_client.with_options(max_retries=0)
    cells["model"] = CellType(model.model_copy(update={"root_async_client": client, "async_client": client.chat.completions}))
    made = copy.copy(node)
    made.afunc = FunctionType(fn.__code__, fn.__globals__, fn.__name__, fn.__defaults__, tuple(cells.values()))
    return made


def _recorded_graph(graph: Any, records: _Records) -> Any:
    """A copy of a graph with recorded nodes, those of graphs inside of it included. LangGraph retries none of them."""
    nodes = {}
    for name, node in graph.nodes.items():
        if isinstance(node.bound, Pregel):
            inner = _recorded_graph(node.bound, records)
            nodes[name] = node.copy({"bound": inner, "subgraphs": [inner], "retry_policy": None})
        elif name == "__start__":
            nodes[name] = node
        else:
            nodes[name] = node.copy({"bound": _RecordedNode(name, _without_retries(node.bound), records), "retry_policy": None})
    return graph.copy({"nodes": nodes})
