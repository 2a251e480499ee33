"""Digests of an application's source code, found without importing it.

They ignore comments and formatting. Docstrings count, because those of tools are sent to models.
"""

import ast
import contextlib
import hashlib
import linecache
import marshal
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Collection, Iterator
from functools import cache, lru_cache
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from agentraft_ray._util.import_paths import module_name

_LIBRARIES = sys.stdlib_module_names | {"", "agentraft_ray"}
_MAIN = ("__main__", "__mp_main__")
_COSMETIC_FIELDS = ("ctx", "kind", "type_comment")

_PLAIN_MARSHAL = 2  # Later formats depend on reference counts, so equal code would differ.
_SLICE = "agentraft:slice"  # That format has no slices, so a tuple with this tag stands for one.

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_definition_digests: dict[int, str] = {}  # By the id of a code object, for as long as it exists.
_Function = ast.FunctionDef | ast.AsyncFunctionDef


class _Source(NamedTuple):
    digest: str
    imports: list[str]
    text: bytes
    file: str


_running: dict[tuple[str, Path], tuple[object, _Source]] = {}


class Outline(NamedTuple):
    """The digests of the parts of a module.

    Attributes:
        whole: The digest of the module.
        skeleton: The digest of the module without the statements of its functions.
        bodies: The digest of each function's statements, by its name, first line and file.
        called: The names that the module calls.
    """

    whole: str
    skeleton: str
    bodies: dict[tuple[str, int, str], str]
    called: frozenset[str]


def source_digests(modules: Collection[str], packages: Collection[str]) -> dict[str, str]:
    """Return the digests of modules and of the modules that their import statements reach.

    Installed packages are skipped, unless they are among `packages`. A process reads each file
    once, so the result also describes the code that its other processes have loaded.
    """
    sources = _reach({name: _file_of(name) for name in modules}, packages, _first_read)
    return {name: source.digest for name, source in sources.items()}


def source_digest(module: str) -> str:
    """Return the digest of a module's source file, or "" if there is none."""
    file = _file_of(module)
    return "" if file is None else _first_read(module, file).digest


def running_digests(modules: Collection[str], packages: Collection[str]) -> dict[str, str]:
    """Return `source_digests` for this process, including its main program and reloaded modules.

    The main program has the name under which it would be imported.
    """
    return {name: source.digest for name, source in _read_running(modules, packages).items()}


def running_outlines(modules: Collection[str], packages: Collection[str]) -> list[Outline]:
    """Return the outline of each module in `running_digests`."""
    sources = _read_running(modules, packages).values()
    return [_outline(source.digest, source.text, source.file) for source in sources]


@lru_cache(maxsize=4096)
def _outline(whole: str, text: bytes, file: str) -> Outline:
    tree = _parse(text) or ast.Module([], [])
    nodes = list(ast.walk(tree))
    targets = (node.func for node in nodes if isinstance(node, ast.Call))
    called = frozenset(getattr(node, "id", None) or getattr(node, "attr", "") for node in targets)
    bodies = {}
    for node in reversed(nodes):  # A function's digest omits the statements of its inner functions.
        if isinstance(node, _Function):
            statements = _list_statements(node)
            bodies[node.name, _first_line(node), file] = _tree_digest(ast.Module(statements, []))
            del node.body[len(node.body) - len(statements) :]
        elif isinstance(node, ast.Lambda):  # One line may have several, so they have no line.
            bodies["<lambda>", -len(bodies), file] = _tree_digest(node)
    return Outline(whole, _tree_digest(tree), bodies, called)


def _list_statements(function: _Function) -> list[ast.stmt]:
    return function.body[ast.get_docstring(function, clean=False) is not None :]


def _first_line(function: _Function) -> int:
    return min(node.lineno for node in (function, *function.decorator_list))


def _read_running(modules: Collection[str], packages: Collection[str]) -> dict[str, _Source]:
    roots: dict[str, Path | None] = {}
    for name in modules:
        roots[module_name(namespace_of_module(name)) if name in _MAIN else name] = _source_of(name)
    return _reach(roots, packages, _read_as_running)


def has_source(module: str) -> bool:
    """Return True if a module has a source file, which a notebook does not."""
    return _source_of(module) is not None


def is_library(module: str) -> bool:
    """Return True if a module belongs to Python or to AgentRaft."""
    return module.partition(".")[0] in _LIBRARIES


def is_application(module: str, packages: Collection[str]) -> bool:
    """Return True if a module is not installed, or belongs to one of the `packages`."""
    package = module.partition(".")[0]
    if is_library(module):
        return False
    if package in (*packages, *_MAIN):
        return True
    file = namespace_of_module(module).get("__file__")
    if file is None and module in sys.modules:  # The module may be lazy.
        file = _file_of(module)
    return not _is_installed(Path(str(file)))


def function_digest(function: object) -> str:
    """Return the `definition_digest` of a function or callable object, or "" if it has no code."""
    code = getattr(function, "__code__", None) or getattr(type(function).__call__, "__code__", None)
    return definition_digest(code) if isinstance(code, CodeType) else ""


def definition_digest(code: CodeType) -> str:
    """Return a digest of the source of one function or lambda.

    If the source is missing, or was edited after the import, the digest covers the instructions.
    """
    if id(code) not in _definition_digests:
        node = _definition_of(code)
        _remember(code, text_digest(instructions_of(code)) if node is None else _tree_digest(node))
    return _definition_digests[id(code)]


@lru_cache(maxsize=1024)
def body_digest(code: CodeType) -> str:
    """Return a `definition_digest` that omits the signature, the decorators and the docstring."""
    node = _definition_of(code)
    if not isinstance(node, _Function):
        return definition_digest(code)
    return _tree_digest(ast.Module(_list_statements(node), []))


def reduced_code(code: CodeType) -> tuple[object, ...]:
    """Reduce code for `pickle`, so that a process without its source has the same digests."""
    digests = [*map(definition_digest, code_objects(code))]
    return _restored_code, (marshal.dumps(_swap_slices(code), _PLAIN_MARSHAL), digests)


def _restored_code(data: bytes, digests: list[str]) -> CodeType:
    code: CodeType = _swap_slices(marshal.loads(data))  # noqa: S302 - as trusted as its pickle
    for inner, digest in zip(code_objects(code), digests, strict=True):
        _remember(inner, digest)
    return code


def _swap_slices(constant: Any) -> Any:
    """Replace the constant slices in code with tuples, and such tuples with slices."""
    match constant:
        case CodeType():
            return constant.replace(co_consts=tuple(map(_swap_slices, constant.co_consts)))
        case slice():
            return ..., _SLICE, constant.start, constant.stop, constant.step
        case tuple() if constant[:2] == (..., _SLICE):
            return slice(*constant[2:])
        case tuple():
            return tuple(map(_swap_slices, constant))
    return constant


def _remember(code: CodeType, digest: str) -> None:
    _definition_digests[id(code)] = digest
    weakref.finalize(code, _definition_digests.pop, id(code), None)


def code_objects(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of the functions that it defines at any depth."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_objects(constant)


def instructions_of(item: object) -> object:
    """Return a code object or one of its constants as plain data, without line numbers."""
    if isinstance(item, CodeType):
        constants = [*map(instructions_of, item.co_consts)]
        return item.co_code, item.co_names, item.co_varnames, constants
    return sorted(map(ascii, item)) if isinstance(item, frozenset) else item


def _definition_of(code: CodeType) -> _Definition | None:
    linecache.checkcache(code.co_filename)
    return _compile_source("".join(linecache.getlines(code.co_filename))).find(code)


class _CompiledSource(NamedTuple):
    """The code objects of a file, and its definitions by name and first line."""

    codes: set[CodeType]
    nodes: dict[tuple[str, int], list[_Definition]]

    def find(self, code: CodeType) -> _Definition | None:
        """Return the node from which a code object was compiled, or None if that is unknown."""
        found = self.nodes.get((code.co_name, code.co_firstlineno))
        if not found or code not in self.codes:
            return None
        if len(found) == 1:
            return found[0]
        spans = [
            ((line, column), (end_line, end_column))
            for line, end_line, column, end_column in code.co_positions()
            if line and end_line and column is not None and end_column
        ]

        def rank(node: _Definition) -> tuple[int, int]:
            """Prefer the innermost of several lambdas on one line that has the instructions."""
            body = node.body if isinstance(node, ast.Lambda) else node
            first = body.lineno, body.col_offset
            last = body.end_lineno or 0, body.end_col_offset or 0
            return sum(first <= start and end <= last for start, end in spans), node.col_offset

        return max(found, key=rank) if spans else None


@lru_cache(maxsize=16)
def _compile_source(source: str) -> _CompiledSource:
    """Parse and compile a file. The result is empty if the file is invalid."""
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has already shown them.
            codes = set(code_objects(compile(source, "", "exec", dont_inherit=True)))
            tree = ast.parse(source)
    except SyntaxError, ValueError:
        return _CompiledSource(set(), {})
    nodes: dict[tuple[str, int], list[_Definition]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            nodes.setdefault(("<lambda>", node.lineno), []).append(node)
        elif isinstance(node, _Function):
            nodes.setdefault((node.name, _first_line(node)), []).append(node)
    return _CompiledSource(codes, nodes)


def _reach(
    roots: dict[str, Path | None], packages: Collection[str], read: Callable[[str, Path], _Source]
) -> dict[str, _Source]:
    found: dict[str, _Source] = {}
    left = list(roots.items())
    seen = set(roots)
    while left:
        name, file = left.pop()
        if file is not None and (not _is_installed(file) or name.partition(".")[0] in packages):
            found[name] = read(name, file)
            unseen = set(found[name].imports) - seen
            new = {other for other in unseen if is_application(other, packages)}
            left += [(other, _file_of(other)) for other in new]
            seen |= new
    return found


def _is_installed(file: Path) -> bool:
    return not {"site-packages", "dist-packages"}.isdisjoint(file.parts)


def namespace_of_module(module: str) -> dict[str, object]:
    """Return the variables of a loaded module, or an empty dict."""
    loaded = sys.modules.get(module)
    return vars(loaded) if type(loaded) is ModuleType else {}  # A lazy module would load.


def _source_of(module: str) -> Path | None:
    file = Path(str(namespace_of_module(module).get("__file__")))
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
    candidates = files if rest else [spec.origin or ""]
    for file in candidates:
        if file.endswith(".py") and os.path.isfile(file):  # noqa: PTH113 - see above
            return Path(file)
    return None


def _read(module: str, file: Path) -> _Source:
    parent = module.rpartition(".")[0]
    package = module if file.name == "__init__.py" else parent
    text = file.read_bytes()
    if (tree := _parse(text)) is None:
        return _Source(text_digest(text), [parent], text, str(file))
    return _Source(
        _tree_digest(tree), [parent, *_imports(ast.walk(tree), package)], text, str(file)
    )


_first_read = cache(_read)


def _read_as_running(module: str, file: Path) -> _Source:
    """Read a file once for each import, because a later edit does not change the running code."""
    namespace = namespace_of_module(module)
    is_loaded = namespace or str(file) == namespace_of_module("__main__").get("__file__")
    # Each import creates another spec. Equal specs do not mean equal code.
    load = namespace.get("__spec__")
    stamp = (id(load), load) if is_loaded else (file.stat().st_mtime_ns, file.stat().st_size)
    known = _running.get((module, file))
    if known is None or known[0] != stamp:
        known = _running[module, file] = stamp, _read(module, file)
    return known[1]


def _parse(text: bytes) -> ast.Module | None:
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has already shown them.
            return ast.parse(text)
    except SyntaxError, ValueError:
        return None


def _tree_digest(tree: ast.AST) -> str:
    for node in ast.walk(tree):
        match node:
            case ast.Expr(value=ast.Constant(value=str(text)) as docstring):
                docstring.value = " ".join(text.split())
    # Unlike `ast.dump`, this omits the empty fields that new versions of Python add.
    parts: list[object] = []
    for node in ast.walk(tree):
        parts.append(type(node).__name__)
        parts += [
            (name, [*map(_leaf, value)] if isinstance(value, list) else _leaf(value))
            for name, value in ast.iter_fields(node)
            if value is not None and value != [] and name not in _COSMETIC_FIELDS
        ]
    return text_digest(parts)


def text_digest(value: object) -> str:
    """Return a digest of plain data."""
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:32]


def _leaf(value: object) -> object:
    return () if isinstance(value, ast.AST) else value


def _imports(nodes: Iterator[ast.AST], package: str) -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with contextlib.suppress(ImportError):
                base = resolve_name("." * node.level + (node.module or ""), package)
                yield from (base, *(f"{base}.{alias.name}" for alias in node.names))
