"""LlamaIndex as a whole-agent step, in a separate environment."""

# No postponed annotations here: LlamaIndex reads the classes in the signatures of steps.
from typing import Any

import pytest

pytest.importorskip("llama_index.core", reason="LlamaIndex is tested by `make test-agents`")

from llama_index.core.agent.workflow import AgentWorkflow, FunctionAgent
from llama_index.core.tools import FunctionTool
from llama_index.llms.openai import OpenAI
from openai import AsyncOpenAI
from workflows import Workflow, step
from workflows.events import HumanResponseEvent, InputRequiredEvent, StartEvent, StopEvent

from agentraft_ray.agents import llama_index
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import StepFunction
from tests.agents.whole.whole_agents import MODEL, Tool, Turn, WholeAgentSuite, assert_charged, run

# LlamaIndex reads every attribute of its agents.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


class TestLlamaIndex(WholeAgentSuite):
    streams = False

    def model(self) -> OpenAI:
        client = AsyncOpenAI(base_url=self.server.url, api_key="key")
        self.clients.push_async_callback(client.close)
        return OpenAI(MODEL, api_key="key", api_base=self.server.url, async_openai_client=client)

    def agent(self, name: str = "booker", **options: Any) -> FunctionAgent:
        return FunctionAgent(
            name=name, description=name, llm=self.model(), streaming=self.streams, **options
        )

    def step(self, book: Tool) -> StepFunction:
        return llama_index(
            self.agent(tools=[FunctionTool.from_defaults(book, "book", "Book a room.")]),
            max_iterations=3,
        )

    async def test_agents_that_hand_off_are_charged(self) -> None:
        handoff = Turn(tool="handoff", arguments={"to_agent": "clerk", "reason": "a booking"})
        self.server.script = lambda body: handoff if len(self.server.bodies) == 1 else Turn()
        result = await run(
            llama_index(
                AgentWorkflow([self.agent("triage"), self.agent("clerk")], root_agent="triage")
            )
        )
        assert result.output == "Booked.", result.error
        assert_charged(result, 2)

    async def test_completion_in_a_custom_workflow_is_charged_once(self) -> None:
        model, self.server.script = self.model(), lambda body: Turn()

        class Completing(Workflow):
            @step
            async def complete(self, event: StartEvent) -> StopEvent:
                return StopEvent(result={"text": (await model.acomplete(event.user_msg)).text})

        result = await run(llama_index(Completing()))
        assert result.output == {"text": "Booked."}, result.error
        assert_charged(result, 1)

    @pytest.mark.parametrize(
        "options", [{"early_stopping_method": "generate"}, {"memory": object()}]
    )
    def test_unsupported_option_is_rejected(self, options: dict[str, Any]) -> None:
        with pytest.raises(InvalidConfig, match=next(iter(options))):
            llama_index(self.agent(), **options)


class TestLlamaIndexStreaming(TestLlamaIndex):
    streams = True


async def test_request_for_human_input_fails_the_step() -> None:
    class Asking(Workflow):
        @step
        async def ask(self, event: StartEvent) -> InputRequiredEvent:
            return InputRequiredEvent(prefix="By boat?")

        @step
        async def end(self, event: HumanResponseEvent) -> StopEvent:
            return StopEvent(result=event.response)

    assert "InputRequiredEvent is not supported" in str((await run(llama_index(Asking()))).error)
