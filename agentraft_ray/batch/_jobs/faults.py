"""The handling of a provider's errors while a batch submits and collects jobs.

If the provider's queue is full, the batch waits for its earlier jobs. Without any, it tries smaller
jobs on OpenAI, and then waits as for an unavailable provider. A job whose size the provider rejects
is halved.
"""

import time

from agentraft_ray._providers import ProviderConfig, without_secrets
from agentraft_ray._providers.base import fault_of
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import AgentRaftError, VerifierUnavailable
from agentraft_ray.taxonomy import Advice, FaultKind, VerifierFault


class JobsStoppedError(Exception):
    """The batch must pause, or has paused. `args` are the reason and the provider's message."""


def provider_fault(error: Exception, config: ProviderConfig) -> VerifierFault:
    """Classify the error of an SDK. Errors of our own, such as those of the store, are raised."""
    if isinstance(error, AgentRaftError) and not isinstance(error, VerifierUnavailable):
        raise error
    fault = fault_of(error, config.endpoint)
    message = without_secrets(fault.message, config)
    return VerifierFault(fault.kind, message, config.endpoint, None, fault.status)


def is_transient(fault: VerifierFault) -> bool:
    """Return whether the same call may succeed later. A download may end in mid-line."""
    return fault.kind.advice in (Advice.AGAIN, Advice.WAIT) or fault.kind is FaultKind.MALFORMED


class Patience:
    """The limit on the time for which one action may fail, in seconds."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._since: float | None = None

    @property
    def waited_s(self) -> float:
        """The seconds since the first of the latest faults."""
        return 0.0 if self._since is None else time.monotonic() - self._since

    def reset(self) -> None:
        """Note that the action has succeeded, or has a reason to take longer."""
        self._since = None

    def tolerate(self, fault: VerifierFault, action: str) -> None:
        """Raise JobsStoppedError unless the action should be repeated after this fault."""
        self._since = self._since or time.monotonic()
        if not is_transient(fault) or self.waited_s > self._timeout_s:
            raise JobsStoppedError(
                f"The batch cannot {action} ({fault.kind.value}). Fix the cause and run it again, "
                "or give up its open jobs with provider_jobs=False (--no-provider-jobs).",
                fault.message,
            )
        warn_once("A batch waits for %s, which is unavailable for jobs.", fault.source)
