"""The version of the stored data, which marks every store, archive file and bound file.

One number covers all stored data, and records have no versions of their own. An added field with a
default does not change it. Saved models have their own manifest.
"""

FORMAT = "5"
"""The only format that this release reads."""

RELEASE = (0, 10)  # The minor release that has added the newest stored field.
MARK = f"{FORMAT} {RELEASE[0]}.{RELEASE[1]}"  # A store's format, and its newest writer.


def other_format(place: str, found: str | None, alternative: str) -> str:
    """Return the error message for data that another release has written.

    Args:
        place: The location of the data.
        found: Its format, or None if it has no mark.
        alternative: The way to continue with this release, as a sentence.
    """
    origin = "data without a mark" if found is None else f"format {found:.20}"
    return (
        f"{place} must have format {FORMAT}, got {origin}. It was left unchanged. Finish and "
        f"export its work with the release that wrote it. {alternative}"
    )
