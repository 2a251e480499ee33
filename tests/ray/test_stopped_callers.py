"""Tests that a stopped caller suspends its run and the run's children on a cluster."""

from __future__ import annotations

import asyncio
import uuid
from pathlib import Path

import pytest

from agentraft_ray import wrap
from agentraft_ray.cluster import Cluster
from tests.engine.test_stopped_callers import Payments

pytestmark = pytest.mark.ray


@pytest.mark.parametrize("depth", [0, 2])
async def test_cancelled_caller_suspends_the_tree(
    cluster: Cluster, tmp_path: Path, depth: int
) -> None:
    payments = Payments(tmp_path)
    async with asyncio.timeout(120), wrap(payments.pipeline(depth), cluster=cluster) as coordinator:
        await payments.check_cancelled_run(coordinator, uuid.uuid4().hex)


async def test_cancelled_batch_stops_its_rows(cluster: Cluster, tmp_path: Path) -> None:
    payments = Payments(tmp_path)
    async with asyncio.timeout(120), wrap(payments.pipeline(1), cluster=cluster) as coordinator:
        await payments.check_cancelled_batch(coordinator, uuid.uuid4().hex)
