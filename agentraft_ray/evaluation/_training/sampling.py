"""Samples the rows of a batch or file for training, in bounded memory."""

import heapq
import random


class RowSampler[T]:
    """Three uniform samples of a stream: of all rows, of labelled rows and of reviewed rows.

    Labels are rare in a large batch, so a single sample would lose most of them. Equal streams give
    equal samples.

    Attributes:
        count: The number of rows so far.
    """

    def __init__(self, max_rows: int) -> None:
        self.count = 0
        self._max_rows = max_rows
        self._random = random.Random(0)
        self._heaps: tuple[list[tuple[float, int, T]], ...] = ([], [], [])

    def add(self, row: T, *, is_labelled: bool, is_reviewed: bool) -> None:
        """Offer the next row to the samples."""
        item = self._random.random(), self.count, row
        self.count += 1
        for heap, is_member in zip(self._heaps, (True, is_labelled, is_reviewed), strict=True):
            if is_member:
                heapq.heappush(heap, item)
                if len(heap) > self._max_rows:
                    heapq.heappop(heap)

    def rows(self, source: str) -> list[tuple[T, bool]]:
        """Return the chosen rows in order, each with whether it is in the sample of all rows."""
        uniform = {number for _, number, _ in self._heaps[0]}
        chosen = {number: row for heap in self._heaps for _, number, row in heap}
        if len(chosen) < self.count:
            print(f"Sampled {len(chosen):,} of the {self.count:,} rows of {source} (--max-rows).")
        return [(chosen[number], number in uniform) for number in sorted(chosen)]
