"""The message that tells a model why its previous answer was rejected."""

from __future__ import annotations

from agentraft_ray._worker.step_journal import journal_of
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import REJECTION_NOTICE

__all__ = ["correction", "describe_rejection"]


def correction(ctx: StepContext) -> str | None:
    """Return feedback for the model on the step's latest rejected output, or None.

    Later attempts that end in an error or a timeout do not change this feedback.
    """
    feedback = None if ctx.host is None else journal_of(ctx).feedback
    return None if feedback is None else describe_rejection(feedback[1])


def describe_rejection(hint: str) -> str:
    """Return the message that tells a model that its answer was rejected, followed by `hint`."""
    return f"{REJECTION_NOTICE} Do better this time: {hint}"
