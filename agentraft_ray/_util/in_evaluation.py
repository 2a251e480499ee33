"""Checks that prevent real side effects and durable runs during a fault injection evaluation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from agentraft_ray.errors import NonRetryableError

__all__ = ["evaluation_process", "in_evaluation", "reject_in_evaluation", "reject_real_effect"]

in_evaluation: ContextVar[bool] = ContextVar("agentraft_in_evaluation", default=False)
"""Whether the calling code belongs to a step that is being evaluated."""

_is_evaluation_process = False


@contextmanager
def evaluation_process() -> Iterator[None]:
    """Mark the whole process as running an evaluation.

    Unlike `in_evaluation`, this also covers threads that do not inherit a step's context.
    """
    global _is_evaluation_process  # noqa: PLW0603
    _is_evaluation_process = True
    try:
        yield
    finally:
        _is_evaluation_process = False


def reject_real_effect(name: str) -> None:
    """Raise NonRetryableError during an evaluation, in which side effects must not run."""
    if _is_evaluation_process or in_evaluation.get():
        raise NonRetryableError(
            f"The effect {name!r} must not run during an evaluation. Pass the step's own context "
            "to the effect so that it can be stubbed, and start other pipelines with ctx.run."
        )


def reject_in_evaluation(action: str) -> None:
    """Raise NonRetryableError if called from a step that is running in an evaluation."""
    if in_evaluation.get():
        raise NonRetryableError(
            f"an evaluated step must not {action}. Start other pipelines with ctx.run."
        )
