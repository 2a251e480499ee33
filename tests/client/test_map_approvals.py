"""Tests for runs in `map` that wait for a human."""

from __future__ import annotations

import pytest

from agentraft_ray import InMemoryCheckpointStore, Pipeline, Step, Task, wrap
from agentraft_ray._engine.window import undecided
from agentraft_ray._protocol.records import RunParked, needs_human


@pytest.mark.parametrize(
    ("reasons", "resume_at", "waits_only_for_humans"),
    [
        (("approval:pay",), None, True),
        (("poisoned:claimed 3 times without progress",), None, True),
        (("breaker:provider",), 12.0, False),
        (("approval:pay", "breaker:provider"), 12.0, False),  # The rest of the run continues first.
        (("verifier:pay: it was away",), None, False),  # The verifier is retried automatically.
    ],
)
def test_transient_waits_do_not_need_a_human(
    reasons: tuple[str, ...], resume_at: float | None, waits_only_for_humans: bool
) -> None:
    assert needs_human(RunParked(tuple(reasons), 0.0).waits, resume_at) is waits_only_for_humans


async def test_run_is_undecided_until_inbox_has_decision() -> None:
    store = InMemoryCheckpointStore()
    async with wrap(
        Pipeline([Step("pay", lambda ctx: 1, needs_approval=True)]), store=store
    ) as coordinator:
        ids = [
            (await coordinator.run(Task("pay", id=name))).run_id for name in ("one", "two", "three")
        ]
        assert await undecided(store, ids) == {"one", "two", "three"}
        await coordinator.accept("one", "pay")
        await coordinator.cancel("two")
        assert await undecided(store, ids) == {"three"}
