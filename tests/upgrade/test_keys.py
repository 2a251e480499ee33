"""A run that release 0.5 has rolled back keeps the idempotency key that it has sent since."""

from __future__ import annotations

import pytest

from agentraft_ray import OutputRejected, StepContext
from agentraft_ray._protocol import blame
from agentraft_ray._protocol.records import RolledBack
from tests.engine.payable import answer
from tests.worker.helpers import TASK, coordinator_for

# The keys that 0.5.0 gives step "key" of run "r", before and after a rollback.
FIRST, SECOND = "38d938683605b794aee163f5e9c0bbbc", "9afbbc3e498c8113e65831faef37d874"


async def test_key_after_an_old_rollback_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []

    def read(ctx: StepContext) -> str:
        return f"draft {len(keys)}"

    async def key(ctx: StepContext) -> str:
        keys.append(ctx.idempotency_key)
        if len(keys) < 3:
            raise OutputRejected("Read it again.", blame="read")
        return "paid"

    async with coordinator_for(read, key) as coordinator:
        await coordinator.run(TASK)
        with monkeypatch.context() as old_release:
            old_release.setattr(blame, "RolledBack", lambda keeps_keys, **old: RolledBack(**old))
            await answer(coordinator, "yes")
        assert (await answer(coordinator, "yes")).success
        assert (await coordinator.resume(await coordinator.fork("r", "key"))).success
    assert keys == [FIRST, SECOND, SECOND, SECOND]
