"""Descriptions of the application's functions that change when their code or constants change."""

from __future__ import annotations

import dis
import re
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, timedelta
from enum import Enum
from functools import cached_property, partial
from importlib.util import find_spec
from numbers import Number
from operator import attrgetter, itemgetter
from pathlib import PurePath
from string import Template
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

__all__ = ["Reachable", "code_parts", "is_application", "nested_code"]

_SCALARS = (str, bytes, int, float)
_MUTABLE = (list, dict, set, deque, int)
_SPECIAL_METHODS = ("__call__", "__format__", "__getitem__", "__init__", "__post_init__", "__str__")
_READERS = frozenset({"environ", "getenv", "open", "read_bytes", "read_text"})
_OURS = "agentraft_ray"


def code_parts(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[object]:
    """Yield a function's instructions, constants and global scalars, but no line numbers."""
    yield code.co_code
    yield from (
        (name, value if type(value := namespace.get(name)) in _SCALARS else None)
        for name in code.co_names
    )
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_parts(constant, namespace)
        else:
            yield sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and the code of the functions that are defined in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def _package(module: object) -> str:
    return str(module).partition(".")[0]


def is_application(module: object, home: str, file: str = "") -> bool:
    """Return True if the module with this name is not installed, or is in the package of `home`."""
    file = getattr(sys.modules.get(str(module)), "__file__", None) or file
    if (package := _package(module)) == _OURS or package in sys.stdlib_module_names:
        return False
    return package in (_package(home), "__main__") or not re.search("(site|dist)-packages", file)


def _is_literal(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_literal, value))
    return value is None or isinstance(value, (*_SCALARS, Number, date, Enum))


def _content(value: object) -> Iterable[object] | None:
    """Return what a container or wrapper of the standard library holds, or else None."""
    inner: Iterable[object] | None = None
    match value:
        case MethodType():
            inner = value.__func__, value.__self__
        case BuiltinFunctionType(__self__=owner):
            inner = value.__name__, owner if isinstance(owner, str | re.Pattern | dict) else None
        case itemgetter() | attrgetter():
            inner = [repr(value)]
        case re.Pattern():
            inner = value.pattern, value.flags
        case dict() | MappingProxyType():
            inner = value.items()
        case list() | deque():
            inner = value
        case set() | frozenset():
            inner = sorted(map(repr, filter(_is_literal, value)))
        case Template(template=held) | property(fget=held) | cached_property(func=held):
            inner = [held]
    return inner


class Reachable:
    """The application's code and constants that a function or object refers to.

    Containers and integers under a private lower-case name, such as ``_cache``, are state and do
    not count.

    Args:
        root: The function or object.
        home: A module of the application, whose package counts even if it is installed.

    Attributes:
        parts: Values whose `repr` is equal in all processes of one Python version.
        functions: The application's functions.
        hidden: The names of what is missing from `parts`: paths, the objects of other libraries,
            and the files, environment variables and application modules that a function reads.
    """

    def __init__(self, root: object, home: str) -> None:
        self.parts: list[object] = []
        self.functions: list[FunctionType] = []
        self.hidden: set[str] = set()
        self._home = _package(home)
        self._seen: dict[tuple[int, bool], object] = {}
        self._starts: dict[int, int] = {}  # The position in `parts` of each described object.
        self._add([root], is_constant=True)

    def _is_application(self, module: object, file: str = "") -> bool:
        return is_application(module, self._home, file)

    def _add(self, values: Iterable[object], *, is_constant: bool) -> None:
        for value in list(values):
            start = len(self.parts)
            if value is None or isinstance(value, (*_SCALARS, Number, date, timedelta, range)):
                self.parts += [value] * is_constant
                continue
            if isinstance(value, tuple):  # Equal tuples are not always the same object.
                self._add(value, is_constant=is_constant)
            elif (id(value), is_constant) not in self._seen:
                self._seen[id(value), is_constant] = value
                self._add_object(value, is_constant=is_constant)
                if is_constant and self._is_hidden(value):
                    self.hidden.add(type(value).__name__)
                if is_constant and len(self.parts) > start:
                    self._starts[id(value)] = start
            elif is_constant and id(value) in self._starts:
                self.parts.append(("same as", self._starts[id(value)]))
            if is_constant and len(self.parts) > start:
                self.parts.append(("end of", start))

    def _is_hidden(self, value: object) -> bool:
        module = type(value).__module__
        is_known = _package(module) in sys.stdlib_module_names or _package(module) == _OURS
        return isinstance(value, PurePath) or not (
            is_known or isinstance(value, type) or self._is_application(module)
        )

    def _add_object(self, value: object, *, is_constant: bool) -> None:
        inner: Iterable[object] = ()
        match value:
            case FunctionType():
                self._add_function(value, is_constant=is_constant)
            case partial():
                inner = value.func, value.args, value.keywords
                is_constant |= self._is_application(getattr(value.func, "__module__", _OURS))
            case _ if (content := _content(value)) is not None:
                inner = content
            case type() if self._is_application(value.__module__):
                self._add_attributes(value)
                inner = value.__bases__
            case type():
                inner = [value.__name__]
            case _ if isinstance(value, SimpleNamespace | Namespace) or self._is_application(
                type(value).__module__
            ):
                inner = [type(value)]
                self._add_attributes(value)
            case _ if _package(type(value).__module__) == _OURS:
                self._add(getattr(value, "__dict__", {}).values(), is_constant=False)
            case _ if callable(value) or isinstance(value, classmethod):
                inner = [getattr(value, "__wrapped__", None)]
        self._add(inner, is_constant=is_constant)

    def _add_attributes(self, owner: object) -> None:
        slots = getattr(type(owner), "__slots__", ())
        found = {name: getattr(owner, name, None) for name in slots}
        self._add_variables(sorted({**found, **getattr(owner, "__dict__", {})}.items()))

    def _add_variables(self, variables: Iterable[tuple[str, object]]) -> None:
        for name, value in variables:
            is_state = name[0] == "_" and name.islower() and isinstance(value, _MUTABLE)
            is_special = name.startswith("__") and name not in _SPECIAL_METHODS
            if value is not None and not is_state and not is_special:
                start = len(self.parts)
                self._add([value], is_constant=True)
                self.parts += [name] * (len(self.parts) > start)

    def _note_imports(self, code: CodeType) -> None:
        for instruction in (
            one for part in nested_code(code) for one in dis.get_instructions(part)
        ):
            if instruction.opname == "IMPORT_NAME":
                package = _package(instruction.argval) or self._home
                spec = find_spec(package) if package and package not in sys.modules else None
                if self._is_application(package, str(spec and spec.origin)):
                    self.hidden.add(f"import of {package}")

    def _add_function(self, function: FunctionType, *, is_constant: bool) -> None:
        code, variables = function.__code__, {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                variables[name] = cell.cell_contents
        if not self._is_application(function.__globals__.get("__name__")):
            if prompt := vars(function).get("prompt_digest"):  # see `llm`
                self.parts.append(prompt)
            self.parts += [function.__name__] * is_constant
            self._add(variables.values(), is_constant=False)
            return
        self.functions.append(function)
        self._note_imports(code)
        self.parts += code_parts(code, {})
        self._add([function.__defaults__, function.__kwdefaults__], is_constant=True)
        names = sorted({name for part in nested_code(code) for name in part.co_names})
        self.hidden |= {f"use of {name}" for name in _READERS.intersection(names)}
        found = [*variables.items(), *((name, function.__globals__.get(name)) for name in names)]
        modules = set()
        for _, value in found:
            is_new_module = isinstance(value, ModuleType) and value not in modules
            if is_new_module and self._is_application(value.__name__):
                modules.add(value)
                found += [(name, vars(value).get(name)) for name in names]
        self._add_variables(found)
