"""Queries of a rule about the earlier calls of its step."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence

from agentraft_ray.trace import TracedCall


class IndexedCalls(Sequence[TracedCall]):
    """A trace that can select calls without decoding the others."""

    @abstractmethod
    def with_human_text(self) -> Iterable[TracedCall]:
        """Return the calls that may contain text with the origin "human", oldest first."""
