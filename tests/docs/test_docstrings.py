"""The public API documents its parameters. Ruff checks the form of each docstring."""

from __future__ import annotations

import ast
import contextlib
import importlib
import inspect
import pkgutil
import textwrap
from collections.abc import Iterator

import pytest

import agentraft_ray
from agentraft_ray.errors import InvalidConfig

INTERNAL = ("agentraft_ray.actors", "agentraft_ray.serve.configured")
Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def public_modules(package: object = agentraft_ray) -> Iterator[str]:
    """Yield the name of `package` and of each public module below it."""
    yield package.__name__
    for module in pkgutil.iter_modules(getattr(package, "__path__", ()), f"{package.__name__}."):
        if "._" not in module.name and module.name not in INTERNAL:
            yield from public_modules(importlib.import_module(module.name))


def parameters(node: Definition) -> list[str]:
    """Return the names of a function's parameters, or those of a class's constructor."""
    if isinstance(node, ast.ClassDef):
        constructors = [child for child in node.body if getattr(child, "name", "") == "__init__"]
        return parameters(constructors[-1]) if constructors else []
    names = [arg.arg for arg in (*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs)]
    return [name for name in names if name not in ("self", "cls") and not name.startswith("_")]


def problems(node: Definition, name: str, inherited: object = None) -> Iterator[str]:
    """Yield a line for a missing docstring, or for parameters that it leaves out."""
    text = ast.get_docstring(node) or ""
    if not text and not inherited:
        yield f"{name} has no docstring"
    elif text and len(parameters(node)) > 1:
        missing = [parameter for parameter in parameters(node) if f"    {parameter}:" not in text]
        if missing:
            yield f"{name} lacks Args: {', '.join(missing)}"


def check(value: object) -> Iterator[str]:
    """Yield the problems of a public function, or of a public class and its methods."""
    node = ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]
    if not isinstance(node, Definition):
        return
    name = f"{value.__module__}.{node.name}"
    yield from problems(node, name)
    if isinstance(node, ast.ClassDef):
        methods = {child.name: child for child in node.body if isinstance(child, Definition)}
        for method in methods.values():
            if not method.name.startswith(("_", "test_")):
                inherited = any(hasattr(base, method.name) for base in value.__mro__[1:])
                yield from problems(method, f"{name}.{method.name}", inherited)


def public_values() -> Iterator[object]:
    """Yield each public name's value, except the adapters of frameworks that are not installed."""
    for module in map(importlib.import_module, public_modules()):
        for name in getattr(module, "__all__", ()):
            with contextlib.suppress(InvalidConfig):
                yield getattr(module, name)


@pytest.mark.slow
def test_public_api_documents_its_parameters() -> None:
    values = {
        value
        for value in public_values()
        if inspect.isfunction(value) or inspect.isclass(value)
        if value.__module__.startswith("agentraft_ray.")
    }
    assert len(values) > 100
    found = sorted(line for value in values for line in check(value))
    assert not found, "\n".join(found)
