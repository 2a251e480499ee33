"""Digests of an application's source code, found without importing it.

They ignore comments and formatting. Docstrings count, because those of tools are sent to models.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
import inspect
import os
import sys
import warnings
from collections.abc import Callable, Collection, Iterator
from functools import cache, lru_cache
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, ModuleType

from agentraft_ray._util.import_paths import module_name
from agentraft_ray._util.syntax import parse

__all__ = [
    "function_digest",
    "has_source",
    "is_application",
    "running_digests",
    "source_digest",
    "source_digests",
]

_LIBRARIES = sys.stdlib_module_names | {"", "agentraft_ray"}
_MAIN = ("__main__", "__mp_main__")
_COSMETIC_FIELDS = ("ctx", "kind", "type_comment")

_Source = tuple[str, list[str]]  # The digest of a file, and the modules that it imports.
_running: dict[tuple[str, Path], tuple[object, _Source]] = {}


def source_digests(modules: Collection[str], packages: Collection[str]) -> dict[str, str]:
    """Return the digests of modules and of the modules that their import statements reach.

    Installed packages are skipped, unless they are among `packages`. A process reads each file
    once, so the result also describes the code that its other processes have loaded.
    """
    return _reach({name: _file_of(name) for name in modules}, packages, _first_read)


def source_digest(module: str) -> str:
    """Return the digest of a module's source file, or "" if there is none."""
    file = _file_of(module)
    return "" if file is None else _first_read(module, file)[0]


def running_digests(modules: Collection[str], packages: Collection[str]) -> dict[str, str]:
    """Return `source_digests` for this process, including its main program and reloaded modules.

    The main program has the name under which it would be imported.
    """
    roots: dict[str, Path | None] = {}
    for name in modules:
        roots[module_name(_namespace(name)) if name in _MAIN else name] = _source_of(name)
    return _reach(roots, packages, _read_as_running)


def has_source(module: str) -> bool:
    """Return True if a module has a source file, which a notebook does not."""
    return _source_of(module) is not None


def is_application(module: str, packages: Collection[str]) -> bool:
    """Return True if a module is not installed, or belongs to one of the `packages`."""
    package = module.partition(".")[0]
    if package in _LIBRARIES:
        return False
    if package in (*packages, *_MAIN):
        return True
    file = _namespace(module).get("__file__")
    if file is None and module in sys.modules:  # The module may be lazy.
        file = _file_of(module)
    return not _is_installed(Path(str(file)))


def function_digest(function: object) -> str:
    """Return a digest of the definition of a function, or "" if its source is not available."""
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return _definition_digest(code, code.co_filename) if isinstance(code, CodeType) else ""


@lru_cache(maxsize=4096)
def _definition_digest(code: CodeType, _file: str) -> str:
    try:
        source = inspect.getsource(code)
    except Exception:  # noqa: BLE001 - tokenizing an edited file can raise anything
        return ""
    return _parse(f"if 1:\n{source}" if source[:1].isspace() else source)[0]


def _reach(
    roots: dict[str, Path | None], packages: Collection[str], read: Callable[[str, Path], _Source]
) -> dict[str, str]:
    found: dict[str, str] = {}
    left = list(roots.items())
    seen = set(roots)
    while left:
        name, file = left.pop()
        if file is not None and (not _is_installed(file) or name.partition(".")[0] in packages):
            found[name], imports = read(name, file)
            new = {other for other in set(imports) - seen if is_application(other, packages)}
            left += [(other, _file_of(other)) for other in new]
            seen |= new
    return found


def _is_installed(file: Path) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(file.parts)


def _namespace(module: str) -> dict[str, object]:
    loaded = sys.modules.get(module)
    return vars(loaded) if type(loaded) is ModuleType else {}  # A lazy module would load.


def _source_of(module: str) -> Path | None:
    file = Path(str(_namespace(module).get("__file__")))
    return file if file.suffix == ".py" and file.is_file() else _file_of(module)


def _file_of(module: str) -> Path | None:
    top, *rest = module.split(".")
    try:
        spec = None if top in _LIBRARIES or top in _MAIN else find_spec(top)
    except ValueError:  # The module was created at run time.
        return None
    if spec is None:
        return None
    # Most imported names are not modules, and creating a `Path` for each would dominate the time.
    stems = ["/".join([str(folder), *rest]) for folder in spec.submodule_search_locations or ()]
    files = [file for stem in stems for file in (f"{stem}/__init__.py", f"{stem}.py")]
    for file in files if rest else [spec.origin or ""]:
        if file.endswith(".py") and os.path.isfile(file):  # noqa: PTH113 - see above
            return Path(file)
    return None


def _read(module: str, file: Path) -> _Source:
    parent = module.rpartition(".")[0]
    package = module if file.name == "__init__.py" else parent
    digest, nodes = _parse(file.read_bytes())
    return digest, [parent, *_imports(nodes, package)]


_first_read = cache(_read)


def _read_as_running(module: str, file: Path) -> _Source:
    """Read a file once for each import, because a later edit does not change the running code."""
    namespace = _namespace(module)
    is_loaded = namespace or str(file) == _namespace("__main__").get("__file__")
    # Each import creates another spec. Equal specs do not mean equal code.
    load = namespace.get("__spec__")
    stamp = (id(load), load) if is_loaded else (file.stat().st_mtime_ns, file.stat().st_size)
    known = _running.get((module, file))
    if known is None or known[0] != stamp:
        known = _running[module, file] = stamp, _read(module, file)
    return known[1]


def _parse(source: bytes | str) -> tuple[str, list[ast.AST]]:
    """Return the digest of source code, and its nodes. Code that does not parse has none."""
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has already shown them.
            tree = parse(source)
    except (SyntaxError, ValueError):
        return hashlib.sha256(ascii(source).encode()).hexdigest()[:32], []
    for node in ast.walk(tree):
        match node:
            case ast.Expr(value=ast.Constant(value=str(text)) as docstring):
                docstring.value = " ".join(text.split())
            case ast.JoinedStr():  # Python 3.12.3 adds empty strings to a nested format.
                node.values = [part for part in node.values if getattr(part, "value", None) != ""]
    # Unlike `ast.dump`, this omits the empty fields that new versions of Python add.
    parts: list[object] = []
    for node in (nodes := list(ast.walk(tree))):
        parts.append(type(node).__name__)
        parts += [
            (name, [*map(_leaf, value)] if isinstance(value, list) else _leaf(value))
            for name, value in ast.iter_fields(node)
            if value is not None and value != [] and name not in _COSMETIC_FIELDS
        ]
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:32], nodes


def _leaf(value: object) -> object:
    return () if isinstance(value, ast.AST) else value


def _imports(nodes: list[ast.AST], package: str) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                base = resolve_name("." * node.level + (node.module or ""), package)
                yield from (base, *(f"{base}.{alias.name}" for alias in node.names))
