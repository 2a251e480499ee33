"""The version of the stored data, with which every store and archive file is marked."""

from __future__ import annotations

from agentraft_ray.errors import StoreError

__all__ = ["FORMAT", "other_format"]

FORMAT = "4"
"""The only format that this release reads. Releases up to 0.3 wrote no mark."""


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
