"""The base class of verifiers that consist of other verifiers."""

# `inspect.signature` would fail on the names that only type checkers import.
from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from agentraft_ray._util.members import id_of
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Criticality
from agentraft_ray.verifier._base import Verifier, settable

if TYPE_CHECKING:
    from agentraft_ray._serving.settings import EngineSettings


_DEFAULT_TIMEOUT_S = Limits().verifier_timeout_s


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

    def _may_read_goal(self, criticality: Criticality) -> bool:
        return any(part._may_read_goal(criticality) for part in self._parts_for(criticality))

    @settable
    def is_judge(self) -> bool:
        """Whether a model gives the verdicts of any member."""
        return any(part.is_judge for part in self._parts())

    def missing(self) -> tuple[str, ...]:
        """Return one message for each package or credential that this process lacks."""
        return tuple(dict.fromkeys(line for part in self._parts() for line in part.missing()))

    def needed_time_s(self) -> float:
        """Return the longest time that a member needs."""
        return max((part.needed_time_s() for part in self._parts()), default=0.0)

    def engines(self) -> tuple[EngineSettings, ...]:
        """Return the settings of the vLLM servers that this verifier needs."""
        return tuple(dict.fromkeys(engine for part in self._parts() for engine in part.engines()))


def leaves_of(verifier: Verifier) -> Iterator[Verifier]:
    """Yield the members of a verifier, at any depth, that have no members themselves."""
    if isinstance(verifier, CombinedVerifier):
        for part in verifier._parts():
            yield from leaves_of(part)
    else:
        yield verifier


def member_id(verifier: Verifier) -> str:
    """Return the id of a verifier in `VerificationResult.skipped`."""
    return id_of(verifier.identity)


def members_with(ids: Collection[str], verifier: Verifier) -> Iterator[Verifier]:
    """Yield the members of a verifier, at any depth, that have one of these ids."""
    if isinstance(verifier, CombinedVerifier):
        for part in verifier._parts():
            if member_id(part) in ids:
                yield part
            else:
                yield from members_with(ids, part)


def checks_of(verifier: Verifier, criticality: Criticality) -> Iterator[Verifier]:
    """Yield the largest parts of a verifier that contain no judge."""
    if not verifier.is_judge:
        yield verifier
    elif isinstance(verifier, CombinedVerifier):
        for part in verifier._parts_for(criticality):
            yield from checks_of(part, criticality)


def may_call_model(verifier: Verifier) -> bool:
    """Return False if all verdicts, including second opinions, come from fixed rules."""
    if isinstance(verifier, CombinedVerifier):
        return any(map(may_call_model, verifier._parts()))
    return any(map(verifier.uses_model, Criticality))


def verdict_timeout_s(limit_s: float, *verifiers: Verifier) -> float:
    """Return the user's `Limits.verifier_timeout_s`, or else a limit that suits the verifiers."""
    if limit_s != _DEFAULT_TIMEOUT_S:
        return limit_s
    return max(limit_s, *(verifier.needed_time_s() for verifier in verifiers))
