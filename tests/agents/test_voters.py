"""Tests that `llm` and the adapters call the model of each voter."""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import agents as sdk
import pydantic_ai as pai
import pytest
import strands
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from strands.models.openai import OpenAIModel

from agentraft_ray import Pipeline, Price, Step, Task, Vote, agents, keys, llm, wrap
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.testing.model_server import ModelServer, Reply

ANSWERS = {"a": "1", "b": "2", "x": "It is 3.", "y": "3", "own": "4"}


def step_of(kind: str, client: AsyncOpenAI) -> Any:
    if kind == "llm":
        return llm("{goal}", base_url={"openai": str(client.base_url)}, api_key="key")
    if kind == "pydantic_ai":
        return agents.pydantic_ai(
            pai.Agent(OpenAIChatModel("own", provider=OpenAIProvider(openai_client=client)))
        )
    if kind == "openai_agents":
        return agents.openai_agents(
            sdk.Agent("counter", model=sdk.OpenAIChatCompletionsModel("own", client))
        )
    if kind == "langgraph":
        chat = ChatOpenAI(
            model="own",
            api_key="key",
            async_client=client.chat.completions,
            root_async_client=client,
        )
        return agents.langgraph(create_agent(chat))
    shared = OpenAIModel(client=client, model_id="own")
    return agents.strands(lambda: strands.Agent(shared, callback_handler=None))


@pytest.fixture
def called() -> list[str]:
    return []


@pytest.fixture
async def client(called: list[str]) -> AsyncIterator[AsyncOpenAI]:
    def script(request: Any) -> Reply:
        called.append(request.body["model"])
        return Reply(text=ANSWERS[called[-1]])

    async with (
        ModelServer(script) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="key") as client,
    ):
        yield client


async def run(fn: Any, voters: Any) -> Any:
    step = Step("count", fn, vote=Vote(voters=voters, key=keys.number))
    async with wrap(Pipeline([step]), store="memory") as coordinator:
        return await coordinator.run(Task("Count"))


@pytest.mark.parametrize("kind", ["llm", "pydantic_ai", "openai_agents", "langgraph", "strands"])
async def test_each_sample_calls_its_voter(
    kind: str, client: AsyncOpenAI, called: list[str]
) -> None:
    result = await run(step_of(kind, client), [["openai:a", "openai:b"], ["openai:x", "openai:y"]])
    assert (result.error, result.output, sorted(called)) == (None, "It is 3.", ["a", "b", "x", "y"])


@pytest.mark.parametrize("kind", ["openai_agents", "langgraph", "strands"])
async def test_voter_of_another_provider_is_not_ignored(
    kind: str, client: AsyncOpenAI, called: list[str]
) -> None:
    result = await run(step_of(kind, client), ["anthropic:a"])
    assert "must be the voter 'anthropic:a'" in result.error
    assert not called


@pytest.mark.parametrize("voters", [None, [["openai:a"], ["b"]], ["openai:a", "anthropic:b"]])
def test_llm_checks_its_models_before_any_run(voters: Any) -> None:
    with pytest.raises(InvalidConfig, match="must be"):
        Step("count", llm("{goal}", api_key="key"), vote=voters and Vote(voters=voters))


@pytest.mark.parametrize("kind", ["pydantic_ai", "openai_agents", "langgraph", "strands"])
async def test_diagnosis_replaces_the_model_of_an_agent(
    kind: str, client: AsyncOpenAI, called: list[str]
) -> None:
    prices = {"own": Price(1, 1), "a": Price(1, 1), "y": Price(9, 9)}
    step = Step("count", step_of(kind, client))
    async with wrap(step, store="memory", prices=prices) as coordinator:
        rows = [{"id": number} for number in range(20)]
        batch = coordinator.batch(rows, name="counts", id_column="id", goal="Count").aio
        await batch.run()
        found = await batch.diagnose(second="openai:a", strong="openai:y", sample=0)
    assert (found.plan, found.unmeasured) == ({"count": "vote=Vote([['openai:y']])"}, {})
    assert Counter(called) == {"own": 20, "a": 20, "y": 20}
