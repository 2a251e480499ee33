"""The result of `Client.erase`."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class EraseReport:
    """The data that was erased, or would be erased in a dry run.

    Attributes:
        run_ids: The ids of the runs.
        rows: The number of rows in batches that remain.
        batches: The names of the batches that are erased completely.
        evaluations: The names of the evaluations.
        remaining: Descriptions of the copies that AgentRaft cannot erase.
        dry_run: Whether the store was left unchanged.
    """

    run_ids: tuple[str, ...]
    rows: int
    batches: tuple[str, ...]
    evaluations: tuple[str, ...]
    remaining: tuple[str, ...]
    dry_run: bool
