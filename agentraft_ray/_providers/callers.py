"""The declarations with which calling code changes how its SDK calls are metered."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

from agentraft_ray._providers.hooks.exchange import current_meter, current_recorder
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._util.running_step import assigned


@dataclass
class AdapterCall:
    """A model call of an adapter, whose framework may or may not use a hooked SDK.

    Attributes:
        models: The framework's names for the provider and the model of each candidate.
        metered: The models that were requested through a hooked SDK.
        tokens: The tokens that the meter has charged.
    """

    models: tuple[tuple[str, str], ...]
    metered: set[str] = field(default_factory=set)
    tokens: int = 0
    _charges: list[Callable[[], None]] = field(default_factory=list)
    _is_closed: bool = False

    def on_close(self, charge: Callable[[], None]) -> None:
        """Make a charge when the call ends, so that it is logged together with the result."""
        self._charges.append(charge)
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Make the pending charges. This is thread-safe."""
        self._is_closed = True
        with suppress(IndexError):
            while True:
                self._charges.pop()()

    def covers(self, usage: ModelUsage) -> bool:
        """Return True if the meter charges the call for which a framework reports `usage`."""
        return bool(self.metered) and (
            len(self.models) == 1
            or usage.input_tokens + usage.output_tokens in (0, self.tokens)
            or (usage.requested_model or usage.model).endswith(tuple(self.metered))
        )


current_adapter_call: ContextVar[AdapterCall | None] = ContextVar("agentraft_adapter", default=None)
is_incomplete_allowed: ContextVar[bool] = ContextVar("agentraft_incomplete", default=False)


def allow_incomplete() -> AbstractContextManager[None]:
    """Return a context manager in which direct SDK calls may return incomplete responses.

    By default, a response that is cut off, filtered or refused rejects the step's attempt. Use this
    around calls whose stop reason your code handles, or that set a small token limit on purpose.
    """
    return assigned(is_incomplete_allowed, True)


@contextmanager
def adapter_call(*models: tuple[str, str]) -> Iterator[None]:
    """Return a context manager around a call that an adapter checks and reports itself."""
    with closing(AdapterCall(models)) as call, assigned(current_adapter_call, call):
        yield


@contextmanager
def unmetered() -> Iterator[None]:
    """Hide a verifier's SDK calls from the running step, because the verdict has their cost."""
    with assigned(current_meter, None), assigned(current_recorder, None):
        yield
