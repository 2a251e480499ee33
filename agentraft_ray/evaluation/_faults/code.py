"""Digests of the application's code, which show whether stored results are still valid.

The application consists of the loaded modules outside of site-packages, and the packages of the
steps. A file is read once for each import, so its digest always describes the running code.
"""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder
from pathlib import Path
from types import FunctionType

from agentraft_ray._engine.definitions import application_modules, step_modules
from agentraft_ray._util.code_parts import code_parts
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.import_paths import module_name
from agentraft_ray.pipeline import Pipeline

__all__ = ["Code", "changed_code", "module_digests", "notebook_digests"]

Code = dict[str, bytes]
"""Code digests, keyed by the name of a module or of a notebook's function or class."""

_DIGEST_BYTES = 8
# The module's spec, which each import replaces, and its digest.
_imported: dict[str, tuple[object, bytes | None]] = {}


def module_digests(pipeline: Pipeline) -> Code:
    """Return the digests of the application's loaded modules."""
    found = {}
    for name in application_modules(
        [name for name in step_modules(pipeline) if not _is_ours(name)]
    ):
        namespace = getattr(sys.modules.get(name), "__dict__", {})
        if (file := namespace.get("__file__")) and not _is_ours(key := module_name(namespace)):
            found[key] = _loaded_digest(key, namespace.get("__spec__"), file)
    return {name: digest for name, digest in found.items() if digest is not None}


def notebook_digests() -> Code:
    """Return digests of the functions and classes defined in a notebook or interactive session."""
    namespace = getattr(sys.modules.get("__main__"), "__dict__", {})
    found = {}
    for name, value in [] if namespace.get("__file__") else list(namespace.items()):
        members = vars(value).values() if isinstance(value, type) else [value]
        functions = [
            member
            for member in members
            if isinstance(member, FunctionType) and member.__globals__ is namespace
        ]
        if functions and not name.startswith("_"):
            parts = [
                repr(part).encode()
                for function in functions
                for part in code_parts(function.__code__, namespace)
            ]
            found[f"__main__.{name}"] = digest_of_parts(*parts)[:_DIGEST_BYTES]
    return found


def changed_code(stored: Code, present: Code) -> set[str]:
    """Return the names of the modules and definitions whose code has changed.

    `present` is extended with the modules that this process has not loaded.
    """
    for name in stored.keys() - present.keys():
        present[name] = _unloaded_digest(name) or b""
    return {name for name, digest in stored.items() if present[name] not in (digest, b"")}


def _is_ours(name: str) -> bool:
    return name.partition(".")[0] == "agentraft_ray"


def _loaded_digest(name: str, spec: object, file: str) -> bytes | None:
    if name not in _imported or _imported[name][0] is not spec:
        _imported[name] = spec, _file_digest(file)
    return _imported[name][1]


def _unloaded_digest(name: str) -> bytes | None:
    """Return the digest of a module that is not loaded, without importing its packages."""
    path: list[str] | None = None
    origin = None
    for part in name.split("."):
        if (spec := PathFinder.find_spec(part, path)) is None:
            return None
        path, origin = list(spec.submodule_search_locations or ()), spec.origin
    return None if origin is None else _file_digest(origin)


def _file_digest(file: str) -> bytes | None:
    try:
        return (
            digest_of_parts(Path(file).read_bytes())[:_DIGEST_BYTES]
            if file.endswith(".py")
            else None
        )
    except OSError:
        return None
