"""The README's examples, with real clients and a scripted model server."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

import pytest

from agentraft_ray.testing.model_server import ModelServer, Reply

README = Path(__file__).resolve().parents[2] / "README.md"
VOTE, GUARD = re.findall(r"^```python\n(.*?)^```", README.read_text(), re.MULTILINE | re.DOTALL)

pytestmark = pytest.mark.smoke


async def output_of(code: str, replies: list[Reply], folder: Path) -> str:
    program = folder / "example.py"
    program.write_text(code)
    async with ModelServer(lambda _: replies.pop(0)) as server:
        environment = {
            "OPENAI_API_KEY": "test",
            "OPENAI_BASE_URL": server.base_url("openai"),
            "PYTHONPATH": str(README.parent),
        }
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, cwd=folder, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
    assert not replies
    return output.decode()


async def test_vote_escalates_after_a_disagreement(tmp_path: Path) -> None:
    replies = [*(Reply(text=f"{total} EUR") for total in (10, 18, 18, 18))]
    assert await output_of(VOTE, replies, tmp_path) == "succeeded 18 EUR\n"


async def test_guard_blocks_refunds_beyond_the_total(tmp_path: Path) -> None:
    replies = [
        Reply(tools=(("refund", {"order_id": "A-17", "amount": amount}),))
        for amount in (150, 120, 30)
    ]
    replies += [Reply(text="I refunded 120 EUR.")]
    output = await output_of(GUARD, replies, tmp_path)
    assert output == "I refunded 120 EUR. ['within_total', 'within_total']\n"
