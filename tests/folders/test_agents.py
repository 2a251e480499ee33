"""Tests of `edits` around the agents of each framework, whose models use absolute paths."""

import json
import re
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import openai
import pytest

from agentraft_ray import OutputRejected, Step, StepContext, edits, recorded, wrap
from agentraft_ray.agents import langgraph, openai_agents, pydantic_ai, strands
from agentraft_ray.testing import check_replay, interrupt_at_call
from agentraft_ray.testing.model_server import ModelServer, Reply
from tests.folders.trees import append, job, output_of

pytestmark = pytest.mark.usefixtures("fast_polling")


def append_file(path: str, text: str) -> str:
    """Append a text to a file."""
    return append(path, text)


def prompt(ctx: StepContext) -> str:
    return f"Edit the files in <{ctx.workdir}>."


def with_pydantic_ai(client: Any) -> Any:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    model = OpenAIChatModel("any", provider=OpenAIProvider(openai_client=client))
    return pydantic_ai(Agent(model, tools=[append_file]), prompt)


def with_openai_agents(client: Any) -> Any:
    from agents import Agent, OpenAIChatCompletionsModel, function_tool

    model = OpenAIChatCompletionsModel("any", client)
    return openai_agents(Agent("editor", model=model, tools=[function_tool(append_file)]), prompt)


def with_langgraph(client: Any, **options: Any) -> Any:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    clients = {"root_async_client": client, "async_client": client.chat.completions}
    model = ChatOpenAI(model="any", api_key="key", **clients)
    return langgraph(create_agent(model, [append_file]), prompt=prompt, **options)


def with_checked_nodes(client: Any) -> Any:
    def has_written(output: Any) -> bool:
        return output["__folder__"].changed == ["log.txt"]

    return with_langgraph(client, checks={"model": None, "tools": has_written})


def with_strands(client: Any) -> Any:
    """Return an agent that streams, so that its events split the path."""
    from strands import Agent, tool
    from strands.models.openai import OpenAIModel

    model = OpenAIModel(client=client, model_id="any")
    return strands(lambda: Agent(model, tools=[tool(append_file)], callback_handler=None), prompt)


def with_plain_loop(client: Any) -> Any:
    async def agent(ctx: StepContext) -> None:
        messages = [{"role": "user", "content": prompt(ctx)}]
        while True:
            response = await client.chat.completions.create(model="any", messages=messages)
            reply = response.choices[0].message
            messages.append(reply.model_dump(exclude_none=True))
            if not reply.tool_calls:
                return
            for call in reply.tool_calls:
                result = append_file(**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})

    return recorded(agent)


def script(request: Any) -> Reply:
    """Append "a" and "b" to the log, and "c" after a rejection."""
    messages = request.body["messages"]
    [root] = set(re.findall(r"<(/[^>]*)>", json.dumps(messages)))
    done = sum(message["role"] == "tool" for message in messages)
    if done == (3 if "add c" in json.dumps(messages) else 2):
        return Reply(text="Done.")
    return Reply(tools=[("append_file", {"path": f"{root}/log.txt", "text": "abc"[done]})])


@pytest.fixture
async def server() -> AsyncIterator[ModelServer]:
    async with ModelServer(script) as running:
        yield running


@pytest.fixture(
    params=[
        with_pydantic_ai,
        with_openai_agents,
        with_langgraph,
        with_checked_nodes,
        with_strands,
        with_plain_loop,
    ]
)
async def make_agent(request: Any, server: ModelServer) -> AsyncIterator[Callable[[], Any]]:
    async with openai.AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client:
        yield lambda: edits(request.param(client))


async def test_replay_on_another_node_pays_for_no_call_twice(
    shop: Path, server: ModelServer, make_agent: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = iter([shop.parent / "a", shop.parent / "another-node"])

    def on_next_node(store: Any) -> Any:
        (node := next(nodes)).mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(node))
        return wrap(Step("fix", make_agent()), store=store)

    replayed = await interrupt_at_call(on_next_node, job(shop), 1)
    assert replayed.result.output.read("log.txt") == b"ab"
    assert len(server.requests) == 3


async def test_replay_keeps_signed_reasoning(shop: Path) -> None:
    import anthropic
    from pydantic_ai import Agent
    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    thoughts = []

    def think(request: Any) -> Reply:
        messages = request.body["messages"]
        if len(messages) > 1:
            assert messages[1]["content"][0]["thinking"] == thoughts[-1]
            return Reply(text="Done.")
        [root] = re.findall(r"<(/[^>]*)>", json.dumps(messages))
        thoughts.append(f"{root} has a log, which I will edit. I repeat that it is in {root}.")
        block = {"type": "thinking", "thinking": thoughts[-1], "signature": "signed"}
        call = "append_file", {"path": f"{root}/log.txt", "text": "a"}
        return Reply(blocks=[block], tools=[call])

    def make_agent() -> Any:
        provider = AnthropicProvider(anthropic_client=client)
        model = AnthropicModel("claude-opus-4-8", provider=provider, settings={"max_tokens": 1000})
        return pydantic_ai(Agent(model, tools=[append_file]), prompt)

    async with (
        ModelServer(think) as server,
        anthropic.AsyncAnthropic(base_url=server.base_url("anthropic"), api_key="key") as client,
    ):
        replayed = await check_replay(
            lambda store: wrap(Step("fix", edits(make_agent())), store=store), job(shop)
        )
    assert replayed.result.output.read("log.txt") == b"a"
    assert len(server.requests) == 2 * (1 + len(replayed.calls))


async def test_crash_at_every_call(shop: Path, make_agent: Any) -> None:
    replayed = await check_replay(
        lambda store: wrap(Step("fix", make_agent()), store=store), job(shop)
    )
    assert replayed.result.output.read("log.txt") == b"ab"


async def test_files_match_the_conversation_after_a_rejection(shop: Path, make_agent: Any) -> None:
    def check(output: Any) -> bool:
        if b"c" not in output.read("log.txt"):
            raise OutputRejected("Incomplete.", hint="Please add c.")
        return True

    folder = await output_of([Step("fix", make_agent(), verifier=check)], job(shop))
    assert folder.read("log.txt") == b"abc"


@pytest.mark.parametrize(
    "make_agent", [with_pydantic_ai, with_strands, with_plain_loop], indirect=True
)
async def test_rejected_edits_do_not_ship(shop: Path, server: ModelServer, make_agent: Any) -> None:
    def edit_one_file(request: Any) -> Reply:
        messages = request.body["messages"]
        [root] = set(re.findall(r"<(/[^>]*)>", json.dumps(messages)))
        name = "log.txt" if "the log" in json.dumps(messages) else "price.txt"
        if any(message["role"] == "tool" and name in message["content"] for message in messages):
            return Reply(text="Done.")
        return Reply(tools=[("append_file", {"path": f"{root}/{name}", "text": "0"})])

    def check(output: Any) -> bool:
        if "log.txt" not in output.changed:
            raise OutputRejected("Wrong file.", hint="Edit the log.")
        return True

    server.script = edit_one_file
    folder = await output_of([Step("fix", make_agent(), verifier=check)], job(shop))
    assert folder.changed == ["log.txt"]
