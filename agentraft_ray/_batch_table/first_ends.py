"""The first outcome of each recent row, by position."""

import msgspec

from agentraft_ray.breaker._start_order import Mark

_MAX_ROWS = 1_024


class FirstEnds(msgspec.Struct, array_like=True, gc=False):
    """The first outcomes of a batch's rows.

    Attributes:
        start: The position of the first of `marks`.
        marks: For each row `Mark.PASSED`, `Mark.FAILED`, or `Mark.OPEN` if it has no outcome yet.
        passed_before: The number of rows before `start` that have passed.
    """

    start: int = 0
    marks: bytearray = msgspec.field(default_factory=bytearray)
    passed_before: int = 0

    @property
    def end(self) -> int:
        """The position after the last row with an outcome."""
        return self.start + len(self.marks)

    def copy(self) -> FirstEnds:
        """Return an independent copy."""
        return FirstEnds(self.start, self.marks.copy(), self.passed_before)

    def add(self, position: int, *, has_passed: bool) -> None:
        """Record the outcome of a row."""
        if position < self.start:
            self.passed_before += has_passed
            return
        if (excess := position + 1 - _MAX_ROWS - self.start) > 0:
            self.passed_before += self.marks.count(Mark.PASSED, 0, excess)
            del self.marks[:excess]
            self.start += excess
        self.marks.extend(bytes(max(0, position + 1 - self.end)))
        self.marks[position - self.start] = Mark.PASSED if has_passed else Mark.FAILED

    def count(self, mark: Mark, positions: range) -> int:
        """Return the number of rows with a mark, among consecutive positions from `start`."""
        return self.marks.count(mark, positions.start - self.start, positions.stop - self.start)
