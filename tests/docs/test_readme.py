"""The README's examples, with real clients and a scripted model server."""

from __future__ import annotations

import asyncio
import csv
import re
import sys
from pathlib import Path

import pytest
from PIL import Image

from agentraft_ray.testing.model_server import ModelServer, Reply

README = Path(__file__).resolve().parents[2] / "README.md"
# tests/evaluation/training/with_torch/test_classifier.py runs the last example.
LOOP, DOCUMENTS, GUARD, TRAINED = re.findall(
    r"^```python\n(.*?)^```", README.read_text(), re.MULTILINE | re.DOTALL
)

pytestmark = pytest.mark.smoke


async def output_of(code: str, replies: list[Reply], folder: Path) -> str:
    program = folder / "example.py"
    program.write_text(code)
    async with ModelServer(lambda _: replies.pop(0)) as server:
        environment = {
            "OPENAI_API_KEY": "test",
            "OPENAI_BASE_URL": server.base_url("openai"),
            "ANTHROPIC_BASE_URL": server.base_url("anthropic"),
            "PYTHONPATH": str(README.parent),
        }
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, cwd=folder, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await process.communicate()
    assert not replies
    return output.decode()


async def test_check_rolls_back_an_earlier_step(tmp_path: Path) -> None:
    replies = [Reply(verdict={"value": value}) for value in ([100, 30], 70, [100, -30], 70)]
    assert await output_of(LOOP, replies, tmp_path) == "[100, -30] 1\n"


@pytest.mark.parametrize(("total", "status"), [(18.0, "succeeded"), (13.0, "waiting")])
async def test_receipt_ships_if_the_models_agree(total: float, status: str, tmp_path: Path) -> None:
    (tmp_path / "receipts").mkdir()
    Image.new("L", (40, 50)).save(tmp_path / "receipts" / "01.pdf")
    replies = [Reply(verdict={"shop": "Kiosk", "total": value}) for value in (18, total)]
    await output_of(DOCUMENTS, replies, tmp_path)
    (row,) = csv.DictReader((tmp_path / "receipts.csv").read_text().splitlines())
    assert row["status"] == status


async def test_guard_blocks_refunds_beyond_the_total(tmp_path: Path) -> None:
    replies = [
        Reply(tools=(("refund", {"order_id": "A-17", "amount": amount}),))
        for amount in (150, 120, 30)
    ]
    replies += [Reply(text="I refunded 120 EUR.")]
    output = await output_of(GUARD, replies, tmp_path)
    assert output == "I refunded 120 EUR. ['within_total', 'within_total']\n"
