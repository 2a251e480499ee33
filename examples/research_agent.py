"""A research agent that is killed at its fifth tool call and resumes without repeating a call.

    python -m examples.research_agent

The agent uses PydanticAI (``pip install '.[pydantic-ai,openai]'``) and a scripted local model
server.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

import click
from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from agentraft_ray import Pipeline, RulesVerifier, Step, Task, wrap
from agentraft_ray.agents import pydantic_ai
from agentraft_ray.pipeline import StepFunction
from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply

_SOURCES = ("census", "map", "chronicle", "weather", "railway", "museum")
_KILLED_AT = 5


def researcher(client: AsyncOpenAI, bill: Path) -> StepFunction:
    """Build an ordinary PydanticAI agent and wrap it as a step function."""

    def read(source: str) -> str:
        """Read a source. Each call costs money."""
        paid = bill.read_text().splitlines()
        if len(paid) == _KILLED_AT - 1 and not bill.with_name("killed").exists():
            bill.with_name("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        with bill.open("a") as file:
            file.write(f"{source}\n")
        return f"what the {source} says"

    return pydantic_ai(
        Agent(OpenAIChatModel("small", provider=OpenAIProvider(openai_client=client)), tools=[read])
    )


async def research(model_url: str, root: Path) -> None:
    """Start or resume the agent's run in this process, and print its result."""
    async with AsyncOpenAI(base_url=model_url, api_key="none") as client:
        pipeline = Pipeline([Step("research", researcher(client, root / "bill"))], name="research")
        async with wrap(pipeline, store=root / "store", verifier=RulesVerifier()) as coordinator:
            result = await coordinator.run(Task("Write about Paris", id="paris"))
    print(result.output if result.success else result.error)


def model(request: ProviderRequest) -> Reply:
    """Act as a model that reads each source in turn and then writes its answer."""
    found = [
        message["content"] for message in request.body["messages"] if message["role"] == "tool"
    ]
    if len(found) < len(_SOURCES):
        return Reply(tools=(("read", {"source": _SOURCES[len(found)]}),))
    return Reply(text=f"Paris, after {len(found)} sources.")


async def measure() -> tuple[int, Counter[str], Counter[int]]:
    """Run the agent, restarting its process after a kill.

    Return the number of processes, the paid calls per source and the model requests per turn.
    """
    with tempfile.TemporaryDirectory(prefix="ag") as directory:
        root, processes = Path(directory), 0
        (root / "bill").touch()
        async with ModelServer(model) as server:
            code = -signal.SIGKILL
            while code == -signal.SIGKILL:
                processes += 1
                process = await asyncio.create_subprocess_exec(
                    sys.executable,
                    "-m",
                    "examples.research_agent",
                    "--model",
                    server.base_url("openai"),
                    "--directory",
                    directory,
                )
                code = await process.wait()
            requests = Counter(
                sum(message["role"] == "tool" for message in request.body["messages"])
                for request in server.requests
            )
        return processes, Counter((root / "bill").read_text().splitlines()), requests


@click.command()
@click.option("--model", hidden=True)
@click.option("--directory", type=click.Path(path_type=Path), hidden=True)
@click.help_option("-h", "--help")
@click.pass_context
def main(ctx: click.Context, model: str | None, directory: Path | None) -> None:
    """Kill a research agent at its fifth tool call, and resume it.

    The exit code is 0 if no call was paid for twice.
    """
    if model and directory:  # These options select the subprocess mode, which runs the agent.
        asyncio.run(research(model, directory))
        ctx.exit(0)
    processes, paid, requests = asyncio.run(measure())
    print(f"processes      {processes}, the first was killed at tool call {_KILLED_AT}")
    print(f"tool calls     {paid.total()}, at most {max(paid.values(), default=0)} per source")
    print(
        f"model requests {requests.total()}, at most {max(requests.values(), default=0)} per turn"
    )
    ctx.exit(0 if processes == 2 and set(paid.values()) == set(requests.values()) == {1} else 1)


if __name__ == "__main__":
    main()
