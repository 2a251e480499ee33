"""Generated graphs with checked nodes give LangGraph's results. See `list_seeds` for more seeds."""

from functools import partial

import pytest
from openai import AsyncOpenAI

from agentraft_ray.testing.model_server import ModelServer

pytest.register_assert_rewrite("tests.agents.langgraph.generated.trials")

from tests.agents.langgraph.generated import trials  # noqa: E402

FORMER_FAILURES = (29, 51, 1131, 2171, 6089)


@trials.allows_warning
@pytest.mark.parametrize("seed", trials.list_seeds([*range(10), *FORMER_FAILURES]))
async def test_graph_agrees_with_langgraph(seed):
    script = trials.Script()
    async with (
        ModelServer(script) as server,
        AsyncOpenAI(base_url=server.base_url("openai"), api_key="unused") as client,
    ):
        trial = trials.Trial(seed, partial(trials.ask, client))
        state, items, requests = await trial.run_bare(script)
        generator = trial.generate()
        match trial.scenario:
            case "kill":
                output = await trials.run_with_kill(trial, generator, script, len(requests))
            case "release":
                output = await trials.run_with_release(trial, generator)
            case "edit":
                output = await trials.run_with_edited_checks(trial, generator, len(requests))
            case _:
                output = await trials.run_once(trial, generator)
    assert output == state
    assert trials.list_items(generator) == items
    trial.compare_requests(script, requests)
