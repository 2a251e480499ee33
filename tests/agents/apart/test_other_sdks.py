"""Model SDKs that turn any exception of their HTTP client into a connection error."""

from typing import Any

import pytest

pytest.importorskip("groq", reason="These SDKs are tested by `make test-agents`")

import aiobotocore.session
import groq
import httpx

from agentraft_ray import StepContext, recorded
from agentraft_ray.testing.model_server import Reply
from tests.agents.recorded.shop import GOAL, TOKENS, Shop


async def ask_groq(address: str) -> Any:
    async def remove_prefix(request: httpx.Request) -> None:
        request.url = request.url.copy_with(path=request.url.path.removeprefix("/openai"))

    async with httpx.AsyncClient(event_hooks={"request": [remove_prefix]}) as http:
        client = groq.AsyncGroq(api_key="key", base_url=address, http_client=http)
        reply = await client.chat.completions.create(
            model="m", messages=[{"role": "user", "content": GOAL}]
        )
    return reply.choices[0].message.content


async def ask_aiobotocore(address: str) -> Any:
    async with aiobotocore.session.get_session().create_client(
        "bedrock-runtime",
        "us-east-1",
        endpoint_url=address,
        aws_access_key_id="test",
        aws_secret_access_key="test",
    ) as client:
        reply = await client.converse(
            modelId="m", messages=[{"role": "user", "content": [{"text": GOAL}]}]
        )
    return reply["output"]["message"]["content"][0]["text"]


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize(("ask", "stop"), [(ask_groq, "length"), (ask_aiobotocore, "max_tokens")])
async def test_cut_off_reply_is_not_retried_by_the_sdk(
    shop: Shop, ask: Any, stop: str, is_recorded: bool
) -> None:
    async def step(ctx: StepContext) -> str:
        return f"{await ask(shop.server.address)} {ctx.hint}"

    replies = iter([Reply(text="At", stop=stop)])
    shop.server.script = lambda _: next(replies, Reply(text="Noon."))
    result = await shop.run(recorded(step) if is_recorded else step)
    assert str(result.output).startswith("Noon. Your reply was cut off"), result.error
    assert (len(shop.sent), result.cost.tokens) == (2, 2 * TOKENS)
