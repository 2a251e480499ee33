"""Tests of the `llm` step, with each provider's real SDK."""

from __future__ import annotations

import datetime as dt
import json
from dataclasses import dataclass
from typing import Any, Literal, TypedDict

import msgspec
import pytest
from pydantic import BaseModel, Field

from agentraft_ray import (
    Budget,
    MockVerifier,
    Pipeline,
    Price,
    RulesVerifier,
    RunResult,
    Step,
    StepContext,
    Task,
    llm,
    wrap,
)
from agentraft_ray.agents._llm.template import render
from agentraft_ray.errors import InvalidConfig, NonRetryableError
from agentraft_ray.testing.model_server import ModelServer, Reply
from agentraft_ray.verifier import GroundingVerifier

MODELS = {
    "openai": "gpt-4o",
    "anthropic": "claude-haiku-4-5",
    "bedrock": "amazon.nova-lite-v1:0",
    "gemini": "gemini-2.5-flash",
}
CUT_OFF = {"openai": "length", "gemini": "MAX_TOKENS"}
TASK = Task("Split the address", {"text": "Hafenweg 12, 28195 Bremen"})
BREMEN = {"city": "Bremen", "postcode": "28195"}


class Address(BaseModel):
    city: str
    postcode: str = Field(pattern=r"^\d{5}$")


@dataclass
class Delivery:
    day: dt.date
    to: Address | None = None


class Stock(msgspec.Struct):
    counts: dict[str, int]


class Contact(TypedDict, total=False):
    phone: str


class Tree(BaseModel):
    children: list[Tree]


async def run(
    server: ModelServer,
    *replies: Reply,
    provider: str = "openai",
    prompt: Any = "Split: {text}",
    output: Any = Address,
    **options: Any,
) -> RunResult:
    script = iter(replies)
    server.script = lambda _: next(script)
    step = llm(
        prompt,
        output=output,
        model=f"{provider}:{MODELS[provider]}",
        base_url=server.base_url(provider),
        api_key=None if provider == "bedrock" else "key",
    )
    options = {"verifier": RulesVerifier(), "store": "memory", **options}
    async with wrap(Pipeline([Step("split", step)]), **options) as coordinator:
        return await coordinator.run(TASK)


@pytest.mark.parametrize("provider", MODELS)
async def test_each_unusable_reply_gets_its_own_feedback(
    server: ModelServer, provider: str
) -> None:
    result = await run(
        server,
        Reply(verdict=BREMEN, stop=CUT_OFF.get(provider, "max_tokens")),
        Reply(text="It is in Bremen."),
        Reply(status=429),
        Reply(verdict={**BREMEN, "postcode": "281"}),
        Reply(verdict=BREMEN),
        provider=provider,
        max_retries=3,
    )
    assert result.output == Address(**BREMEN), result.error
    first, second, third, _, last = server.requests
    assert first.user == "Split: Hafenweg 12, 28195 Bremen"
    assert first.mechanism == ("tool" if provider == "bedrock" else "schema")
    assert "verdict" not in json.dumps(first.body)
    assert "cut off" in second.user
    assert "not valid JSON" in third.user
    assert "postcode" in last.user
    assert result.cost.tokens == 4 * 150


@pytest.mark.parametrize("provider", MODELS)
async def test_retries_stop_at_the_budget(server: ModelServer, provider: str) -> None:
    prices = {MODELS[provider]: Price(input=0, output=10_000)}
    replies = [Reply(text="It is in Bremen.")] * 3
    result = await run(server, *replies, provider=provider, prices=prices, budget=Budget(usd=0.5))
    assert (result.error_fields["resource"], len(server.requests)) == ("usd", 2)
    assert (result.cost.tokens, result.cost.usd) == (300, pytest.approx(0.6))


@pytest.mark.parametrize("provider", MODELS)
async def test_text_has_no_format_or_system_prompt(server: ModelServer, provider: str) -> None:
    result = await run(
        server,
        Reply(text="Bremen"),
        provider=provider,
        output=str,
        prompt=lambda ctx: ctx.task.goal,
    )
    [request] = server.requests
    assert (result.output, request.user) == ("Bremen", TASK.goal)
    assert (request.mechanism, request.system) == ("prompt", "")


@pytest.mark.parametrize(
    ("output", "reply", "expected", "mechanism"),
    [
        (list[int], {"value": [12]}, [12], "schema"),
        (Literal["home", "work"], {"value": "work"}, "work", "schema"),
        (Delivery, {"day": "2026-01-02", "to": None}, Delivery(dt.date(2026, 1, 2)), "schema"),
        (Address.model_json_schema(), BREMEN, BREMEN, "schema"),
        (Address.model_json_schema(), {**BREMEN, "no": 12}, {**BREMEN, "no": 12}, "schema"),
        (Stock, {"counts": {"a": 1}}, Stock({"a": 1}), "prompt"),
        (Contact, {"phone": "1"}, {"phone": "1"}, "prompt"),
        (Tree, {"children": [{"children": []}]}, Tree(children=[Tree(children=[])]), "prompt"),
        (tuple[str, int], ["a", 1], ("a", 1), "prompt"),
    ],
)
async def test_structured_output_is_used_where_it_fits(
    server: ModelServer, output: Any, reply: Any, expected: Any, mechanism: str
) -> None:
    fenced = Reply(text=f"```json\n{json.dumps(reply)}\n```")
    result = await run(server, fenced, output=output, max_retries=0, verifier=MockVerifier())
    assert (result.output, server.requests[0].mechanism) == (expected, mechanism), result.error


async def test_json_schema_is_enforced_without_structured_output(server: ModelServer) -> None:
    result = await run(
        server,
        Reply(status=400, message="json_schema is not supported"),
        Reply(verdict={"city": "Bremen"}),
        Reply(verdict=BREMEN),
        output=Address.model_json_schema(),
    )
    assert result.output == BREMEN
    assert [request.mechanism for request in server.requests] == ["schema", "json", "json"]
    assert "postcode" in server.requests[-1].user


async def test_example_in_the_prompt_is_no_source(server: ModelServer) -> None:
    example = {"city": "Bremen", "postcode": "10115"}
    result = await run(
        server,
        Reply(verdict=example),
        Reply(verdict=BREMEN),
        prompt=f"Example: {json.dumps(example)}\nSplit: {{text}}",
        verifier=GroundingVerifier(),
    )
    assert result.output == Address(**BREMEN)


async def test_long_prompt_is_not_retried(server: ModelServer) -> None:
    result = await run(server, Reply(status=400, code="context_length_exceeded"))
    assert (result.error_kind, len(server.requests)) == ("NonRetryableError", 1)


async def test_rate_limit_inside_a_response_uses_no_retry(server: ModelServer) -> None:
    busy = Reply(text="", fields={"error": {"code": "rate_limit_exceeded", "message": "Busy"}})
    result = await run(server, busy, Reply(verdict=BREMEN), max_retries=0)
    assert result.output == Address(**BREMEN), result.error


async def test_unknown_stop_reason_is_named(server: ModelServer) -> None:
    result = await run(server, Reply(verdict=BREMEN, stop="out_of_ink"), max_retries=0)
    assert "out_of_ink" in str(result.error)


@pytest.mark.parametrize(("output", "expected"), [(str, "12"), (int, 12)])
async def test_reasoning_is_removed(server: ModelServer, output: Any, expected: Any) -> None:
    replies = Reply(text="<think>It is 11"), Reply(text="<think>It is not 11.</think>\n12")
    assert (await run(server, *replies, output=output)).output == expected


CONTEXT = StepContext(
    Task("Ship", {"Price ($)": 1.5, "note": "{goal}", "both": 1}),
    {"to": Address(**BREMEN), "both": 2},
)


def test_template() -> None:
    template = r'{goal} {to.city} {{ note }} {Price ($)} \{note} {"a": {"b": {to}}}'
    expected = f'Ship Bremen {{goal}} 1.5 {{note}} {{"a": {{"b": {json.dumps(BREMEN)}}}}}'
    assert render(template, CONTEXT) == expected


@pytest.mark.parametrize(
    "template", ["{notes}", "{to.town}", "{both}", "{note:>9}", "{to.__class__}"]
)
def test_unknown_placeholder_is_an_error(template: str) -> None:
    with pytest.raises(NonRetryableError, match="placeholder"):
        render(template, CONTEXT)


@pytest.mark.parametrize(
    "wrong",
    [{"model": "gpt-4o"}, {"prompt": "Split $text"}, {"output": ModelServer}, {"max_tokens": 0}],
)
def test_invalid_argument(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfig, match=f"{next(iter(wrong))} must"):
        llm(**{"prompt": "{text}", "model": "openai:gpt-4o", **wrong})
