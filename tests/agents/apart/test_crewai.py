"""Tests for the CrewAI adapter, run in a separate environment with older packages."""

from __future__ import annotations

import os
from typing import Any

import pytest

# CrewAI reads them on import.
os.environ |= {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false"}
pytest.importorskip("crewai", reason="CrewAI is tested by `make test-agents`")

from crewai import LLM, Agent, Crew, Process
from crewai import Task as CrewTask
from crewai.tools import tool

from agentraft_ray import NonRetryableError
from agentraft_ray.agents import crewai
from agentraft_ray.pipeline import StepFunction
from tests.agents.whole.whole_agents import MODEL, Tool, Turn, WholeAgentSuite, assert_charged, run

# Ignore the deprecation warnings about CrewAI's own fields.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


class TestCrewAI(WholeAgentSuite):
    streams = False

    def model(self) -> Any:
        model = LLM(f"openai/{MODEL}", base_url=self.server.url, api_key="key", stream=self.streams)
        self.clients.callback(model._get_sync_client().close)
        return model

    def crew(self, book: Tool, *, human_input: bool = False, **options: Any) -> Crew:
        @tool("book")
        def book_room() -> str:
            """Book a room."""
            return book()

        agent = Agent(
            role="clerk",
            goal="book rooms",
            backstory="careful",
            tools=[book_room],
            llm=self.model(),
            max_iter=3,
        )
        task = CrewTask(
            description="{task}", expected_output="a text", agent=agent, human_input=human_input
        )
        return Crew(agents=[agent], tasks=[task], **options)

    def step(self, book: Tool) -> StepFunction:
        return crewai(self.crew(book))

    def test_human_input_is_rejected(self) -> None:
        with pytest.raises(NonRetryableError, match="human_input=True"):
            crewai(self.crew(str, human_input=True))

    async def test_model_calls_of_manager_and_delegate_agents_are_charged(self) -> None:
        delegate = Turn(
            tool="delegate_work_to_coworker",
            arguments={"task": "Book", "context": "None", "coworker": "clerk"},
        )
        self.server.script = lambda body: delegate if len(self.server.bodies) == 1 else Turn()
        assert_charged(
            await run(
                crewai(self.crew(str, process=Process.hierarchical, manager_llm=self.model()))
            ),
            3,
        )


class TestCrewAIStreaming(TestCrewAI):
    streams = True
