"""The store of a program that has chosen none, and the rule for effects in it."""

from __future__ import annotations

from agentraft_ray._util.identity import is_batch_run, is_experiment_run
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.limits import Limits

__all__ = ["DefaultStore", "StoreNotChosen"]


class StoreNotChosen(InvalidConfig):
    """The error for an effect that a restarted program would repeat."""


class DefaultStore(InMemoryCheckpointStore):
    """The in-memory store that `wrap` uses if neither its arguments nor the settings name one.

    A batch's name and a run's own id promise that a second start repeats no effect. This store
    cannot keep that promise, so such runs may start no effect in it.

    Attributes:
        named_families: The `family_of` each run whose id the user has chosen.
    """

    def __init__(self, *, limits: Limits) -> None:
        super().__init__(limits=limits)
        self.named_families: set[str] = set()

    def find_refusal(self, run_id: str, family: str) -> StoreNotChosen | None:
        """Return the reason why a run may start no effect, or None if it may."""
        if is_batch_run(run_id):
            if is_experiment_run(run_id):  # Its effects are never performed.
                return None
            subject = f"Batch {run_id.partition('.')[0]!r}"
        elif family in self.named_families:
            subject = f"Run {family!r}"
        else:
            return None
        return StoreNotChosen(
            f"{subject} must have a store before it starts an effect, or else the next start of "
            'this program would repeat the effect. Write wrap(..., store="embedded"). In a test, '
            'write store="memory".'
        )
