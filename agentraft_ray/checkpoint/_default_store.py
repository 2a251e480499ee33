"""The store of a program that has chosen none, and the rule for effects in it."""

from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Limits


class StoreNotChosen(InvalidConfig):
    """The error for an effect that a restarted program would repeat."""


class DefaultStore(InMemoryCheckpointStore):
    """The in-memory store that `wrap` uses if neither its arguments nor the settings name one.

    A run's own id promises that a second start repeats no effect. This store cannot keep that
    promise, so such a run may start no effect in it.

    Attributes:
        named_families: The `family_of` each run whose id the user has chosen.
    """

    def __init__(self, *, limits: Limits) -> None:
        super().__init__(limits=limits)
        self.named_families: set[str] = set()

    def holds(self, run_id: str) -> bool:
        """Return True if the store has a run with this id."""
        with self._lock:
            return run_id in self.table.runs

    def find_refusal(self, family: str) -> StoreNotChosen | None:
        """Return the reason why the runs of a family may start no effect, or None if they may."""
        if family not in self.named_families:
            return None
        return StoreNotChosen(
            f"Run {family!r} must have a store before it starts an effect, or else the next start "
            'of this program would repeat the effect. Write wrap(..., store="embedded"). In a '
            'test, write store="memory".'
        )
