"""The README's example, with a real PydanticAI agent and a scripted model server."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

import pytest

from agentraft_ray.testing.model_server import ModelServer, Reply

README = Path(__file__).resolve().parents[2] / "README.md"


@pytest.mark.smoke
async def test_example_blocks_a_refund_and_rejects_an_invented_number(tmp_path: Path) -> None:
    replies = [
        Reply(tools=(("refund", {"order_id": "A-17", "amount": 150}),)),
        Reply(tools=(("refund", {"order_id": "A-17", "amount": 120}),)),
        Reply(text="I refunded 120 EUR, and added a voucher of 35 EUR."),
        Reply(text="I refunded 120 EUR."),
    ]
    program = tmp_path / "example.py"
    program.write_text(
        re.findall(r"^```python\n(.*?)^```", README.read_text(), re.MULTILINE | re.DOTALL)[0]
    )
    async with ModelServer(lambda _: replies.pop(0)) as server:
        environment = {
            "OPENAI_API_KEY": "test",
            "OPENAI_BASE_URL": server.base_url("openai"),
            "PYTHONPATH": str(README.parent),
        }
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, cwd=tmp_path, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
    assert output.decode() == "I refunded 120 EUR. ['within_total']\n"
    assert not replies
