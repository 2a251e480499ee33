"""Tests for the default number of workers."""

from __future__ import annotations

import pytest

from agentraft_ray.cluster._ray_session import default_workers
from agentraft_ray.cluster._settings import settings_of


@pytest.mark.parametrize(
    ("free_cpus", "worker_cpus", "expected"),
    [
        ([2], 0.5, 2),
        ([4], 0.5, 4),
        ([32, 32], 0.5, 8),
        ([0.9], 0.5, 1),
        ([], 0.5, 1),
        ([4], 1, 3),
        ([3, 3, 3], 2, 3),
        ([4], 0, 4),
    ],
)
def test_default_workers_fit_the_free_cpus(
    free_cpus: list[float], worker_cpus: float, expected: int
) -> None:
    assert default_workers(settings_of(worker_cpus=worker_cpus), free_cpus) == expected


@pytest.mark.parametrize("cpus", [2, 3, 4, 16])
def test_defaults_leave_a_whole_cpu_for_ray_data(cpus: int) -> None:
    settings = settings_of()
    assert (
        cpus - default_workers(settings, [cpus]) * settings.worker_cpus - settings.verifier_cpus
        >= 1
    )
