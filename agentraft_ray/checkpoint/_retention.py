"""The retention that a store records with each run."""

from typing import NamedTuple

from agentraft_ray.limits import MAX_RETENTION_S

RETENTION_FIELD = "retention"
"""The unencrypted field of a batch's table that has its `Retention`."""

OWN_ROW = "@"
"""The holder of a batch row's first run, whose id already names the row."""


class Retention(NamedTuple):
    """The periods for which a finished run is kept.

    Attributes:
        log_s: How long the log is kept, in the store or in the archive.
        id_s: How long the id stays reserved. It is at least `log_s`.
        holders: The runs whose lineages or batch rows need this run. A run with holders is
            retained: it has no automatic expiry, and a sweep deletes it when no holder remains.
    """

    log_s: float
    id_s: float
    holders: tuple[str, ...] = ()

    def encode(self) -> bytes:
        """Encode the periods in milliseconds and the holders, separated by spaces."""
        periods = f"{self.log_s * 1000:.0f} {self.id_s * 1000:.0f}"
        return " ".join((periods, *self.holders)).encode()

    @classmethod
    def decode(cls, data: bytes | None) -> Retention:
        """Decode a retention. Without data, return the longest one."""
        if not data:
            return LONGEST
        log_ms, id_ms, *holders = data.decode().split()
        return cls(int(log_ms) / 1000, int(id_ms) / 1000, tuple(holders))

    def with_holder(self, holder: str) -> Retention:
        """Return the retention of a derived run that `holder` needs."""
        return self._replace(holders=tuple(sorted({*self.holders} - {OWN_ROW} | {holder})))


LONGEST = Retention(MAX_RETENTION_S, MAX_RETENTION_S)
"""The retention of an erased run, whose tombstone records none."""


class Lifetime(NamedTuple):
    """A run's recorded retention, and how much of it has passed.

    Attributes:
        retention: The recorded retention.
        age_s: The time since the run finished, or None if it is unfinished or the time is unknown.
        has_log: Whether the log exists, in the store or in the archive.
    """

    retention: Retention
    age_s: float | None
    has_log: bool
