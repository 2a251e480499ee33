"""The check of an agent framework's installed release."""

from __future__ import annotations

import re
import warnings
from functools import cache
from importlib.metadata import PackageNotFoundError, version

from agentraft_ray.errors import InvalidConfig

__all__ = ["check_release"]


@cache
def check_release(package: str, first: str, below: str) -> None:
    """Check a package's installed version, and warn once if it is newer than the tested range.

    Args:
        package: The name of the distribution.
        first: The oldest supported release.
        below: The first release that has not been tested.

    Raises:
        InvalidConfig: The package is missing or older than `first`.
    """
    try:
        found = version(package)
    except PackageNotFoundError:
        raise InvalidConfig(
            f"{package} is not installed. Run: pip install '{package}>={first}'"
        ) from None
    if _numbers(found) < _numbers(first):
        raise InvalidConfig(
            f"{package} must be {first} or newer, got {found}. Run: pip install --upgrade "
            f"'{package}>={first}'"
        )
    if _numbers(found) >= _numbers(below):
        warnings.warn(
            f"{package} {found} is newer than the releases that this adapter was tested with. "
            f"If the adapter misbehaves, run: pip install '{package}>={first},<{below}'",
            stacklevel=3,
        )


def _numbers(release: str) -> tuple[int, ...]:
    """Return the numeric part of a version, without a pre-release suffix."""
    found = re.match(r"\d+(\.\d+)*", release)
    return tuple(map(int, found[0].split("."))) if found else ()
