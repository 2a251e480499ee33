"""The checks of an agent framework's installed release."""

from __future__ import annotations

import inspect
import pkgutil
import re
import warnings
from functools import cache
from importlib.metadata import PackageNotFoundError, version

from agentraft_ray.errors import InvalidConfig

__all__ = ["check_release", "require_private_api"]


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


def require_private_api(*uses: str) -> None:
    """Check that a framework still has the private members that an adapter uses.

    Args:
        uses: Paths of the form ``module:attribute``, each followed by optional words. The words
            must be the attribute's value, or names or constants in the code of that function.

    Raises:
        ImportError: A member is missing.
    """
    for use in uses:
        path, *words = use.split()
        try:
            found = inspect.unwrap(pkgutil.resolve_name(path))
        except AttributeError:
            raise ImportError(f"{path} does not exist") from None
        known: tuple[object, ...] = (found,)
        if code := getattr(found, "__code__", None):
            known = code.co_names + code.co_varnames + code.co_cellvars + code.co_consts
        if missing := [word for word in words if word not in known]:
            raise ImportError(f"{path} does not use {missing[0]!r}")


def _numbers(release: str) -> tuple[int, ...]:
    """Return the numeric part of a version, without a pre-release suffix."""
    found = re.match(r"\d+(\.\d+)*", release)
    return tuple(map(int, found[0].split("."))) if found else ()
