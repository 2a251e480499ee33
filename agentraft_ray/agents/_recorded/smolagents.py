"""A recorded step that runs an agent of smolagents."""

from collections.abc import Callable, Collection
from typing import Any

from smolagents import AgentText, MultiStepAgent

from agentraft_ray._prompts.inputs import Prompt, prompt_of
from agentraft_ray.agents._adapter import step_function
from agentraft_ray.agents._recorded.step import recorded
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext, StepFunction


def smolagents(
    make: Callable[[], MultiStepAgent],
    prompt: Prompt = prompt_of,
    *,
    read_only: Collection[str] = (),
) -> StepFunction:
    """Return a `recorded` step that runs an agent, and fails if the agent reaches `max_steps`.

    Args:
        make: Creates the agent for each execution.
        prompt: Builds the agent's task from the step context.
        read_only: The names of the MCP tools that change nothing. See `recorded`.
    """

    def run(ctx: StepContext) -> Any:
        result = make().run(prompt(ctx), return_full_result=True)
        if result.state != "success":
            raise NonRetryableError("The agent reached its step limit. Raise max_steps.")
        output = result.output
        return str.__str__(output.to_raw()) if isinstance(output, AgentText) else output

    return step_function(
        recorded(run, read_only=read_only),
        "an agent of smolagents",
        settings=lambda: {"agent": make, "prompt": prompt},
    )
