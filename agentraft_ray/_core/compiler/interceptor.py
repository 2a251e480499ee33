"""The variable through which an evaluation takes over the runs that it starts."""

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agentraft_ray._core.worker.journal.interception import Interceptor

current_interceptor: ContextVar[Interceptor | None] = ContextVar(
    "agentraft_interceptor", default=None
)
"""The interceptor of the runs that the calling code starts in this process."""
