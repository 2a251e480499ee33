"""Usage and stop reasons in the raw responses of each provider."""

from __future__ import annotations

from typing import Any

import pytest

from agentraft_ray import Price, StepContext, Task
from agentraft_ray.agents._whole.whole_agent import AgentAttempt, ModelCall
from agentraft_ray.agents.adapter import within

ANTHROPIC = {
    "input_tokens": 1,
    "cache_read_input_tokens": 2,
    "cache_creation_input_tokens": 3,
    "output_tokens": 4,
}
BEDROCK = {
    "inputTokens": 1,
    "cacheReadInputTokens": 2,
    "cacheWriteInputTokens": 3,
    "outputTokens": 4,
}
DETAILS = {"cached_tokens": 2, "cache_write_tokens": 3}
RESPONSES = {"input_tokens": 6, "input_tokens_details": DETAILS, "output_tokens": 4}
GEMINI = {
    "prompt_token_count": 6,
    "cached_content_token_count": 2,
    "candidates_token_count": 3,
    "thoughts_token_count": 1,
}
CUT_OFF: dict[str, list[Any]] = {
    "openai without a finish reason": [
        {
            "choices": [],
            "usage": {"prompt_tokens": 6, "prompt_tokens_details": DETAILS, "completion_tokens": 4},
        }
    ],
    "litellm": [
        {
            "choices": [],
            "usage": ANTHROPIC
            | {"prompt_tokens": 6, "prompt_tokens_details": {"cached_tokens": 2}},
        }
    ],
    "responses stream": [
        {"response": {"usage": RESPONSES, "incomplete_details": {"reason": "max_output_tokens"}}}
    ],
    "anthropic": [{"usage": ANTHROPIC, "stop_reason": "max_tokens"}],
    "anthropic stream": [
        {"message": {"usage": ANTHROPIC | {"output_tokens": 1}}},
        {"usage": {"output_tokens": 4}, "delta": {"stop_reason": "max_tokens"}},
    ],
    "bedrock": [{"usage": BEDROCK, "stopReason": "max_tokens"}],
    "bedrock filter": [{"usage": BEDROCK, "stopReason": "content_filtered"}],
    "bedrock stream": [
        {"messageStop": {"stopReason": "max_tokens"}},
        {"metadata": {"usage": BEDROCK}},
    ],
    "adk": [
        {"usage_metadata": GEMINI, "cache_creation_token_count": 3, "finish_reason": "MAX_TOKENS"}
    ],
}


@pytest.mark.parametrize("provider", CUT_OFF)
def test_cut_off_response_is_charged_and_fails_the_attempt(provider: str) -> None:
    ctx = StepContext(
        Task("Go"), prices={"m": Price(input=1e9, cached_input=1e8, cache_write=1e7, output=1e6)}
    )
    call, attempt = ModelCall("", "m"), AgentAttempt()
    for chunk in CUT_OFF[provider]:
        call.observe(chunk)
    with within(ctx):
        call.finish(attempt)
    assert (ctx.cost.tokens, ctx.cost.usd) == (10, 1234)
    assert "cut off" in str(attempt.failure)
