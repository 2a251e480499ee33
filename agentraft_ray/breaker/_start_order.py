"""The final outcomes of runs in their order of starting, which show whether a step is broken.

Hard inputs take longer or shorter than others, so they finish together. In the order of starting,
they are spread among the easy inputs.

With independent runs, 58 of 60 fail with a probability of 2e-15 if half of the inputs are hard,
2e-7 at 70 %, and 2e-4 at 80 %. Each coordinator orders its own runs, which saves a message for each
start.
"""

from collections.abc import Iterator
from enum import IntEnum

import msgspec

WINDOW = 60
_MAX_PASSED = 2
# A few slow runs must not delay the decision, so this many open runs count as one that passed.
_OPEN_PER_PASSED = 5
_KEPT_PER_RUN = 4


class Mark(IntEnum):
    """The outcome of a run. `OPEN` includes runs that ended without one, such as cancelled runs."""

    OPEN = 0
    PASSED = 1
    FAILED = 2
    UNDECIDED = 3


class StartOrder(msgspec.Struct, gc=False, array_like=True):
    """The marks of the latest runs. A run's turn is its number, and `first` is the oldest turn."""

    first: int = 1
    marks: bytearray = msgspec.field(default_factory=bytearray)

    def start(self, running: int, share: float = 1.0) -> int:
        """Return the turn of a run that starts while `running` others are in progress.

        Enough runs are kept that a `share` of slow runs still counts, if they fill all the slots.
        """
        self.forget(keep=int(max(_KEPT_PER_RUN, 2 / share) * (WINDOW + running)))
        self.marks.append(Mark.OPEN)
        return self.first + len(self.marks) - 1

    def forget(self, keep: int = 0) -> None:
        """Remove all but the latest runs."""
        if (excess := len(self.marks) - keep) > 0:
            del self.marks[:excess]
            self.first += excess

    def end(self, turn: int, mark: Mark) -> bool:
        """Set or replace the outcome of a run. Return False if the run was removed."""
        if turn >= self.first:
            self.marks[turn - self.first] = mark
        return turn >= self.first

    def windows(self, turn: int, size: int) -> Iterator[bytearray]:
        """Yield the marks of each `size` consecutive runs that include a turn."""
        at = turn - self.first
        for start in range(max(0, at - size + 1), min(at, len(self.marks) - size) + 1):
            yield self.marks[start : start + size]

    def margin_at(self, turn: int) -> int:
        """Return how many more runs can fail, at least, before `is_broken_at` may become True."""
        windows = list(self.windows(turn, WINDOW)) or [self.marks]
        most = max(window.count(Mark.FAILED) + window.count(Mark.UNDECIDED) for window in windows)
        return max(0, WINDOW - _MAX_PASSED * _OPEN_PER_PASSED - 1 - most)

    def is_broken_at(self, turn: int) -> bool:
        """Return True if nearly all of `WINDOW` consecutive runs around a turn did not pass."""
        return any(map(_is_broken, self.windows(turn, WINDOW)))


def _is_broken(window: bytearray) -> bool:
    # A vote ends at its first disagreement, so among undecided runs the open ones tend to pass.
    is_undecided = window.count(Mark.UNDECIDED) > window.count(Mark.FAILED)
    expected = window.count(Mark.OPEN) / (1 if is_undecided else _OPEN_PER_PASSED)
    return window.count(Mark.PASSED) + expected <= _MAX_PASSED
