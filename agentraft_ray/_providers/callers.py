"""The declarations with which calling code changes how its SDK calls are metered."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar

from agentraft_ray._providers.hooks.exchange import current_meter, current_recorder
from agentraft_ray._util.running_step import assigned

is_incomplete_allowed: ContextVar[bool] = ContextVar("agentraft_incomplete", default=False)


def allow_incomplete() -> AbstractContextManager[None]:
    """Return a context manager in which direct SDK calls may return incomplete responses.

    By default, a response that is cut off, filtered or refused rejects the step's attempt. Use this
    around calls whose stop reason your code handles, or that set a small token limit on purpose.

    A response without a stop reason is incomplete too. OpenAI's background responses are not
    checked.
    """
    return assigned(is_incomplete_allowed, True)


@contextmanager
def suspend_metering() -> Iterator[None]:
    """Hide a verifier's SDK calls from the running step, because the verdict has their cost."""
    with assigned(current_meter, None), assigned(current_recorder, None):
        yield


called_provider: ContextVar[str] = ContextVar("agentraft_called_provider", default="")
"""The provider that our own client is calling. A request shows only whose format it uses."""
