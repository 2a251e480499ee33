"""The prompts, models and functions that a step function refers to, found without running it.

Unlike `Reachable`, this omits code and mutable state, so the result is stable while a batch runs.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache, partial
from importlib.util import find_spec, resolve_name
from itertools import product
from pathlib import Path
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import NamedTuple

from agentraft_ray._util.code_parts import is_application, nested_code
from agentraft_ray._util.declarations import declaration_on

__all__ = ["References", "references_of"]

_PROMPT = re.compile(r"prompt|instruction|system|template", re.IGNORECASE)
_VARIABLE = re.compile(
    rf"({_PROMPT.pattern}|system_message|model(_name|_id)?)s?(_file|_path|_dir)?$", re.IGNORECASE
)
# The attributes of agents, models and messages that hold such text, with or without an underscore.
_TEXTS = frozenset(
    {"instruction", "instructions", "prompt", "system_prompt", "system_prompts", "template"}
    | {"model", "model_id", "model_name"}
)
# The attributes that lead from an adapter or a graph to its agents and functions.
_LINKS = frozenset(
    {"afunc", "agent", "bound", "func", "handoffs", "nodes", "run", "wrapped"}
    | {"coroutine", "function", "function_toolset", "invoke_tool_impl", "on_invoke_tool"}
    | {"block", "fn"}  # of child pipelines
)
_TOOLS = re.compile(r"tools(_by_name)?$", re.IGNORECASE)
_TOOL_SOURCES = re.compile(r"(tools|tools_by_name|toolsets|servers)$", re.IGNORECASE)
_TEMPLATE_FILES = (".j2", ".jinja", ".jinja2", ".md", ".prompt", ".tmpl")
_DATA_FILES = (".json", ".toml", ".txt", ".yaml", ".yml")  # These count only if named as prompts.
_ROLES = ("developer", "system")
_WRITERS = frozenset({"dump", "write", "write_bytes", "write_text", "writelines"})
_MAX_FILE_BYTES = 1024 * 1024
_MIN_WORDS = 3
_MAX_DEPTH = 16

_Parts = Iterator[tuple[object, bool]]  # Values to search, and whether their strings are prompts.


class References(NamedTuple):
    """A step's literals, prompts and models, and the names of the functions that it may call.

    `effects` and `pipelines` name its declared effects and child pipelines. `shape` describes its
    code and its lists of tools.
    """

    texts: list[str]
    names: set[str]
    effects: set[str]
    pipelines: set[str]
    shape: set[str]


def references_of(step: object) -> References:
    """Search a step's function, and the application's code and data that it refers to."""
    home = getattr(step, "__module__", "")
    first = _Search(home, set())
    list(first.texts(step, 0, is_text=False))
    # A variable that any of the functions assigns is state.
    search = _Search(home, first.assigned)
    texts = list(search.texts(step, 0, is_text=False))
    return References(texts, search.names, search.effects, search.pipelines, search.shape)


class _Code(NamedTuple):
    """The names and literals in a function, the shared names that it assigns, and its imports."""

    names: list[str]
    literals: list[str]
    assigned: set[str]
    imports: list[str]


@lru_cache(maxsize=1024)
def _read_code(code: CodeType) -> _Code:
    parts = list(nested_code(code))
    found = _Code(sorted({name for part in parts for name in part.co_names}), [], set(), [])
    for part in parts:
        found.literals.extend(_strings(part.co_consts))
        steps = [step for step in dis.get_instructions(part) if step.opname != "EXTENDED_ARG"]
        for first, second, step in zip(steps, steps[1:], steps[2:], strict=False):
            is_shared = step.opname == "STORE_DEREF" and step.argval in code.co_freevars
            if is_shared or step.opname in ("STORE_ATTR", "STORE_GLOBAL"):
                found.assigned.add(step.argval)
            elif step.opname == "STORE_SUBSCR" and second.opname == "LOAD_CONST":
                found.assigned.add(str(second.argval))
            elif step.opname == "IMPORT_NAME":
                module = "." * first.argval + step.argval
                inner = (f"{module.removesuffix('.')}.{name}" for name in second.argval or ())
                found.imports.extend([module, *inner])
    return found


def _strings(constants: tuple[object, ...]) -> Iterator[str]:
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, tuple):
            yield from _strings(constant)


class _Search:
    def __init__(self, home: str, state: set[str]) -> None:
        self.names, self.effects, self.assigned = set[str](), set[str](), set[str]()
        self.pipelines, self.shape = set[str](), set[str]()
        self._home, self._state = home, state
        self._seen: dict[object, object] = {}

    def texts(self, value: object, depth: int, *, is_text: bool) -> Iterator[str]:
        if isinstance(value, str):
            yield from [value] * is_text
            return
        # Each access to a method creates another object.
        key = (
            (id(value.__func__), id(value.__self__)) if isinstance(value, MethodType) else id(value)
        )
        if depth < _MAX_DEPTH and (key, is_text) not in self._seen:
            self._seen[key, is_text] = value
            for part, is_part_text in self._parts(value, is_text=is_text):
                if not _is_proxy(part):
                    yield from self.texts(part, depth + 1, is_text=is_part_text)

    def _parts(self, value: object, *, is_text: bool) -> _Parts:
        match value:
            case FunctionType():
                yield from self._function_parts(value, {})
            case MethodType(__func__=FunctionType() as function):
                yield from self._function_parts(function, {"self": value.__self__})
                yield value.__self__, False
            case partial(func=function):
                names = getattr(getattr(function, "__code__", None), "co_varnames", ())
                names = names[isinstance(function, MethodType) :]
                bound = dict(zip(names, value.args, strict=False)) | value.keywords
                if isinstance(function, FunctionType):
                    yield from self._function_parts(function, bound)
                else:
                    yield function, False
                    yield from self._variables(bound, _Code([], [], set(), []), set())
            case dict() | list() | tuple():
                items = list(value.values() if isinstance(value, dict) else value)
                yield from ((item, is_text) for item in items)
            case _ if not isinstance(value, type | ModuleType):
                if callable(value):
                    self.names.add(type(value).__name__)
                yield _attribute(value, "__call__"), False
                attributes = _own_attributes(value)
                plain = {name.lstrip("_"): item for name, item in attributes.items()}
                if "block" in plain and type(title := plain.get("name")) is str:
                    self.pipelines.add(title)
                for name, item in sorted(attributes.items()):
                    self._note_tools(name, item)
                    has_text = name.lstrip("_") in _TEXTS or (is_text and name == "content")
                    if (has_text or name.strip("_") in _LINKS) and name not in self._state:
                        yield item, has_text
                    elif _TOOLS.search(name):
                        yield self._effects_in(item), True

    def _note_tools(self, name: str, value: object) -> None:
        is_listed = _TOOL_SOURCES.search(name) and not _is_proxy(value)
        if is_listed and isinstance(value, dict | list | tuple):
            self.shape.add(f"{len(value)} {name}")

    def _effects_in(self, tools: object) -> list[str]:
        """Return the declared effects of tools, whose other data is not part of any prompt."""
        if ("tools", id(tools)) in self._seen or _is_proxy(tools):
            return []
        self._seen["tools", id(tools)] = tools
        search = _Search(self._home, self._state)
        search._seen = dict(self._seen)
        list(search.texts(tools, 0, is_text=False))
        self.names |= search.effects
        self.effects |= search.effects
        self.assigned |= search.assigned
        return sorted(search.effects)

    def _function_parts(self, function: FunctionType, bound: Mapping[str, object]) -> _Parts:
        if name := getattr(declaration_on(function), "name", ""):
            self.names.add(name)
            self.effects.add(name)
            yield name, True
            return
        self.names.add(function.__name__)
        code, scope, variables = function.__code__, function.__globals__, {}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                variables[name] = cell.cell_contents
        if digest := vars(function).get("prompt_digest"):  # see `llm`
            yield digest.hex(), True
        if not is_application(scope.get("__name__"), self._home):
            yield from self._variables({**variables, **bound}, _Code([], [], set(), []), set())
            return
        used = _read_code(code)
        self.names.update(used.names)
        for part in nested_code(code):
            self.names.add(part.co_name)
            self.shape.add(part.co_code.hex())
        self.assigned |= used.assigned
        variables = {name: scope.get(name) for name in used.names} | variables
        parameters = reversed(code.co_varnames[: code.co_argcount])
        variables |= zip(parameters, reversed(function.__defaults__ or ()), strict=False)
        variables |= {**(function.__kwdefaults__ or {}), **bound}
        literals = [text for text in used.literals if text != function.__doc__]
        parts = list(self._variables(variables, used, set()))
        yield literals, True
        yield from parts
        if _WRITERS.isdisjoint(used.names):
            named = [*parts, *((text, False) for text in literals)]
            yield list(_prompt_files(named, Path(code.co_filename).parent)), True
        for module in used.imports:
            yield self._literals_in(module, scope.get("__package__")), True

    def _variables(self, variables: Mapping[str, object], used: _Code, seen: set[int]) -> _Parts:
        """Yield variables, and those of their attributes and items that the code `used` names."""
        for name, value in variables.items():
            if value is None or name in self._state or name.startswith("__") or _is_proxy(value):
                continue
            self._note_tools(name, value)
            is_named = _VARIABLE.search(name) is not None
            if isinstance(text := value.value if isinstance(value, Enum) else value, str):
                yield text, is_named or len(text.split(maxsplit=_MIN_WORDS)) >= _MIN_WORDS
                continue
            if not isinstance(value, dict | list | tuple):
                yield value, is_named
            elif _TOOLS.search(name):
                yield self._effects_in(value), True
            elif name.isupper() and (is_named or name.endswith(("EXAMPLES", "SHOTS"))):
                yield value, True
            if id(value) not in seen:
                seen.add(id(value))
                yield from self._variables(self._members(value, used), used, seen)

    def _members(self, value: object, used: _Code) -> Mapping[str, object]:
        if isinstance(value, dict):
            return {key: dict.get(value, key) for key in used.literals}
        if isinstance(value, tuple):
            return {str(index): item for index, item in enumerate(value)}
        if isinstance(value, list):  # A conversation may grow, but keeps its system message.
            first = value[0] if value and type(value[0]) is dict else {}
            return {"system": first.get("content")} if first.get("role") in _ROLES else {}
        kind = value if isinstance(value, type) else type(value)
        module = value.__name__ if isinstance(value, ModuleType) else kind.__module__
        if kind.__name__.endswith("Namespace") or is_application(module, self._home):
            return {name: _attribute(value, name) for name in used.names}
        return {}

    def _literals_in(self, module: str, package: str | None) -> list[str]:
        """Return the string literals of an application's module, without importing it."""
        with suppress(ImportError, OSError, SyntaxError, ValueError):
            top, *rest = resolve_name(module, package).split(".")
            if (spec := find_spec(top)) is None:
                return []
            folders = spec.submodule_search_locations or ()
            paths = [Path(folder, *rest) for folder in folders]
            files = [file for at in paths for file in (at / "__init__.py", at.with_suffix(".py"))]
            for file in files or [Path(spec.origin or "")] * (not rest):
                if file.is_file() and is_application(top, self._home, str(file)):
                    return _source_literals(file.read_bytes())
        return []


@lru_cache(maxsize=64)
def _source_literals(source: bytes) -> list[str]:
    return _read_code(compile(source, "<module>", "exec")).literals


def _own_attributes(owner: object) -> dict[str, object]:
    # `getattr` could call `__getattr__`. Some subclasses of native types raise TypeError.
    with suppress(AttributeError, TypeError):
        found = dict(object.__getattribute__(owner, "__dict__"))
        return {name: value for name, value in found.items() if isinstance(name, str)}
    return {}


def _attribute(owner: object, name: str) -> object:
    """Return an attribute without running any code. A property is returned as its method."""
    value = inspect.getattr_static(type(owner), name, None)
    if type(value) is cached_property:  # The instance has its value only after the first use.
        return MethodType(value.func, owner)
    is_method = type(value) is FunctionType
    with suppress(TypeError):  # See `_own_attributes`.
        value = inspect.getattr_static(owner, name, None)
    if type(value) is MemberDescriptorType:
        return getattr(owner, name, None)
    if type(value) is staticmethod:
        return value.__func__
    if type(value) is classmethod:
        return MethodType(value.__func__, owner)
    if type(value) is property and value.fget is not None:
        return MethodType(value.fget, owner)
    return MethodType(value, owner) if is_method and type(value) is FunctionType else value


def _prompt_files(parts: list[tuple[object, bool]], home: Path) -> Iterator[str]:
    """Yield the content of the prompt files that a function's strings and paths name."""
    paths = [(str(part), is_named) for part, is_named in parts if isinstance(part, str | Path)]
    files = [item for item in paths if item[0].endswith(_TEMPLATE_FILES + _DATA_FILES)]
    for (file, is_named), (folder, _) in product(files, [("", False), *paths]):
        path = Path(folder, file)
        if is_named or file.endswith(_TEMPLATE_FILES) or _is_prompt_path(path):
            for root in (Path(), home):
                with suppress(OSError, ValueError), (root / path).open("rb") as stream:
                    yield stream.read(_MAX_FILE_BYTES).decode(errors="replace")
                    break


def _is_prompt_path(path: Path) -> bool:
    return bool(_PROMPT.search(path.name) or _VARIABLE.search(path.parent.name))


def _is_proxy(value: object) -> bool:
    """Return True if `isinstance` would load a lazy object, which can fail outside its step."""
    return any("__class__" in vars(base) for base in type(value).__mro__[:-1])
