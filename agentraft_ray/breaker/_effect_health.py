"""The pauses of effects whose outcomes keep being unknown.

Each unknown outcome is a question for a human. A step that asks does not fail, so without these
pauses, one outage of a bank would turn a whole batch into questions.

While an effect is paused, one run at a time tries it, and the others wait without a question or a
retry. Each process counts for itself, and calls in flight still become questions.

After three unknown outcomes in a row, an effect pauses for one second, and then for twice as long
each time, up to ten minutes.
"""

from dataclasses import dataclass

MAX_UNKNOWN_IN_A_ROW = 3
_FIRST_PAUSE_S = 1.0
# The pauses double, because each failed probe is another question.
_MAX_PAUSE_S = 600.0


@dataclass(slots=True)
class _Streak:
    length: int = 0
    next_pause_s: float = _FIRST_PAUSE_S
    paused_until: float = 0.0


class EffectHealth:
    """The consecutive unknown outcomes of each effect, in one process.

    A run needs a permit from an effect's breaker only while the effect `is_failing`. A healthy
    effect therefore costs no request to the breaker.
    """

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}

    def is_failing(self, scope: str) -> bool:
        """Return True if the latest outcomes of an effect were all unknown."""
        streak = self._streaks.get(scope)
        return streak is not None and streak.length >= MAX_UNKNOWN_IN_A_ROW

    def count(self, scope: str, now: float, *, is_unknown: bool) -> float:
        """Count an outcome, and return the seconds for which to open the effect's breaker, or 0."""
        if not is_unknown:
            self._streaks.pop(scope, None)
            return 0.0
        streak = self._streaks.setdefault(scope, _Streak())
        streak.length += 1
        # An effect that ends during a pause had started before it, and is not a probe.
        if streak.length < MAX_UNKNOWN_IN_A_ROW or now < streak.paused_until:
            return 0.0
        pause_s = streak.next_pause_s
        streak.next_pause_s = min(2 * pause_s, _MAX_PAUSE_S)
        streak.paused_until = now + pause_s
        return pause_s
