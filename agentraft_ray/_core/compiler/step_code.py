"""The digests that show whether a step's code has been edited.

Nothing here infers what code does. A step's *own* code is its function, with the tools and values
that the function was created with. Its *other* code is the rest of the application's modules that
it imports, and may or may not affect its output.

In a notebook, the other code consists of all functions and classes, the immutable constants that
they name, and the imported modules.
"""

import inspect
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from agentraft_ray._core.compiler.bound_values import assigned_names, bound_values, plain_constant
from agentraft_ray._core.compiler.check_ids import (
    CONSTRUCTORS,
    check_ids,
    instance_fields,
    is_frozen,
)
from agentraft_ray._core.compiler.source_digests import (
    Outline,
    body_digest,
    code_objects,
    function_digest,
    has_source,
    is_application,
    running_outlines,
    text_digest,
)
from agentraft_ray.pipeline import Pipeline, Step
from agentraft_ray.pipeline._pipeline import child_pipeline
from agentraft_ray.pipeline._prompt import Prompt
from agentraft_ray.verifier._base import Verifier
from agentraft_ray.verifier._combined import leaves_of
from agentraft_ray.verifier.composite import as_verifier, members_of

# URLs and absolute paths differ between machines.
_ADDRESS = re.compile(r"(?:\w+://|/\w[^/\s]*/)\S*")
_AGENT_PACKAGES = (
    "agentraft_ray.agents",
    "agents.",
    "pydantic_ai",
    "langgraph",
    "langchain",
    "strands",
)
_MAX_AGENT_OBJECTS = 100_000

OUTSIDE_FUNCTIONS = ""
"""The key in `PipelineCode.function_digests` for the statements outside any function."""


@dataclass(frozen=True, slots=True)
class StepCode:
    """The digests of one step's code.

    Attributes:
        own: A digest of its own functions, a dash, and a digest of their bound values. It is "" if
            the step runs none of the application's code.
        other: Two digests of the modules of the step ("") and of each check (by its id). The first
            covers all their source. The second omits the bodies of the pipeline's steps and checks,
            which have their own digests. The other code is unchanged if either digest is.
        mark: The text that the commit of a step with effects stores. See `is_edited`.
    """

    own: str = ""
    other: dict[str, tuple[str, str]] = field(default_factory=dict)
    mark: str = ""


def is_edited(stored: str, present: str) -> bool:
    """Return True if a step's function or any helper function differs between two marks."""
    if "." not in stored:  # Up to 0.9, a commit has no comparable mark.
        return False
    (own, *other), (present_own, *present_other) = stored.split("."), present.split(".")
    return own != present_own or set(other).isdisjoint(present_other)


class PipelineCode:
    """The application's code in the steps and checks of a pipeline."""

    def __init__(self, pipeline: Pipeline, general: Verifier | None) -> None:
        steps = [step for declared in pipeline.block for step in with_children(declared)]
        self._packages = frozenset(_package_of(step.fn) for step in steps)
        self._readers = {step.name: self._read(step, general) for step in pipeline.block}
        self._all = [reader for readers in self._readers.values() for reader in readers.values()]
        codes = [
            code
            for reader in self._all
            for function in reader.functions
            for code in code_objects(function.__code__)
        ]
        self._declared = {*map(_place_of, codes)}
        self._named = {name for code in codes for name in code.co_names}
        self._digests: dict[frozenset[str], tuple[str, str, str]] = {}

    def _read(self, declared: Step, general: Verifier | None) -> dict[str, _Reader]:
        steps = list(with_children(declared))
        # Children come first, so that a parent that holds one does not take it for undeclared.
        readers = {"": _Reader(self._packages, [step.fn for step in reversed(steps)])}
        given = (general, *(step.verifier for step in steps))
        for verifier in (as_verifier(value) for value in given if value is not None):
            for member, key in zip(members_of(verifier), check_ids(verifier), strict=True):
                readers[key] = _Reader(self._packages, self._list_functions(member))
        return readers

    def _list_functions(self, check: Verifier) -> Iterator[object]:
        for leaf in leaves_of(check):
            is_own = is_application(type(leaf).__module__, self._packages)
            if not (is_own and getattr(leaf, "version", None) is not None):
                yield from (*leaf._functions(), leaf.verify if is_own else None)

    def of_step(self, name: str) -> StepCode:
        """Return the digests of a declared step."""
        readers = self._readers[name]
        other = {key: self._digest(reader) for key, reader in readers.items() if reader.functions}
        reader = readers[""]
        source = _digest([body_digest(function.__code__) for function in reader.functions])
        own = f"{source}-{_digest(reader.values)}" if reader.functions else ""
        whole, _, helpers = other.get("", ("", "", ""))
        mark = own and f"{source}.{whole}.{helpers}"
        return StepCode(own, {key: digests[:2] for key, digests in other.items()}, mark)

    def _digest(self, reader: _Reader) -> tuple[str, str, str]:
        """Return both digests of `StepCode.other`, and a digest of only the helper functions."""
        modules = frozenset(reader.list_modules())
        if modules not in self._digests:
            outlines = self._list_outlines(modules)
            # A step's function is a helper too if other code uses it.
            used = self._named.union(*(outline.called for outline in outlines))
            omitted = {key for key in self._declared if key[0] not in used}
            helpers = [
                [body for key, body in outline.bodies.items() if key not in omitted]
                for outline in outlines
            ]
            rest = zip((outline.skeleton for outline in outlines), helpers, strict=True)
            # The names of modules are omitted, because a script has another name when imported.
            self._digests[modules] = (
                _digest(sorted(outline.whole for outline in outlines)),
                _digest(sorted(rest)),
                _digest(sorted(body for bodies in helpers for body in bodies)),
            )
        return self._digests[modules]

    def _list_outlines(self, modules: frozenset[str]) -> list[Outline]:
        namespaces = {
            id(function.__globals__): function.__globals__
            for reader in self._all
            for function in reader.functions
            if (module := _module_of(function)) in modules and not has_source(module)
        }
        imported = {name for names in namespaces.values() for name in _list_imported(names)}
        own = {name for name in modules | imported if is_application(name, self._packages)}
        return [*running_outlines(own, self._packages), *map(_outline_cells, namespaces.values())]

    def function_digests(self) -> dict[str, str]:
        """Return a digest of the functions of each name in the modules, with their bound values."""
        outlines = self._list_outlines(
            frozenset(name for reader in self._all for name in reader.list_modules())
        )
        found = {OUTSIDE_FUNCTIONS: {outline.skeleton for outline in outlines}}
        for outline in outlines:
            for (name, _, _), body in outline.bodies.items():
                found.setdefault(name, set()).add(body)
        for readers in self._readers.values():
            for function in readers[""].functions:
                if values := _Reader(self._packages, [function]).values:
                    found.setdefault(function.__name__, set()).add(_digest(values))
        return {name: _digest(sorted(digests)) for name, digests in found.items()}

    def list_entry_points(self) -> set[str]:
        """Return the names of the functions that are steps or checks, as opposed to tools."""
        return {name for reader in self._all for name in reader.entry_points}


class _Reader:
    """A reader of callables, and of the functions and immutable values that they hold.

    Attributes:
        functions: The application's functions among them.
        values: The values, as plain data.
        entry_points: The names of the callables that were given.
    """

    def __init__(self, packages: frozenset[str], callables: Iterable[object]) -> None:
        self._packages = packages
        self._seen: dict[int, object] = {}  # The values keep their ids from being reused.
        self.functions: list[FunctionType] = []
        self.values: list[object] = []
        self.entry_points: set[str] = set()
        for value in callables:
            first = len(self.functions)
            self._add(value, is_called=True)
            self.entry_points.update(found.__name__ for found in self.functions[first:][:1])
        if any(
            "declared_settings" in getattr(value, "__dict__", ()) for value in self._seen.values()
        ):
            self.entry_points.clear()  # The first function of an agent is one of its tools.

    def list_modules(self) -> Iterator[str]:
        """Yield the modules that define the functions."""
        return map(_module_of, self.functions)

    def _add(self, value: Any, *, is_called: bool = False) -> None:
        if value is None or id(value) in self._seen:
            return
        self._seen[id(value)] = value
        kind = type(value)
        if issubclass(kind, Step | Pipeline):
            for step in value.block if isinstance(value, Pipeline) else [value]:
                self._add(step.fn)
        elif issubclass(kind, Prompt):
            if not is_called:  # The settings of a declared prompt have their own digest.
                self.values.append((value.template, value.instructions, value.models))
            self._add(value.function)
        elif issubclass(kind, partial):
            self._add(value.func, is_called=is_called)
            self._add_values(dict(enumerate(value.args)) | value.keywords)
        elif kind is FunctionType:
            self._add_function(value, is_called=is_called)
        elif inspect.ismethod(value):
            self._add(value.__func__)
            self._add_fields(value.__self__)
        else:
            self._add_object(value, is_called=is_called)

    def _add_object(self, value: Any, *, is_called: bool) -> None:
        kind = type(value)
        if kind in (dict, list, tuple):
            for item in filter(callable, list(value.values() if kind is dict else value)):
                self._add(item)
        elif is_application(kind.__module__, self._packages):
            if is_called:
                self._add(inspect.getattr_static(kind, "__call__", None))
            if is_called or is_frozen(kind):
                self._add_fields(value)
        elif callable(value):  # A library's decorator, such as `functools.cache`.
            self._add(inspect.getattr_static(value, "__wrapped__", None), is_called=is_called)

    def _add_function(self, function: FunctionType, *, is_called: bool) -> None:
        marks = vars(function)
        self._add(marks.get("recorded_function") or marks.get("__wrapped__"), is_called=is_called)
        if "declared_settings" in marks:
            for tool in _find_tools(function, self._packages):
                self._add(tool)
        elif is_application(_module_of(function), self._packages):
            self.functions.append(function)
            self._add_values(bound_values(function))

    def _add_fields(self, instance: object) -> None:
        """Add the fields of the application's object, except those that its methods change."""
        if not is_application(type(instance).__module__, self._packages):
            return
        methods = [
            inspect.unwrap(member).__code__
            for base in type(instance).__mro__
            for name, member in vars(base).items()
            if isinstance(member, FunctionType) and name not in CONSTRUCTORS
        ]
        state = {name for code in methods for name in assigned_names(code)}
        fields = instance_fields(instance)
        self._add_values({name: fields[name] for name in sorted(fields.keys() - state)})

    def _add_values(self, values: Mapping[Any, object]) -> None:
        for name, value in values.items():
            if (constant := _describe_constant(value)) is not None:
                self.values.append((name, constant))
            else:
                self._add(value)


def _find_tools(agent: FunctionType, packages: frozenset[str]) -> Iterator[object]:
    """Yield the application's functions among the objects of an agent's framework."""
    waiting: list[object] = [agent]
    seen: dict[int, object] = {}
    while waiting and len(seen) < _MAX_AGENT_OBJECTS:
        item = waiting.pop()
        if id(item) in seen or isinstance(item, str | bytes | int | float | type | ModuleType):
            continue
        seen[id(item)] = item
        function = item.__func__ if inspect.ismethod(item) else item
        if isinstance(function, FunctionType):
            if is_application(_module_of(function), packages):
                yield item
                continue
            waiting.append(vars(function).get("__wrapped__"))
            if _module_of(function).startswith(_AGENT_PACKAGES):
                waiting += [*bound_values(function).values(), getattr(item, "__self__", None)]
        elif isinstance(item, partial):
            waiting += [item.func, *item.args, *item.keywords.values()]
        elif isinstance(item, dict | list | tuple):
            waiting += list(item.values() if isinstance(item, dict) else item)
        elif type(item).__module__.startswith(_AGENT_PACKAGES):
            waiting += instance_fields(item).values()


def _outline_cells(namespace: dict[str, Any]) -> Outline:
    """Return the outline of a notebook: its functions, its classes, and the constants they name."""
    module = namespace.get("__name__")
    members = [
        *namespace.items(),
        *(
            (f"{kind.__name__}.{name}", getattr(member, "__func__", member))
            for kind in list(namespace.values())
            if isinstance(kind, type) and kind.__module__ == module
            for name, member in vars(kind).items()
            if not name.startswith("__") or callable(member)
        ),
    ]
    functions = [inspect.unwrap(value) for _, value in members if type(value) is FunctionType]
    functions = [function for function in functions if _has_globals(function, namespace)]
    codes = [code for function in functions for code in code_objects(function.__code__)]
    named = {name for code in codes for name in code.co_names}
    named -= {name for code in codes for name in assigned_names(code, "STORE_GLOBAL")}
    constants = {
        name: _describe_constant(value)
        for name, value in members
        if name.rpartition(".")[2] in named
    }
    skeleton = _digest(sorted(pair for pair in constants.items() if pair[1] is not None))
    ordered = sorted((function.__qualname__, function_digest(function)) for function in functions)
    # Cells may share their file's name and their lines.
    places = Counter(_place_of(function.__code__) for function in {*functions})
    bodies: dict[tuple[str, int, str], str] = {}
    for function in sorted(functions, key=lambda function: function.__qualname__):
        place = _place_of(function.__code__)
        key = place if places[place] == 1 else (place[0], -len(bodies), "")
        bodies[key] = function_digest(function)
    return Outline(_digest([skeleton, ordered]), skeleton, bodies, frozenset(named))


def _place_of(code: CodeType) -> tuple[str, int, str]:
    return code.co_name, code.co_firstlineno, code.co_filename


def _has_globals(function: object, namespace: object) -> bool:
    return getattr(function, "__globals__", None) is namespace


def _list_imported(namespace: dict[str, Any]) -> Iterator[str]:
    for value in list(namespace.values()):
        if type(value) is ModuleType:
            yield value.__name__
        elif isinstance(value, FunctionType | type):
            yield value.__module__ or ""


def with_children(step: Step) -> Iterator[Step]:
    """Yield a step, and the steps of its declared children at any depth."""
    yield step
    for child in step.children:
        for inner in child_pipeline(child).block:
            yield from with_children(inner)


def _package_of(function: Any) -> str:
    """Return the package of a step's function, which counts even if it is installed."""
    while isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__module__", "")).partition(".")[0]


def _module_of(function: FunctionType) -> str:
    # A decorator may have copied `__module__` from the function that it wraps.
    return str(function.__globals__.get("__name__") or "__main__")


def _describe_constant(value: object) -> object:
    """Return an immutable value as plain data, or None for any other value."""
    if isinstance(value, PurePath) or (isinstance(value, str) and _ADDRESS.fullmatch(value)):
        return "address"
    if isinstance(value, tuple | frozenset):
        members = [*map(_describe_constant, value)]
        if None in members:
            return None
        return members if isinstance(value, tuple) else sorted(members, key=ascii)
    return plain_constant(value)


def _digest(value: object) -> str:
    return text_digest(value)[:12]
