"""The lines of an exported JSONL file."""

import json
from pathlib import Path

from agentraft_ray import Step
from tests.batch.shop import batch_of, coordinator_of


async def test_cells_are_read_back_from_one_line(tmp_path: Path) -> None:
    row = {
        "id": 2**64 - 1,
        "text": 'Köln "\\\n\r\0',
        "numbers": [1e16, 1e-7, 2.0, -0.0, 0.1],
        "nested": {"empty": {}, "flags": [True, None]},
    }
    async with coordinator_of(Step("greet", lambda _: "Hello.")) as shop:
        await batch_of(shop, [row]).run(output=tmp_path / "out.jsonl")
    [line] = (tmp_path / "out.jsonl").read_bytes().splitlines()
    results = {"output": "Hello.", "status": "succeeded", "reason": None}
    assert repr(json.loads(line)) == repr(row | results)
    assert '"text": "Köln' in line.decode()
