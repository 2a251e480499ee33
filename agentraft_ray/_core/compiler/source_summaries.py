"""The part of a statement that can change a result, as a digest, and the names that it uses."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from agentraft_ray._core.compiler.source_digests import text_digest
from agentraft_ray._core.compiler.source_scopes import Binding, SourceScope, dotted_name

__all__ = ["ANY_NAME", "Reference", "Summary", "summarize"]

ANY_NAME = "*"
"""The name of a call or effect whose name is computed."""

_COSMETIC_FIELDS = frozenset({"ctx", "kind", "simple", "type_comment", "type_params"})
# These options change how safely a call runs, but not what it returns.
_SAFETY_OPTIONS = frozenset({"atomic", "read_only", "timeout_s"})
_LOGGER = re.compile(r"_?(?:log|logger|logging)", re.IGNORECASE)
_LOG_METHODS = frozenset({"debug", "info", "warning", "error", "exception"})
_PURE_CALLS = frozenset({("len",), ("repr",), ("str",)})


class Reference(NamedTuple):
    """A dotted name, the scope that owns its first part, and whether that lies in the statement."""

    path: tuple[str, ...]
    owner: SourceScope
    is_inner: bool


@dataclass
class Summary:
    """The description of one statement or expression.

    Attributes:
        digest: A digest that is the same for every layout and version of Python.
        references: The names that it reads.
        words: All its names, attributes and keywords.
        calls: The functions that it defines, or passes on with a `name=`, by that name.
        effects: The functions that it passes to `once`, by the name of their effect.
        called: The dotted names that it calls, directly or through `map`.
        identities: The dotted names that it compares with `is`, or passes to `isinstance`.
        compared_inputs: The names of the task's inputs that it compares as they are, each with a
            dotted name on the other side.
        texts: Its string constants.
    """

    digest: str = ""
    references: list[Reference] = field(default_factory=list)
    words: set[str] = field(default_factory=set)
    calls: list[tuple[str, Binding]] = field(default_factory=list)
    effects: list[tuple[str, Binding]] = field(default_factory=list)
    called: set[tuple[str, ...]] = field(default_factory=set)
    identities: set[tuple[str, ...]] = field(default_factory=set)
    compared_inputs: set[tuple[str, tuple[str, ...]]] = field(default_factory=set)
    texts: set[str] = field(default_factory=set)


@lru_cache(maxsize=8192)
def summarize(binding: Binding, *, with_descriptions: bool) -> Summary:
    """Describe a node, without its own name and decorators if it is a function.

    Statements that only print or log are omitted. So are the docstrings and annotations of
    functions, unless `with_descriptions` is set.
    """
    assert isinstance(binding.node, ast.AST)
    reader = _Reader(binding, with_descriptions)
    reader.summary.digest = text_digest(reader.read_all(binding.node, binding.scope))
    return reader.summary


class _Reader:
    def __init__(self, root: Binding, with_descriptions: bool) -> None:
        self.summary = Summary()
        self._root = root.node
        self._with_descriptions = with_descriptions
        self._inner: set[SourceScope] = set()

    def read_all(self, root: ast.AST, scope: SourceScope) -> list[object]:
        """Return a node as a flat list, because a long `elif` chain is too deep for recursion."""
        parts: list[object] = []
        waiting: list[tuple[object, SourceScope]] = [(root, scope)]
        while waiting:
            part, children = self._read(*waiting.pop())
            parts.append(part)
            waiting += reversed(children)
        return parts

    def _read(
        self, node: object, scope: SourceScope
    ) -> tuple[object, list[tuple[object, SourceScope]]]:
        """Return the description of a node and its children, and note the names that it uses."""
        if not isinstance(node, ast.AST):
            return node, []
        if path := dotted_name(node):
            owner = scope.find(path[0])
            self.summary.words.update(path)
            self.summary.references.append(Reference(path, owner, owner in self._inner))
            return path, []
        if isinstance(node, ast.Constant):
            if isinstance(node.value, str):
                self.summary.texts.add(node.value)
            return ["constant", node.value], []
        if isinstance(node, ast.Expr) and _is_text(node.value):
            return " ".join(str(getattr(node.value, "value", "")).split()), []
        self._note(node, scope)
        inner = scope.inner.get(node, scope)
        if inner is not scope:
            self._inner.add(inner)
        sizes: dict[str, int] = {}
        children: list[tuple[object, SourceScope]] = []
        omitted = self._omitted_fields(node)
        for name, value in ast.iter_fields(node):
            items = value if isinstance(value, list) else [value]
            items = [item for item in items if not self._is_omitted(item)]
            # New versions of Python add fields, which are empty in older code.
            if name not in omitted and value is not None and items:
                sizes[name] = len(items)
                # A function's defaults and decorators are evaluated outside of it.
                is_outside = name in ("args", "decorator_list", "returns")
                children += [(item, scope if is_outside else inner) for item in items]
        return [type(node).__name__, sizes], children

    def _omitted_fields(self, node: ast.AST) -> frozenset[str]:
        omitted = _COSMETIC_FIELDS
        if not self._with_descriptions:
            omitted |= {"annotation", "returns"}
        if node is self._root and isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            omitted |= {"name", "decorator_list"}
        return omitted

    def _is_omitted(self, node: object) -> bool:
        match node:
            case ast.Expr(value=value) if _is_text(value):
                return not self._with_descriptions
            case ast.Expr(value=ast.Call() as call):
                return _only_reports(call)
            case ast.keyword(arg=name):
                return name in _SAFETY_OPTIONS
            case ast.Import() | ast.ImportFrom() | ast.Pass():  # References lead to the imports.
                return True
        return False

    def _note(self, node: ast.AST, scope: SourceScope) -> None:
        summary = self.summary
        summary.compared_inputs.update(_list_compared_inputs(node, scope))
        match node:
            case ast.Attribute(attr=word) | ast.keyword(arg=str(word)):
                summary.words.add(word)
            case ast.FunctionDef() | ast.AsyncFunctionDef() if node is not self._root:
                summary.calls.append((node.name, Binding(node, scope)))
            case ast.Call(func=ast.Attribute(attr="once"), args=[name, function, *_]):
                summary.effects.append((_name_in(name), Binding(function, scope)))
            case ast.Compare(left, [ast.Is() | ast.IsNot()], [right]):
                summary.identities |= {dotted_name(left), dotted_name(right)}
            case ast.Call(func=ast.Name("isinstance"), args=[_, kind], keywords=[]):
                summary.identities.add(dotted_name(kind))
            case ast.Call(args=[function, *_]):
                is_mapped = dotted_name(node.func) == ("map",)
                summary.called.add(dotted_name(function if is_mapped else node.func))
                for keyword in node.keywords:
                    if keyword.arg in ("name", "name_override"):
                        summary.calls.append((_name_in(keyword.value), Binding(function, scope)))


def _list_compared_inputs(
    node: ast.AST, scope: SourceScope
) -> Iterator[tuple[str, tuple[str, ...]]]:
    match node:
        case ast.Compare(left, _, comparators):
            sides = [left, *comparators]
        case ast.Match(subject, cases):
            patterns = (it for case in cases for it in ast.walk(case.pattern))
            sides = [subject, *(it.value for it in patterns if isinstance(it, ast.MatchValue))]
        case _:
            return
    for name in filter(None, (_input_in(side, scope) for side in sides)):
        for side in sides:
            yield from ((name, dotted_name(it)) for it in getattr(side, "elts", [side]))


def _input_in(node: ast.AST | None, scope: SourceScope) -> str:
    """Return the name of the task's input that an expression or its only assignment reads."""
    if isinstance(node, ast.Name):
        match scope.find(node.id).bindings.get(node.id):
            case [Binding(ast.Assign(value=value) | ast.AnnAssign(value=value))]:
                node = value
    match node:
        case ast.Subscript(ast.Attribute(attr="inputs"), ast.Constant(str(name))):
            return name
        case ast.Call(
            ast.Attribute(ast.Attribute(attr="inputs"), "get"), [ast.Constant(str(name)), *_]
        ):
            return name
    return ""


def _is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _name_in(node: ast.AST) -> str:
    return str(node.value) if isinstance(node, ast.Constant) else ANY_NAME


def _only_reports(call: ast.Call) -> bool:
    """Return True for a call of `print` or of a logger, whose arguments do nothing else."""
    match dotted_name(call.func):
        case ("print",):
            is_report = all(keyword.arg != "file" for keyword in call.keywords)
        case (*_, logger, method):
            is_report = bool(_LOGGER.fullmatch(logger)) and method in _LOG_METHODS
        case _:
            is_report = False
    return is_report and not any(
        isinstance(it, ast.Await | ast.NamedExpr)
        or (isinstance(it, ast.Call) and it is not call and dotted_name(it.func) not in _PURE_CALLS)
        for it in ast.walk(call)
    )
