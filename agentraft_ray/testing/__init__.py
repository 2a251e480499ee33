"""Replay tests for pipelines, and a scripted model server."""

from typing import TYPE_CHECKING

from agentraft_ray._util.exports import exports

if TYPE_CHECKING:
    from agentraft_ray.testing.replay import (
        ReplayedRun,
        SideEffects,
        check_replay,
        interrupt_at_call,
    )

__all__ = ["ReplayedRun", "SideEffects", "check_replay", "interrupt_at_call"]

if not TYPE_CHECKING:
    __getattr__, __dir__ = exports(
        __name__, {"replay": "ReplayedRun SideEffects check_replay interrupt_at_call"}
    )
