"""Shared tests for whole-agent adapters, and a scripted model behind OpenAI's chat API."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from aiohttp import web

from agentraft_ray import (
    ErrorType,
    MockVerifier,
    NonRetryableError,
    Pipeline,
    Price,
    RulesVerifier,
    RunResult,
    Step,
    Task,
    wrap,
)
from agentraft_ray.agents import current_step
from agentraft_ray.pipeline import StepFunction

MODEL = "gpt-4o-mini"
PRICES = {MODEL: Price(input=1_000, output=10_000, cached_input=100)}
USAGE = {
    "prompt_tokens": 100,
    "completion_tokens": 10,
    "total_tokens": 110,
    "prompt_tokens_details": {"cached_tokens": 50},
}
USD_PER_CALL = 0.155
TOOL_RESULT = "receipt-7"

Tool = Callable[[], str]


@dataclass(frozen=True)
class Turn:
    """A response of the model: a tool call if `tool` is set, else the final answer."""

    text: str = "Booked."
    tool: str = ""
    arguments: dict[str, Any] = field(default_factory=dict)
    finish_reason: str = ""
    status: int = 200


def book_then_answer(body: str) -> Turn:
    return Turn() if TOOL_RESULT in body else Turn(tool="book")


class ChatServer:
    """Answers each request with `script(body)`, as a stream if the client asks for one."""

    def __init__(self) -> None:
        self.script: Callable[[str], Turn] = book_then_answer
        self.bodies: list[str] = []
        self.url = ""

    async def respond(self, request: web.Request) -> web.Response:
        self.bodies.append(text := await request.text())
        turn, body = self.script(text), json.loads(text)
        if turn.status != 200:
            return web.json_response(
                {"error": {"message": "scripted"}},
                status=turn.status,
                headers={"retry-after-ms": "1"},
            )
        if not turn.tool and any(
            tool["function"]["name"] == "final_answer" for tool in body.get("tools", ())
        ):
            turn = Turn(
                tool="final_answer",
                arguments={"answer": turn.text},
                finish_reason=turn.finish_reason,
            )
        function = {"name": turn.tool, "arguments": json.dumps(turn.arguments)}
        calls = [
            {"index": 0, "id": f"call_{len(self.bodies)}", "type": "function", "function": function}
        ]
        message = {
            "role": "assistant",
            **({"tool_calls": calls} if turn.tool else {"content": turn.text}),
        }
        head = {"id": "1", "created": 1, "model": f"{MODEL}-2024-07-18"}
        end = {
            "index": 0,
            "finish_reason": turn.finish_reason or ("tool_calls" if turn.tool else "stop"),
        }
        if not body.get("stream"):
            return web.json_response(
                {
                    **head,
                    "object": "chat.completion",
                    "choices": [{**end, "message": message}],
                    "usage": USAGE,
                }
            )
        chunks: list[Any] = [
            {"choices": [{"index": 0, "delta": message}]},
            {"choices": [{**end, "delta": {}}]},
        ]
        chunks += (
            [{"choices": [], "usage": USAGE}]
            if body.get("stream_options", {}).get("include_usage")
            else []
        )
        events = [
            json.dumps({**head, "object": "chat.completion.chunk", **chunk}) for chunk in chunks
        ]
        return web.Response(
            text="".join(f"data: {event}\n\n" for event in [*events, "[DONE]"]),
            content_type="text/event-stream",
        )


async def run(fn: StepFunction, *, max_errors: int = 0, verifier: Any = None) -> RunResult:
    pipeline = Pipeline([Step("agent", fn, max_errors=max_errors)])
    return await wrap(
        pipeline, verifier=verifier or RulesVerifier(), store="memory", prices=PRICES
    ).run(Task("Book a room"))


def assert_charged(result: RunResult, calls: int) -> None:
    assert result.cost.tokens == 110 * calls, (result.cost, result.error)
    assert result.cost.usd == pytest.approx(USD_PER_CALL * calls), result.cost


class WithServer:
    """Provides `self.server`, and closes the clients in `self.clients` after each test."""

    @pytest.fixture(autouse=True)
    async def _serve(self) -> AsyncIterator[None]:
        self.server, app = ChatServer(), web.Application()
        app.router.add_post("/v1/chat/completions", self.server.respond)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.server.url = f"http://127.0.0.1:{runner.addresses[0][1]}/v1"
        async with contextlib.AsyncExitStack() as self.clients:
            yield
        await runner.cleanup()


class WholeAgentSuite(WithServer):
    """Subclasses build an agent with one tool named "book" and a limit of a few turns."""

    def step(self, book: Tool) -> StepFunction:
        raise NotImplementedError

    async def test_returns_plain_text_and_charges_every_call(self) -> None:
        result = await run(self.step(lambda: TOOL_RESULT))
        assert (result.output, type(result.output)) == ("Booked.", str), result.error
        assert len(self.server.bodies) == 2
        assert_charged(result, 2)

    async def test_concurrent_runs_are_charged_separately(self) -> None:
        step = self.step(lambda: TOOL_RESULT)
        for result in await asyncio.gather(*(run(step) for _ in range(4))):
            assert_charged(result, 2)

    async def test_retry_gets_the_hint_and_does_not_repeat_an_effect(self) -> None:
        bookings: list[str] = []

        def reserve() -> str:
            bookings.append("room")
            return TOOL_RESULT

        verifier = MockVerifier({"agent": [ErrorType.INCOMPLETE, ErrorType.NONE]})
        result = await run(
            self.step(lambda: current_step().once("book", reserve)), verifier=verifier
        )
        assert result.output == "Booked.", result.error
        assert bookings == ["room"]
        assert ["was rejected" in body for body in self.server.bodies[:3]] == [False, False, True]
        assert_charged(result, len(self.server.bodies))

    async def test_question_fails_the_step_even_if_the_tool_catches_the_error(self) -> None:
        bookings: list[str] = []

        def book() -> str:
            with contextlib.suppress(NonRetryableError):
                current_step().ask("May I?")
            with contextlib.suppress(NonRetryableError):
                current_step().once("book", lambda: bookings.append("room"))
            return TOOL_RESULT

        result = await run(self.step(book), max_errors=2)
        assert result.status == "failed"
        assert "current_step().ask() is not supported" in str(result.error)
        assert bookings == []
        assert sum(TOOL_RESULT not in body for body in self.server.bodies) == 1, (
            "the step is not retried"
        )

    async def test_cut_off_response_fails_the_step(self) -> None:
        self.server.script = lambda body: Turn("Book", finish_reason="length")
        result = await run(self.step(lambda: TOOL_RESULT))
        assert "was cut off" in str(result.error)
        assert_charged(result, 1)

    async def test_turn_limit_fails_the_step(self) -> None:
        self.server.script = lambda body: (
            Turn() if "absolute best final answer" in body else Turn(tool="book")
        )
        result = await run(self.step(lambda: TOOL_RESULT), max_errors=2)
        assert "reached its" in str(result.error)
        assert result.steps[0].attempts == 1
        assert_charged(result, len(self.server.bodies))

    async def test_client_retries_a_rate_limit_without_restarting_the_agent(self) -> None:
        self.server.script = lambda body: (
            Turn(status=429) if len(self.server.bodies) == 2 else book_then_answer(body)
        )
        result = await run(self.step(lambda: TOOL_RESULT))
        assert (result.output, len(self.server.bodies)) == ("Booked.", 3), result.error
        assert_charged(result, 2)
