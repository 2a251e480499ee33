"""The record of a provider's job, which a batch keeps in its head."""

from typing import Literal

import msgspec

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray.limits import Price

JobState = Literal["submitting", "running", "cancelled", "collected"]
"""The state of a provider's job. See `ProviderJob.state`."""


class StoredJob(msgspec.Struct, frozen=True, omit_defaults=True):
    """One job. It is recorded before it is created, and removed after its copies are deleted.

    Attributes:
        url: The server's URL without the parts that can hold a key, or None for the provider's own.
        source: The `FirstRequest.source` of its requests.
        size: The number of requests.
        created_at: When the job was recorded, in seconds since the epoch.
        reserved: The amount of the budget that the job holds until it is collected.
        price: The user's price of the model, for a process that lacks the pipeline.
        id: The provider's id, or "" until it is known.
        booked: The cost of the replies that rows have received so far.
    """

    provider: str
    model: str
    url: str | None
    source: bytes
    size: int
    created_at: float
    reserved: Amount
    price: Price | None = None
    id: str = ""
    state: JobState = "submitting"
    booked: Amount = NOTHING

    @property
    def is_open(self) -> bool:
        """True if the job may still deliver replies."""
        return self.state != "collected"
