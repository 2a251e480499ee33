"""Conversion between objects and ``module:attribute`` paths, which work across processes."""

import importlib
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePath
from types import ModuleType
from typing import Any
from urllib.parse import quote, unquote

from agentraft_ray._util.settings_files import project_directory
from agentraft_ray._util.tracebacks import describe_exception
from agentraft_ray.errors import AgentRaftError, InvalidConfig


def add_project_to_path() -> list[str]:
    """Make the working directory and the project importable, and return both.

    A console script has neither on its path.
    """
    directories = list(dict.fromkeys(map(str, (Path.cwd(), project_directory()))))
    sys.path[:0] = directories
    return directories


def import_object(path: str) -> Any:
    """Import the object at ``package.module:attribute``, or raise InvalidConfig.

    >>> import_object("agentraft_ray._util.identity:digest").__name__
    'digest'
    """
    module_name, colon, attribute = path.partition(":")
    attribute, is_node, node = attribute.partition("#")
    if not colon or not module_name or not attribute:
        raise InvalidConfig(
            f"an import path must have the form 'package.module:attribute', got {path!r}."
        )
    if "/" in module_name or module_name.endswith(".py"):
        parts = PurePath(module_name).with_suffix("").parts
        module = ".".join(parts) if all(map(str.isidentifier, parts)) else parts[-1]
        raise InvalidConfig(
            f"an import path must name a module, got the file path {path!r}. Use "
            f"'{module}:{attribute}'."
        )
    try:
        found: Any = importlib.import_module(module_name)
    except AgentRaftError:
        raise
    except ImportError as error:
        raise InvalidConfig(
            f"{path!r} cannot be imported ({error}). Add its module to the Python path of every "
            "process."
        ) from error
    except Exception as error:
        raise InvalidConfig(f"{path!r} cannot be imported: {describe_exception(error)}") from error
    for name in attribute.split("."):
        if not hasattr(found, name):
            raise InvalidConfig(
                f"{path!r} cannot be imported: {getattr(found, '__name__', found)!r} has no "
                f"attribute {name!r}. Use the name of a variable in that module."
            )
        found = getattr(found, name)
    return _find_node(path, found, *map(unquote, node.partition("/")[::2])) if is_node else found


def path_of_node(pipeline: str, step: str, node: str) -> str:
    """Return the import path of a checked node. It uses names, because a release moves positions.

    >>> path_of_node("app:pipeline", "sql", "research/grade")
    'app:pipeline#sql/research%2Fgrade'
    """
    return f"{pipeline}#{quote(step, safe='')}/{quote(node, safe='')}"


def _find_node(path: str, owner: object, step_name: str, node: str) -> object:
    for step in getattr(owner, "block", [owner]):
        if getattr(step, "name", None) == step_name and node in getattr(step, "_nodes", ()):
            return step._nodes[node]
    raise InvalidConfig(
        f"{path!r} cannot be imported: step {step_name!r} has no checked node {node!r}."
    )


def path_of(wanted: object, modules: Iterable[str]) -> str:
    """Return the import path of `wanted` among the variables of the loaded `modules`, or "".

    A variable of the main program has a path only if the program was started with
    ``python -m package.module``.
    """
    for name in dict.fromkeys(modules):
        module = sys.modules.get(name)
        known_as = _importable_name(module)
        if module is None or not known_as:
            continue
        for attribute, value in vars(module).copy().items():
            if value is wanted:
                return f"{known_as}:{attribute}"
    return ""


def in_script(*paths: str) -> bool:
    """Return True if the top-level code of a path's module is running, so an import repeats it."""
    main = _importable_name(sys.modules.get("__main__"))
    names = {path.partition(":")[0] for path in paths if path}
    specs = (getattr(sys.modules.get(name), "__spec__", None) for name in names)
    return main in names or any(getattr(spec, "_initializing", False) for spec in specs)


def module_name(namespace: Mapping[str, Any]) -> str:
    """Return the name of the module with these globals, even if it runs as the main program.

    >>> module_name({"__name__": "__main__", "__package__": "shop", "__file__": "shop/orders.py"})
    'shop.orders'
    """
    name = str(namespace.get("__name__"))
    file = namespace.get("__file__")
    if name not in ("__main__", "__mp_main__") or not file:
        return name
    return ".".join(filter(None, [namespace.get("__package__"), PurePath(file).stem]))


def _importable_name(module: ModuleType | None) -> str:
    """Return the name under which another process can import a module, or ""."""
    if module is None or module.__name__ != "__main__":
        return module.__name__ if module is not None else ""
    spec = getattr(module, "__spec__", None)
    return spec.name if spec is not None else ""
