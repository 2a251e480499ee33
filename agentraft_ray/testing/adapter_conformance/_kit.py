"""The interface between the conformance suite and an agent framework.

A `Driver` assembles an agent from the parts in a `Kit`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from dataclasses import dataclass, field
from typing import Any, Protocol

import httpx2
from openai import AsyncOpenAI

from agentraft_ray._runtime.step_runner import RunningStep
from agentraft_ray.agents import current_step
from agentraft_ray.pipeline import StepContext, StepFunction
from agentraft_ray.testing.adapter_conformance._specs import NEEDS_APPROVAL, AgentSpec
from agentraft_ray.testing.adapter_conformance._world import (
    INJECTED_QUESTION,
    ROOT_TASK,
    TOOL_QUESTION,
)

__all__ = ["Driver", "Kit", "State", "ToolError"]

_URL = "http://model.invalid/v1"


class Driver(Protocol):
    """The code that connects one agent framework to the conformance suite.

    To run on Ray, the driver must be importable by workers. If an agent of the framework cannot
    serve two calls concurrently, give the driver the attribute `separate_sub_agents = True`.
    """

    async def run_bare(self, kit: Kit) -> Any:
        """Build the agent, run it on `kit.prompt` without AgentRaft, and return its output.

        Approvals use the framework's own mechanism, and `kit.approve` decides them.
        """

    def step(self, kit: Kit) -> StepFunction:
        """Build the same agent and return the step function that the adapter creates for it."""


class ToolError(Exception):
    """The failure of a tool. The driver reports it to the model in the framework's usual way."""


@dataclass
class State:
    """The mutable state of one run, shared with its sub-agents."""

    notes: list[str] = field(default_factory=list)


class Kit:
    """The parts of one generated agent.

    The agent at depth 0 is the top-level agent. Each name in `delegates(depth)` (usually just
    `delegate`) is a tool that runs an agent of `depth + 1` with its argument as the prompt. Every
    tool has one string parameter, `input`.

    Args:
        spec: The description of the agent.
        port: The loopback port of the simulated model and services.

    Attributes:
        client: The OpenAI client for all models, with retries turned off. Use the Chat Completions
            API and any model name.
        prompt: The user message of the top-level agent.
        stateful: Whether each run needs a new `State`. If not, pass None in its place.
        effects: The names of the tools to declare as effects.
        repeatable: The names of the tools to declare as repeatable.
    """

    prompt = ROOT_TASK

    def __init__(self, spec: AgentSpec, port: int) -> None:
        http_client = httpx2.AsyncClient(
            transport=httpx2.MockTransport(self._complete), trust_env=False
        )
        self.client = AsyncOpenAI(
            base_url=_URL, api_key="key", max_retries=0, http_client=http_client
        )
        self.stateful = spec.stateful
        self._spec = spec
        self._port = port
        self._tools = {
            (depth, spec.tool_name(call))
            for depth, turns in spec.conversations()
            for turn in turns
            for call in turn
        }
        self.effects = sorted({tool for _, tool in self._tools if tool == "send"})
        self.repeatable = sorted({tool for _, tool in self._tools if tool == "refund"})
        self._ctx: StepContext | None = None
        self._execution = 0
        self._clock = 0

    def tools(self, depth: int) -> list[str]:
        """Return the tool names of the agent at `depth`, except for tools that run a sub-agent."""
        return sorted(
            tool for at, tool in self._tools if at == depth and not tool.startswith("delegate")
        )

    def delegates(self, depth: int) -> list[str]:
        """Return the names of an agent's tools that run a sub-agent."""
        return sorted(
            tool for at, tool in self._tools if at == depth and tool.startswith("delegate")
        )

    def needs_approval(self, tool: str) -> bool:
        """Return whether calls of a tool need approval."""
        return tool in NEEDS_APPROVAL

    def instructions(self, depth: int, state: State | None) -> str:
        """Return an agent's current instructions. Call this before every model request.

        Args:
            depth: The nesting depth of the agent. The top-level agent has depth 0.
            state: The state of the run, or None if the agent is stateless.
        """
        time = f" The time is 12:{self._clock:02}." if self._spec.clock else ""
        notes = f" Notes: {sorted(state.notes)}." if state is not None and depth == 0 else ""
        return f"You are the agent at depth {depth}.{time}{notes}"

    async def approve(self, tool: str, arguments: Any) -> bool:
        """Return the reviewer's decision about a tool call in the run without AgentRaft.

        Args:
            tool: The name of the tool.
            arguments: The arguments of the call.
        """
        return await self._ask(f"May the agent call {tool} with {arguments}?") == "yes"

    async def use(self, tool: str, argument: str, call_id: str, state: State | None) -> Any:
        """Run the body of a tool and return its result.

        Args:
            tool: The name of the tool.
            argument: The value of its `input` parameter.
            call_id: The id that the model gave to the tool call.
            state: The state of the run.

        Raises:
            ToolError: The tool is `fail`.
        """

        async def request(argument: str, service: str = tool) -> str:
            return str(
                await self._request(
                    {
                        "type": "tool",
                        "tool": service,
                        "call_id": call_id,
                        "body": {"input": argument},
                    }
                )
            )

        if tool == "reserve" and self._ctx is not None:
            return await current_step().once(f"reserve {argument[-100:]}", request, argument)
        if tool == "confirm":
            quote = await (
                current_step().call(request, argument, "quote", name="quote")
                if self._ctx
                else request(argument, "quote")
            )
            label = await self._ask(
                f"{TOOL_QUESTION} {argument[-100:]}, call {call_id.rpartition('_')[2]} of its turn?"
            )
            argument = f"{quote} {label}"
        result = await request(argument)
        if tool == "fail":
            raise ToolError(result)
        if tool in ("note", "refund") and state is not None:
            state.notes.append(result)
        return {1: (result, 2.5)} if tool == "look_up" and self._spec.structured_results else result

    async def start(self, ctx: StepContext) -> None:
        """Report that the step function starts. The suite calls this; drivers do not."""
        self._ctx = ctx
        self._execution = (await self._send({"type": "start", "pid": os.getpid()}))["execution"]

    async def _ask(self, question: str) -> str:
        if self._ctx is not None:
            return str(await current_step().ask(question))
        return str((await self._send({"type": "question", "text": question}))["value"])

    async def _complete(self, request: httpx2.Request) -> httpx2.Response:
        body = json.loads(request.content)
        try:
            completion = await self._request({"type": "model", "body": body})
        except httpx2.HTTPStatusError as error:
            return error.response
        if body.get("stream"):
            return httpx2.Response(
                200, headers={"content-type": "text/event-stream"}, text=_event_stream(completion)
            )
        return httpx2.Response(200, json=completion)

    async def _request(self, message: dict[str, Any]) -> Any:
        """Call the fake model or a fake service, and apply any injected interruption."""
        ctx, message = self._ctx, {**message, "execution": self._execution}
        reply = await self._send(message)
        if reply.get("interruption") == "question":
            await current_step().ask(f"{INJECTED_QUESTION} {reply['point']}?", ("yes", "no"))
            reply = await self._send({**message, "answered": True})
        if "crash" in (reply.get("interruption"), reply.get("ended")):
            raise asyncio.CancelledError
        if reply.get("interruption") == "429":
            response = httpx2.Response(
                429,
                json={"error": {"message": "Rate limit reached."}},
                request=httpx2.Request("POST", _URL),
            )
            response.raise_for_status()
        if reply.get("interruption") == "timeout":
            assert ctx is not None
            assert isinstance(ctx.host, RunningStep)
            ctx.host.expire()
            await asyncio.sleep(0.01)  # An effect is still running when its attempt is cancelled.
        if "value" not in reply:
            await asyncio.Event().wait()
        return reply["value"]

    async def _send(self, message: dict[str, Any]) -> dict[str, Any]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=2**24)
        with contextlib.closing(writer):
            writer.write(json.dumps(message).encode() + b"\n")
            reply: dict[str, Any] = json.loads(await reader.readuntil())
        self._clock = max(self._clock, reply["clock"])
        return reply


def _event_stream(completion: dict[str, Any]) -> str:
    """Return a chat completion as server-sent events."""
    [choice] = completion["choices"]
    delta = dict(choice["message"])
    if "tool_calls" in delta:
        delta["tool_calls"] = [
            {"index": index, **call} for index, call in enumerate(delta["tool_calls"])
        ]
    chunks: list[dict[str, Any]] = [
        {"choices": [{"index": 0, "delta": delta, "finish_reason": None}], "usage": None},
        {
            "choices": [{"index": 0, "delta": {}, "finish_reason": choice["finish_reason"]}],
            "usage": None,
        },
        {"choices": []},
    ]
    events = [
        json.dumps({**completion, "object": "chat.completion.chunk", **chunk}) for chunk in chunks
    ]
    return "".join(f"data: {event}\n\n" for event in [*events, "[DONE]"])
