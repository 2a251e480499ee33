"""The public API has docstrings. Ruff checks the form of each docstring."""

import ast
import contextlib
import importlib
import inspect
import pkgutil
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import agentraft_ray
from agentraft_ray.errors import InvalidConfig

INTERNAL = ("agentraft_ray.actors", "agentraft_ray.serve.configured")
FIRST_SDK = {"DEFAULT_MODELS", "__version__", "hint_for"}
Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def public_modules(package: object = agentraft_ray) -> Iterator[str]:
    """Yield the name of `package` and of each public module below it."""
    yield package.__name__
    for module in pkgutil.iter_modules(getattr(package, "__path__", ()), f"{package.__name__}."):
        if "._" not in module.name and module.name not in INTERNAL:
            yield from public_modules(importlib.import_module(module.name))


def check(value: object) -> Iterator[str]:
    """Yield the name of a public function, class or method that has no docstring."""
    node = ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]
    if not isinstance(node, Definition):
        return
    name = f"{value.__module__}.{node.name}"
    if not ast.get_docstring(node):
        yield name
    if isinstance(node, ast.ClassDef):
        methods = [child for child in node.body if isinstance(child, Definition)]
        # Overloads and the setter of a property share one docstring.
        documented = {method.name for method in methods if ast.get_docstring(method)}
        for missing in {method.name for method in methods} - documented:
            inherited = any(hasattr(base, missing) for base in value.__mro__[1:])
            if not (missing.startswith("_") or inherited):
                yield f"{name}.{missing}"


def public_values() -> Iterator[object]:
    """Yield each public name's value, except the adapters of frameworks that are not installed."""
    for module in map(importlib.import_module, public_modules()):
        for name in getattr(module, "__all__", ()):
            with contextlib.suppress(InvalidConfig):
                yield getattr(module, name)


def test_public_api_has_docstrings() -> None:
    values = {
        value
        for value in public_values()
        if inspect.isfunction(value) or inspect.isclass(value)
        if value.__module__.startswith("agentraft_ray.")
    }
    assert len(values) > 100
    found = sorted(line for value in values for line in check(value))
    assert not found, "\n".join(found)


def test_public_functions_and_constants_are_documented() -> None:
    """A class may be public because users receive it. Any other name needs a page or an example."""
    root = Path(agentraft_ray.__file__).resolve().parents[1]
    files = (*root.glob("docs/**/*.md"), *root.glob("examples/**/*.py"))
    mentioned = {word for file in files for word in re.findall(r"\w+", file.read_text())}
    names = {
        name
        for module in map(importlib.import_module, public_modules())
        for name in getattr(module, "__all__", ())
        if name.islower() or name.isupper()
    }
    assert names - mentioned - FIRST_SDK == set()


def test_signatures_of_the_public_api_can_be_inspected() -> None:
    """`help` and `create_autospec` evaluate the annotations."""
    for value in public_values():
        members = inspect.getmembers(value) if inspect.isclass(value) else []
        for name, member in (("", value), *members):
            if inspect.isfunction(member) and (name == "__init__" or not name.startswith("_")):
                assert inspect.signature(member) is not None
