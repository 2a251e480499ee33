"""The version of the stored data, which marks every store, archive file and bound file."""

from __future__ import annotations

__all__ = ["FORMAT", "MARK", "RELEASE", "other_format"]

FORMAT = "5"
"""The only format that this release reads. See decision 0103."""

RELEASE = (0, 9)  # The first two numbers of `__version__`.
MARK = f"{FORMAT} {RELEASE[0]}.{RELEASE[1]}"  # A store's format, and its newest writer.


def other_format(place: str, found: str | None, alternative: str) -> str:
    """Return the error message for data that another release has written.

    Args:
        place: The location of the data.
        found: Its format, or None if it has no mark.
        alternative: The way to continue with this release, as a sentence.
    """
    if found is None:
        origin = "the data of AgentRaft 0.6 or older"
    elif found.isdecimal() and int(found) < int(FORMAT):
        origin = f"format {found:.20} of AgentRaft 0.6 or older"
    else:
        origin = f"format {found:.20} of a newer AgentRaft"
    return (
        f"{place} must have format {FORMAT}, got {origin}. It was left unchanged. Finish and "
        f"export its work with the release that wrote it. {alternative}"
    )
