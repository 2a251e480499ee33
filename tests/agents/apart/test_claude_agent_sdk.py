"""The cost of the Claude Agent SDK, which calls its model from another process."""

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("claude_agent_sdk", reason="This SDK is tested by `make test-agents`")

from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, query

from agentraft_ray import Budget, StepContext, recorded
from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded.shop import TOKENS, Shop


def agent(shop: Shop, home: Path, *, reports: bool = False) -> Any:
    shop.server.script = lambda _: Reply(text="Noon.")
    settings = {
        "ANTHROPIC_API_KEY": "key",
        "ANTHROPIC_BASE_URL": shop.server.address,
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "CLAUDE_CONFIG_DIR": str(home),
        "HOME": str(home),
    }
    options = ClaudeAgentOptions(tools=[], setting_sources=[], cwd=home, env=settings)

    @recorded
    async def answer(ctx: StepContext) -> str | None:
        messages = [message async for message in query(prompt=ctx.task.goal, options=options)]
        [result] = [message for message in messages if isinstance(message, ResultMessage)]
        if reports and result.usage:
            tokens = result.usage["input_tokens"] + result.usage["output_tokens"]
            ctx.spend(tokens=tokens, usd=result.total_cost_usd)
        return result.result

    return answer


async def test_cost_is_unknown(
    shop: Shop, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    result = await shop.run(agent(shop, tmp_path))
    assert (result.output, result.cost.usd, len(shop.sent)) == ("Noon.", None, 1), result.error
    assert "its cost is unknown" in caplog.text


async def test_budget_rejects_the_step(shop: Shop, tmp_path: Path) -> None:
    result = await shop.run(agent(shop, tmp_path), budget=Budget(usd=10))
    assert "its cost is unknown" in str(result.error)


async def test_step_may_report_the_usage(shop: Shop, tmp_path: Path) -> None:
    result = await shop.run(agent(shop, tmp_path, reports=True), budget=Budget(usd=10))
    assert (result.output, result.cost.tokens) == ("Noon.", TOKENS * len(shop.sent)), result.error
    assert result.cost.usd
