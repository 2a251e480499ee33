"""The random sample of a batch's audit, and the rows for which it can speak."""

from collections.abc import Container
from dataclasses import dataclass

import msgspec
from msgspec import msgpack

from agentraft_ray._batch_table.table import AUDIT_SAMPLE, BatchTable


class _Sample(msgspec.Struct):
    """A part of the audit's `Sample`, whose `order` lacks some rows of a large batch."""

    order: list[int] = []
    size: int = 0
    progress: tuple[int, ...] = ()
    is_whole: bool = False


@dataclass(frozen=True)
class AuditRanks:
    """The sample of a batch's audit, which is empty if there is none.

    Attributes:
        ranks: The place of each sampled row, by position.
        covered: The positions of the rows from which it was drawn, or None if it is random among
            all rows that have ended.
        share: The share of the covered rows that it has sampled, or 0 if `covered` is None.
    """

    ranks: dict[int, int]
    covered: Container[int] | None = None
    share: float = 0.0

    @classmethod
    async def read(cls, table: BatchTable) -> AuditRanks:
        """Return the sample. This reads all rows if the batch may have grown since the draw."""
        data = (await table.read([AUDIT_SAMPLE]))[1].get(AUDIT_SAMPLE)
        sample = msgpack.decode(data, type=_Sample) if data else _Sample()
        ranks = {position: rank for rank, position in enumerate(sample.order[: sample.size])}
        if not ranks:
            return cls(ranks)
        size = sample.progress[0]
        if sample.is_whole and size == (await table.head()).size:
            return cls(ranks)
        covered = range(size) if sample.is_whole else set(sample.order)
        count = 0
        highest = ""
        lowest_later = None
        async for entries in table.scan():
            for entry in entries:
                if entry.position in covered:
                    count += 1
                    highest = max(highest, entry.key)
                elif entry.has_ended and not (entry.is_gone or entry.is_invalid):
                    lowest_later = min(lowest_later or entry.key, entry.key)
        # Keys are random, and `run(sample=)` takes the lowest, so such a pilot stands for the rest.
        if lowest_later is None or lowest_later > highest:
            return cls(ranks)
        return cls(ranks, covered, len(ranks) / max(count, len(ranks)))

    def covers(self, position: int) -> bool:
        """Return True if the sample is evidence for a row."""
        return self.covered is None or position in self.covered

    def place(self, position: int, chance: float) -> float:
        """Return a row's place in an order whose every prefix is a fair sample of all rows.

        Sampled rows precede the other covered rows. `chance` is a random number from 0 to 1.
        """
        if not self.covers(position):
            return chance
        if (rank := self.ranks.get(position)) is None:
            return self.share + (1 - self.share) * chance
        if self.covered is None:
            return rank - len(self.ranks)
        return self.share * (rank + chance) / len(self.ranks)
