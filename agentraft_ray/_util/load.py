"""The notices from a row's calls, by which a batch adapts its concurrency and its status."""

from typing import Literal

import msgspec

from agentraft_ray._util.outages import Outage, causes_of, http_response_of
from agentraft_ray.taxonomy import FaultKind

_NEAR_TIMEOUT = 0.5
_PROBLEMS = {
    FaultKind.CONNECTION: "cannot be reached",
    FaultKind.TIMEOUT: "does not respond in time",
    FaultKind.SERVER_ERROR: "reports an internal error",
    FaultKind.OVERLOADED: "is overloaded",
    FaultKind.RATE_LIMITED: "reports that its rate limit is exceeded",
    FaultKind.QUOTA: "reports that the credit or quota is used up",
    FaultKind.AUTH: "rejects the credentials",
}


class OutageNotice(msgspec.Struct, frozen=True):
    """A call that has found its service unavailable. It quotes no data.

    Attributes:
        step: The call's step, or "" if the call still waits for its reply.
        error: The HTTP status, or else the class of the innermost exception.
        delay_s: The time until the call is tried again, or 0 if that is unknown.
    """

    step: str
    outage: Outage
    error: str
    delay_s: float = 0.0

    @classmethod
    def of(
        cls, step: str, outage: Outage, error: BaseException | None, delay_s: float = 0.0
    ) -> OutageNotice:
        """Return the notice for the error of a call."""
        causes = [] if error is None else [*causes_of(error)]
        response = next(filter(None, map(http_response_of, causes)), None)
        name = type(causes[-1]).__name__ if causes else ""
        return cls(step, outage, f"HTTP {response[0]}" if response else name, delay_s)

    def __str__(self) -> str:
        address = f" at {self.outage.endpoint}" if self.outage.endpoint else ""
        problem = _PROBLEMS.get(self.outage.kind, "cannot be used")
        if not self.step and not self.outage.has_answered:
            return f"The service{address} has not replied yet. A first reply can take minutes."
        return f"The service{address} {problem}{f' ({self.error})' if self.error else ''}."


LoadNotice = Literal["overload", "slow"] | OutageNotice
"""A call was refused or has timed out, was near its timeout, or must wait."""


def is_near_timeout(seconds: float, timeout_s: float | None) -> bool:
    """Return True if a call has used more than half of its timeout."""
    return timeout_s is not None and seconds > _NEAR_TIMEOUT * timeout_s
