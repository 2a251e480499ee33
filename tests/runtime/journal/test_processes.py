"""A journal is replayed by another process, from a real store."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import agentraft_ray

PROGRAM = """
import asyncio
from dataclasses import dataclass
from pathlib import Path

from agentraft_ray import Pipeline, RulesVerifier, Task, wrap
from agentraft_ray.errors import CallFailed

class Declined(Exception):
    pass

@dataclass
class Quote:
    price: int

def charge():
    print("charge")
    raise Declined

def quote(ctx) -> Quote | None:
    print("quote")
    return Quote(900)

def buy(ctx):
    price = ctx.run(Pipeline([quote], "quote"), Task("Quote")).price
    try:
        ctx.call(charge)
    except CallFailed as failed:
        return f"{price}, declined: {isinstance(failed.__cause__, Declined)}, {ctx.ask('What now?')}"

async def main():
    async with wrap(Pipeline([buy]), store=Path("store"), verifier=RulesVerifier()) as coordinator:
        await coordinator.run(Task("Buy", id="r"))
        if __name__ != "__main__":
            await coordinator.answer("r", "give up")
            print((await coordinator.resume("r")).output)

asyncio.run(main())
"""


def test_run_of_a_script_is_resumed_by_importing_it(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    env = os.environ | {"PYTHONPATH": str(Path(agentraft_ray.__file__).parent.parent)}

    def python(*arguments: str) -> list[str]:
        return subprocess.check_output([sys.executable, *arguments], cwd=tmp_path, env=env, text=True, timeout=120).splitlines()

    assert python("shop.py") == ["quote", "charge"]
    assert python("-c", "import shop") == ["900, declined: True, give up"]
