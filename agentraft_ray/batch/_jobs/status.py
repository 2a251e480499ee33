"""The providers' jobs as a batch's status shows them."""

from __future__ import annotations

import time
from dataclasses import dataclass

from agentraft_ray._util.display import duration_text
from agentraft_ray.checkpoint._batches.jobs import JobState
from agentraft_ray.checkpoint._batches.table import Head

__all__ = ["ProviderJob", "jobs_of"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProviderJob:
    """A job in which a provider answers the first requests of a batch's rows.

    Attributes:
        id: The provider's id of the job, or None while it is being submitted.
        model: The model, as ``provider:name``.
        state: "submitting" until the provider has accepted the job, and then "running" until a run
            of the batch collects it. A "cancelled" job is still to be booked, and the provider's
            copies of a "collected" job are still to be deleted.
        rows: The number of rows that await a reply from the job.
        age_s: The seconds since the job was submitted.
    """

    id: str | None
    model: str
    state: JobState
    rows: int
    age_s: float

    def __str__(self) -> str:
        return (
            f"{self.id or 'without an id'} of {self.model} is {self.state}: {self.rows:,} rows, "
            f"submitted {duration_text(self.age_s)} ago"
        )


def jobs_of(head: Head) -> tuple[ProviderJob, ...]:
    """Return the jobs of a batch, oldest first."""
    return tuple(
        ProviderJob(
            id=job.id or None,
            model=f"{job.provider}:{job.model}",
            state=job.state,
            rows=head.awaited.get(token, 0),
            age_s=max(0.0, time.time() - job.created_at),
        )
        for token, job in head.jobs.items()
    )
