"""The rows of `agentraft cluster status`."""

import pytest

from agentraft_ray._cli.cluster import actor_row

IDLE = {"age_s": 125.706502, "cpu_s": 3.2, "draining": 0, "lag_s": 0.001, "pid": 17}


def test_row_has_rounded_times_and_named_counts() -> None:
    row = actor_row("default/worker//0", IDLE | {"running": 2, "queued": 0, "done": 1200})
    assert row == ("worker/0", "ready", "2m06s", "3s", "running: 2, completed: 1,200")


@pytest.mark.parametrize(
    ("statistics", "state"),
    [
        (None, "starting or unresponsive"),
        (IDLE | {"draining": 1}, "draining"),
        (IDLE | {"lag_s": 12.3}, "blocked for 12s"),
    ],
)
def test_unhealthy_actor_is_not_ready(statistics: dict[str, float] | None, state: str) -> None:
    assert actor_row("default/store", statistics)[1] == state
