"""The text of a result's `error`, without the names and notes of reviewers.

Services forward that text to their users. The log keeps the whole text for reviewers and operators.
"""

import re

from msgspec.structs import replace

from agentraft_ray._core.protocol.data.values import ErrorInfo
from agentraft_ray._core.protocol.data.waits import Wait

# The phrases with which the protocol quotes a decision. A child's text can be part of its parent's,
# and logs store these texts, so they are recognized here instead of being built differently.
_REVIEW = re.compile(
    r" denied the output| sent it back: | has corrected its output| was not allowed to run: "
    r"| has (?:refused|accepted|rejected|edited) an earlier |Earlier, .* answered \""
)


def describe_ending(error: ErrorInfo) -> str:
    """Return the message of the error with which a run has ended."""
    if error.kind == "RunCancelled" and error.message.startswith("cancelled by "):
        return error.message if error.fields.get("by_parent") else "cancelled by a command"
    if not _REVIEW.search(error.message):
        return error.message
    step = f"step {error.fields['step']!r}" if "step" in error.fields else "the run"
    if error.kind == "ApprovalDenied":
        return f"{step} was not allowed to run"
    if "rejection" in error.fields:
        return f"{step}: a reviewer denied the output"
    return f"{step} has failed after a reviewer's decision"


def without_review(wait: Wait) -> Wait:
    """Return a wait without its message if that quotes a decision."""
    if not _REVIEW.search(str(wait)):
        return wait
    return replace(wait, message="a reviewer has decided on it before")
