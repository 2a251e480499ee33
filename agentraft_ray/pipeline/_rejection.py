"""`Rejection`, the rejected output that a retry can repair."""

from dataclasses import dataclass
from typing import Any

from agentraft_ray.taxonomy import ErrorType


@dataclass(frozen=True, slots=True)
class Rejection:
    """A step's rejected output, and the reason for its rejection.

    Attributes:
        output: The output, as plain data if it does not have the step's type. After a parse error,
            it is the model's recorded reply, or None if the call was not recorded.
        error_type: The class of the error.
        hint: The feedback for the model.
        verifier: The name of the verifier, or "step" for a reply that the step could not use.
        count: The number of the step's rejections so far, including this one.
    """

    output: Any
    error_type: ErrorType
    hint: str
    verifier: str
    count: int
