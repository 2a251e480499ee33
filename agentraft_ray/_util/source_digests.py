"""Digests of an application's source files, found without importing them.

A process reads each file once, because it also imports each module once.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import sys
from collections.abc import Collection, Iterator
from functools import cache
from importlib.util import find_spec, resolve_name
from pathlib import Path

__all__ = ["source_digest", "source_digests"]

_IGNORED = sys.stdlib_module_names | {"", "__main__", "agentraft_ray"}


def source_digests(modules: Collection[str], packages: Collection[str]) -> dict[str, str]:
    """Return the digests of modules and of the modules that their import statements reach.

    Installed packages are skipped, unless they are among `packages`.
    """
    found: dict[str, str] = {}
    left = list(modules)
    while left:
        name = left.pop()
        if name in found or (file := _file_of(name)) is None:
            continue
        is_installed = not {"site-packages", "dist-packages"}.isdisjoint(file.parts)
        if not is_installed or name.partition(".")[0] in packages:
            found[name], imports = _read(name, file)
            left += imports
    return found


def source_digest(module: str) -> str:
    """Return the digest of a module's source file, or "" if there is none."""
    file = _file_of(module)
    return "" if file is None else _read(module, file)[0]


def _file_of(module: str) -> Path | None:
    top, *rest = module.split(".")
    try:
        spec = None if top in _IGNORED else find_spec(top)
    except ValueError:  # The module was created at run time.
        return None
    if spec is None:
        return None
    stems = [Path(folder, *rest) for folder in spec.submodule_search_locations or ()]
    files = [file for stem in stems for file in (stem / "__init__.py", Path(f"{stem}.py"))]
    files = files if rest else [Path(spec.origin or "")]
    return next((file for file in files if file.suffix == ".py" and file.is_file()), None)


@cache
def _read(module: str, file: Path) -> tuple[str, list[str]]:
    source, parent = file.read_bytes(), module.rpartition(".")[0]
    package = module if file.name == "__init__.py" else parent
    return hashlib.sha256(source).hexdigest()[:32], [parent, *_imports(source, package)]


def _imports(source: bytes, package: str) -> Iterator[str]:
    with contextlib.suppress(SyntaxError):  # Such a module cannot import anything.
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                with contextlib.suppress(ImportError):
                    base = resolve_name("." * node.level + (node.module or ""), package)
                    yield from (base, *(f"{base}.{alias.name}" for alias in node.names))
