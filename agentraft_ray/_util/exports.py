"""Lazy exports for packages, so that a process imports only the modules that it uses."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def exports(
    package: str, names: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the `__getattr__` and `__dir__` functions that load a package's names lazily.

    Public submodules are also loaded on first access.

    Args:
        package: The name of the package.
        names: For each module of the package, the space-separated names that it exports.
    """
    module_by_name = {
        name: module for module, exported in names.items() for name in exported.split()
    }

    def find(name: str) -> Any:
        if name in module_by_name:
            found = getattr(import_module(f"{package}.{module_by_name[name]}"), name)
        elif not name.startswith("_") and find_spec(f"{package}.{name}") is not None:
            found = import_module(f"{package}.{name}")
        else:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        setattr(sys.modules[package], name, found)
        return found

    return find, lambda: sorted(vars(sys.modules[package]).keys() | module_by_name)
