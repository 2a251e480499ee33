"""The version of the stored data, with which every store and archive file is marked."""

from __future__ import annotations

from agentraft_ray.errors import StoreError

__all__ = ["FORMAT", "MARK", "RELEASE", "other_format"]

FORMAT = "4"
"""The only format that this release reads. A new field or counter does not change it.

Releases up to 0.3 wrote no mark. See decision 0129.
"""

RELEASE = (0, 6)  # The first two numbers of `__version__`.
MARK = f"{FORMAT} {RELEASE[0]}.{RELEASE[1]}"  # A store's format, and its newest writer.


def other_format(place: str, found: str | None, instead: str) -> StoreError:
    """Return the error for data of another release.

    Args:
        place: The location of the data.
        found: Its mark, or None if it has none.
        instead: The kind of location that the user must replace, such as "prefix".
    """
    data = "the data of AgentRaft 0.3 or older" if found is None else f"format {found:.20}"
    return StoreError(
        f"{place} must have format {FORMAT}, got {data}. It was left unchanged. Finish and export "
        f"its runs with the release that wrote them, and use a new {instead} for this release. A "
        "task that runs again there repeats its effects."
    )
