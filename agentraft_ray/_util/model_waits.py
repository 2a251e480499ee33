"""The hook through which a step stops its clock while a request waits for its model."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

around_model_waits: ContextVar[Callable[[], AbstractContextManager[None]]] = ContextVar(
    "agentraft_model_waits", default=nullcontext
)
"""The context in which a request waits for a self-hosted model, or for a write to a prompt cache.

A step stops its clock there.
"""
