"""The scaling rule that converts a model's queue depth to a number of replicas."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from agentraft_ray.verifier._engine_settings import Scaling

__all__ = ["ReplicaTarget", "merge_scaling", "rescale"]


class ReplicaTarget(NamedTuple):
    """The desired number of replicas of a model, and any pending change.

    `proposed` is the pending replica count, or None. Of the counts that the load has required since
    the time `since_s`, it is the closest to `replicas`.
    """

    replicas: int = 0
    proposed: int | None = None
    since_s: float = 0.0


def rescale(
    target: ReplicaTarget, queue_depth: float, scaling: Scaling, now_s: float
) -> ReplicaTarget:
    """Return the new replica target after one measurement of the queue depth.

    A change takes effect once the load has required it for the whole scaling delay.
    """
    lowest = max(scaling.min_replicas, int(queue_depth > 0))
    if not lowest <= target.replicas <= scaling.max_replicas:
        return ReplicaTarget(min(scaling.max_replicas, max(lowest, target.replicas)))
    needed = min(
        scaling.max_replicas, max(lowest, math.ceil(queue_depth / scaling.target_queue_depth))
    )
    if needed == target.replicas:
        return ReplicaTarget(needed)
    is_up = needed > target.replicas
    if target.proposed is None or (target.proposed > target.replicas) != is_up:
        target = ReplicaTarget(target.replicas, needed, now_s)
    assert target.proposed is not None
    proposed = min(target.proposed, needed) if is_up else max(target.proposed, needed)
    delay_s = scaling.scale_up_after_s if is_up else scaling.scale_down_after_s
    return (
        ReplicaTarget(proposed)
        if now_s - target.since_s >= delay_s
        else target._replace(proposed=proposed)
    )


def merge_scaling(rules: Collection[Scaling]) -> Scaling:
    """Merge the scaling settings of verifiers that share a server, favoring more replicas."""
    return Scaling(
        min_replicas=max(rule.min_replicas for rule in rules),
        max_replicas=max(rule.max_replicas for rule in rules),
        target_queue_depth=min(rule.target_queue_depth for rule in rules),
        scale_up_after_s=min(rule.scale_up_after_s for rule in rules),
        scale_down_after_s=max(rule.scale_down_after_s for rule in rules),
    )
