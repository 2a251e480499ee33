"""The base class of verifiers that have one fixed pass threshold for all steps."""

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier._base import Verifier

DEFAULT_THRESHOLD = 0.5


class ThresholdVerifier(Verifier):
    """A verifier that passes an output only if its score is at most ``1 - pass_threshold``."""

    _threshold: float

    def _set_threshold(self, pass_threshold: float | None) -> None:
        if pass_threshold is not None and not 0.0 <= pass_threshold <= 1.0:
            raise InvalidConfig(
                f"pass_threshold must be a probability from 0 to 1, got {pass_threshold}."
            )
        self._threshold = DEFAULT_THRESHOLD if pass_threshold is None else float(pass_threshold)

    @property
    def pass_threshold(self) -> float:
        """The lowest confidence that passes."""
        return self._threshold
