"""An MCP endpoint at ``/v1/mcp`` that offers a server's pipelines as tools for agents.

A caller has the permissions of its token. The endpoint needs the ``mcp`` extra, which is slow to
import and is therefore imported on the first request.
"""

from __future__ import annotations

import asyncio
import json
import re
import uuid
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from fastapi import FastAPI, Request

from agentraft_ray import __version__
from agentraft_ray._protocol.plan import PlanSpec
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.untrusted_text import coded, written_out
from agentraft_ray.client import RunSummary
from agentraft_ray.client._views import OutputView
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import Task
from agentraft_ray.serve._auth import Principal, Scope
from agentraft_ray.serve._schemas import Refusal
from agentraft_ray.serve._services import Services

__all__ = ["PATH", "McpEndpoint"]

PATH = "/v1/mcp"

_STATUS_TOOL = "get_run_status"
_WAIT_S = 45.0  # MCP clients time out after a minute.
_OUTPUT_CHARS = 65_536
_RUN_ID = {"type": "string", "pattern": "^[A-Za-z0-9._-]{1,128}$"}
_START = {
    "type": "integer",
    "minimum": 0,
    "description": "For a large output, the index of the first character to return.",
}
_TASK = {
    "type": "object",
    "properties": {
        "goal": {"type": "string", "description": "The goal of the task."},
        "inputs": {"type": "object", "description": "The input data for the steps."},
        "run_id": {
            **_RUN_ID,
            "description": (
                "An id for the run. Repeating a call with the same id does not run the task twice."
            ),
        },
    },
    "required": ["goal"],
}


class McpEndpoint:
    """The ASGI application for MCP requests. `RequestGuard` authenticates them first."""

    def __init__(self, app: FastAPI) -> None:
        self._app = app
        self._startup: asyncio.Task[Any] | None = None
        self._serve_task: asyncio.Task[None] | None = None

    async def __call__(
        self,
        scope: MutableMapping[str, Any],
        receive: Callable[[], Awaitable[Any]],
        send: Callable[..., Any],
    ) -> None:
        if self._startup is None:
            self._startup = asyncio.create_task(self._start())
        manager = await asyncio.shield(self._startup)
        await manager.handle_request(scope, receive, send)

    @property
    def _services(self) -> Services:
        services: Services = self._app.state.services
        return services

    async def _start(self) -> Any:
        """Start and return the MCP session manager, which runs until the server closes."""
        manager = await runtime_threads.run(self._manager)
        is_ready = asyncio.Event()

        async def serve() -> None:
            async with manager.run():
                is_ready.set()
                await self._services.closing.wait()

        self._serve_task = asyncio.create_task(serve(), name="serving MCP")
        await is_ready.wait()
        return manager

    def _manager(self) -> Any:
        from mcp.server.lowlevel import Server  # noqa: PLC0415 - an extra
        from mcp.server.streamable_http_manager import StreamableHTTPSessionManager  # noqa: PLC0415

        server = Server(
            "agentraft", version=__version__, on_list_tools=self._list, on_call_tool=self._call
        )
        return StreamableHTTPSessionManager(server, json_response=True, stateless=True)

    # MCP request handlers.

    async def _list(self, ctx: Any, _: Any) -> Any:
        from mcp import types  # noqa: PLC0415

        principal = _principal_of(ctx)
        tools = []
        if "submit" in principal.scopes:
            plans = self._plans(principal).items()
            tools += [
                types.Tool(name=name, description=_tool_description(plan), input_schema=_TASK)
                for name, (_, plan) in plans
            ]
        if "read" in principal.scopes:
            schema = {
                "type": "object",
                "properties": {"run_id": _RUN_ID, "start": _START},
                "required": ["run_id"],
            }
            tools.append(
                types.Tool(
                    name=_STATUS_TOOL,
                    description="Returns the status of a run, and its output if it has finished.",
                    input_schema=schema,
                )
            )
        return types.ListToolsResult(tools=tools)

    async def _call(self, ctx: Any, params: Any) -> Any:
        from mcp import types  # noqa: PLC0415

        try:
            text, found = await self._execute(
                _principal_of(ctx), params.name, params.arguments or {}
            )
        except Refusal as refusal:
            return types.CallToolResult(
                content=[types.TextContent(text=refusal.problem.detail)], is_error=True
            )
        except AgentRaftError as error:
            return types.CallToolResult(content=[types.TextContent(text=str(error))], is_error=True)
        is_error = found["status"] in {"failed", "cancelled"}
        return types.CallToolResult(
            content=[types.TextContent(text=text)], structured_content=found, is_error=is_error
        )

    async def _execute(
        self, principal: Principal, tool: str, given: dict[str, Any]
    ) -> tuple[str, dict[str, Any]]:
        """Execute a tool, and return its result as text and as structured data."""
        run_id, goal, inputs = (
            given.get("run_id") or uuid.uuid4().hex,
            given.get("goal", ""),
            given.get("inputs", {}),
        )
        if not (isinstance(run_id, str) and isinstance(goal, str) and isinstance(inputs, dict)):
            raise Refusal(
                422, "invalid", "goal and run_id must be strings, and inputs must be an object."
            )
        start = given.get("start", 0) if tool == _STATUS_TOOL else 0
        if type(start) is not int or start < 0:
            raise Refusal(
                422, "invalid", f"start must be a non-negative integer, got {start!r:.50}."
            )
        if tool == _STATUS_TOOL:
            _check_scope(principal, "read")
        else:
            _check_scope(principal, "submit")
            if tool not in (plans := self._plans(principal)):
                raise Refusal(
                    404,
                    "not-found",
                    f"The tool {tool!r:.200} does not exist or is not available to this token. "
                    f"Available tools: {', '.join(plans) or 'none'}",
                )
            await self._services.host.start(plans[tool][0], Task(goal, inputs, run_id), run_id)
        return await self._reply(await self._wait_for_run(run_id), start)

    async def _wait_for_run(self, run_id: str) -> RunSummary:
        """Wait until a run finishes or has to wait, or until the time limit, and summarize it."""
        client = self._services.client
        try:
            async with asyncio.timeout(_WAIT_S):
                async for _ in client.follow(run_id):
                    if (summary := await client.summary(run_id)).status != "running":
                        return summary
        except TimeoutError:
            pass
        return await client.summary(run_id)

    async def _reply(self, run: RunSummary, start: int) -> tuple[str, dict[str, Any]]:
        found: dict[str, Any] = {"run_id": run.run_id, "status": run.status}
        match run.status:
            case "succeeded":
                client = self._services.client
                last = (
                    (await client.view(run.run_id, steps_from=run.steps - 1, steps_count=1))
                    .steps_shown[0]
                    .name
                )
                output = await client.output(run.run_id, last, start=start, count=_OUTPUT_CHARS)
                if not output.is_shown:
                    part = {
                        "output_part": output.text,
                        "start": start,
                        "next_start": output.next,
                        "is_text": output.is_text,
                    }
                    return (
                        f"{_part_notice(run.run_id, output, start)}\n\n{output.text}",
                        found | part,
                    )
                value = output.value
                return value if isinstance(value, str) else json.dumps(
                    value, ensure_ascii=False
                ), found | {"output": value}
            case "running" | "waiting":
                # A summary abbreviates the reasons, so read the full view.
                waiting_for = (
                    await self._services.client.view(run.run_id, steps_count=0)
                ).waiting_for
                waits = (
                    f"is waiting for {written_out(', '.join(waiting_for), coded)}"
                    if waiting_for
                    else "is running"
                )
                return (
                    f"run {run.run_id} {waits}. Call {_STATUS_TOOL} to check its status.",
                    found | {"waiting_for": list(waiting_for)},
                )
            case _:
                return run.error or run.status, found | {"error": run.error}

    def _plans(self, principal: Principal) -> dict[str, tuple[str, PlanSpec]]:
        """Return the served name and plan of each pipeline that a client may run, by tool name."""
        plans = sorted(self._services.host.plans().items())
        return {
            re.sub(r"[^A-Za-z0-9_-]", "_", name): (name, plan)
            for name, plan in plans
            if principal.may_use(plan.name)
        }


def _part_notice(run_id: str, output: OutputView, start: int) -> str:
    notation = "" if output.is_text else ", in Python notation"
    rest = (
        "This is the last part."
        if output.next is None
        else (
            f"Call {_STATUS_TOOL} with run_id={run_id!r} and start={output.next} for the next part."
        )
    )
    return (
        f"[The output ({output.size_bytes:,} bytes) is returned in parts{notation}. This part "
        f"starts at character {start}. {rest}]"
    )


def _principal_of(ctx: Any) -> Principal:
    request: Request = ctx.request
    principal: Principal = request.state.principal
    return principal


def _check_scope(principal: Principal, scope: Scope) -> None:
    if scope not in principal.scopes:
        raise Refusal(
            403,
            "scope",
            f"This tool requires the scope {scope!r}, but token {principal.name!r} has only: "
            f"{', '.join(sorted(principal.scopes))}",
        )


def _tool_description(plan: PlanSpec) -> str:
    steps = "; ".join(step.goal or step.name for step in plan.block[:20])
    return (
        f"Runs the pipeline {plan.name!r}: {steps}. Each step's output is verified before it is "
        "committed."
    )
