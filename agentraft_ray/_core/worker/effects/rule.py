"""The rule for standing effects, as a function of facts that `accounting` collects.

An effect that has started stands until a human undoes it. Before a step starts a new effect or
child run, and before it commits, it must know every standing effect of its own attempts and of its
children. Otherwise a human is asked.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple


class Facts(NamedTuple):
    """The state of one earlier effect, as seen from a new call or from the step's return.

    Attributes:
        outcome: "absent" if the effect has failed or was undone.
        is_known: Whether the step's code has its outcome or waits for it, or its model was told.
            An unknown outcome counts as known only while its own call is settling it.
        is_answered: Whether a human has kept the effect beside this very call, or beside a return.
        may_be_skipped: Whether the user has allowed the step to go on without its result.
        may_be_repeated: Whether the new call may be the same action again, as when a model rewords
            it. Knowing the effect does not prevent that.
    """

    outcome: Literal["happened", "unknown", "absent"]
    is_known: bool
    is_answered: bool
    may_be_skipped: bool
    may_be_repeated: bool


class Obstacles[K](NamedTuple):
    """The effects that keep a step from going on.

    Attributes:
        unknown: The effects whose outcome must be settled first.
        unanswered: The other effects about which a human must be asked.
    """

    unknown: list[K]
    unanswered: list[K]


def decide[K](effects: Mapping[K, Facts]) -> Obstacles[K]:
    """Return the effects that need a human before the step may act or commit."""
    obstacles = Obstacles[K]([], [])
    for key, facts in effects.items():
        is_repeated = facts.may_be_repeated and not facts.is_answered
        is_covered = facts.is_known or facts.is_answered or facts.may_be_skipped
        if facts.outcome == "unknown" and (is_repeated or not facts.is_known):
            obstacles.unknown.append(key)
        elif facts.outcome == "happened" and (is_repeated or not is_covered):
            obstacles.unanswered.append(key)
    return obstacles
