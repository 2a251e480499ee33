"""Rejects the operations through which an evaluated step would escape its evaluation."""

from __future__ import annotations

from contextvars import ContextVar

from agentraft_ray.errors import NonRetryableError

__all__ = ["in_evaluation", "reject_in_evaluation"]

in_evaluation: ContextVar[bool] = ContextVar("agentraft_in_evaluation", default=False)
"""Whether the calling code belongs to a step that is being evaluated."""


def reject_in_evaluation(action: str, fix: str = "Start other pipelines with ctx.run.") -> None:
    """Raise NonRetryableError if the calling code belongs to an evaluated step."""
    if in_evaluation.get():
        raise NonRetryableError(f"an evaluated step must not {action}. {fix}")
