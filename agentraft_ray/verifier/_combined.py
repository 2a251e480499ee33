"""The base class of verifiers that consist of other verifiers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING

from agentraft_ray.pipeline import Criticality
from agentraft_ray.verifier.base import Verifier

if TYPE_CHECKING:
    from agentraft_ray.verifier._engine_settings import EngineSettings

__all__ = ["CombinedVerifier", "may_call_model"]


class CombinedVerifier(Verifier):
    """A verifier whose requirements and costs are those of its members."""

    @abstractmethod
    def _parts(self) -> Sequence[Verifier]:
        """Return all members."""

    def _parts_for(self, criticality: Criticality) -> Sequence[Verifier]:
        """Return the members that may give the first verdict on a step of this criticality."""
        return self._parts()

    def uses_model(self, criticality: Criticality) -> bool:
        """Return whether steps of this criticality need more than fixed rules."""
        return any(part.uses_model(criticality) for part in self._parts_for(criticality))

    def is_cheap(self, criticality: Criticality) -> bool:
        """Return whether verifying a step of this criticality costs almost nothing."""
        return all(part.is_cheap(criticality) for part in self._parts_for(criticality))

    def missing(self) -> tuple[str, ...]:
        """Return one message for each package or credential that this process lacks."""
        return tuple(dict.fromkeys(line for part in self._parts() for line in part.missing()))

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the settings of the vLLM servers that this verifier needs."""
        return tuple(dict.fromkeys(engine for part in self._parts() for engine in part.engines()))


def may_call_model(verifier: Verifier) -> bool:
    """Return False if all verdicts, including second opinions, come from fixed rules."""
    if isinstance(verifier, CombinedVerifier):
        return any(map(may_call_model, verifier._parts()))
    return any(map(verifier.uses_model, Criticality))
